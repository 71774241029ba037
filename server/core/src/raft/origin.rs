//! A cell's initial state: empty, or restored from a backup (`docs/design/membership.md`).
//!
//! Members compare origins before bootstrap and reject a mismatch.

use lockstep_wire::{Epoch, SnapshotId};

/// Identifies the initial state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) epoch: Epoch,
    /// The last entry that it includes.
    pub(super) snapshot: SnapshotId,
    /// The digest of the state, which covers the length of the grace period.
    pub(super) digest: u64,
}

impl Origin {
    /// A hash that a node without a manifest XORs into the low 32 bits of its members hash; 0 for an empty
    /// state. The high 32 bits still compare the member lists.
    #[expect(clippy::cast_possible_truncation, reason = "half of the hash is wanted")]
    pub(super) fn half_hash(self) -> u32 {
        if self == Origin::default() {
            return 0;
        }
        let words = [u64::from(self.epoch.0), self.snapshot.index.0, self.snapshot.term.0, self.digest];
        hash(words.into_iter().flat_map(u64::to_le_bytes)) as u32
    }
}

/// FNV-1a. The hash must be stable across nodes but need not be collision-resistant.
pub(super) fn hash(bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
