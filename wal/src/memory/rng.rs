//! A small seeded RNG for fault injection. Reproducible across machines, and not cryptographically secure.

/// Marsaglia's xorshift64* generator (Vigna, 2016), seeded with one round of splitmix64.
#[derive(Clone, Debug)]
pub struct Rng {
    state: u64,
}

impl Rng {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> Rng {
        let mut mixed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        // The state must not be 0, which is a fixed point of xorshift.
        Rng { state: (mixed ^ (mixed >> 31)) | 1 }
    }

    /// 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.state ^= self.state >> 12;
        self.state ^= self.state << 25;
        self.state ^= self.state >> 27;
        self.state.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// Returns a number in `0..bound`.
    ///
    /// # Panics
    ///
    /// If `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        (self.next_u64() >> 11) % bound
    }

    /// Returns `true` with the given probability, in parts per million.
    pub fn bool_ppm(&mut self, probability_ppm: u32) -> bool {
        probability_ppm > 0 && self.below(1_000_000) < u64::from(probability_ppm)
    }
}
