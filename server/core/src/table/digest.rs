//! An incremental hash of the replicated state (`docs/design/lock-table.md`).
//!
//! The digest is the wrapping sum of one hash per *fact* (a session, a hold, a gap and so on). Updating a
//! fact is O(1), and equal states have equal digests regardless of their history. The hash detects bugs and
//! is not cryptographic.

const SEED: u64 = 0x9e37_79b9_7f4a_7c15;
const STEP: u64 = 0xd6e8_feb8_6659_fd93;

/// Domain separator for the hash of a fact.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub(crate) enum Fact {
    Cell = 1,
    Session,
    Gap,
    Outcome,
    Hold,
    Wait,
    PendingPromotion,
    /// A request fingerprint, which distinguishes a retry from a reused id. Not summed directly.
    Fingerprint,
    Members,
    Policy,
    /// Part of a hold or wait. Not summed directly.
    Terms,
    EndedKey,
    Route,
    Grace,
}

/// Hashes one fact.
pub(crate) fn fact(kind: Fact, words: &[u64]) -> u64 {
    words.iter().fold(mix(SEED ^ kind as u64), |hash, word| mix(hash ^ word))
}

/// Hashes a byte string into one word for [`fact`].
pub(crate) fn bytes(bytes: &[u8]) -> u64 {
    let mut chunks = bytes.chunks_exact(8);
    let mut hash = mix(SEED ^ bytes.len() as u64);
    for chunk in &mut chunks {
        let word = u64::from_le_bytes(chunk.try_into().expect("a chunk has eight bytes"));
        hash = mix(hash ^ word);
    }
    let mut last = [0; 8];
    let rest = chunks.remainder();
    last[..rest.len()].copy_from_slice(rest);
    mix(hash ^ u64::from_le_bytes(last))
}

/// Folded-multiply mixer. The final XOR keeps the output from being zero when the product is.
#[expect(clippy::cast_possible_truncation, reason = "splits the product into its two halves")]
fn mix(word: u64) -> u64 {
    let product = u128::from(word ^ STEP) * u128::from(SEED);
    let folded = product as u64 ^ (product >> 64) as u64;
    folded ^ (word >> 29)
}

/// The wrapping sum of all fact hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest(u64);

impl Digest {
    pub(crate) fn value(self) -> u64 {
        self.0
    }

    pub(crate) fn add(&mut self, fact: u64) {
        self.0 = self.0.wrapping_add(fact);
    }

    pub(crate) fn remove(&mut self, fact: u64) {
        self.0 = self.0.wrapping_sub(fact);
    }
}
