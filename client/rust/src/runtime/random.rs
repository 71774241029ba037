//! Random bytes from the operating system.

use crate::error::Error;

pub(crate) fn fill_random(bytes: &mut [u8]) -> Result<(), Error> {
    getrandom::fill(bytes).map_err(|error| Error::Invalid {
        operation: "starting the client".to_owned(),
        detail: format!("failed to get random bytes ({error})"),
    })
}

pub(crate) fn random_seed() -> Result<u64, Error> {
    let mut bytes = [0; 8];
    fill_random(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}
