//! Samples of the messages between peers.

use super::*;
use crate::directory::{DirectoryView, ExchangeMessage, LocationRow};
use crate::peer::Candidacy;
use crate::provision::Contact;
use crate::route::MoveStep;

pub(super) fn peer_messages() -> Vec<(&'static str, Message<'static>)> {
    let term = Term(4);
    let fresh = CellHello {
        incarnation: INCARNATION,
        members_hash: 0xabcd,
        bootstrap_id: None,
        is_bootstrapped: false,
        levels: Levels { min: FeatureLevel(2), max: FeatureLevel(3) },
    };
    let append = Append {
        term,
        prev_index: LogIndex(90),
        prev_term: Term(3),
        committed: LogIndex(89),
        entries: Rows::Slice(&[
            EntryRow { term: Term(3), payload: b"first" },
            EntryRow { term: Term(4), payload: b"" },
        ]),
    };
    let manifest = Manifest {
        bootstrap_id: BOOTSTRAP_ID,
        members: Rows::Slice(&[
            MemberIncarnation { node: NodeId(1), incarnation: INCARNATION },
            MemberIncarnation { node: NodeId(2), incarnation: Incarnation([0xee; 16]) },
        ]),
    };
    let last_index = LogIndex(97);
    let last_term = term;
    let snapshot = SnapshotId { index: LogIndex(80), term: Term(3) };
    let chunk = SnapshotChunk { term, snapshot, chunk: 2, is_last: true, bytes: b"the end" };
    let reply = |outcome| PeerMessage::SnapshotReply(SnapshotReply { term, snapshot, outcome });
    let conflict =
        AppendOutcome::Conflict { prev_index: LogIndex(90), hint: LogIndex(80), hint_term: Term(2) };
    [
        ("peer.cell-hello.not-bootstrapped", PeerMessage::CellHello(fresh)),
        (
            "peer.cell-hello.bootstrapped",
            PeerMessage::CellHello(CellHello {
                bootstrap_id: Some(BOOTSTRAP_ID),
                is_bootstrapped: true,
                ..fresh
            }),
        ),
        ("peer.rejected", PeerMessage::Rejected { reason: PeerRejection::IncarnationMismatch }),
        ("peer.manifest", PeerMessage::Manifest(manifest)),
        ("peer.manifest-stored", PeerMessage::ManifestStored { bootstrap_id: BOOTSTRAP_ID }),
        ("peer.bootstrapped", PeerMessage::Bootstrapped { bootstrap_id: BOOTSTRAP_ID }),
        ("peer.removed", PeerMessage::Removed { bootstrap_id: BOOTSTRAP_ID, incarnation: INCARNATION }),
        ("peer.quarantined", PeerMessage::Quarantined { reason: crate::Quarantine::LogConflict }),
        ("peer.check_match", PeerMessage::CheckMatch { term, index: LogIndex(9), entry_term: Term(3) }),
        (
            "peer.vote",
            PeerMessage::Vote { vote_kind: VoteKind::PreVote, term: Term(5), last_index, last_term },
        ),
        (
            "peer.vote-reply",
            PeerMessage::VoteReply { vote_kind: VoteKind::Vote, term: Term(5), is_granted: true },
        ),
        ("peer.timeout-now", PeerMessage::TimeoutNow { term }),
        ("peer.append", PeerMessage::Append(append)),
        (
            "peer.append-reply.durable",
            PeerMessage::AppendReply { term, outcome: AppendOutcome::Durable { through: LogIndex(92) } },
        ),
        ("peer.append-reply.conflict", PeerMessage::AppendReply { term, outcome: conflict }),
        ("peer.snapshot-chunk", PeerMessage::SnapshotChunk(chunk)),
        ("peer.snapshot-reply.need-chunk", reply(SnapshotOutcome::NeedChunk { chunk: 3 })),
        ("peer.snapshot-reply.installed", reply(SnapshotOutcome::Installed)),
        ("peer.snapshot-reply.rejected", reply(SnapshotOutcome::Rejected)),
        ("peer.snapshot-reply.missing", reply(SnapshotOutcome::Missing)),
        ("peer.digest", PeerMessage::Digest { index: LogIndex(4096), digest: 0xfeed }),
        ("peer.digest-mismatch", PeerMessage::DigestMismatch { index: LogIndex(4096), digest: 0xbeef }),
    ]
    .map(|(name, message)| (name, Message::Peer(message)))
    .into_iter()
    .chain(exchange_messages().map(|(name, message)| (name, Message::Exchange(message))))
    .collect()
}

fn exchange_messages() -> [(&'static str, ExchangeMessage<'static>); 2] {
    const MEMBERS: &[Contact<'_>] =
        &[Contact { node: NodeId(6), peer_address: "127.0.0.1:7500", client_address: ADDRESS }];
    const ROWS: &[LocationRow<'_>] =
        &[LocationRow { cell: CellId(4), index: LogIndex(90), members: Rows::Slice(MEMBERS) }];
    let epoch = Epoch(1);
    let step = MoveStep::drain("demo", CellId(1), CellId(3), 5_000);
    let directory = DirectoryView { epoch, hosted: CellSet(0x0f), locations: Rows::Slice(ROWS) };
    [
        ("exchange.directory", ExchangeMessage::Directory(directory)),
        ("exchange.step", ExchangeMessage::Step { epoch, step }),
    ]
}

pub(super) const HEARTBEATS: &[Heartbeat] = &[
    Heartbeat {
        cell: CellId(0),
        kind: HeartbeatKind::Request,
        term: Term(4),
        round: RoundId(1_000),
        committed: LogIndex(96),
        leader_commit: LogIndex(98),
        is_low_on_space: false,
        is_receiving: false,
        declines_leadership: false,
        candidacy: Candidacy::NONE,
    },
    Heartbeat {
        cell: CellId(1),
        kind: HeartbeatKind::Response,
        term: Term(9),
        round: RoundId(3),
        committed: LogIndex(0),
        leader_commit: LogIndex(0),
        is_low_on_space: true,
        is_receiving: false,
        declines_leadership: true,
        candidacy: Candidacy { priority: 7, connected_voters: 4, failures: 2 },
    },
    Heartbeat {
        cell: CellId(2),
        kind: HeartbeatKind::HigherTerm,
        term: Term(6),
        round: RoundId(2),
        committed: LogIndex(0),
        leader_commit: LogIndex(0),
        is_low_on_space: false,
        is_receiving: false,
        declines_leadership: false,
        candidacy: Candidacy::NONE,
    },
];
