//! Peer messages for bootstrap, elections, replication and heartbeats.
//!
//! Every Raft message carries the sender's term (Raft, section 5.1). Heartbeat responses are separate from
//! append acknowledgements (`docs/design/raft.md`). Kind codes are never reused.

mod transfer;

pub use self::transfer::{TransferOutcome, TransferReply, TransferRequest};
use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::frame::{self, Frame, Header};
use crate::limit::{CELLS_MAX, ENTRY_BYTES_MAX, MEMBERS_MAX};
use crate::route::MoveStep;
use crate::rows::{Row, Rows};
use crate::snapshot::{SnapshotChunk, SnapshotReply};
use crate::{BootstrapId, CellId, Correlation, Incarnation, Levels, LogIndex, NodeId, RoundId, Term};

/// Frame kinds of peer messages.
pub mod kind {
    /// [`super::CellHello`].
    pub const CELL_HELLO: u16 = 0x0201;
    /// [`super::PeerMessage::Rejected`].
    pub const REJECTED: u16 = 0x0202;
    /// [`super::Manifest`].
    pub const MANIFEST: u16 = 0x0203;
    /// [`super::PeerMessage::ManifestStored`].
    pub const MANIFEST_STORED: u16 = 0x0204;
    /// [`super::PeerMessage::Bootstrapped`].
    pub const BOOTSTRAPPED: u16 = 0x0205;
    /// [`super::PeerMessage::Vote`].
    pub const VOTE: u16 = 0x0210;
    /// [`super::PeerMessage::VoteReply`].
    pub const VOTE_REPLY: u16 = 0x0211;
    /// [`super::PeerMessage::TimeoutNow`].
    pub const TIMEOUT_NOW: u16 = 0x0212;
    /// [`super::TransferRequest`].
    pub const TRANSFER: u16 = 0x0213;
    /// [`super::TransferReply`].
    pub const TRANSFER_REPLY: u16 = 0x0214;
    /// [`super::Append`].
    pub const APPEND: u16 = 0x0220;
    /// [`super::PeerMessage::AppendReply`].
    pub const APPEND_REPLY: u16 = 0x0221;
    /// [`super::SnapshotChunk`].
    pub const SNAPSHOT_CHUNK: u16 = 0x0222;
    /// [`super::SnapshotReply`].
    pub const SNAPSHOT_REPLY: u16 = 0x0223;
    /// A batch of [`super::Heartbeat`]s for all cells shared by two nodes.
    pub const HEARTBEATS: u16 = 0x0230;
    /// [`super::PeerMessage::Digest`].
    pub const DIGEST: u16 = 0x0240;
    /// [`super::PeerMessage::DigestMismatch`].
    pub const DIGEST_MISMATCH: u16 = 0x0241;
    /// [`super::PeerMessage::Move`].
    pub const MOVE: u16 = 0x0250;
}

/// A member's identity in one cell, sent when a link comes up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CellHello {
    /// The incarnation of the sender's data directory.
    pub incarnation: Incarnation,
    /// Hash of the sender's member ids, to detect configuration mismatches.
    pub members_hash: u64,
    /// Id of the manifest that the sender has stored, if any.
    pub bootstrap_id: Option<BootstrapId>,
    /// Whether the sender knows that all members have stored that manifest.
    pub is_bootstrapped: bool,
    /// The feature levels that the sender supports.
    pub levels: Levels,
}

/// A node id with its incarnation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberIncarnation {
    /// The member.
    pub node: NodeId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
}

impl Row<'_> for MemberIncarnation {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.node.0);
        out.put(&self.incarnation.0);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<MemberIncarnation> {
        Ok(MemberIncarnation {
            node: NodeId(reader.u16("node")?),
            incarnation: Incarnation(reader.bytes16("incarnation")?),
        })
    }
}

/// The initial membership of a cell (`docs/design/membership.md`).
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Manifest<'a> {
    /// Identifies this bootstrap.
    pub bootstrap_id: BootstrapId,
    /// The members, in strictly increasing id order.
    pub members: Rows<'a, MemberIncarnation>,
}

impl<'a> Manifest<'a> {
    /// Appends the encoding to `out`. The WAL's manifest record uses the same layout.
    pub fn put(&self, out: &mut Vec<u8>) {
        out.put(&self.bootstrap_id.0);
        self.members.put(out);
    }

    /// Decodes the message body.
    ///
    /// # Errors
    /// Fails if the input is malformed.
    pub fn decode(body: &'a [u8]) -> DecodeResult<Manifest<'a>> {
        let mut reader = Reader::new(body);
        let bootstrap_id = BootstrapId(reader.bytes16("bootstrap_id")?);
        let members: Rows<'a, MemberIncarnation> = Rows::read(&mut reader, MEMBERS_MAX, "members")?;
        reader.finish()?;
        // Require strict ordering so that the encoding is canonical.
        if !members.iter().zip(members.iter().skip(1)).all(|(prev, next)| prev.node < next.node) {
            return Err(DecodeError::Invalid("members"));
        }
        Ok(Manifest { bootstrap_id, members })
    }
}

/// The reason for rejecting a peer in a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum PeerRejection {
    /// The node id has a different incarnation, because its data directory was reformatted.
    IncarnationMismatch = 1,
    /// The member lists differ.
    MembersMismatch = 2,
    /// The bootstrap ids differ.
    BootstrapMismatch = 3,
    /// A member was wiped before bootstrap completed. No write was ever acknowledged.
    NotBootstrapped = 4,
    /// The node is not a member.
    NotMember = 5,
    /// The node was removed permanently.
    Removed = 6,
    /// The nodes are trying to bootstrap from different initial states.
    InitialStateMismatch = 7,
    /// The node does not support the cell's feature level.
    UnsupportedLevel = 9,
}

impl PeerRejection {
    fn read(reader: &mut Reader<'_>) -> DecodeResult<PeerRejection> {
        Ok(match reader.u8("reason")? {
            1 => PeerRejection::IncarnationMismatch,
            2 => PeerRejection::MembersMismatch,
            3 => PeerRejection::BootstrapMismatch,
            4 => PeerRejection::NotBootstrapped,
            5 => PeerRejection::NotMember,
            6 => PeerRejection::Removed,
            7 => PeerRejection::InitialStateMismatch,
            9 => PeerRejection::UnsupportedLevel,
            _ => return Err(DecodeError::Invalid("reason")),
        })
    }
}

/// The kind of a vote request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum VoteKind {
    /// A pre-vote, which changes no state (Raft dissertation, section 9.6).
    PreVote = 0,
    /// A regular vote.
    Vote = 1,
    /// A vote for a leadership transfer, which may be granted despite recent leader contact.
    Transfer = 2,
}

impl VoteKind {
    fn read(reader: &mut Reader<'_>) -> DecodeResult<VoteKind> {
        Ok(match reader.u8("vote_kind")? {
            0 => VoteKind::PreVote,
            1 => VoteKind::Vote,
            2 => VoteKind::Transfer,
            _ => return Err(DecodeError::Invalid("vote_kind")),
        })
    }
}

/// One entry of an append message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryRow<'a> {
    /// The term in which the entry was created.
    pub term: Term,
    /// The command.
    pub payload: &'a [u8],
}

impl<'a> Row<'a> for EntryRow<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.term.0);
        out.put_bytes(self.payload);
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<EntryRow<'a>> {
        Ok(EntryRow {
            term: Term(reader.u64("entry.term")?),
            payload: reader.bytes(ENTRY_BYTES_MAX, "entry.payload")?,
        })
    }
}

/// Raft's `AppendEntries` request (Raft, figure 2).
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Append<'a> {
    /// The leader's term.
    pub term: Term,
    /// The index preceding the first entry.
    pub prev_index: LogIndex,
    /// The term of the entry at `prev_index`.
    pub prev_term: Term,
    /// The leader's commit index.
    pub committed: LogIndex,
    /// The entries starting at `prev_index + 1`. Empty for a probe.
    pub entries: Rows<'a, EntryRow<'a>>,
}

/// The result of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The follower has durably stored a prefix of the leader's log.
    Durable {
        /// The last index of that prefix.
        through: LogIndex,
    },
    /// The follower's log does not match at `prev_index`.
    Conflict {
        /// The `prev_index` that did not match.
        prev_index: LogIndex,
        /// The index to probe next. The follower knows of no conflict below it (Raft, section 5.3, fast
        /// backtracking).
        hint: LogIndex,
        /// The term of the follower's entry at `hint`, or 0 if it has none.
        hint_term: Term,
    },
}

/// Distinguishes heartbeat requests from responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum HeartbeatKind {
    /// The leader requests confirmation of a round.
    Request = 0,
    /// A follower confirms the round: it has seen no higher term.
    Response = 1,
    /// The sender has seen a higher term, given in `term`.
    HigherTerm = 2,
}

/// A heartbeat or its response. Heartbeats also carry ReadIndex rounds (`docs/design/raft.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// The cell.
    pub cell: CellId,
    /// Request or response.
    pub kind: HeartbeatKind,
    /// The sender's term.
    pub term: Term,
    /// The latest round that had started when the request was sent.
    pub round: RoundId,
    /// The commit index, capped at the receiver's match index. 0 in responses.
    pub committed: LogIndex,
    /// The uncapped commit index, which shows a follower how far it lags. 0 in responses, and until the leader
    /// has committed an entry of its term.
    pub leader_commit: LogIndex,
    /// Set in a response if the follower has no disk space for another log segment.
    pub is_low_on_space: bool,
    /// Set in a response if clients would reject the follower, so it should not lead.
    pub declines_leadership: bool,
}

impl Row<'_> for Heartbeat {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.cell.0);
        out.put_u8(self.kind as u8);
        out.put_u64(self.term.0);
        out.put_u64(self.round.0);
        out.put_u64(self.committed.0);
        out.put_u64(self.leader_commit.0);
        out.put_bool(self.is_low_on_space);
        out.put_bool(self.declines_leadership);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<Heartbeat> {
        Ok(Heartbeat {
            cell: CellId(reader.u16("cell")?),
            kind: match reader.u8("heartbeat_kind")? {
                0 => HeartbeatKind::Request,
                1 => HeartbeatKind::Response,
                2 => HeartbeatKind::HigherTerm,
                _ => return Err(DecodeError::Invalid("heartbeat_kind")),
            },
            term: Term(reader.u64("term")?),
            round: RoundId(reader.u64("round")?),
            committed: LogIndex(reader.u64("committed")?),
            leader_commit: LogIndex(reader.u64("leader_commit")?),
            is_low_on_space: reader.bool("is_low_on_space")?,
            declines_leadership: reader.bool("declines_leadership")?,
        })
    }
}

/// Maximum heartbeats per frame. One loop iteration can produce several for the same cell and peer.
pub const HEARTBEATS_PER_FRAME_MAX: usize = CELLS_MAX * 4;

/// Appends `heartbeats` in as few frames as possible. Appends nothing if there are none.
pub fn encode_heartbeats(heartbeats: &[Heartbeat], out: &mut Vec<u8>) {
    let header = Header { kind: kind::HEARTBEATS, cell: CellId(0), correlation: Correlation(0) };
    for heartbeats in heartbeats.chunks(HEARTBEATS_PER_FRAME_MAX) {
        frame::encode(out, header, |out| Rows::Slice(heartbeats).put(out));
    }
}

/// Decodes a heartbeat frame.
///
/// # Errors
/// Fails if the frame has a different kind or a malformed body.
pub fn decode_heartbeats<'a>(frame: &Frame<'a>) -> DecodeResult<Rows<'a, Heartbeat>> {
    if frame.header.kind != kind::HEARTBEATS {
        return Err(DecodeError::UnknownKind(frame.header.kind));
    }
    let mut reader = Reader::new(frame.body);
    let heartbeats = Rows::read(&mut reader, HEARTBEATS_PER_FRAME_MAX, "heartbeats")?;
    reader.finish()?;
    Ok(heartbeats)
}

/// A message between two members of a cell.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum PeerMessage<'a> {
    /// Identifies the sender.
    CellHello(CellHello),
    /// The sender rejects the receiver as a peer in this cell.
    Rejected {
        /// The reason for the rejection.
        reason: PeerRejection,
    },
    /// Requests that the receiver store the manifest.
    Manifest(Manifest<'a>),
    /// The sender has durably stored the manifest.
    ManifestStored {
        /// The manifest's id.
        bootstrap_id: BootstrapId,
    },
    /// All members have stored the manifest, so the receiver may vote.
    Bootstrapped {
        /// The manifest's id.
        bootstrap_id: BootstrapId,
    },
    /// Requests a vote or pre-vote.
    Vote {
        /// The kind of vote.
        vote_kind: VoteKind,
        /// The candidate's term; for a pre-vote the term that it would campaign in.
        term: Term,
        /// The index of its last entry.
        last_index: LogIndex,
        /// The term of its last entry.
        last_term: Term,
    },
    /// The reply to a vote request.
    VoteReply {
        /// The kind of vote that was requested.
        vote_kind: VoteKind,
        /// The requested term if granted, otherwise the voter's term.
        term: Term,
        /// Whether the vote is granted.
        is_granted: bool,
    },
    /// Transfers leadership by making the receiver campaign immediately.
    TimeoutNow {
        /// The leader's term.
        term: Term,
        /// An operator requested the transfer, so leader rebalancing must not undo it.
        is_requested: bool,
    },
    /// Relays an operator's transfer to the leader.
    Transfer(TransferRequest<'a>),
    /// The reply to a relayed transfer.
    TransferReply(TransferReply<'a>),
    /// Replicates entries.
    Append(Append<'a>),
    /// The reply to an append.
    AppendReply {
        /// The follower's term.
        term: Term,
        /// The result of the append.
        outcome: AppendOutcome,
    },
    /// A snapshot chunk, for a follower that needs compacted entries.
    SnapshotChunk(SnapshotChunk<'a>),
    /// The reply to a snapshot chunk.
    SnapshotReply(SnapshotReply),
    /// A step of a namespace move, addressed to the leader of the receiving cell.
    Move(MoveStep<'a>),
    /// Reports the sender's state digest to the leader for comparison.
    Digest {
        /// The applied index of the digest.
        index: LogIndex,
        /// The digest.
        digest: u64,
    },
    /// From the leader: the receiver's digest differs from the majority's, so it must halt.
    DigestMismatch {
        /// The applied index of the digest.
        index: LogIndex,
        /// The majority's digest.
        digest: u64,
    },
}

impl<'a> PeerMessage<'a> {
    /// Returns the frame kind.
    pub fn kind(&self) -> u16 {
        match self {
            PeerMessage::CellHello(_) => kind::CELL_HELLO,
            PeerMessage::Rejected { .. } => kind::REJECTED,
            PeerMessage::Manifest(_) => kind::MANIFEST,
            PeerMessage::ManifestStored { .. } => kind::MANIFEST_STORED,
            PeerMessage::Bootstrapped { .. } => kind::BOOTSTRAPPED,
            PeerMessage::Vote { .. } => kind::VOTE,
            PeerMessage::VoteReply { .. } => kind::VOTE_REPLY,
            PeerMessage::TimeoutNow { .. } => kind::TIMEOUT_NOW,
            PeerMessage::Transfer(_) => kind::TRANSFER,
            PeerMessage::TransferReply(_) => kind::TRANSFER_REPLY,
            PeerMessage::Append(_) => kind::APPEND,
            PeerMessage::AppendReply { .. } => kind::APPEND_REPLY,
            PeerMessage::SnapshotChunk(_) => kind::SNAPSHOT_CHUNK,
            PeerMessage::SnapshotReply(_) => kind::SNAPSHOT_REPLY,
            PeerMessage::Move(_) => kind::MOVE,
            PeerMessage::Digest { .. } => kind::DIGEST,
            PeerMessage::DigestMismatch { .. } => kind::DIGEST_MISMATCH,
        }
    }

    /// Returns the term that a receiver with a lower term must adopt, or `None` if the message does not
    /// affect terms.
    pub fn term(&self) -> Option<Term> {
        match self {
            PeerMessage::Vote { vote_kind: VoteKind::PreVote, .. }
            | PeerMessage::VoteReply { vote_kind: VoteKind::PreVote, .. } => None,
            PeerMessage::Vote { term, .. }
            | PeerMessage::VoteReply { term, .. }
            | PeerMessage::TimeoutNow { term, .. }
            | PeerMessage::AppendReply { term, .. } => Some(*term),
            PeerMessage::Append(append) => Some(append.term),
            PeerMessage::SnapshotChunk(chunk) => Some(chunk.term),
            PeerMessage::SnapshotReply(reply) => Some(reply.term),
            PeerMessage::CellHello(_)
            | PeerMessage::Rejected { .. }
            | PeerMessage::Manifest(_)
            | PeerMessage::ManifestStored { .. }
            | PeerMessage::Bootstrapped { .. }
            | PeerMessage::Move(_)
            | PeerMessage::Transfer(_)
            | PeerMessage::TransferReply(_)
            | PeerMessage::Digest { .. }
            | PeerMessage::DigestMismatch { .. } => None,
        }
    }

    /// Appends the message to `out` as a frame.
    pub fn encode(&self, cell: CellId, out: &mut Vec<u8>) {
        let header = Header { kind: self.kind(), cell, correlation: Correlation(0) };
        frame::encode(out, header, |out| self.put(out));
    }

    fn put(&self, out: &mut Vec<u8>) {
        match self {
            PeerMessage::CellHello(hello) => {
                out.put(&hello.incarnation.0);
                out.put_u64(hello.members_hash);
                out.put_bool(hello.bootstrap_id.is_some());
                out.put(&hello.bootstrap_id.unwrap_or_default().0);
                out.put_bool(hello.is_bootstrapped);
                hello.levels.put(out);
            }
            PeerMessage::Rejected { reason } => out.put_u8(*reason as u8),
            PeerMessage::Manifest(manifest) => manifest.put(out),
            PeerMessage::ManifestStored { bootstrap_id } | PeerMessage::Bootstrapped { bootstrap_id } => {
                out.put(&bootstrap_id.0)
            }
            PeerMessage::Vote { vote_kind, term, last_index, last_term } => {
                out.put_u8(*vote_kind as u8);
                out.put_u64(term.0);
                out.put_u64(last_index.0);
                out.put_u64(last_term.0);
            }
            PeerMessage::VoteReply { vote_kind, term, is_granted } => {
                out.put_u8(*vote_kind as u8);
                out.put_u64(term.0);
                out.put_bool(*is_granted);
            }
            PeerMessage::TimeoutNow { term, is_requested } => {
                out.put_u64(term.0);
                out.put_bool(*is_requested);
            }
            PeerMessage::Append(append) => {
                out.put_u64(append.term.0);
                out.put_u64(append.prev_index.0);
                out.put_u64(append.prev_term.0);
                out.put_u64(append.committed.0);
                append.entries.put(out);
            }
            PeerMessage::AppendReply { term, outcome } => {
                out.put_u64(term.0);
                match outcome {
                    AppendOutcome::Durable { through } => {
                        out.put_u8(0);
                        out.put_u64(through.0);
                    }
                    AppendOutcome::Conflict { prev_index, hint, hint_term } => {
                        out.put_u8(1);
                        out.put_u64(prev_index.0);
                        out.put_u64(hint.0);
                        out.put_u64(hint_term.0);
                    }
                }
            }
            PeerMessage::SnapshotChunk(chunk) => chunk.put(out),
            PeerMessage::SnapshotReply(reply) => reply.put(out),
            PeerMessage::Move(step) => step.put(out),
            PeerMessage::Transfer(request) => request.put(out),
            PeerMessage::TransferReply(reply) => reply.put(out),
            PeerMessage::Digest { index, digest } | PeerMessage::DigestMismatch { index, digest } => {
                out.put_u64(index.0);
                out.put_u64(*digest);
            }
        }
    }

    /// Decodes a peer message. For heartbeats, use [`decode_heartbeats`].
    ///
    /// # Errors
    /// Fails if the frame has a different kind or a malformed body.
    pub fn decode(frame: &Frame<'a>) -> DecodeResult<PeerMessage<'a>> {
        let mut reader = Reader::new(frame.body);
        let message = match frame.header.kind {
            kind::CELL_HELLO => PeerMessage::CellHello(CellHello::read(&mut reader)?),
            kind::REJECTED => PeerMessage::Rejected { reason: PeerRejection::read(&mut reader)? },
            kind::MANIFEST => PeerMessage::Manifest(Manifest::decode(reader.take_rest())?),
            kind::MANIFEST_STORED => {
                PeerMessage::ManifestStored { bootstrap_id: BootstrapId(reader.bytes16("bootstrap_id")?) }
            }
            kind::BOOTSTRAPPED => {
                PeerMessage::Bootstrapped { bootstrap_id: BootstrapId(reader.bytes16("bootstrap_id")?) }
            }
            kind::VOTE => PeerMessage::Vote {
                vote_kind: VoteKind::read(&mut reader)?,
                term: Term(reader.u64("term")?),
                last_index: LogIndex(reader.u64("last_index")?),
                last_term: Term(reader.u64("last_term")?),
            },
            kind::VOTE_REPLY => PeerMessage::VoteReply {
                vote_kind: VoteKind::read(&mut reader)?,
                term: Term(reader.u64("term")?),
                is_granted: reader.bool("is_granted")?,
            },
            kind::TIMEOUT_NOW => PeerMessage::TimeoutNow {
                term: Term(reader.u64("term")?),
                is_requested: reader.bool("is_requested")?,
            },
            kind::TRANSFER => PeerMessage::Transfer(TransferRequest::read(&mut reader)?),
            kind::TRANSFER_REPLY => PeerMessage::TransferReply(TransferReply::read(&mut reader)?),
            kind::APPEND => PeerMessage::Append(Append {
                term: Term(reader.u64("term")?),
                prev_index: LogIndex(reader.u64("prev_index")?),
                prev_term: Term(reader.u64("prev_term")?),
                committed: LogIndex(reader.u64("committed")?),
                entries: Rows::read(&mut reader, usize::from(u16::MAX), "entries")?,
            }),
            kind::APPEND_REPLY => PeerMessage::AppendReply {
                term: Term(reader.u64("term")?),
                outcome: AppendOutcome::read(&mut reader)?,
            },
            kind::SNAPSHOT_CHUNK => PeerMessage::SnapshotChunk(SnapshotChunk::read(&mut reader)?),
            kind::SNAPSHOT_REPLY => PeerMessage::SnapshotReply(SnapshotReply::read(&mut reader)?),
            kind::MOVE => PeerMessage::Move(MoveStep::read(&mut reader)?),
            kind::DIGEST => {
                PeerMessage::Digest { index: LogIndex(reader.u64("index")?), digest: reader.u64("digest")? }
            }
            kind::DIGEST_MISMATCH => PeerMessage::DigestMismatch {
                index: LogIndex(reader.u64("index")?),
                digest: reader.u64("digest")?,
            },
            unknown => return Err(DecodeError::UnknownKind(unknown)),
        };
        reader.finish()?;
        Ok(message)
    }
}

impl CellHello {
    fn read(reader: &mut Reader<'_>) -> DecodeResult<CellHello> {
        let incarnation = Incarnation(reader.bytes16("incarnation")?);
        let members_hash = reader.u64("members_hash")?;
        let has_bootstrap_id = reader.bool("has_bootstrap_id")?;
        let bootstrap_id = BootstrapId(reader.bytes16("bootstrap_id")?);
        let is_bootstrapped = reader.bool("is_bootstrapped")?;
        // An absent id must be zero so that the encoding is canonical.
        if !has_bootstrap_id && bootstrap_id != BootstrapId::default() {
            return Err(DecodeError::Invalid("bootstrap_id"));
        }
        Ok(CellHello {
            incarnation,
            members_hash,
            bootstrap_id: has_bootstrap_id.then_some(bootstrap_id),
            is_bootstrapped,
            levels: Levels::read(reader)?,
        })
    }
}

impl AppendOutcome {
    fn read(reader: &mut Reader<'_>) -> DecodeResult<AppendOutcome> {
        Ok(match reader.u8("outcome")? {
            0 => AppendOutcome::Durable { through: LogIndex(reader.u64("through")?) },
            1 => AppendOutcome::Conflict {
                prev_index: LogIndex(reader.u64("prev_index")?),
                hint: LogIndex(reader.u64("hint")?),
                hint_term: Term(reader.u64("hint_term")?),
            },
            _ => return Err(DecodeError::Invalid("outcome")),
        })
    }
}
