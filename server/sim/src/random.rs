//! Seeded, non-cryptographic random numbers.
//!
//! Each purpose has its own generator, so that an extra draw for the network does not change the behavior of
//! the disk.

use lockstep_wire::rng::Rng;

/// An [`Rng`] for one [`Purpose`], with the distributions that the simulator needs.
#[derive(Clone, Debug)]
pub struct SimRng(Rng);

/// The purpose of a generator. The discriminant salts the seed, so reordering variants changes every run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Sizes and rates of the whole run.
    Plan,
    /// Network latencies and failures.
    Network,
    /// Disk latencies.
    Disk,
    /// Disk contents after a crash.
    Crash,
    /// Timing and choice of faults.
    Fault,
    /// Client operations.
    Workload,
    /// Nonces, incarnations, salts and seeds for production code.
    Identity,
    /// Commands for the lock table.
    Command,
    /// Fuzzer mutations.
    Fuzz,
    /// Unusual client operations.
    Variety,
    /// Requests of adversarial clients.
    Adversary,
    /// The nodes that watchers connect to.
    Watching,
    /// Administrative operations of clients.
    Admin,
    /// Leases and hold options.
    Timed,
    /// Proxies and their callers.
    Proxies,
    /// Namespace moves and their clients.
    Moves,
    /// Version changes and raises of the feature level.
    Upgrades,
    /// Shard counts of data directories, and the shard that a disk fault hits.
    Shards,
    /// Moves of cells, and the fate of stored directories.
    Groups,
    /// The workers that divide partitions.
    Partitions,
    /// Leader priorities.
    Priorities,
    /// Buffer sizes and flooders.
    Backpressure,
    /// Errors of wall clocks.
    WallClocks,
}

impl SimRng {
    /// Creates a generator. `number` distinguishes generators with the same purpose, e.g. one per node.
    pub fn new(seed: u64, purpose: Purpose, number: u64) -> SimRng {
        let salt = (purpose as u64 + 1).wrapping_mul(0xd1b5_4a32_d192_ed03);
        let mut rng = Rng::new(Rng::new(seed ^ salt).next_u64() ^ number.wrapping_mul(0x8cb9_2ba7_2f3d_8dd7));
        rng.next_u64();
        SimRng(rng)
    }

    /// Returns 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number in `0..bound`.
    ///
    /// # Panics
    ///
    /// Panics if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "bound must be positive");
        self.0.below(bound)
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.between(low, high)
    }

    /// Returns an index in `0..len`.
    pub fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).expect("index fits in usize")
    }

    /// Picks one of `choices`.
    pub fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }

    /// Picks one of `means` and samples an exponential distribution with it.
    pub fn exponential_one_of(&mut self, means: &[u64]) -> u64 {
        let mean = self.one_of(means);
        self.exponential(mean)
    }

    /// Returns true with the given probability in percent.
    pub fn percent(&mut self, probability: u64) -> bool {
        self.0.percent(probability)
    }

    /// Samples an exponential distribution, capped at `10 * mean`.
    pub fn exponential(&mut self, mean: u64) -> u64 {
        // Approximates `-ln(u)`: each leading zero adds ln 2 and the following bits interpolate. Integer
        // arithmetic gives the same result on every platform.
        let bits = self.next_u64() | 1;
        let zeros = u64::from(bits.leading_zeros());
        let fraction = ((bits << zeros << 1) >> 48) & 0xffff;
        let scaled = zeros * 0x1_0000 + (0xffff - fraction);
        let value = (u128::from(mean) * u128::from(scaled) * 45_426) >> 32;
        u64::try_from(value).unwrap_or(u64::MAX).min(mean.saturating_mul(10))
    }

    /// Returns 16 random bytes.
    pub fn bytes_16(&mut self) -> [u8; 16] {
        self.0.bytes_16()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generators_differ_by_purpose_and_number() {
        let first = |purpose, number| SimRng::new(7, purpose, number).next_u64();
        assert_ne!(first(Purpose::Plan, 0), first(Purpose::Network, 0));
        assert_ne!(first(Purpose::Network, 0), first(Purpose::Network, 1));
        assert_eq!(first(Purpose::Network, 1), first(Purpose::Network, 1));
    }

    #[test]
    fn exponential_has_given_mean_and_is_bounded() {
        let mut rng = SimRng::new(1, Purpose::Plan, 0);
        let draws: Vec<u64> = (0..100_000).map(|_| rng.exponential(1_000_000)).collect();
        let mean = draws.iter().sum::<u64>() / draws.len() as u64;
        assert!((900_000..1_100_000).contains(&mean), "{mean}");
        assert!(draws.iter().all(|draw| *draw <= 10_000_000));
    }
}
