//! Hashing of secrets, so that logs, snapshots and backups never contain one.

use sha2::{Digest, Sha256};

/// Returns the SHA-256 hash of `secret`. It is unsalted, so secrets must be random.
pub fn hash(secret: &[u8]) -> [u8; 32] {
    Sha256::digest(secret).into()
}
