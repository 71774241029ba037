//! The in-memory Raft log: the terms of all entries and the payloads of recent ones.
//!
//! Every term after the base is available without disk I/O. Payloads are contiguous from [`Log::cache_first`]
//! to the last index. The base is a snapshot's last index, or the index before the first entry on disk, in
//! which case its term may be unknown.

use std::collections::VecDeque;

use lockstep_wire::limit::ENTRY_BYTES_MAX;
use lockstep_wire::{LogIndex, Term};

/// A chunk is closed at this size, so that it never reallocates.
const CHUNK_BYTES_FULL: usize = 64 * 1024;
/// Chunks kept for reuse. In steady state, one is freed for each one started.
const CHUNKS_SPARE_MAX: usize = 4;

/// Consecutive entries of one term.
#[derive(Clone, Copy, Debug)]
struct TermRun {
    first: LogIndex,
    term: Term,
}

/// Consecutive payloads in one buffer.
#[derive(Debug, Default)]
struct Chunk {
    first: u64,
    ends: Vec<usize>,
    bytes: Vec<u8>,
}

impl Chunk {
    fn next(&self) -> u64 {
        self.first + self.ends.len() as u64
    }

    fn payload(&self, index: u64) -> &[u8] {
        let position = usize::try_from(index - self.first).expect("entry offset fits in usize");
        let start = if position == 0 { 0 } else { self.ends[position - 1] };
        &self.bytes[start..self.ends[position]]
    }
}

#[derive(Debug, Default)]
pub(super) struct Log {
    /// The index before the first entry. 0 if the log was never compacted.
    base: LogIndex,
    /// The term at `base`, or 0 if unknown.
    base_term: Term,
    last: LogIndex,
    runs: Vec<TermRun>,
    chunks: VecDeque<Chunk>,
    spare: Vec<Chunk>,
    cached_bytes: usize,
}

impl Log {
    /// Creates an empty log that starts after `base`. `base_term` is 0 if unknown.
    pub(super) fn with_base(base: LogIndex, base_term: Term) -> Log {
        Log { base, base_term, last: base, ..Log::default() }
    }

    pub(super) fn base(&self) -> LogIndex {
        self.base
    }

    /// Sets the base term, as learned from a snapshot.
    pub(super) fn set_base_term(&mut self, term: Term) {
        assert!(self.base_term == Term(0) || self.base_term == term, "conflicting base term");
        self.base_term = term;
    }

    /// Discards all entries and continues after `base`.
    pub(super) fn restart_at(&mut self, base: LogIndex, base_term: Term) {
        while let Some(chunk) = self.chunks.pop_back() {
            self.recycle(chunk);
        }
        self.runs.clear();
        self.base = base;
        self.base_term = base_term;
        self.last = base;
    }

    pub(super) fn last_index(&self) -> LogIndex {
        self.last
    }

    pub(super) fn last_term(&self) -> Term {
        self.runs.last().map_or(self.base_term, |run| run.term)
    }

    /// Returns `None` if `index` is out of range, or is the base and its term is unknown.
    pub(super) fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index > self.last || index < self.base {
            return None;
        }
        match self.runs.partition_point(|run| run.first <= index) {
            0 if self.base_term == Term(0) && self.base > LogIndex(0) => None,
            0 => Some(self.base_term),
            next_run => Some(self.runs[next_run - 1].term),
        }
    }

    /// The greatest index `<= index` whose term is `<= term`: the last point at which two logs can match (the
    /// backtracking optimization of Raft, section 5.3). Indexes before the base are assumed to match.
    pub(super) fn last_at_most(&self, index: LogIndex, term: Term) -> LogIndex {
        if index < self.base {
            return index;
        }
        let next_run = self.runs.partition_point(|run| run.first <= index && run.term <= term);
        if next_run == 0 {
            return self.base;
        }
        let end = self.runs.get(next_run).map_or(self.last, |run| run.first.prev());
        end.min(index)
    }

    /// Appends an entry encoded by the `payload` closure.
    ///
    /// # Panics
    ///
    /// Panics if the payload exceeds `ENTRY_BYTES_MAX` or `term` is lower than the last term.
    pub(super) fn append(&mut self, term: Term, payload: impl FnOnce(&mut Vec<u8>)) -> LogIndex {
        let index = self.extend(term);
        if self.chunks.back().is_none_or(|chunk| chunk.bytes.len() >= CHUNK_BYTES_FULL) {
            let mut chunk = self.spare.pop().unwrap_or_default();
            chunk.bytes.reserve(CHUNK_BYTES_FULL + ENTRY_BYTES_MAX);
            chunk.first = index.0;
            self.chunks.push_back(chunk);
        }
        let chunk = self.chunks.back_mut().expect("there is an open chunk");
        let start = chunk.bytes.len();
        payload(&mut chunk.bytes);
        let payload_bytes = chunk.bytes.len() - start;
        assert!(payload_bytes <= ENTRY_BYTES_MAX, "an entry of {payload_bytes} bytes is over the limit");
        chunk.ends.push(chunk.bytes.len());
        self.cached_bytes += payload_bytes;
        index
    }

    /// Appends an applied, durable entry without caching its payload.
    ///
    /// # Panics
    ///
    /// Panics if an earlier payload is cached, because the cache must be contiguous.
    pub(super) fn append_without_payload(&mut self, term: Term) -> LogIndex {
        assert!(self.chunks.is_empty(), "cached payloads must be contiguous");
        self.extend(term)
    }

    fn extend(&mut self, term: Term) -> LogIndex {
        assert!(term >= self.last_term(), "log terms must not decrease");
        let index = self.last.next();
        if term > self.last_term() || self.runs.is_empty() {
            self.runs.push(TermRun { first: index, term });
        }
        self.last = index;
        index
    }

    /// Removes the entries at `first` and later.
    pub(super) fn truncate_from(&mut self, first: LogIndex) {
        assert!(first > self.base && first <= self.last, "truncation index out of range");
        while let Some(mut chunk) = self.chunks.pop_back() {
            let bytes_before = chunk.bytes.len();
            if chunk.first >= first.0 {
                self.recycle(chunk);
                continue;
            }
            let keep = usize::try_from(first.0 - chunk.first).expect("entry offset fits in usize");
            chunk.ends.truncate(keep);
            chunk.bytes.truncate(chunk.ends.last().copied().unwrap_or(0));
            self.cached_bytes -= bytes_before - chunk.bytes.len();
            self.chunks.push_back(chunk);
            break;
        }
        self.runs.truncate(self.runs.partition_point(|run| run.first < first));
        self.last = first.prev();
    }

    pub(super) fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }

    /// The first index with a cached payload, or `last + 1` if there is none.
    pub(super) fn cache_first(&self) -> LogIndex {
        self.chunks.front().map_or(self.last.next(), |chunk| LogIndex(chunk.first))
    }

    /// The payload of the entry at `index`, if it is in memory.
    pub(super) fn payload(&self, index: LogIndex) -> Option<&[u8]> {
        let chunk = &self.chunks[self.chunk_of(index)?];
        (index.0 < chunk.next()).then(|| chunk.payload(index.0))
    }

    /// The payloads from `first` on. Empty if `first` is not cached.
    pub(super) fn payloads_from(&self, first: LogIndex) -> impl Iterator<Item = &[u8]> {
        let chunks = self.chunk_of(first).map(|position| self.chunks.range(position..)).into_iter().flatten();
        chunks
            .flat_map(move |chunk| (first.0.max(chunk.first)..chunk.next()).map(|index| chunk.payload(index)))
    }

    /// The last chunk that starts at or before `index`.
    fn chunk_of(&self, index: LogIndex) -> Option<usize> {
        let last = self.chunks.len().checked_sub(1)?;
        // Fast path: most lookups are for recent entries.
        if self.chunks[last].first <= index.0 {
            return Some(last);
        }
        self.chunks.partition_point(|chunk| chunk.first <= index.0).checked_sub(1)
    }

    /// Drops the chunks that end at or before `through`. Terms are kept.
    pub(super) fn drop_payloads_through(&mut self, through: LogIndex) {
        while self.chunks.front().is_some_and(|chunk| chunk.next() <= through.0 + 1) {
            let oldest = self.chunks.pop_front().expect("checked above");
            self.recycle(oldest);
        }
    }

    /// Evicts the oldest payloads down to `bytes_max`. Keeps those after `through` and the open chunk.
    pub(super) fn evict(&mut self, bytes_max: usize, through: LogIndex) {
        while self.cached_bytes > bytes_max && self.chunks.len() > 1 {
            if self.chunks.front().is_none_or(|chunk| chunk.next() > through.0 + 1) {
                return;
            }
            let oldest = self.chunks.pop_front().expect("checked above");
            self.recycle(oldest);
        }
    }

    fn recycle(&mut self, mut chunk: Chunk) {
        self.cached_bytes -= chunk.bytes.len();
        if self.spare.len() < CHUNKS_SPARE_MAX {
            chunk.bytes.clear();
            chunk.ends.clear();
            self.spare.push(chunk);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_of(terms: &[u64]) -> Log {
        let mut log = Log::default();
        for (position, term) in terms.iter().enumerate() {
            log.append(Term(*term), |out| out.extend_from_slice(format!("{position}@{term}").as_bytes()));
        }
        log
    }

    #[test]
    fn terms_are_known_for_every_index() {
        let log = log_of(&[1, 1, 3, 3, 3, 7]);
        let terms: Vec<u64> = (0..=6).map(|index| log.term_at(LogIndex(index)).unwrap().0).collect();
        assert_eq!(terms, [0, 1, 1, 3, 3, 3, 7]);
        assert_eq!(log.term_at(LogIndex(7)), None);
    }

    #[test]
    fn backtracking_skips_whole_terms() {
        let log = log_of(&[1, 1, 3, 3, 3, 7]);
        for (index, term, expected) in [(6, 7, 6), (6, 6, 5), (4, 3, 4), (6, 2, 2), (9, 9, 6), (5, 0, 0)] {
            assert_eq!(log.last_at_most(LogIndex(index), Term(term)).0, expected, "{index} {term}");
        }
    }

    #[test]
    fn terms_before_the_base_are_unknown() {
        let mut log = Log::with_base(LogIndex(10), Term(0));
        log.append(Term(4), |out| out.push(b'x'));
        assert_eq!((log.base(), log.last_index()), (LogIndex(10), LogIndex(11)));
        let known = |log: &Log, index| log.term_at(LogIndex(index)).map(|term| term.0);
        assert_eq!([9, 10, 11].map(|index| known(&log, index)), [None, None, Some(4)]);
        log.set_base_term(Term(3));
        assert_eq!(known(&log, 10), Some(3));
        assert_eq!(log.last_at_most(LogIndex(11), Term(3)), LogIndex(10));
        assert_eq!(log.last_at_most(LogIndex(7), Term(1)), LogIndex(7), "index 7 is before the base");
        log.truncate_from(LogIndex(11));
        assert_eq!((log.last_index(), log.last_term()), (LogIndex(10), Term(3)));
        log.restart_at(LogIndex(20), Term(5));
        assert_eq!((log.append(Term(5), |_| {}), log.cached_bytes), (LogIndex(21), 0));
    }

    #[test]
    fn truncated_entries_are_replaced() {
        let mut log = log_of(&[1, 1, 3, 3]);
        log.truncate_from(LogIndex(2));
        assert_eq!((log.last_index(), log.last_term()), (LogIndex(1), Term(1)));
        assert_eq!(log.payload(LogIndex(2)), None);
        log.append(Term(4), |out| out.push(b'x'));
        assert_eq!(log.payload(LogIndex(2)), Some(&b"x"[..]));
        assert_eq!(log.payload(LogIndex(1)), Some(&b"0@1"[..]));
        assert!(log.payloads_from(LogIndex(2)).eq([&b"x"[..]]));
        log.truncate_from(LogIndex(1));
        assert_eq!((log.last_index(), log.last_term(), log.cached_bytes), (LogIndex(0), Term(0), 0));
    }

    #[test]
    fn eviction_keeps_unapplied_payloads_and_all_terms() {
        let mut log = Log::default();
        for index in 0..200u8 {
            log.append(Term(1 + u64::from(index) / 100), |out| out.resize(out.len() + 4096, index));
        }
        log.evict(0, LogIndex(50));
        let first = log.cache_first();
        assert!(first.0 > 1 && first.0 <= 51, "{first}");
        assert_eq!(log.payload(first.prev()), None);
        for index in first.0..=200 {
            assert_eq!(log.payload(LogIndex(index)).unwrap()[0], u8::try_from(index - 1).unwrap());
        }
        for from in first.0..=201 {
            let payloads = log.payloads_from(LogIndex(from));
            assert!(payloads.map(|payload| u64::from(payload[0]) + 1).eq(from..=200), "from {from}");
        }
        assert_eq!(log.payloads_from(first.prev()).count(), 0);
        assert_eq!(log.term_at(LogIndex(1)), Some(Term(1)));
        log.truncate_from(LogIndex(first.0));
        assert_eq!(log.cache_first(), first);
    }
}
