//! Splits snapshot chunks into typed items.
//!
//! The buffer grows only with the bytes received, never by a length prefix in the input.

use super::{LoadResult, check};
use crate::table::snapshot::SnapshotError;
use crate::table::snapshot::item::{Header, LENGTH_BYTES, read_claim_counts};

/// An item without its length prefix.
#[derive(Clone, Copy, Debug)]
pub(super) enum Item<'a> {
    Header(Header),
    Members(&'a [u8]),
    Policy(&'a [u8]),
    Routes(&'a [u8]),
    Grace(&'a [u8]),
    EndedKey(&'a [u8]),
    Session(&'a [u8]),
    Lock(&'a [u8]),
    /// A hold of the preceding lock.
    Hold(&'a [u8]),
    /// A wait of the preceding lock.
    Wait(&'a [u8]),
}

#[derive(Debug, Default)]
pub(super) struct ItemParser {
    state: ParseState,
    /// Buffer for an item that spans chunks.
    partial: Vec<u8>,
    /// The item in `partial` was completed and returned.
    is_partial_consumed: bool,
}

/// The items still expected.
#[derive(Clone, Copy, Debug, Default)]
struct ParseState {
    preamble: Preamble,
    keys_left: u32,
    sessions_left: u32,
    locks_left: u32,
    /// Remaining holds of the current lock.
    holds_left: u32,
    /// Remaining waits of the current lock, which follow its holds.
    waits_left: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Preamble {
    #[default]
    Header,
    Members,
    Policy,
    Routes,
    Grace,
    Done,
}

impl ItemParser {
    /// Takes the next item from `bytes`. If it is incomplete, buffers it and returns `None`.
    pub(super) fn next<'a, 'b: 'a>(&'a mut self, bytes: &mut &'b [u8]) -> LoadResult<Option<Item<'a>>> {
        if std::mem::take(&mut self.is_partial_consumed) {
            self.partial.clear();
        }
        if self.state.is_done() && !bytes.is_empty() {
            return Err(SnapshotError::Trailing);
        }
        if self.partial.is_empty()
            && let Some((item, rest)) = split_item(bytes)
        {
            *bytes = rest;
            return self.state.classify(item).map(Some);
        }
        loop {
            let missing = item_len(&self.partial) - self.partial.len();
            if missing == 0 {
                break;
            }
            if bytes.is_empty() {
                return Ok(None);
            }
            let (head, rest) = bytes.split_at(missing.min(bytes.len()));
            self.partial.extend_from_slice(head);
            *bytes = rest;
        }
        self.is_partial_consumed = true;
        self.state.classify(&self.partial[LENGTH_BYTES..]).map(Some)
    }

    /// Iterates over the complete holds and waits in `bytes` without consuming them. Yields nothing while
    /// sessions are still expected.
    pub(super) fn peek_claims<'a>(&self, bytes: &'a [u8]) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut state = self.state;
        let is_at_locks =
            state.preamble == Preamble::Done && state.sessions_left == 0 && state.keys_left == 0;
        let is_at_item = self.partial.is_empty() || self.is_partial_consumed;
        let mut rest = if is_at_locks && is_at_item { bytes } else { &[] };
        std::iter::from_fn(move || {
            loop {
                let (item, tail) = split_item(rest)?;
                rest = tail;
                if let Item::Hold(claim) | Item::Wait(claim) = state.classify(item).ok()? {
                    return Some(claim);
                }
            }
        })
    }

    /// Checks that the snapshot is complete.
    pub(super) fn finish(&self) -> LoadResult<()> {
        let is_complete = self.state.is_done() && (self.partial.is_empty() || self.is_partial_consumed);
        if is_complete { Ok(()) } else { Err(SnapshotError::Incomplete) }
    }
}

impl ParseState {
    fn is_done(&self) -> bool {
        let left = [self.keys_left, self.sessions_left, self.locks_left, self.holds_left, self.waits_left];
        self.preamble == Preamble::Done && left == [0; 5]
    }

    #[inline]
    fn classify<'a>(&mut self, item: &'a [u8]) -> LoadResult<Item<'a>> {
        if self.holds_left > 0 {
            self.holds_left -= 1;
            return Ok(Item::Hold(item));
        }
        if self.waits_left > 0 {
            self.waits_left -= 1;
            return Ok(Item::Wait(item));
        }
        match self.preamble {
            Preamble::Header => {
                let header = Header::read(item)?;
                self.keys_left = header.ended_keys;
                self.sessions_left = header.sessions;
                self.locks_left = header.locks;
                self.preamble = Preamble::Members;
                Ok(Item::Header(header))
            }
            Preamble::Members => {
                self.preamble = Preamble::Policy;
                Ok(Item::Members(item))
            }
            Preamble::Policy => {
                self.preamble = Preamble::Routes;
                Ok(Item::Policy(item))
            }
            Preamble::Routes => {
                self.preamble = Preamble::Grace;
                Ok(Item::Routes(item))
            }
            Preamble::Grace => {
                self.preamble = Preamble::Done;
                Ok(Item::Grace(item))
            }
            Preamble::Done if self.keys_left > 0 => {
                self.keys_left -= 1;
                Ok(Item::EndedKey(item))
            }
            Preamble::Done if self.sessions_left > 0 => {
                self.sessions_left -= 1;
                Ok(Item::Session(item))
            }
            Preamble::Done if self.locks_left > 0 => {
                self.locks_left -= 1;
                (self.holds_left, self.waits_left) = read_claim_counts(item)?;
                check(self.holds_left > 0 || self.waits_left > 0, "holds")?;
                Ok(Item::Lock(item))
            }
            Preamble::Done => Err(SnapshotError::Trailing),
        }
    }
}

/// Returns the item's size including its prefix, or the prefix size if the prefix is incomplete.
fn item_len(bytes: &[u8]) -> usize {
    let length = bytes.first_chunk().map_or(0, |length| u32::from_le_bytes(*length));
    LENGTH_BYTES + length as usize
}

/// Splits off the first item, if complete, and strips its length prefix.
#[inline]
fn split_item(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (item, rest) = bytes.split_at_checked(item_len(bytes))?;
    Some((&item[LENGTH_BYTES..], rest))
}
