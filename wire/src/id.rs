//! Newtypes for identifiers, so that different kinds cannot be mixed up.

use std::fmt;
use std::str::FromStr;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident, $repr:ty) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $repr);

        newtypes!($name);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// A node id, never reused within a cluster. 0 means none.
    NodeId, u16
);
number!(
    /// One Raft group of the cluster.
    CellId, u16
);
number!(
    /// A Raft term (Raft, section 5.1). 0 is before the first election.
    Term, u64
);
number!(
    /// A 1-based log position, below 2^48. 0 precedes the first entry.
    LogIndex, u64
);
number!(
    /// A session id: the [`Revision`] of the entry that opened the session.
    SessionId, u64
);
number!(
    /// A fencing token: the [`Revision`] of the granting entry (`docs/design/lock-table.md`).
    FencingToken, u64
);
number!(
    /// A revision of a cell's state: `(epoch << 48) | (index + offset)` of the last applied entry. The
    /// offset rises when the wall clock steps or a namespace moves into the cell.
    Revision, u64
);
number!(
    /// A session's sequence number for mutations, starting at 1. An acquire's request id also identifies its
    /// hold or wait.
    RequestId, u64
);
number!(
    /// Matches a reply to its request on one connection. Chosen by the requester; 0 for unsolicited messages.
    Correlation, u64
);
number!(
    /// The upper bits of tokens, revisions and session ids. Raised on every restore. Below 0x8000.
    Epoch, u16
);
number!(
    /// The version of a cell's entries, snapshots and rules for applying entries.
    FeatureLevel, u16
);
number!(
    /// Identifies a ReadIndex round within a term (`docs/design/raft.md`).
    RoundId, u64
);

/// A cluster-wide session name, written `CELL:ID`. Session ids are unique only within a cell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionName {
    /// The owning cell.
    pub cell: CellId,
    /// The session id within that cell.
    pub id: SessionId,
}

impl FromStr for SessionName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<SessionName, &'static str> {
        let parts = text.split_once(':').and_then(|(cell, id)| Some((cell.parse().ok()?, id.parse().ok()?)));
        let (cell, id) = parts.ok_or("expected a session as CELL:ID, for example 3:42")?;
        Ok(SessionName { cell: CellId(cell), id: SessionId(id) })
    }
}

impl fmt::Display for SessionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.cell, self.id)
    }
}

impl LogIndex {
    /// Returns the next index.
    pub fn next(self) -> LogIndex {
        LogIndex(self.0 + 1)
    }

    /// Returns the previous index, saturating at 0.
    pub fn prev(self) -> LogIndex {
        LogIndex(self.0.saturating_sub(1))
    }
}

impl Epoch {
    /// Exclusive upper bound, chosen so that tokens fit a signed 64-bit database column.
    pub const LIMIT: u16 = 0x8000;

    /// Returns `(epoch << 48) | index`, as used in tokens, revisions and session ids.
    ///
    /// # Panics
    /// Panics if `index` does not fit in 48 bits.
    pub fn with_index(self, index: LogIndex) -> u64 {
        assert!(index.0 < 1 << 48, "log index {index} does not fit 48 bits");
        (u64::from(self.0) << 48) | index.0
    }
}

impl From<FencingToken> for u64 {
    fn from(token: FencingToken) -> u64 {
        token.0
    }
}

impl From<FencingToken> for i64 {
    /// For databases without unsigned integers. Tokens stay below 2^63, so order is preserved.
    fn from(token: FencingToken) -> i64 {
        i64::try_from(token.0).unwrap_or(i64::MAX)
    }
}

impl FencingToken {
    /// Returns the index of the granting entry plus its cell's offset.
    pub fn index(self) -> LogIndex {
        LogIndex(self.0 & ((1 << 48) - 1))
    }

    /// Returns the epoch of the grant.
    pub fn epoch(self) -> Epoch {
        Epoch(u16::try_from(self.0 >> 48).expect("16 bits are left"))
    }
}

macro_rules! random {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; 16]);

        newtypes!($name);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }
    };
}

random!(
    /// A random 128-bit cluster id, generated when the first node is formatted.
    ClusterId
);

impl ClusterId {
    /// Starts the id of every drill. Any node or tool can therefore recognize one, with no other state.
    const DRILL_PREFIX: [u8; 8] = [0xd1, 0x11, 0, 0, 0, 0, 0, 0];

    /// Returns the id of a restore drill of this cluster. All nodes derive the same one, and it differs from
    /// `self`.
    pub fn for_drill(self) -> ClusterId {
        let mut id = self.0.map(|byte| !byte);
        id[..Self::DRILL_PREFIX.len()].copy_from_slice(&Self::DRILL_PREFIX);
        ClusterId(id)
    }

    /// Whether the cluster was created by `lockstep restore --drill`.
    pub fn is_drill(self) -> bool {
        self.0.starts_with(&Self::DRILL_PREFIX)
    }
}

impl FromStr for ClusterId {
    type Err = &'static str;

    /// Rejects zero, which a Hello uses to accept any cluster.
    fn from_str(text: &str) -> Result<ClusterId, &'static str> {
        let is_well_formed = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match u128::from_str_radix(text, 16) {
            Ok(id) if is_well_formed && id != 0 => Ok(ClusterId(id.to_be_bytes())),
            _ => Err("expected a cluster id of 32 hexadecimal digits, as in `lockstep status --json`"),
        }
    }
}

random!(
    /// A random 128-bit id, generated each time a data directory is formatted (`docs/design/membership.md`).
    Incarnation
);
random!(
    /// A random 128-bit id of a cell's bootstrap (`docs/design/membership.md`).
    BootstrapId
);
/// A random 128-bit secret that makes opening a session idempotent and proves ownership of it.
///
/// It has no `Display` implementation, and its `Debug` output is redacted.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nonce(pub [u8; 16]);

newtypes!(Nonce);

impl fmt::Debug for Nonce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Nonce(..)")
    }
}
