//! Recently ended lease keys (`docs/reference/semantics.md`, section 13).
//!
//! Records are immutable, and each namespace forgets its keys in the order in which they ended.

use std::collections::{BTreeMap, VecDeque};

use lockstep_wire::lease::KeyHash;
use lockstep_wire::limit::ENDED_KEY_MS;
use lockstep_wire::reply::EndReason;
use lockstep_wire::{FencingToken, mutant};

use super::Table;
use crate::table::digest::{self, Fact};

#[derive(Clone, Copy, Debug)]
pub(crate) struct EndedKey {
    /// Orders the keys: the index of the ending entry, followed by a 16-bit counter.
    pub(crate) seq: u64,
    pub(crate) key: KeyHash,
    pub(crate) namespace_hash: u64,
    /// The cell time from which the key may be forgotten.
    pub(crate) due_ms: u64,
    pub(crate) token: FencingToken,
    pub(crate) reason: EndReason,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct EndedKeys {
    pub(crate) by_seq: BTreeMap<u64, EndedKey>,
    by_key: BTreeMap<KeyHash, u64>,
    by_namespace: BTreeMap<u64, VecDeque<u64>>,
}

impl EndedKey {
    pub(super) fn fact(&self) -> u64 {
        let EndedKey { seq, key, namespace_hash, due_ms, token, reason } = *self;
        digest::fact(Fact::EndedKey, &[seq, key.0, key.1, namespace_hash, due_ms, token.0, reason as u64])
    }
}

impl EndedKeys {
    pub(crate) fn get(&self, key: KeyHash) -> Option<&EndedKey> {
        self.by_key.get(&key).map(|seq| &self.by_seq[seq])
    }

    pub(crate) fn len_in(&self, namespace_hash: u64) -> usize {
        self.by_namespace.get(&namespace_hash).map_or(0, VecDeque::len)
    }

    /// The newest key's sequence number, or 0 if there is none.
    pub(crate) fn last_seq(&self) -> u64 {
        self.by_seq.last_key_value().map_or(0, |(seq, _)| *seq)
    }

    /// Frees one record of a discarded table. Returns whether there was one.
    pub(crate) fn free_one(&mut self) -> bool {
        self.by_key.pop_first();
        self.by_namespace.pop_first();
        self.by_seq.pop_first().is_some()
    }
}

impl Table {
    /// Returns the number of lease keys that are remembered as ended.
    pub fn ended_keys_len(&self) -> usize {
        self.ended_keys.by_seq.len()
    }

    /// Remembers that a key of the lock `name` has ended, and enforces the caps.
    pub(crate) fn end_key(&mut self, name: &str, key: KeyHash, token: FencingToken, reason: EndReason) {
        mutant!(EndedKeyForgotten, { return });
        let namespace_hash = digest::bytes(name.split('/').nth(2).unwrap_or_default().as_bytes());
        let seq = (self.ended_keys.last_seq() + 1).max(self.applied.0 << 16);
        let due_ms = self.after(ENDED_KEY_MS);
        self.append_ended_key(EndedKey { seq, key, namespace_hash, due_ms, token, reason });
        if self.ended_keys.by_namespace[&namespace_hash].len()
            > self.limits.ended_keys_per_namespace_max as usize
        {
            self.forget_oldest_key(namespace_hash);
        } else if self.ended_keys_len() > self.limits.ended_keys_max as usize
            && let Some((_, oldest)) = self.ended_keys.by_seq.first_key_value()
        {
            self.forget_oldest_key(oldest.namespace_hash);
        }
    }

    pub(crate) fn append_ended_key(&mut self, ended: EndedKey) {
        self.digest.add(ended.fact());
        self.ended_keys.by_seq.insert(ended.seq, ended);
        self.ended_keys.by_key.insert(ended.key, ended.seq);
        self.ended_keys.by_namespace.entry(ended.namespace_hash).or_default().push_back(ended.seq);
    }

    pub(crate) fn forget_due_keys(&mut self) {
        for _ in 0..self.limits.transitions_per_entry_max {
            match self.ended_keys.by_seq.first_key_value() {
                Some((_, oldest)) if oldest.due_ms <= self.now_ms => {
                    self.forget_oldest_key(oldest.namespace_hash)
                }
                _ => return,
            }
        }
    }

    fn forget_oldest_key(&mut self, namespace_hash: u64) {
        let EndedKeys { by_seq, by_key, by_namespace } = &mut self.ended_keys;
        let queue = by_namespace.get_mut(&namespace_hash).expect("the namespace has a key");
        let ended = queue.pop_front().and_then(|seq| by_seq.remove(&seq)).expect("the indexes agree");
        if queue.is_empty() {
            by_namespace.remove(&namespace_hash);
        } else if queue.len() < queue.capacity() / 4 {
            queue.shrink_to(2 * queue.len());
        }
        by_key.remove(&ended.key);
        self.digest.remove(ended.fact());
        if let Some(writer) = &mut self.snapshot {
            writer.keys.on_forgotten(ended);
        }
    }
}
