//! Leases, hold options and delays (`docs/reference/protocol.md`, section 4.6).
//!
//! A request identifies a lease by its [`LeaseKey`]. The log entry has the same layout with a [`KeyHash`].

use std::fmt;

use crate::cursor::{DecodeResult, Reader, Writer};
use crate::field::{Field, Max, Omitted, Variants, arbitrary_text};
use crate::limit::{
    CLIENT_ID_BYTES_MAX, LEASE_KEY_BYTES_MAX, NAME_BYTES_MAX, PRINCIPAL_BYTES_MAX, VALUE_BYTES_MAX,
};
use crate::policy::Permission;
use crate::reply::Layout;
use crate::request::{Kind, Mode, Need, Relay, Rules};
use crate::rng::Rng;
use crate::{Class, FencingToken, RequestId, SessionId, secret};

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
        let key_end = 1 + self.0.len();
        let end = 1 + self.0.len() + name.len();
        bytes[0] = u8::try_from(self.0.len()).expect("a key fits its limit");
        bytes[1..key_end].copy_from_slice(self.0);
        bytes[key_end..end].copy_from_slice(name.as_bytes());
        KeyHash::read(&mut Reader::new(&secret::hash(&bytes[..end])), "key").expect("a hash has 32 bytes")
    }
}

impl fmt::Debug for LeaseKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LeaseKey(..)")
    }
}

newtypes!(LeaseKey<'a> as Max<LEASE_KEY_BYTES_MAX>);

/// The 128-bit hash of a lease key and a lock name. See [`LeaseKey::hash`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(pub u64, pub u64);

impl<'a> Field<'a> for KeyHash {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.0);
        out.put_u64(self.1);
    }
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<Self> {
        Ok(KeyHash(reader.u64(field)?, reader.u64(field)?))
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        KeyHash(rng.next_u64(), rng.next_u64())
    }
}

structs! {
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
}

impl HoldOptions {
    /// No options.
    pub const NONE: HoldOptions = HoldOptions { lock_delay_ms: 0, max_hold_ms: 0, min_hold_ms: 0 };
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

variants! {
    /// The operations on a lease, with the kinds of their log entries.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum LeaseAction<'a>: u16 as "kind" in entry_codes {
        /// Acquires the lock. A repeat refreshes a queued lease, and renews a granted one.
        Acquire(acquire: AcquireLease<'a>) = 0x0016 ACQUIRE_LEASE,
        /// Extends a granted lease. It never shortens one.
        Renew {
            /// The requested validity, counted from now, or 0 to only report the current one.
            ttl_ms: u32,
        } = 0x0017 RENEW_LEASE,
        /// Ends the key, whether its lease is granted, queued or not yet applied.
        Release = 0x0018 RELEASE_LEASE,
    }
}

structs! {
    /// The arguments of [`LeaseAction::Acquire`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct AcquireLease<'a> {
        /// The requested validity. It is 0 only in the entry of a repeat that the policy refuses, which
        /// reports a confirmed lease and releases any other.
        pub ttl_ms: u32,
        /// The requested mode.
        pub mode: Mode,
        /// Wait timeout, or 0 to try once. A repeat carries the remaining time.
        pub wait_ms: u32,
        /// Time limits on the hold.
        pub options: HoldOptions,
        /// A label, shown as the holder's client id.
        pub owner: &'a str as Max<CLIENT_ID_BYTES_MAX>,
        /// Opaque bytes visible to readers and watchers of the lock.
        pub value: &'a [u8] as Max<VALUE_BYTES_MAX>,
        /// The caller's principal, or empty for `anonymous`. The leader sets it, and only log entries encode
        /// it.
        pub principal: &'a str as Omitted,
    }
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

impl<'a, K> Lease<'a, K> {
    /// Sets [`AcquireLease::principal`], if this is an acquire.
    #[must_use]
    pub fn with_principal(mut self, principal: &'a str) -> Self {
        if let LeaseAction::Acquire(acquire) = &mut self.action {
            acquire.principal = principal;
        }
        self
    }
}

/// The key of a [`Lease`]. Its type tells a request from a log entry.
pub trait Key<'a>: Field<'a> {
    /// Whether the lease is a log entry, in which an acquire ends with its principal.
    const IS_LOGGED: bool;
    /// The difference between the kind of the message and the code of its [`LeaseAction`].
    const KIND_OFFSET: u16 = if Self::IS_LOGGED { 0 } else { 0x0100 };
}

impl<'a> Key<'a> for LeaseKey<'a> {
    const IS_LOGGED: bool = false;
}

impl Key<'_> for KeyHash {
    const IS_LOGGED: bool = true;
}

/// Written by hand, because the name and the key precede the fields of every action.
impl<'a, K: Key<'a>> Variants<'a> for Lease<'a, K> {
    type Code = u16;
    const TAG: &'static str = "kind";

    fn code(&self) -> u16 {
        self.action.code() + K::KIND_OFFSET
    }

    fn name_of(code: u16) -> Option<&'static str> {
        LeaseAction::name_of(code.wrapping_sub(K::KIND_OFFSET))
    }

    fn put_fields(&self, out: &mut Vec<u8>) {
        out.put_bytes(self.name.as_bytes());
        self.key.put(out);
        self.action.put_fields(out);
        if let LeaseAction::Acquire(acquire) = self.action
            && K::IS_LOGGED
        {
            out.put_bytes(acquire.principal.as_bytes());
        }
    }

    fn read_fields(code: u16, reader: &mut Reader<'a>) -> DecodeResult<Self> {
        let name = reader.text(NAME_BYTES_MAX, "name")?;
        let key = K::read(reader, "key")?;
        let mut action = LeaseAction::read_fields(code.wrapping_sub(K::KIND_OFFSET), reader)?;
        if let LeaseAction::Acquire(acquire) = &mut action
            && K::IS_LOGGED
        {
            acquire.principal = reader.text(PRINCIPAL_BYTES_MAX, "principal")?;
        }
        Ok(Lease { name, key, action })
    }

    fn arbitrary_variant(rng: &mut Rng) -> Self {
        let name = arbitrary_text(rng, NAME_BYTES_MAX);
        let lease = Lease { name, key: K::arbitrary(rng), action: LeaseAction::arbitrary(rng) };
        lease.with_principal(if K::IS_LOGGED { arbitrary_text(rng, PRINCIPAL_BYTES_MAX) } else { "" })
    }
}

constants!(in codes: ACQUIRE_LEASE = 0x0116, RENEW_LEASE = 0x0117, RELEASE_LEASE = 0x0118,);

impl<'a> Rules<'a> for Lease<'a, LeaseKey<'a>> {
    fn kind_of(code: u16) -> Option<Kind> {
        use Layout::{Cancelled, Done, Granted, Lost, Queued, StaleToken, TimedOut};
        let replies: &[Layout] = match code {
            codes::ACQUIRE_LEASE => &[Granted, Queued, TimedOut, Cancelled, Lost],
            codes::RENEW_LEASE => &[Granted, Lost, StaleToken],
            codes::RELEASE_LEASE => &[Done, Lost, StaleToken],
            _ => return None,
        };
        Some(Kind::new(code, Relay::Allowed, replies))
    }

    fn class(&self) -> Class {
        match self.action {
            LeaseAction::Acquire(_) => Class::Acquire,
            LeaseAction::Renew { .. } | LeaseAction::Release => Class::Release,
        }
    }

    /// Even a release needs the permission, because releasing an unknown key adds state to the namespace.
    fn need(&self) -> Need<'a> {
        Need::On(Permission::Lock, self.name)
    }
}

structs! {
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
}
