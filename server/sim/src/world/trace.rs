//! The trace of a run: a hash of all events and, optionally, one line per event.
//!
//! Identical runs have identical hashes. Lines are formatted lazily, so that searches stay fast.

use std::fmt;

use super::schedule::SimTime;

/// Records the events of a run.
#[derive(Debug)]
pub struct Trace {
    hash: u64,
    events: u64,
    lines: Lines,
}

#[derive(Debug)]
enum Lines {
    Discarded,
    Kept(Vec<String>),
    Printed,
}

impl Trace {
    /// A trace that only counts and hashes.
    pub fn silent() -> Trace {
        Trace { hash: 0xcbf2_9ce4_8422_2325, events: 0, lines: Lines::Discarded }
    }

    /// A trace that keeps its lines.
    pub fn kept() -> Trace {
        Trace { lines: Lines::Kept(Vec::new()), ..Trace::silent() }
    }

    /// A trace that prints its lines.
    pub fn printed() -> Trace {
        Trace { lines: Lines::Printed, ..Trace::silent() }
    }

    /// Records an event. `words` are hashed, and `line` is called only if lines are kept or printed.
    pub fn record(&mut self, now: SimTime, words: &[u64], line: impl FnOnce() -> String) {
        self.events += 1;
        self.fold(now);
        words.iter().for_each(|word| self.fold(*word));
        match &mut self.lines {
            Lines::Discarded => {}
            Lines::Kept(lines) => lines.push(format!("{} {}", format_time(now), line())),
            Lines::Printed => println!("{} {}", format_time(now), line()),
        }
    }

    fn fold(&mut self, word: u64) {
        self.hash = (self.hash ^ word).wrapping_mul(0x0000_0100_0000_01b3);
        self.hash ^= self.hash >> 29;
    }

    /// The hash of all recorded events.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// The number of recorded events.
    pub fn events(&self) -> u64 {
        self.events
    }

    /// The lines that were kept.
    pub fn lines(&self) -> &[String] {
        match &self.lines {
            Lines::Kept(lines) => lines,
            Lines::Discarded | Lines::Printed => &[],
        }
    }
}

/// Hashes the `Debug` output of a value.
pub(super) fn hash_debug(value: &dyn fmt::Debug) -> u64 {
    let mut text = HashWriter { hash: 0xcbf2_9ce4_8422_2325 };
    fmt::Write::write_fmt(&mut text, format_args!("{value:?}")).expect("hashing cannot fail");
    text.hash
}

struct HashWriter {
    hash: u64,
}

impl fmt::Write for HashWriter {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes() {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        Ok(())
    }
}

fn format_time(now: SimTime) -> String {
    format!("{:>4}.{:06}", now / 1_000_000_000, now % 1_000_000_000 / 1_000)
}

pub(super) fn hash_bytes(bytes: &[u8]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325 ^ bytes.len() as u64;
    let mut chunks = bytes.chunks_exact(8);
    for chunk in &mut chunks {
        let word = u64::from_le_bytes(chunk.try_into().expect("chunks have eight bytes"));
        hash = (hash ^ word).wrapping_mul(0x0000_0100_0000_01b3);
        hash ^= hash >> 29;
    }
    chunks.remainder().iter().fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_01b3))
}
