//! Format-agnostic byte mutations that tend to expose decoder bugs. Inputs grow by a bounded amount.

use crate::random::SimRng;

/// Boundary values for lengths, counts and signs.
const BOUNDARY_VALUES: [u64; 12] =
    [0, 1, 2, 0x7f, 0x80, 0xff, 0x7fff, 0xffff, 0x7fff_ffff, 0xffff_ffff, 1 << 48, u64::MAX];
/// Maximum number of mutations per input.
const MUTATIONS_MAX: u64 = 4;
/// Maximum number of bytes per insertion.
const INSERTED_MAX: u64 = 24;

/// Mutates `bytes` in place. `corpus` provides similar inputs to splice from.
pub(super) fn mutate(bytes: &mut Vec<u8>, corpus: &[Vec<u8>], rng: &mut SimRng) {
    for _ in 0..rng.between(1, MUTATIONS_MAX) {
        let at = rng.index(bytes.len() + 1);
        match rng.below(8) {
            0 | 1 if at < bytes.len() => bytes[at] ^= 1 << rng.below(8),
            2 if at < bytes.len() => bytes[at] = rng.next_u64().to_le_bytes()[0],
            3 | 4 => overwrite(bytes, at, rng),
            5 => bytes.truncate(at),
            6 => {
                let count = rng.between(1, INSERTED_MAX);
                let inserted: Vec<u8> = (0..count).map(|_| rng.next_u64().to_le_bytes()[0]).collect();
                bytes.splice(at..at, inserted);
            }
            _ => crossover(bytes, at, corpus, rng),
        }
    }
}

/// Overwrites 1, 2, 4 or 8 bytes with a boundary value.
fn overwrite(bytes: &mut [u8], at: usize, rng: &mut SimRng) {
    let number = rng.one_of(&BOUNDARY_VALUES).to_le_bytes();
    let width = rng.one_of(&[1, 2, 4, 8]).min(bytes.len() - at);
    bytes[at..at + width].copy_from_slice(&number[..width]);
}

/// Replaces the tail with the tail of another input.
fn crossover(bytes: &mut Vec<u8>, at: usize, corpus: &[Vec<u8>], rng: &mut SimRng) {
    if !corpus.is_empty() {
        let other = &corpus[rng.index(corpus.len())];
        let from = rng.index(other.len() + 1);
        bytes.truncate(at);
        bytes.extend_from_slice(&other[from..]);
    }
}
