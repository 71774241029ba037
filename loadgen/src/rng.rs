//! A seeded RNG for simulated clients.
//!
//! It is not cryptographically secure: the load generator's nonces only need to be distinct.

use lockstep_wire::Nonce;

/// A stream of pseudo-random numbers (SplitMix64; Steele, Lea, Flood 2014).
#[derive(Clone, Debug)]
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..bound`.
    ///
    /// # Panics
    /// Panics if `bound` is 0.
    pub(crate) fn below(&mut self, bound: u32) -> u32 {
        u32::try_from(self.next() % u64::from(bound)).expect("below a u32")
    }

    /// Returns `true` with probability `ppm / 1_000_000`.
    pub(crate) fn chance_ppm(&mut self, ppm: u32) -> bool {
        self.below(1_000_000) < ppm
    }

    pub(crate) fn nonce(&mut self) -> Nonce {
        let both = (u128::from(self.next()) << 64) | u128::from(self.next());
        Nonce(both.to_le_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probabilities_zero_and_one_are_exact() {
        let mut rng = Rng::new(7);
        assert!((0..10_000).all(|_| !rng.chance_ppm(0)));
        assert!((0..10_000).all(|_| rng.chance_ppm(1_000_000)));
    }

    #[test]
    fn probability_half_hits_about_half_the_time() {
        let mut rng = Rng::new(7);
        let hits = (0..10_000).filter(|_| rng.chance_ppm(500_000)).count();
        assert!((4_500..5_500).contains(&hits), "{hits} of 10,000");
    }

    #[test]
    fn consecutive_nonces_differ() {
        let mut rng = Rng::new(7);
        assert_ne!(rng.nonce(), rng.nonce());
    }
}
