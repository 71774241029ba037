//! Leases, hold options and delays (`docs/reference/protocol.md`, section 4.6).
//!
//! A request identifies a lease by its [`LeaseKey`]. The log entry has the same layout with a [`KeyHash`].

use std::fmt;

use crate::cursor::{DecodeResult, Reader, Writer};
use crate::limit::{CLIENT_ID_BYTES_MAX, LEASE_KEY_BYTES_MAX, NAME_BYTES_MAX, VALUE_BYTES_MAX};
use crate::request::Mode;
use crate::rows::Row;
use crate::{FencingToken, RequestId, SessionId, secret};

impl RequestId {
    /// The acquire id of every lease. The accompanying session id is the lease's id, and names no session.
    pub const LEASE: RequestId = RequestId(0);
}

/// A random secret that proves ownership of a lease and makes its requests idempotent. Its `Debug` output is
/// redacted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LeaseKey<'a>(pub &'a [u8]);

impl LeaseKey<'_> {
    /// Returns the hash that identifies this key's lease on the lock `name`.
    ///
    /// # Panics
    /// Panics if the key or the name exceeds its hard limit.
    pub fn hash(self, name: &str) -> KeyHash {
        let mut bytes = [0; 1 + LEASE_KEY_BYTES_MAX + NAME_BYTES_MAX];
        let (key_end, end) = (1 + self.0.len(), 1 + self.0.len() + name.len());
        bytes[0] = u8::try_from(self.0.len()).expect("a key fits its limit");
        bytes[1..key_end].copy_from_slice(self.0);
        bytes[key_end..end].copy_from_slice(name.as_bytes());
        KeyHash::read(&mut Reader::new(&secret::hash(&bytes[..end]))).expect("a hash has 32 bytes")
    }
}

impl fmt::Debug for LeaseKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LeaseKey(..)")
    }
}

impl<'a> Row<'a> for LeaseKey<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(self.0);
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<LeaseKey<'a>> {
        reader.bytes(LEASE_KEY_BYTES_MAX, "key").map(LeaseKey)
    }
}

/// The 128-bit hash of a lease key and a lock name. See [`LeaseKey::hash`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(pub u64, pub u64);

impl Row<'_> for KeyHash {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.0);
        out.put_u64(self.1);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<KeyHash> {
        Ok(KeyHash(reader.u64("key")?, reader.u64("key")?))
    }
}

/// Time limits on a hold. A value of 0 disables the option.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HoldOptions {
    /// How long the lock stays unavailable after the hold expires, is revoked or reaches `max_hold_ms`.
    pub lock_delay_ms: u32,
    /// The hold ends this long after its grant.
    pub max_hold_ms: u32,
    /// The lock stays unavailable for this long after the grant, even if the hold ends earlier.
    pub min_hold_ms: u32,
}

impl HoldOptions {
    /// No options.
    pub const NONE: HoldOptions = HoldOptions { lock_delay_ms: 0, max_hold_ms: 0, min_hold_ms: 0 };
}

impl Row<'_> for HoldOptions {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(self.lock_delay_ms);
        out.put_u32(self.max_hold_ms);
        out.put_u32(self.min_hold_ms);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<HoldOptions> {
        Ok(HoldOptions {
            lock_delay_ms: reader.u32("lock_delay_ms")?,
            max_hold_ms: reader.u32("max_hold_ms")?,
            min_hold_ms: reader.u32("min_hold_ms")?,
        })
    }
}

/// An operation on the lease that `key` identifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease<'a, K> {
    /// The lock.
    pub name: &'a str,
    /// A [`LeaseKey`] in a request, or a [`KeyHash`] in a log entry.
    pub key: K,
    /// The operation.
    pub action: LeaseAction<'a>,
}

/// The operations on a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseAction<'a> {
    /// Acquires the lock. A repeat refreshes a queued lease, and renews a granted one.
    Acquire(AcquireLease<'a>),
    /// Extends a granted lease. It never shortens one.
    Renew {
        /// The requested validity, counted from now, or 0 to only report the current one.
        ttl_ms: u32,
    },
    /// Ends the key, whether its lease is granted, queued or not yet applied.
    Release,
}

/// The arguments of [`LeaseAction::Acquire`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcquireLease<'a> {
    /// The requested validity. It is 0 only in the entry of a repeat that the policy refuses, which reports a
    /// confirmed lease and releases any other.
    pub ttl_ms: u32,
    /// The requested mode.
    pub mode: Mode,
    /// Wait timeout, or 0 to try once. A repeat carries the remaining time.
    pub wait_ms: u32,
    /// Time limits on the hold.
    pub options: HoldOptions,
    /// A label, shown as the holder's client id.
    pub owner: &'a str,
    /// Opaque bytes visible to readers and watchers of the lock.
    pub value: &'a [u8],
    /// The caller's principal, or empty for `anonymous`. The leader sets it, and only log entries encode it.
    pub principal: &'a str,
}

impl<'a> AcquireLease<'a> {
    /// Creates an exclusive try-lock with no value and no options.
    pub fn exclusive(owner: &'a str, ttl_ms: u32) -> AcquireLease<'a> {
        AcquireLease {
            ttl_ms,
            mode: Mode::Exclusive,
            wait_ms: 0,
            options: HoldOptions::NONE,
            owner,
            value: b"",
            principal: "",
        }
    }
}

impl<'a> Lease<'a, LeaseKey<'a>> {
    /// Returns the log entry for this request. See [`LeaseKey::hash`].
    pub fn hashed(&self) -> Lease<'a, KeyHash> {
        Lease { name: self.name, key: self.key.hash(self.name), action: self.action }
    }
}

impl<'a, K: Row<'a>> Lease<'a, K> {
    /// Sets [`AcquireLease::principal`], if this is an acquire.
    #[must_use]
    pub fn with_principal(mut self, principal: &'a str) -> Self {
        if let LeaseAction::Acquire(acquire) = &mut self.action {
            acquire.principal = principal;
        }
        self
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        self.name.put(out);
        self.key.put(out);
        match self.action {
            LeaseAction::Acquire(acquire) => {
                out.put_u32(acquire.ttl_ms);
                acquire.mode.put(out);
                out.put_u32(acquire.wait_ms);
                acquire.options.put(out);
                out.put_bytes(acquire.owner.as_bytes());
                out.put_bytes(acquire.value);
            }
            LeaseAction::Renew { ttl_ms } => out.put_u32(ttl_ms),
            LeaseAction::Release => {}
        }
    }

    pub(crate) fn read_acquire(reader: &mut Reader<'a>) -> DecodeResult<Self> {
        let (name, key) = (Row::read(reader)?, K::read(reader)?);
        let acquire = AcquireLease {
            ttl_ms: reader.u32("ttl_ms")?,
            mode: Mode::read(reader)?,
            wait_ms: reader.u32("wait_ms")?,
            options: HoldOptions::read(reader)?,
            owner: reader.text(CLIENT_ID_BYTES_MAX, "owner")?,
            value: reader.bytes(VALUE_BYTES_MAX, "value")?,
            principal: "",
        };
        Ok(Lease { name, key, action: LeaseAction::Acquire(acquire) })
    }

    pub(crate) fn read_renew(reader: &mut Reader<'a>) -> DecodeResult<Self> {
        let (name, key) = (Row::read(reader)?, K::read(reader)?);
        Ok(Lease { name, key, action: LeaseAction::Renew { ttl_ms: reader.u32("ttl_ms")? } })
    }

    pub(crate) fn read_release(reader: &mut Reader<'a>) -> DecodeResult<Self> {
        Ok(Lease { name: Row::read(reader)?, key: K::read(reader)?, action: LeaseAction::Release })
    }
}

/// Identifies a hold, or the delay that it left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HoldId<'a> {
    /// The lock.
    pub name: &'a str,
    /// The holder's session, or the lease's id.
    pub session: SessionId,
    /// The request id of the acquire, or [`RequestId::LEASE`].
    pub acquire_id: RequestId,
}

impl<'a> Row<'a> for HoldId<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        self.name.put(out);
        out.put_u64(self.session.0);
        out.put_u64(self.acquire_id.0);
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<HoldId<'a>> {
        Ok(HoldId {
            name: Row::read(reader)?,
            session: SessionId(reader.u64("session")?),
            acquire_id: RequestId(reader.u64("acquire_id")?),
        })
    }
}

/// An ended hold that still blocks grants, because of its lock-delay or min-hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DelayView {
    /// The former holder's session, or the lease's id.
    pub session: SessionId,
    /// The request id of the acquire, or [`RequestId::LEASE`].
    pub acquire_id: RequestId,
    /// The hold's token.
    pub token: FencingToken,
    /// The hold's mode.
    pub mode: Mode,
    /// Semaphore slot, or 0 in other modes.
    pub slot: u16,
    /// Approximate time until the delay ends, at least 1.
    pub left_ms: u32,
}

impl Row<'_> for DelayView {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.session.0);
        out.put_u64(self.acquire_id.0);
        out.put_u64(self.token.0);
        self.mode.put(out);
        out.put_u16(self.slot);
        out.put_u32(self.left_ms);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<DelayView> {
        Ok(DelayView {
            session: SessionId(reader.u64("session")?),
            acquire_id: RequestId(reader.u64("acquire_id")?),
            token: FencingToken(reader.u64("token")?),
            mode: Mode::read(reader)?,
            slot: reader.u16("slot")?,
            left_ms: reader.u32("left_ms")?,
        })
    }
}
