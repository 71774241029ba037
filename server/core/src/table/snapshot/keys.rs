//! The ended lease keys in a snapshot.

use std::collections::BTreeMap;

use lockstep_wire::cursor::{Reader, Writer};
use lockstep_wire::lease::KeyHash;
use lockstep_wire::reply::EndReason;
use lockstep_wire::{DecodeResult, FencingToken, Field};

use super::item::put_item;
use crate::table::state::{EndedKey, Table};

/// Writes the keys that existed when the snapshot began, oldest first.
#[derive(Clone, Debug)]
pub(crate) struct KeyCursor {
    pub(super) remaining: usize,
    /// The keys in `next_seq..=last_seq` are still to be written.
    next_seq: u64,
    last_seq: u64,
    /// Those of them that the table has forgotten.
    pub(super) copies: BTreeMap<u64, EndedKey>,
}

impl KeyCursor {
    pub(super) fn new(table: &Table) -> KeyCursor {
        let remaining = table.ended_keys_len();
        let last_seq = table.ended_keys.last_seq();
        KeyCursor { remaining, next_seq: 0, last_seq, copies: BTreeMap::new() }
    }

    pub(crate) fn on_forgotten(&mut self, ended: EndedKey) {
        if (self.next_seq..=self.last_seq).contains(&ended.seq) {
            self.copies.insert(ended.seq, ended);
        }
    }

    /// Appends keys until `out` is at least `end` bytes long or none remains.
    pub(super) fn write(&mut self, table: &Table, out: &mut Vec<u8>, end: usize) {
        let mut keys = table.ended_keys.by_seq.range(self.next_seq..).map(|(_, ended)| *ended).peekable();
        while out.len() < end && self.remaining > 0 {
            let ended = match self.copies.first_entry() {
                Some(copy) if keys.peek().is_none_or(|next| *copy.key() < next.seq) => copy.remove(),
                _ => keys.next().expect("every key of the snapshot is found"),
            };
            put_item(out, |out| {
                out.put_u64(ended.seq);
                ended.key.put(out);
                out.put_u64(ended.namespace_hash);
                out.put_u64(ended.due_ms);
                out.put_u64(ended.token.0);
                out.put_u8(ended.reason as u8);
            });
            self.next_seq = ended.seq + 1;
            self.remaining -= 1;
        }
    }
}

pub(super) fn read_ended_key(item: &[u8]) -> DecodeResult<EndedKey> {
    let reader = &mut Reader::new(item);
    let ended = EndedKey {
        seq: reader.u64("key_seq")?,
        key: KeyHash::read(reader, "key")?,
        namespace_hash: reader.u64("namespace_hash")?,
        due_ms: reader.u64("due_ms")?,
        token: FencingToken(reader.u64("token")?),
        reason: EndReason::read(reader, "reason")?,
    };
    reader.finish()?;
    Ok(ended)
}
