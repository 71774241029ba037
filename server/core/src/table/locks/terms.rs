//! The value of a hold or wait, and its optional terms: a lease, hold options, a release request or a
//! value version.
//!
//! Terms are boxed together with the value, so a record without them pays nothing.

use lockstep_wire::cursor::{Reader, Writer};
use lockstep_wire::lease::{HoldOptions, KeyHash};
use lockstep_wire::limit::{CLIENT_ID_BYTES_MAX, PRINCIPAL_BYTES_MAX};
use lockstep_wire::{DecodeResult, Field, mutant};

use crate::table::digest::{self, Fact};
use crate::table::time::timers::deadline;

/// Estimated memory of a record's terms and their index entries, excluding the names.
pub(in crate::table) const TERMS_BYTES: usize = 256;

#[derive(Clone, Debug)]
pub(crate) enum Payload {
    Plain(Value),
    WithTerms(Box<ValueWithTerms>),
}

#[derive(Clone, Debug)]
pub(crate) struct ValueWithTerms {
    value: Value,
    terms: Terms,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Value {
    bytes: Box<[u8]>,
    hash: u64,
}

/// All instants are in cell time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Terms {
    pub(crate) options: HoldOptions,
    /// The grant time, which the options count from.
    pub(crate) granted_ms: u64,
    pub(crate) is_release_requested: bool,
    /// The version of the last value that a proxied session set.
    pub(crate) value_version: u64,
    /// Set if the hold has ended and remains as a delay.
    pub(crate) delay_ends_ms: Option<u64>,
    pub(crate) lease: Option<LeaseTerms>,
}

#[derive(Clone, Debug)]
pub(crate) struct LeaseTerms {
    pub(crate) key: KeyHash,
    pub(crate) owner: Box<str>,
    /// The principal that created the lease, or empty for `anonymous`.
    pub(crate) principal: Box<str>,
    /// The TTL of the acquire that created the lease.
    pub(crate) ttl_ms: u32,
    pub(crate) expires_ms: u64,
    /// Whether a reply has stated the lease's validity.
    pub(crate) is_confirmed: bool,
}

impl LeaseTerms {
    fn read(reader: &mut Reader<'_>) -> DecodeResult<LeaseTerms> {
        Ok(LeaseTerms {
            key: KeyHash::read(reader, "key")?,
            owner: Box::from(reader.text(CLIENT_ID_BYTES_MAX, "owner")?),
            principal: Box::from(reader.text(PRINCIPAL_BYTES_MAX, "principal")?),
            ttl_ms: reader.u32("ttl_ms")?,
            expires_ms: reader.u64("expires_ms")?,
            is_confirmed: reader.bool("is_confirmed")?,
        })
    }
}

impl Value {
    fn new(bytes: &[u8]) -> Value {
        Value { bytes: Box::from(bytes), hash: digest::bytes(bytes) }
    }
}

impl Payload {
    #[inline]
    pub(crate) fn new(value: &[u8], terms: Option<Terms>) -> Payload {
        match terms {
            None => Payload::Plain(Value::new(value)),
            Some(terms) => Payload::WithTerms(Box::new(ValueWithTerms { value: Value::new(value), terms })),
        }
    }

    pub(crate) fn value(&self) -> &[u8] {
        match self {
            Payload::Plain(value) => &value.bytes,
            Payload::WithTerms(boxed) => &boxed.value.bytes,
        }
    }

    pub(crate) fn set_value(&mut self, bytes: &[u8]) {
        match self {
            Payload::Plain(value) => *value = Value::new(bytes),
            Payload::WithTerms(boxed) => boxed.value = Value::new(bytes),
        }
    }

    pub(crate) fn terms(&self) -> Option<&Terms> {
        match self {
            Payload::Plain(_) => None,
            Payload::WithTerms(boxed) => Some(&boxed.terms),
        }
    }

    pub(crate) fn terms_mut(&mut self) -> Option<&mut Terms> {
        match self {
            Payload::Plain(_) => None,
            Payload::WithTerms(boxed) => Some(&mut boxed.terms),
        }
    }

    pub(crate) fn lease(&self) -> Option<&LeaseTerms> {
        self.terms()?.lease.as_ref()
    }

    pub(crate) fn lease_mut(&mut self) -> Option<&mut LeaseTerms> {
        self.terms_mut()?.lease.as_mut()
    }

    pub(crate) fn is_release_requested(&self) -> bool {
        self.terms().is_some_and(|terms| terms.is_release_requested)
    }

    /// Changes the terms, starting from the defaults if there are none.
    pub(crate) fn update_terms(&mut self, change: impl FnOnce(&mut Terms)) {
        if let Payload::Plain(value) = self {
            let value = std::mem::take(value);
            *self = Payload::WithTerms(Box::new(ValueWithTerms { value, terms: Terms::default() }));
        }
        change(self.terms_mut().expect("the payload has terms"));
    }

    /// Estimated heap memory.
    pub(crate) fn bytes(&self) -> usize {
        let names = self.lease().map_or(0, |lease| lease.owner.len() + lease.principal.len());
        self.value().len() + self.terms().map_or(0, |_| TERMS_BYTES + names)
    }

    #[inline]
    pub(crate) fn hash(&self) -> u64 {
        match self {
            Payload::Plain(value) => value.hash,
            Payload::WithTerms(boxed) => boxed.terms.hash(boxed.value.hash),
        }
    }
}

impl Terms {
    pub(crate) fn max_hold_ends_ms(&self) -> Option<u64> {
        mutant!(MaxHoldIgnored, { return None });
        (self.options.max_hold_ms != 0).then(|| deadline(self.granted_ms, self.options.max_hold_ms))
    }

    pub(crate) fn min_hold_ends_ms(&self) -> Option<u64> {
        mutant!(MinHoldIgnored, { return None });
        (self.options.min_hold_ms != 0).then(|| deadline(self.granted_ms, self.options.min_hold_ms))
    }

    /// The timer of a hold or delay with these terms.
    pub(crate) fn timer_ms(&self) -> Option<u64> {
        let expires_ms = self.lease.as_ref().map(|lease| lease.expires_ms);
        [self.delay_ends_ms, self.max_hold_ends_ms(), expires_ms].into_iter().flatten().min()
    }

    /// Whether the terms belong to a lease or a delay, which have no session.
    pub(crate) fn is_sessionless(&self) -> bool {
        self.lease.is_some() || self.delay_ends_ms.is_some()
    }

    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.lease.as_ref().is_some_and(|lease| !lease.is_confirmed)
    }

    fn hash(&self, value_hash: u64) -> u64 {
        let lease = self.lease.as_ref().map_or(0, |lease| {
            let LeaseTerms { key, ref owner, ref principal, ttl_ms, expires_ms, is_confirmed } = *lease;
            let [owner, principal] = [owner, principal].map(|name| digest::bytes(name.as_bytes()));
            let words = [key.0, key.1, owner, principal, ttl_ms.into(), expires_ms, is_confirmed.into()];
            digest::fact(Fact::Terms, &words)
        });
        let [delays, max_hold] = option_words(self.options);
        let is_requested = self.is_release_requested.into();
        let delay_ends = self.delay_ends_ms.unwrap_or(0);
        digest::fact(
            Fact::Terms,
            &[
                value_hash,
                delays,
                max_hold,
                self.granted_ms,
                is_requested,
                delay_ends,
                lease,
                self.value_version,
            ],
        )
    }

    /// Appends the snapshot encoding.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        self.options.put(out);
        out.put_u64(self.granted_ms);
        out.put_bool(self.is_release_requested);
        out.put_u64(self.value_version);
        out.put_u64(self.delay_ends_ms.unwrap_or(0));
        out.put_bool(self.lease.is_some());
        if let Some(lease) = &self.lease {
            lease.key.put(out);
            out.put_bytes(lease.owner.as_bytes());
            out.put_bytes(lease.principal.as_bytes());
            out.put_u32(lease.ttl_ms);
            out.put_u64(lease.expires_ms);
            out.put_bool(lease.is_confirmed);
        }
    }

    /// Decodes the terms at the end of a snapshot item, if there are any.
    #[inline]
    pub(crate) fn read(reader: &mut Reader<'_>) -> DecodeResult<Option<Terms>> {
        if reader.is_empty() {
            return Ok(None);
        }
        Ok(Some(Terms {
            options: HoldOptions::read(reader, "options")?,
            granted_ms: reader.u64("granted_ms")?,
            is_release_requested: reader.bool("is_release_requested")?,
            value_version: reader.u64("value_version")?,
            delay_ends_ms: Some(reader.u64("delay_ends_ms")?).filter(|ms| *ms != 0),
            lease: if reader.bool("is_lease")? { Some(LeaseTerms::read(reader)?) } else { None },
        }))
    }
}

/// Packs the options for hashing.
pub(crate) fn option_words(options: HoldOptions) -> [u64; 2] {
    [u64::from(options.min_hold_ms) << 32 | u64::from(options.lock_delay_ms), options.max_hold_ms.into()]
}
