//! The secret of a lease.

use std::fmt;
use std::str::FromStr;

use lockstep_client_core::LeaseCall;

use crate::error::Error;
use crate::runtime::random::fill_random;

/// The random secret that identifies a lease. Any process that has it can renew or release the lease.
///
/// A key serves one acquisition. Store it with [`LeaseKey::expose`], and load it with [`str::parse`]. Its
/// `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct LeaseKey(String);

impl LeaseKey {
    /// Generates a key with 128 random bits.
    ///
    /// # Errors
    /// Fails if the operating system provides no random bytes.
    pub fn generate() -> Result<LeaseKey, Error> {
        let mut bytes = [0; 16];
        fill_random(&mut bytes)?;
        Ok(LeaseKey(format!("{:032x}", u128::from_le_bytes(bytes))))
    }

    /// Returns the secret text. Do not log it.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl FromStr for LeaseKey {
    type Err = Error;

    /// Accepts 16 to 128 bytes of random text, such as a version 4 UUID.
    fn from_str(text: &str) -> Result<LeaseKey, Error> {
        LeaseCall::validate_key(text.as_bytes())
            .map_err(|detail| Error::Invalid { operation: "parsing a lease key".to_owned(), detail })?;
        Ok(LeaseKey(text.to_owned()))
    }
}

impl fmt::Debug for LeaseKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LeaseKey(..)")
    }
}
