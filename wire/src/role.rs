//! The role that a replica reports in its status (`docs/reference/protocol.md`).

use std::fmt;

use crate::Quarantine;
use crate::cursor::{DecodeResult, Reader, Writer};
use crate::field::{Field, arbitrary_text, pick};
use crate::rng::Rng;

/// Maximum length of a role's name.
const ROLE_BYTES_MAX: usize = 16;

/// A replica's role in its cell. It is encoded and displayed as its [name](Self::name).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaRole {
    /// It leads the cell, as far as it knows.
    Leader,
    /// It is a voter that neither leads nor campaigns.
    Follower,
    /// It receives the log, but does not vote.
    Learner,
    /// It asks whether it could win an election.
    PreCandidate,
    /// It has started an election.
    Candidate,
    /// It waits for the other initial members of a new or restored cell.
    Bootstrapping,
    /// It waits to be added to the cell.
    Joining,
    /// It was removed from the cell.
    Removed,
    /// It has left the cell after a loss of durable state.
    Quarantined(Quarantine),
    /// A role that only a newer version knows.
    Unknown(UnknownRole),
}

/// The name of a [`ReplicaRole::Unknown`], kept so that an older tool can still show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnknownRole {
    bytes: [u8; ROLE_BYTES_MAX],
    len: usize,
}

impl ReplicaRole {
    const KNOWN: [Self; 10] = [
        Self::Leader,
        Self::Follower,
        Self::Learner,
        Self::PreCandidate,
        Self::Candidate,
        Self::Bootstrapping,
        Self::Joining,
        Self::Removed,
        Self::Quarantined(Quarantine::LostEntries),
        Self::Quarantined(Quarantine::LogConflict),
    ];

    /// The name in the protocol and in JSON output, such as `pre-candidate`. It has at most 16 bytes.
    pub fn name(&self) -> &str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Bootstrapping => "bootstrapping",
            Self::Joining => "joining",
            Self::Removed => "removed",
            Self::Quarantined(Quarantine::LostEntries) => "lost-entries",
            Self::Quarantined(Quarantine::LogConflict) => "log-conflict",
            Self::Unknown(role) => role.name(),
        }
    }

    /// `name` must not exceed [`ROLE_BYTES_MAX`].
    fn from_name(name: &str) -> Self {
        let known = Self::KNOWN.into_iter().find(|role| role.name() == name);
        known.unwrap_or_else(|| Self::Unknown(UnknownRole::new(name)))
    }
}

impl UnknownRole {
    fn new(name: &str) -> Self {
        let mut bytes = [0; ROLE_BYTES_MAX];
        bytes[..name.len()].copy_from_slice(name.as_bytes());
        Self { bytes, len: name.len() }
    }

    fn name(&self) -> &str {
        str::from_utf8(&self.bytes[..self.len]).expect("the bytes were copied from a string")
    }
}

impl fmt::Display for ReplicaRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl Field<'_> for ReplicaRole {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(self.name().as_bytes());
    }
    fn read(reader: &mut Reader<'_>, field: &'static str) -> DecodeResult<Self> {
        reader.text(ROLE_BYTES_MAX, field).map(Self::from_name)
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        if rng.percent(20) {
            return Self::from_name(arbitrary_text(rng, ROLE_BYTES_MAX));
        }
        pick(rng, &Self::KNOWN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DecodeError;

    fn decode(name: &str) -> DecodeResult<ReplicaRole> {
        let mut bytes = Vec::new();
        bytes.put_bytes(name.as_bytes());
        crate::field::decode(&bytes, "role")
    }

    #[test]
    fn names_are_those_of_the_protocol() {
        let names = "leader follower learner pre-candidate candidate bootstrapping joining removed \
            lost-entries log-conflict";
        assert_eq!(names.split(' ').map(decode).collect::<Vec<_>>(), ReplicaRole::KNOWN.map(Ok));
    }

    #[test]
    fn role_of_a_newer_node_keeps_its_name() {
        for name in ["", "witness", "sixteen-bytes-ä"] {
            let role = decode(name).unwrap();
            assert!(matches!(role, ReplicaRole::Unknown(_)));
            assert_eq!(role.to_string(), name);
        }
        assert_eq!(decode("seventeen-bytes-x"), Err(DecodeError::TooLarge("role")));
    }
}
