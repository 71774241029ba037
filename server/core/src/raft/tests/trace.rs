//! Formats records and messages as trace lines.

use lockstep_wire::HardStatePayload;
use lockstep_wire::peer::{AppendOutcome, Heartbeat, HeartbeatKind, PeerMessage};

use crate::{RecordHead, RecordKind};

pub(super) fn describe_record(head: &RecordHead, payload: &[u8]) -> String {
    match head.kind {
        RecordKind::Entry => {
            format!("entry {}@{} {}", head.index, head.term, String::from_utf8_lossy(payload))
        }
        RecordKind::HardState => {
            let vote = HardStatePayload::decode(payload).unwrap().vote.unwrap_or_default();
            format!("term {} vote {vote}", head.term)
        }
        RecordKind::Truncate => format!("truncate from {}", head.index),
        RecordKind::Snapshot => "snapshot record".to_string(),
        RecordKind::Manifest => "manifest".to_string(),
        RecordKind::Bootstrapped => "bootstrapped".to_string(),
        RecordKind::Retired => unreachable!("only the shard retires a replica"),
    }
}

pub(super) fn describe_heartbeat(heartbeat: &Heartbeat) -> String {
    let Heartbeat { term, round, committed, .. } = heartbeat;
    match heartbeat.kind {
        HeartbeatKind::Request => format!("heartbeat term {term} round {round} committed {committed}"),
        HeartbeatKind::Response => format!("heartbeat response term {term} round {round}"),
        HeartbeatKind::HigherTerm => format!("higher term {term}"),
    }
}

pub(super) fn describe(message: &PeerMessage<'_>) -> String {
    match message {
        PeerMessage::CellHello(hello) => match (hello.bootstrap_id, hello.is_bootstrapped) {
            (None, _) => "hello".to_string(),
            (Some(_), false) => "hello with manifest".to_string(),
            (Some(_), true) => "hello bootstrapped".to_string(),
        },
        PeerMessage::Rejected { reason } => format!("rejected {reason:?}"),
        PeerMessage::Removed { .. } => "removal notice".to_string(),
        PeerMessage::Quarantined { reason } => format!("quarantined {reason:?}"),
        PeerMessage::CheckMatch { index, entry_term, .. } => format!("check match {index}@{entry_term}"),
        PeerMessage::Manifest(manifest) => format!("manifest of {}", manifest.members.len()),
        PeerMessage::ManifestStored { .. } => "manifest stored".to_string(),
        PeerMessage::Bootstrapped { .. } => "bootstrapped".to_string(),
        PeerMessage::Vote { vote_kind, term, last_index, last_term } => {
            format!("vote? {vote_kind:?} term {term} log {last_index}@{last_term}")
        }
        PeerMessage::VoteReply { vote_kind, term, is_granted } => {
            format!("vote {} {vote_kind:?} term {term}", if *is_granted { "yes" } else { "no" })
        }
        PeerMessage::TimeoutNow { term } => format!("timeout now term {term}"),
        PeerMessage::Append(append) => {
            let first = append.prev_index.next();
            let count = append.entries.len() as u64;
            let prev = format!("{}@{}", append.prev_index, append.prev_term);
            let entries = match count {
                0 => "nothing".to_string(),
                _ => format!("{first}..{}", append.prev_index.0 + count),
            };
            format!("append term {} after {prev}: {entries}, committed {}", append.term, append.committed)
        }
        PeerMessage::AppendReply { term, outcome } => match outcome {
            AppendOutcome::Durable { through } => format!("durable through {through} term {term}"),
            AppendOutcome::Conflict { prev_index, hint, hint_term } => {
                format!("conflict at {prev_index}, try {hint}@{hint_term} term {term}")
            }
        },
        PeerMessage::SnapshotChunk(_)
        | PeerMessage::SnapshotReply(_)
        | PeerMessage::Digest { .. }
        | PeerMessage::Move(_)
        | PeerMessage::Transfer(_)
        | PeerMessage::TransferReply(_)
        | PeerMessage::DigestMismatch { .. } => panic!("unexpected message in a Raft-only test"),
    }
}
