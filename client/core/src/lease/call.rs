//! The arguments and the result of a lease call.

use std::fmt;

use lockstep_wire::Name;
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::limit::{
    CLIENT_ID_BYTES_MAX, LEASE_KEY_BYTES_MAX, LEASE_KEY_BYTES_MIN, LEASE_MS_MAX, LEASE_MS_MIN,
};
use lockstep_wire::request::Mode;

use crate::validation::validate_acquire;

/// An operation on the lease that `key` identifies. Its `Debug` output omits the key.
#[derive(Clone, PartialEq, Eq)]
pub struct LeaseCall {
    /// Lock name: `/ls/<namespace>/...`.
    pub name: String,
    /// A random secret of 16 to 128 bytes, generated for one acquisition.
    pub key: Vec<u8>,
    /// The operation.
    pub operation: LeaseOperation,
}

/// The operations on a lease. An ended key yields [`Outcome::Lost`](crate::Outcome::Lost), and renewing
/// or releasing an unknown key yields [`Outcome::StaleToken`](crate::Outcome::StaleToken).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseOperation {
    /// Acquires the lock with a new key. If the call fails or is cancelled, the key is released in the
    /// background.
    Acquire(LeaseOptions),
    /// Like `Acquire`, but never releases the key, because an earlier call may rely on its lease.
    Resume(LeaseOptions),
    /// Extends the lease. It never shortens it.
    Renew {
        /// The requested validity, 1 s to 24 h. Zero only reports the current validity.
        ttl_ms: u32,
    },
    /// Ends the key, and its hold or wait.
    Release,
}

/// Parameters of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseOptions {
    /// A label of 1 to 128 bytes, shown as the holder's client id.
    pub owner: String,
    /// Lock mode.
    pub mode: Mode,
    /// The requested validity, 1 s to 24 h.
    pub ttl_ms: u32,
    /// Maximum time in the wait queue, up to one day. Zero tries once.
    pub wait_ms: u32,
    /// Value that other clients see on the hold, up to 1 KiB.
    pub value: Vec<u8>,
    /// Lock-delay, max-hold and min-hold.
    pub timing: HoldOptions,
}

impl LeaseCall {
    /// Returns the options of an acquire.
    pub(super) fn options(&self) -> Option<&LeaseOptions> {
        match &self.operation {
            LeaseOperation::Acquire(options) | LeaseOperation::Resume(options) => Some(options),
            LeaseOperation::Renew { .. } | LeaseOperation::Release => None,
        }
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        Name::parse(&self.name).map_err(|error| error.to_string())?;
        LeaseCall::validate_key(&self.key)?;
        match &self.operation {
            LeaseOperation::Acquire(options) | LeaseOperation::Resume(options) => {
                let owner = &options.owner;
                let bytes = owner.len();
                if !(1..=CLIENT_ID_BYTES_MAX).contains(&bytes) {
                    return Err(format!("owner must be 1 to {CLIENT_ID_BYTES_MAX} bytes, got {bytes} bytes"));
                }
                if owner.chars().any(char::is_control) {
                    return Err("owner must not contain control characters".to_owned());
                }
                LeaseCall::validate_ttl(options.ttl_ms.into())?;
                validate_acquire(options.wait_ms, &options.value, options.timing)
            }
            LeaseOperation::Renew { ttl_ms: 0 } | LeaseOperation::Release => Ok(()),
            LeaseOperation::Renew { ttl_ms } => LeaseCall::validate_ttl((*ttl_ms).into()).map(drop),
        }
    }

    /// # Errors
    /// Fails if the key is too short or too long.
    pub fn validate_key(key: &[u8]) -> Result<(), String> {
        match key.len() {
            LEASE_KEY_BYTES_MIN..=LEASE_KEY_BYTES_MAX => Ok(()),
            bytes => Err(format!(
                "lease key must be {LEASE_KEY_BYTES_MIN} to {LEASE_KEY_BYTES_MAX} bytes, got {bytes} bytes"
            )),
        }
    }

    /// # Errors
    /// Fails unless the TTL is 1 s to 24 h.
    pub fn validate_ttl(ms: u128) -> Result<u32, String> {
        let valid = u32::try_from(ms).ok().filter(|ms| (LEASE_MS_MIN..=LEASE_MS_MAX).contains(ms));
        valid.ok_or_else(|| format!("lease TTL must be between 1 s and 24 h, got {ms} ms"))
    }
}

impl fmt::Debug for LeaseCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LeaseCall { name, operation, key: _ } = self;
        f.debug_struct("LeaseCall").field("name", name).field("operation", operation).finish_non_exhaustive()
    }
}
