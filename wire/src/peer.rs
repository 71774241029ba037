//! Peer messages for bootstrap, elections, replication and heartbeats.
//!
//! Every Raft message carries the sender's term (Raft, section 5.1). Heartbeat responses are separate from
//! append acknowledgements (`docs/design/raft.md`). Kind codes are never reused.

mod transfer;

pub use self::transfer::{TransferOutcome, TransferReply, TransferRequest};
use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::field::{self, Field, Max, Variants, arbitrary_count};
use crate::frame::{self, Frame, Header};
use crate::limit::{CELLS_MAX, ENTRY_BYTES_MAX, MEMBERS_MAX};
use crate::rng::Rng;
use crate::route::MoveStep;
use crate::rows::Rows;
use crate::snapshot::{SnapshotChunk, SnapshotReply};
use crate::{
    BootstrapId, CellId, Correlation, Incarnation, Levels, LogIndex, NodeId, Quarantine, RoundId, Term,
};

/// Frame kinds of peer messages.
pub mod kind {
    pub use super::codes::*;

    /// A batch of [`super::Heartbeat`]s for all cells shared by two nodes.
    pub const HEARTBEATS: u16 = 0x0230;
}

structs! {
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
}

/// An absent id is encoded too. It must be zero, so that the encoding is canonical.
impl<'a> Field<'a> for Option<BootstrapId> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bool(self.is_some());
        self.unwrap_or_default().put(out);
    }
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<Self> {
        let is_present = reader.bool("has_bootstrap_id")?;
        let id = BootstrapId::read(reader, field)?;
        if !is_present && id != BootstrapId::default() {
            return Err(DecodeError::Invalid(field));
        }
        Ok(is_present.then_some(id))
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        rng.percent(50).then(|| BootstrapId::arbitrary(rng))
    }
}

structs! {
    /// A node id with its incarnation.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct MemberIncarnation {
        /// The member.
        pub node: NodeId,
        /// The incarnation of its data directory.
        pub incarnation: Incarnation,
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
    /// Decodes a message body, or the WAL's manifest record, which has the same layout.
    ///
    /// # Errors
    /// Fails if the input is malformed.
    pub fn decode(body: &'a [u8]) -> DecodeResult<Manifest<'a>> {
        field::decode(body, "manifest")
    }
}

impl<'a> Field<'a> for Manifest<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        self.bootstrap_id.put(out);
        self.members.put(out);
    }
    fn read(reader: &mut Reader<'a>, _: &'static str) -> DecodeResult<Self> {
        let bootstrap_id = BootstrapId::read(reader, "bootstrap_id")?;
        let members: Rows<'a, MemberIncarnation> = Rows::read(reader, MEMBERS_MAX, "members")?;
        // Require strict ordering so that the encoding is canonical.
        if !members.iter().zip(members.iter().skip(1)).all(|(prev, next)| prev.node < next.node) {
            return Err(DecodeError::Invalid("members"));
        }
        Ok(Manifest { bootstrap_id, members })
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        let count = arbitrary_count(rng, MEMBERS_MAX);
        let member =
            |node| MemberIncarnation { node: NodeId(node), incarnation: Incarnation::arbitrary(rng) };
        let members = Rows::Slice(Vec::leak((1..).take(count).map(member).collect()));
        Manifest { bootstrap_id: BootstrapId::arbitrary(rng), members }
    }
}

byte_enum! {
    /// The reason for rejecting a peer in a cell.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum PeerRejection as "reason" {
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
        /// The nodes are trying to bootstrap from different initial states.
        InitialStateMismatch = 7,
        /// The node does not support the cell's feature level.
        UnsupportedLevel = 9,
    }
}

byte_enum! {
    /// The kind of a vote request.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum VoteKind as "vote_kind" {
        /// A pre-vote, which changes no state (Raft dissertation, section 9.6).
        PreVote = 0,
        /// A regular vote.
        Vote = 1,
        /// A vote for a leadership transfer, which may be granted despite recent leader contact.
        Transfer = 2,
    }
}

structs! {
    /// One entry of an append message.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct EntryRow<'a> {
        /// The term in which the entry was created.
        pub term: Term = "entry.term",
        /// The command.
        pub payload: &'a [u8] as Max<ENTRY_BYTES_MAX> = "entry.payload",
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
        pub entries: Rows<'a, EntryRow<'a>> as Max<{ u16::MAX as usize }>,
    }
}

variants! {
    /// The result of an append.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum AppendOutcome: u8 as "outcome" {
        /// The follower has durably stored a prefix of the leader's log.
        Durable {
            /// The last index of that prefix.
            through: LogIndex,
        } = 0,
        /// The follower's log does not match at `prev_index`.
        Conflict {
            /// The `prev_index` that did not match.
            prev_index: LogIndex,
            /// The index to probe next. The follower knows of no conflict below it (Raft, section 5.3, fast
            /// backtracking).
            hint: LogIndex,
            /// The term of the follower's entry at `hint`, or 0 if it has none.
            hint_term: Term,
        } = 1,
    }
}

byte_enum! {
    /// Distinguishes heartbeat requests from responses.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum HeartbeatKind as "heartbeat_kind" {
        /// The leader requests confirmation of a round.
        Request = 0,
        /// A follower confirms the round: it has seen no higher term.
        Response = 1,
        /// The sender has seen a higher term, given in `term`.
        HigherTerm = 2,
    }
}

structs! {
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
        /// The uncapped commit index, which shows a follower how far it lags. 0 in responses, and until the
        /// leader has committed an entry of its term.
        pub leader_commit: LogIndex,
        /// Set in a response if the follower has no disk space for another log segment.
        pub is_low_on_space: bool,
        /// Set in a response if the leader's bulk lane delivers bytes, and the follower can store them.
        pub is_receiving: bool,
        /// Set in a response if clients would reject the follower, so it should not lead.
        pub declines_leadership: bool,
        /// [`Candidacy::NONE`], except in a response.
        pub candidacy: Candidacy,
    }

    /// A follower's report, by which the leader chooses the target of a transfer.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Candidacy {
        /// The follower's `leader_priority`.
        pub priority: u8,
        /// The number of other voters that it is connected to.
        pub connected_voters: u8,
        /// How often it has recently lost leadership, or failed to take it over.
        pub failures: u8,
    }
}

impl Candidacy {
    /// No report.
    pub const NONE: Candidacy = Candidacy { priority: 0, connected_voters: 0, failures: 0 };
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

variants! {
    /// A message between two members of a cell.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub enum PeerMessage<'a>: u16 as "kind" in codes {
        /// Identifies the sender.
        CellHello(hello: CellHello) = 0x0201 CELL_HELLO,
        /// The sender rejects the receiver as a peer in this cell.
        Rejected {
            /// The reason for the rejection.
            reason: PeerRejection,
        } = 0x0202 REJECTED,
        /// Requests that the receiver store the manifest.
        Manifest(manifest: Manifest<'a>) = 0x0203 MANIFEST,
        /// The sender has durably stored the manifest.
        ManifestStored {
            /// The manifest's id.
            bootstrap_id: BootstrapId,
        } = 0x0204 MANIFEST_STORED,
        /// All members have stored the manifest, so the receiver may vote.
        Bootstrapped {
            /// The manifest's id.
            bootstrap_id: BootstrapId,
        } = 0x0205 BOOTSTRAPPED,
        /// The receiver's removal has committed. It deletes its replica if both ids are its own.
        Removed {
            /// The id of the cell's manifest.
            bootstrap_id: BootstrapId,
            /// The incarnation in the receiver's hello.
            incarnation: Incarnation,
        } = 0x0206 REMOVED,
        /// A quarantined replica's response to a heartbeat.
        Quarantined {
            /// Why it is quarantined.
            reason: Quarantine,
        } = 0x0207 QUARANTINED,
        /// Asks a follower to check that it still has an entry that it acknowledged to this leader.
        CheckMatch {
            /// The leader's term.
            term: Term,
            /// The follower's match index.
            index: LogIndex,
            /// The term of the entry at `index`.
            entry_term: Term,
        } = 0x0208 CHECK_MATCH,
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
        } = 0x0210 VOTE,
        /// The reply to a vote request.
        VoteReply {
            /// The kind of vote that was requested.
            vote_kind: VoteKind,
            /// The requested term if granted, otherwise the voter's term.
            term: Term,
            /// Whether the vote is granted.
            is_granted: bool,
        } = 0x0211 VOTE_REPLY,
        /// Transfers leadership by making the receiver campaign immediately.
        TimeoutNow {
            /// The leader's term.
            term: Term,
        } = 0x0212 TIMEOUT_NOW,
        /// Relays an operator's transfer to the leader.
        Transfer(request: TransferRequest<'a>) = 0x0213 TRANSFER,
        /// The reply to a relayed transfer.
        TransferReply(reply: TransferReply<'a>) = 0x0214 TRANSFER_REPLY,
        /// Replicates entries.
        Append(append: Append<'a>) = 0x0220 APPEND,
        /// The reply to an append.
        AppendReply {
            /// The follower's term.
            term: Term,
            /// The result of the append.
            outcome: AppendOutcome,
        } = 0x0221 APPEND_REPLY,
        /// A snapshot chunk, for a follower that needs compacted entries.
        SnapshotChunk(chunk: SnapshotChunk<'a>) = 0x0222 SNAPSHOT_CHUNK,
        /// The reply to a snapshot chunk.
        SnapshotReply(reply: SnapshotReply) = 0x0223 SNAPSHOT_REPLY,
        /// Reports the sender's state digest to the leader for comparison.
        Digest {
            /// The applied index of the digest.
            index: LogIndex,
            /// The digest.
            digest: u64,
        } = 0x0240 DIGEST,
        /// From the leader: the receiver's digest differs from the majority's, so it must halt.
        DigestMismatch {
            /// The applied index of the digest.
            index: LogIndex,
            /// The majority's digest.
            digest: u64,
        } = 0x0241 DIGEST_MISMATCH,
        /// A step of a namespace move, addressed to the leader of the receiving cell.
        Move(step: MoveStep<'a>) = 0x0250 MOVE,
    }
}

impl<'a> PeerMessage<'a> {
    /// Returns the frame kind.
    pub fn kind(&self) -> u16 {
        self.code()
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
            | PeerMessage::Removed { .. }
            | PeerMessage::Quarantined { .. }
            | PeerMessage::CheckMatch { .. }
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
        frame::encode(out, header, |out| self.put_fields(out));
    }

    /// Decodes a peer message. For heartbeats, use [`decode_heartbeats`].
    ///
    /// # Errors
    /// Fails if the frame has a different kind or a malformed body.
    pub fn decode(frame: &Frame<'a>) -> DecodeResult<PeerMessage<'a>> {
        field::decode_variant(frame.header.kind, frame.body)
    }
}
