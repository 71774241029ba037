//! Random ids and seeds from the kernel.

use crate::error::NodeError;

pub(crate) fn fill_random(bytes: &mut [u8]) -> Result<(), NodeError> {
    getrandom::fill(bytes).map_err(NodeError::kernel("cannot read random bytes"))
}

/// Returns a random number.
///
/// # Errors
///
/// Fails if the kernel provides no random bytes.
pub fn random() -> Result<u64, NodeError> {
    let mut bytes = [0; 8];
    fill_random(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}
