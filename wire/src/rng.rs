//! The workspace's seeded random number generator, for jitter, simulation and tests.

/// SplitMix64 (Steele, Lea and Flood, 2014). A seed gives the same sequence on every platform.
///
/// The output is predictable, so it must not be used for secrets.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. Any seed is valid.
    pub fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// Returns 64 random bits.
    #[inline]
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.next_u64() % bound }
    }

    /// Like [`Rng::below`], for 32-bit bounds.
    pub fn below_u32(&mut self, bound: u32) -> u32 {
        u32::try_from(self.below(u64::from(bound))).expect("the result is at most `bound`")
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns `true` with the given probability, in percent.
    pub fn percent(&mut self, probability: u64) -> bool {
        self.below(100) < probability
    }

    /// Returns `true` with the given probability, in parts per million.
    pub fn bool_ppm(&mut self, probability_ppm: u32) -> bool {
        self.below_u32(1_000_000) < probability_ppm
    }

    /// Returns 16 random bytes.
    pub fn bytes_16(&mut self) -> [u8; 16] {
        let low = self.next_u64();
        let high = self.next_u64();
        (u128::from(high) << 64 | u128::from(low)).to_le_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recorded simulator seeds depend on this sequence.
    #[test]
    fn sequence_is_splitmix64() {
        let mut rng = Rng::new(0);
        assert_eq!(rng.below(0), 0);
        assert_eq!([rng.next_u64(), rng.next_u64()], [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]);
    }

    #[test]
    fn frequency_matches_probability() {
        let mut rng = Rng::new(7);
        let mut hits = |ppm| (0..10_000).filter(|_| rng.bool_ppm(ppm)).count();
        assert_eq!((hits(0), hits(1_000_000)), (0, 10_000));
        assert!((4_500..5_500).contains(&hits(500_000)));
    }
}
