//! The secret of a lease.

use std::fmt;

/// The random secret that identifies a lease. Any process that has it can renew or release the lease.
///
/// A key serves one acquisition. Store it with [`LeaseKey::expose`], and load it with [`str::parse`]. Its
/// `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct LeaseKey(pub(crate) String);

impl LeaseKey {
    /// Returns the secret text. Do not log it.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for LeaseKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LeaseKey(..)")
    }
}
