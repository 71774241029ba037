//! A duration for every namespace, stored as a default and its exceptions.

use std::collections::BTreeMap;

use lockstep_wire::cursor::{Reader, Writer};
use lockstep_wire::limit::{GRACE_EXCEPTIONS_MAX, NAME_BYTES_MAX};
use lockstep_wire::{DecodeError, DecodeResult};

use crate::table::digest::{self, Digest, Fact};

/// Milliseconds by namespace. No exception equals the default, so equal mappings have equal encodings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Durations {
    default_ms: u32,
    exceptions: BTreeMap<Box<str>, u32>,
    /// The digest of `exceptions`.
    digest: Digest,
}

impl Durations {
    /// Gives every namespace the same duration.
    pub fn uniform(default_ms: u32) -> Durations {
        Durations { default_ms, ..Durations::default() }
    }

    /// Returns the duration of the namespaces that are not exceptions.
    pub fn default_ms(&self) -> u32 {
        self.default_ms
    }

    /// Iterates over the namespaces whose duration differs from the default, by name.
    pub fn exceptions(&self) -> impl ExactSizeIterator<Item = (&str, u32)> {
        self.exceptions.iter().map(|(namespace, ms)| (&**namespace, *ms))
    }

    /// Returns a namespace's duration.
    pub fn get(&self, namespace: &str) -> u32 {
        self.exceptions.get(namespace).copied().unwrap_or(self.default_ms)
    }

    /// Returns the longest duration of any namespace.
    pub fn longest_ms(&self) -> u32 {
        self.values().fold(0, u32::max)
    }

    /// Returns whether every duration is 0.
    pub fn is_zero(&self) -> bool {
        self.default_ms == 0 && self.exceptions.is_empty()
    }

    /// Sets a namespace's duration.
    pub fn set(&mut self, namespace: &str, ms: u32) {
        let fact = |ms: u32| digest::fact(Fact::Grace, &[digest::bytes(namespace.as_bytes()), ms.into()]);
        if let Some(old_ms) = self.exceptions.remove(namespace) {
            self.digest.remove(fact(old_ms));
        }
        if ms != self.default_ms {
            self.exceptions.insert(namespace.into(), ms);
            self.digest.add(fact(ms));
        }
    }

    /// Returns the longer of the two durations for every namespace.
    #[must_use]
    pub fn max(&self, other: &Durations) -> Durations {
        let mut longer = Durations::uniform(self.default_ms.max(other.default_ms));
        for (namespace, _) in self.exceptions().chain(other.exceptions()) {
            longer.set(namespace, self.get(namespace).max(other.get(namespace)));
        }
        longer
    }

    /// Drops the shortest exceptions beyond [`GRACE_EXCEPTIONS_MAX`]. The default rises to cover them, so no
    /// namespace's duration decreases.
    pub fn truncate(&mut self) {
        let excess = self.exceptions.len().saturating_sub(GRACE_EXCEPTIONS_MAX);
        if excess == 0 {
            return;
        }
        let mut shortest = Vec::from_iter(self.exceptions());
        shortest.sort_by_key(|(_, ms)| *ms);
        let default_ms = self.default_ms.max(shortest[excess - 1].1);
        let redundant = shortest[excess..].iter().filter(|(_, ms)| *ms == default_ms);
        let dropped: Vec<String> = shortest[..excess]
            .iter()
            .chain(redundant)
            .map(|(namespace, _)| (*namespace).to_owned())
            .collect();
        self.default_ms = default_ms;
        for namespace in dropped {
            self.set(&namespace, default_ms);
        }
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = u32> {
        self.exceptions.values().copied().chain([self.default_ms])
    }

    pub(crate) fn map(&self, change: impl Fn(u32) -> u32) -> Durations {
        let mut changed = Durations::uniform(change(self.default_ms));
        for (namespace, ms) in self.exceptions() {
            changed.set(namespace, change(ms));
        }
        changed
    }

    pub(super) fn hash(&self) -> u64 {
        digest::fact(Fact::Grace, &[self.default_ms.into(), self.digest.value()])
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(self.default_ms);
        out.put_u16(u16::try_from(self.exceptions.len()).expect("a table's exceptions are bounded"));
        for (namespace, ms) in self.exceptions() {
            out.put_bytes(namespace.as_bytes());
            out.put_u32(ms);
        }
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> DecodeResult<Durations> {
        let mut durations = Durations::uniform(reader.u32("default_ms")?);
        let count = reader.u16("exceptions")?;
        if usize::from(count) > GRACE_EXCEPTIONS_MAX {
            return Err(DecodeError::TooLarge("exceptions"));
        }
        for _ in 0..count {
            let namespace = reader.text(NAME_BYTES_MAX, "namespace")?;
            durations.set(namespace, reader.u32("ms")?);
        }
        Ok(durations)
    }
}
