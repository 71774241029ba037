//! The baseline leader: writes and forwards requests, and replies in order once a majority has them on disk.
//!
//! It tracks no sessions or locks, so the reply contents are synthetic.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{bail, ensure};
use lockstep_io::{Completion, Ring, SocketIo};
use lockstep_wire::frame::{self, Frame, Header};
use lockstep_wire::hello::{HelloReply, PROTOCOL, Timing};
use lockstep_wire::limit::{CLIENT_FRAME_BYTES_MAX, PEER_FRAME_BYTES_MAX, TTL_MS_MAX, TTL_MS_MIN};
use lockstep_wire::peer::{Append, AppendOutcome, EntryRow, PeerMessage};
use lockstep_wire::reply::{Grant, KeptAlive, Reply};
use lockstep_wire::request::{Request, kind};
use lockstep_wire::{
    CellId, ClusterId, Correlation, FeatureLevel, FencingToken, Incarnation, LogIndex, NodeId, RequestId,
    Rows, SessionId, Status, Term,
};

use super::disk::Disk;
use super::{ACCEPT, CLIENT_BUFFERS, MAJORITY, NODES, PEER_BUFFERS, POLL_TIMEOUT, RING, WRITE};
use crate::connections::{Connections, Handler, ReceiveConfig};

const CELL: CellId = CellId(0);
/// A write that is not yet durable on a majority.
struct Pending {
    client: usize,
    kind: u16,
    correlation: Correlation,
}

struct Leader<'r> {
    address: SocketAddr,
    clients: ReceiveConfig,
    disk: Disk,
    /// The followers first, then the clients.
    connections: Connections<'r>,
    /// Durable index of each follower.
    confirmed: [u64; NODES - 1],
    appended: u64,
    replied: u64,
    pending: VecDeque<Pending>,
    /// Payloads received in this iteration, concatenated. `ends` has their end offsets.
    payloads: Vec<u8>,
    ends: Vec<usize>,
    frame: Vec<u8>,
    sessions: u64,
    is_stopped: bool,
}

/// Runs until `stop` is set or a follower disconnects.
pub(super) fn run(
    ring: &Ring,
    stop: &AtomicBool,
    file: OwnedFd,
    listener: OwnedFd,
    address: SocketAddr,
    followers: &[SocketAddr],
) -> anyhow::Result<()> {
    let group = ring.add_buffer_group(CLIENT_BUFFERS.0, CLIENT_BUFFERS.1)?;
    let clients = ReceiveConfig { group, frame_bytes_max: CLIENT_FRAME_BYTES_MAX };
    let group = ring.add_buffer_group(PEER_BUFFERS.0, PEER_BUFFERS.1)?;
    let peers = ReceiveConfig { group, frame_bytes_max: PEER_FRAME_BYTES_MAX };
    let mut connections = Connections::new(ring);
    followers.iter().try_for_each(|follower| connections.dial(*follower, peers))?;
    ring.accept_multishot(ring.adopt_socket(listener), ACCEPT);
    let mut leader = Leader {
        address,
        clients,
        disk: Disk::new(ring, file),
        connections,
        confirmed: [0; NODES - 1],
        appended: 0,
        replied: 0,
        pending: VecDeque::new(),
        payloads: Vec::new(),
        ends: Vec::new(),
        frame: Vec::new(),
        sessions: 0,
        is_stopped: false,
    };
    while !stop.load(Ordering::Acquire) && !leader.is_stopped {
        leader.poll(POLL_TIMEOUT)?;
        leader.forward();
        leader.reply();
        leader.connections.flush();
        leader.disk.submit(ring, WRITE);
    }
    Ok(())
}

impl Leader<'_> {
    fn on_append_reply(&mut self, follower: usize, frame: &Frame<'_>) -> anyhow::Result<()> {
        match PeerMessage::decode(frame)? {
            PeerMessage::AppendReply { outcome: AppendOutcome::Durable { through }, .. } => {
                self.confirmed[follower] = through.0;
                Ok(())
            }
            other => bail!("{other:?}"),
        }
    }

    fn on_request(&mut self, client: usize, frame: &Frame<'_>) -> anyhow::Result<()> {
        let Header { kind, correlation, .. } = frame.header;
        if kind != kind::ACQUIRE && kind != kind::RELEASE {
            return self.on_session_request(client, frame);
        }
        self.appended += 1;
        self.payloads.extend_from_slice(&FeatureLevel::FIRST.0.to_le_bytes());
        self.payloads.extend_from_slice(&kind.to_le_bytes());
        self.payloads.extend_from_slice(frame.body);
        self.ends.push(self.payloads.len());
        self.pending.push_back(Pending { client, kind, correlation });
        Ok(())
    }

    /// Replies immediately to requests that are not measured.
    fn on_session_request(&mut self, client: usize, frame: &Frame<'_>) -> anyhow::Result<()> {
        let correlation = frame.header.correlation;
        let request_kind = frame.header.kind;
        let out = self.connections.out(client);
        if request_kind == kind::HELLO {
            let address = self.address.to_string();
            let reply = HelloReply {
                status: Status::Ok,
                detail: "",
                protocol: PROTOCOL.1,
                node: NodeId(1),
                cluster: ClusterId([0; 16]),
                incarnation: Incarnation([0; 16]),
                ttl_ms_min: TTL_MS_MIN,
                ttl_ms_max: TTL_MS_MAX,
                leader: NodeId(1),
                leader_address: &address,
                cells: 1,
                placement: lockstep_wire::Placement::new(1, 1),
                hosted: lockstep_wire::CellSet::all(1),
                lineage: lockstep_wire::Lineage::default(),
                term: lockstep_wire::Term(0),
                timing: Timing::default(),
                members: Rows::Slice(&[]),
            };
            let head = Header { kind: kind::HELLO | kind::REPLY, cell: CELL, correlation };
            frame::encode(out, head, |out| reply.put(out));
            return Ok(());
        }
        match Request::decode(frame)? {
            Request::OpenSession { ttl_ms, .. } => {
                self.sessions += 1;
                let session = SessionId(self.sessions);
                Reply::Opened { session, ttl_ms, next_request_id: RequestId(1) }.encode(
                    request_kind,
                    CELL,
                    correlation,
                    out,
                );
            }
            Request::KeepAlive(sessions) => {
                let kept = |session| KeptAlive { session, status: Status::Ok, ttl_ms: TTL_MS_MAX };
                let rows: Vec<KeptAlive> = sessions.iter().map(kept).collect();
                Reply::KeptAlive(Rows::Slice(&rows)).encode(request_kind, CELL, correlation, out);
            }
            Request::CloseSession { .. } => {
                Reply::Closed { released_total: 0, released: Rows::Slice(&[]) }.encode(
                    request_kind,
                    CELL,
                    correlation,
                    out,
                );
            }
            other => bail!("{other:?}"),
        }
        Ok(())
    }

    /// Stages this iteration's payloads locally and sends them to every follower.
    fn forward(&mut self) {
        if self.ends.is_empty() {
            return;
        }
        let first = self.appended - self.ends.len() as u64 + 1;
        let starts = std::iter::once(0).chain(self.ends.iter().copied());
        let rows: Vec<EntryRow<'_>> = starts
            .zip(&self.ends)
            .map(|(start, end)| EntryRow { term: Term(1), payload: &self.payloads[start..*end] })
            .collect();
        for (index, row) in (first..).zip(&rows) {
            self.disk.append(index, row.payload);
        }
        self.frame.clear();
        let message = PeerMessage::Append(Append {
            term: Term(1),
            prev_index: LogIndex(first - 1),
            prev_term: Term(1),
            committed: LogIndex(self.replied),
            entries: Rows::Slice(&rows),
        });
        message.encode(CELL, &mut self.frame);
        for index in 0..NODES - 1 {
            self.connections.out(index).extend_from_slice(&self.frame);
        }
        self.payloads.clear();
        self.ends.clear();
    }

    /// Replies to writes that are durable on a majority.
    fn reply(&mut self) {
        let mut durable = [self.disk.durable(); NODES];
        durable[1..].copy_from_slice(&self.confirmed);
        durable.sort_unstable();
        let committed = durable[NODES - MAJORITY];
        while self.replied < committed {
            let Some(Pending { client, kind, correlation }) = self.pending.pop_front() else { break };
            self.replied += 1;
            let token = FencingToken(self.replied);
            let reply = if kind == kind::ACQUIRE {
                Reply::Granted(Grant {
                    token,
                    fence: token,
                    slot: 0,
                    hold_left_ms: 0,
                    holders: 1,
                    is_release_requested: false,
                })
            } else {
                Reply::Done
            };
            reply.encode(kind, CELL, correlation, self.connections.out(client));
        }
    }
}

impl<'r> Handler<'r> for Leader<'r> {
    fn connections(&mut self) -> &mut Connections<'r> {
        &mut self.connections
    }

    fn on_connected(&mut self, _index: usize) {}

    fn on_frame(&mut self, index: usize, frame: &Frame<'_>, _now: Instant) -> anyhow::Result<()> {
        if index < NODES - 1 { self.on_append_reply(index, frame) } else { self.on_request(index, frame) }
    }

    fn on_other(&mut self, index: usize, completion: Completion<'_>) -> anyhow::Result<()> {
        match completion {
            Completion::Accepted { fd, is_armed, .. } => {
                ensure!(is_armed, "multishot accept terminated");
                self.connections.adopt(fd, self.clients);
            }
            written @ Completion::Written { .. } => self.disk.on_completion(written)?,
            // A client disconnected. Its socket stays open until exit.
            Completion::EndOfStream { .. } | Completion::ReceiveFailed { .. } if index >= NODES - 1 => {}
            // A follower exited and reports its own error.
            Completion::EndOfStream { .. } | Completion::ReceiveFailed { .. } => self.is_stopped = true,
            other => bail!("{other:?}"),
        }
        Ok(())
    }
}

// One iteration of any benchmark load must fit in the submission queue, to avoid extra system calls.
const _: () = assert!(RING.submission_entries >= 256);
