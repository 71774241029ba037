//! A minimal fake cell with fault injection, for unit tests. It supports sessions and exclusive locks.
//!
//! Each request id executes once; a retry gets the original outcome.

use std::collections::{BTreeMap, VecDeque};

use lockstep_wire::frame::{self, Assembler, Header};
use lockstep_wire::hello::{Endpoint, Hello, HelloReply, Timing};
use lockstep_wire::limit::CLIENT_FRAME_BYTES_MAX;
use lockstep_wire::list::{ListRows, Page};
use lockstep_wire::reply::{
    Attached, ClaimView, EndReason, Event, Grant, HolderView, KeptAlive, LockView, MembersView, Rejection,
    Reply, SessionView, StatusView,
};
use lockstep_wire::request::{Mode, Request, kind};
use lockstep_wire::{
    BackupChunk, CellId, ClusterId, Correlation, FeatureLevel, FencingToken, Incarnation, Levels, LogIndex,
    NodeId, Nonce, RequestId, Revision, Rows, SessionId, SnapshotId, Status, Term,
};

pub(crate) const CELL: CellId = CellId(0);
pub(crate) const CLUSTER: ClusterId = ClusterId([9; 16]);

/// Id of the fake's only snapshot.
pub(crate) const SNAPSHOT: SnapshotId = SnapshotId { index: LogIndex(5), term: Term(1) };

/// A connection id chosen by the test.
pub(crate) type Port = u64;

#[derive(Clone, Debug, PartialEq)]
enum Retained {
    Waiting,
    Granted(FencingToken),
    TimedOut,
    Cancelled,
    Done,
    StaleToken,
    /// A gap that a cancel has closed.
    Closed,
}

#[derive(Debug)]
struct Session {
    nonce: Nonce,
    ttl_ms: u32,
    port: Option<Port>,
    highest: u64,
    retained: BTreeMap<u64, Retained>,
    /// Latest correlation id and frame kind of each request id.
    requests: BTreeMap<u64, (Correlation, u16)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) session: SessionId,
    pub(crate) acquire_id: RequestId,
    pub(crate) token: FencingToken,
}

#[derive(Debug, Default)]
pub(crate) struct FakeCell {
    index: u64,
    sessions: BTreeMap<SessionId, Session>,
    ended: Vec<SessionId>,
    /// Per lock: the holder, followed by the waiters.
    pub(crate) locks: BTreeMap<String, VecDeque<Claim>>,
    assemblers: BTreeMap<Port, Assembler>,
    /// Outgoing frames, in order.
    pub(crate) sent: Vec<(Port, Vec<u8>)>,
    /// A description of each request received.
    pub(crate) received: Vec<String>,
    /// Leader address for Hello replies. `None` means that this node leads; empty means no known leader.
    pub(crate) leader_hint: Option<String>,
    /// Member addresses for Hello replies.
    pub(crate) members: Vec<String>,
    /// The lineage for Hello replies.
    pub(crate) lineage: lockstep_wire::Lineage,
    /// One-shot rejections to inject, by request kind.
    pub(crate) rejections: VecDeque<(u16, Status)>,
    /// Truncates the claim list in session views.
    pub(crate) claims_max: Option<usize>,
    /// Drop keep-alives without replying.
    pub(crate) ignores_keep_alives: bool,
    /// Reply to keep-alives with no rows.
    pub(crate) omits_confirmations: bool,
    /// If set, reject leadership transfers with this status.
    pub(crate) transfer_rejection: Option<Status>,
    /// The snapshot's chunks.
    pub(crate) snapshot: Vec<Vec<u8>>,
    /// Delay replies to logged requests until `flush_delayed`.
    pub(crate) is_slow: bool,
    delayed: Vec<(Port, Vec<u8>)>,
    /// Execution count by session and request id.
    pub(crate) executions: BTreeMap<(u64, u64), u32>,
}

impl FakeCell {
    pub(crate) fn disconnect(&mut self, port: Port) {
        self.assemblers.remove(&port);
        for session in self.sessions.values_mut().filter(|session| session.port == Some(port)) {
            session.port = None;
        }
    }

    pub(crate) fn receive(&mut self, port: Port, mut bytes: &[u8]) {
        let mut assembler = self.assemblers.remove(&port).unwrap_or_default();
        while let Some(frame) = assembler.next(&mut bytes, CLIENT_FRAME_BYTES_MAX).expect("a client's frame")
        {
            let Header { kind, correlation, cell } = frame.header;
            assert_eq!(cell, CELL);
            if kind == kind::HELLO {
                let hello = Hello::decode(frame.body).expect("a hello");
                assert!(hello.cluster == CLUSTER || hello.cluster == ClusterId::default());
                self.received.push("Hello".to_owned());
                let rejected = self.next_rejection(kind);
                self.send_hello_reply(port, correlation, rejected.unwrap_or(Status::Ok));
                continue;
            }
            let request = Request::decode(&frame).expect("a client's request");
            if let Some(status) = self.next_rejection(kind) {
                self.received.push(format!("rejected {kind:#06x} {}", status.name()));
                self.send_reply(
                    port,
                    kind,
                    correlation,
                    &Reply::Rejected(Rejection::new(status, "injected")),
                );
                continue;
            }
            self.on_request(port, correlation, &request);
        }
        self.assemblers.insert(port, assembler);
    }

    fn next_rejection(&mut self, kind: u16) -> Option<Status> {
        let at = self.rejections.iter().position(|(rejected_kind, _)| *rejected_kind == kind)?;
        self.rejections.remove(at).map(|(_, status)| status)
    }

    fn send_hello_reply(&mut self, port: Port, correlation: Correlation, status: Status) {
        let (leader, address) = match &self.leader_hint {
            None => (NodeId(1), ""),
            Some(address) if address.is_empty() => (NodeId(0), ""),
            Some(address) => (NodeId(2), address.as_str()),
        };
        let members: Vec<Endpoint<'_>> = self.members.iter().map(|member| Endpoint(member)).collect();
        let reply = HelloReply {
            status,
            detail: if status == Status::Ok { "" } else { "injected" },
            protocol: 1,
            node: NodeId(1),
            cluster: CLUSTER,
            incarnation: Incarnation::default(),
            ttl_ms_min: 1_000,
            ttl_ms_max: 60_000,
            leader,
            leader_address: address,
            cells: 1,
            lineage: self.lineage,
            timing: Timing::default(),
            members: Rows::Slice(&members),
        };
        let mut out = Vec::new();
        let head = Header { kind: kind::HELLO | kind::REPLY, cell: CELL, correlation };
        frame::encode(&mut out, head, |out| reply.put(out));
        self.sent.push((port, out));
    }

    fn send_reply(&mut self, port: Port, request_kind: u16, correlation: Correlation, reply: &Reply<'_>) {
        let mut out = Vec::new();
        reply.encode(request_kind, CELL, correlation, &mut out);
        let is_logged =
            [kind::ACQUIRE, kind::RELEASE, kind::CANCEL, kind::OPEN_SESSION].contains(&request_kind);
        if is_logged && self.is_slow {
            self.delayed.push((port, out));
        } else {
            self.sent.push((port, out));
        }
    }

    /// Ends slow mode and sends the delayed replies.
    pub(crate) fn flush_delayed(&mut self) {
        self.is_slow = false;
        self.sent.append(&mut self.delayed);
    }

    pub(crate) fn send_event(&mut self, port: Port, event: &Event<'_>) {
        let mut out = Vec::new();
        event.encode(CELL, &mut out);
        self.sent.push((port, out));
    }

    fn next_index(&mut self) -> u64 {
        self.index += 1;
        self.index
    }

    fn session_status(&self, session: SessionId, port: Port) -> Status {
        match self.sessions.get(&session) {
            _ if self.ended.contains(&session) => Status::SessionExpired,
            None => Status::SessionUnknown,
            Some(known) if known.port != Some(port) => Status::NotAttached,
            Some(_) => Status::Ok,
        }
    }

    fn on_request(&mut self, port: Port, correlation: Correlation, request: &Request<'_>) {
        let request_kind = request.kind();
        match request {
            Request::OpenSession { ttl_ms, nonce, client_id: _ } => {
                self.received.push(format!("Open {ttl_ms}"));
                let known = self.sessions.iter().find(|(_, session)| session.nonce == *nonce);
                let id = known.map(|(id, _)| *id).unwrap_or_else(|| SessionId(self.next_index()));
                let session = self.sessions.entry(id).or_insert_with(|| Session {
                    nonce: *nonce,
                    ttl_ms: *ttl_ms,
                    port: None,
                    highest: 0,
                    retained: BTreeMap::new(),
                    requests: BTreeMap::new(),
                });
                session.port = Some(port);
                let next_request_id = RequestId(session.highest + 1);
                let reply = Reply::Opened { session: id, ttl_ms: session.ttl_ms, next_request_id };
                self.send_reply(port, request_kind, correlation, &reply);
            }
            Request::AttachSessions(proofs) => self.on_attach(port, correlation, proofs.iter().collect()),
            Request::KeepAlive(sessions) => {
                self.received.push(format!("KeepAlive {}", sessions.len()));
                if self.ignores_keep_alives {
                    return;
                }
                let row = |session: SessionId| KeptAlive {
                    session,
                    status: self.session_status(session, port),
                    ttl_ms: self.sessions.get(&session).map_or(0, |session| session.ttl_ms),
                };
                let confirmed = if self.omits_confirmations { 0 } else { sessions.len() };
                let rows: Vec<KeptAlive> = sessions.iter().take(confirmed).map(row).collect();
                self.send_reply(port, request_kind, correlation, &Reply::KeptAlive(Rows::Slice(&rows)));
            }
            Request::CloseSession { session } => {
                self.received.push("Close".to_owned());
                let status = self.session_status(*session, port);
                if status != Status::Ok {
                    return self.send_reply(
                        port,
                        request_kind,
                        correlation,
                        &Reply::Rejected(Rejection::new(status, "")),
                    );
                }
                let released = Rows::Slice(&[]);
                self.send_reply(
                    port,
                    request_kind,
                    correlation,
                    &Reply::Closed { released_total: 0, released },
                );
                self.end_session(*session, EndReason::Closed, false);
            }
            Request::Acquire(_)
            | Request::Cancel { .. }
            | Request::Release { .. }
            | Request::SetValue { .. } => {
                self.on_mutation(port, correlation, request);
            }
            Request::CheckToken { name, token, session: _ } => {
                let holder = self.locks.get(*name).and_then(|queue| queue.front());
                let latest_token = holder.map(|claim| claim.token).unwrap_or_default();
                let reply = Reply::Checked {
                    is_current: latest_token == *token,
                    latest_token,
                    fence_floor: FencingToken(self.index),
                };
                self.received.push("Check".to_owned());
                self.send_reply(port, request_kind, correlation, &reply);
            }
            Request::GetLock { name } => self.on_get_lock(port, correlation, name),
            Request::GetSession { session } => self.on_get_session(port, correlation, *session),
            Request::Status => {
                let view = StatusView {
                    node: NodeId(1),
                    role: "leader",
                    io_backend: "epoll",
                    tls_warning: "",
                    backup_warning: "",
                    lineage: lockstep_wire::Lineage::default(),
                    term: Term(1),
                    leader: NodeId(1),
                    leader_address: "",
                    committed: LogIndex(self.index),
                    applied: LogIndex(self.index),
                    durable: LogIndex(self.index),
                    sessions: self.sessions.len() as u64,
                    locks: self.locks.len() as u64,
                    digest: 0,
                    is_low_on_space: false,
                    in_grace_period: false,
                    grace_left_ms: 0,
                    duplicate_node: NodeId(0),
                    is_commit_stalled: false,
                    is_disk_stalled: false,
                    wal_write_ms: 2,
                    election_ms_max: 1_000,
                    policy: Default::default(),
                    access_checksum: 0,
                    members: Rows::Slice(&[]),
                };
                self.send_reply(port, request_kind, correlation, &Reply::Status(view));
            }
            Request::TransferLeader { to } => {
                self.received.push(format!("TransferLeader {to}"));
                let reply = match self.transfer_rejection {
                    Some(status) => Reply::Rejected(Rejection::new(status, "injected")),
                    None => Reply::Transferred { leader: *to, term: Term(2) },
                };
                self.send_reply(port, request_kind, correlation, &reply);
            }
            Request::Watch(_) | Request::Unwatch { .. } => panic!("the fake does not support watches"),
            Request::Lease(_) => panic!("the fake does not support leases"),
            Request::List(_) => {
                let page = Page {
                    revision: Revision(self.index),
                    next: &[],
                    rows: ListRows::Claims(Rows::Slice(&[])),
                };
                self.send_reply(port, kind::LIST, correlation, &Reply::Page(page));
            }
            Request::Revoke { .. }
            | Request::RequestRelease(_)
            | Request::ClearDelay(_)
            | Request::RaiseLevel(_)
            | Request::EndGracePeriod
            | Request::EndSession { .. } => {
                panic!("the fake does not support admin requests")
            }
            Request::Proxied(_) | Request::ProxiedKeepAlive(_) | Request::UpdateClaim(_) => {
                unreachable!("proxies are tested against the real cell")
            }
            Request::Policy(_) => unreachable!("policy requests are tested against real nodes"),
            Request::Namespace(_) => unreachable!("moves are tested against real nodes"),
            Request::Members => {
                let view = MembersView {
                    node: NodeId(1),
                    incarnation: Incarnation::default(),
                    peer_address: "",
                    client_address: "",
                    cells: 1,
                    shards: 1,
                    leader: NodeId(1),
                    leader_address: "",
                    last: LogIndex(self.index),
                    is_changing: false,
                    node_max: NodeId(1),
                    level: FeatureLevel::FIRST,
                    levels: Levels::RELEASED,
                    members: Rows::Slice(&[]),
                };
                self.send_reply(port, request_kind, correlation, &Reply::Members(view));
            }
            Request::ChangeMembers(_) => {
                let rejection = Rejection::new(Status::Unsupported, "the fake has a single node");
                self.send_reply(port, request_kind, correlation, &Reply::Rejected(rejection));
            }
            Request::SaveSnapshot { snapshot, chunk } => {
                self.received.push(format!("SaveSnapshot {} {chunk}", snapshot.index));
                let chunks = std::mem::take(&mut self.snapshot);
                let saved = chunks.get(*chunk as usize).map(|bytes| BackupChunk {
                    snapshot: SNAPSHOT,
                    chunk: *chunk,
                    is_last: *chunk as usize + 1 == chunks.len(),
                    bytes,
                });
                let reply = saved.map_or(Reply::SnapshotCompacted, Reply::BackupChunk);
                self.send_reply(port, request_kind, correlation, &reply);
                self.snapshot = chunks;
            }
        }
    }

    fn on_attach(
        &mut self,
        port: Port,
        correlation: Correlation,
        proofs: Vec<lockstep_wire::request::SessionProof>,
    ) {
        self.received.push(format!("Attach {}", proofs.len()));
        let mut rows = Vec::new();
        for proof in proofs {
            let mut status = match self.session_status(proof.session, port) {
                Status::NotAttached => Status::Ok,
                status => status,
            };
            let mut row =
                Attached { session: proof.session, status, ttl_ms: 0, next_request_id: RequestId(0) };
            if let Some(session) = self.sessions.get_mut(&proof.session).filter(|_| status == Status::Ok) {
                if session.nonce != proof.nonce {
                    status = Status::Denied;
                } else {
                    session.port = Some(port);
                    row.ttl_ms = session.ttl_ms;
                    row.next_request_id = RequestId(session.highest + 1);
                }
            }
            row.status = status;
            rows.push(row);
        }
        self.send_reply(port, kind::ATTACH_SESSIONS, correlation, &Reply::Attached(Rows::Slice(&rows)));
    }

    fn on_mutation(&mut self, port: Port, correlation: Correlation, request: &Request<'_>) {
        let (mutation, description) = match request {
            Request::Acquire(acquire) => {
                (acquire.mutation, format!("Acquire {}", acquire.mutation.request_id))
            }
            Request::Cancel { mutation, acquire_id } => {
                (*mutation, format!("Cancel {} of {acquire_id}", mutation.request_id))
            }
            Request::Release { mutation, acquire_id, .. } => {
                (*mutation, format!("Release {} of {acquire_id}", mutation.request_id))
            }
            Request::SetValue { mutation, acquire_id, value } => (
                *mutation,
                format!(
                    "SetData {} of {acquire_id}: {}",
                    mutation.request_id,
                    String::from_utf8_lossy(value)
                ),
            ),
            other => panic!("{other:?} is not a mutation"),
        };
        self.received.push(description);
        let (request_kind, key, id) = (request.kind(), mutation.session, mutation.request_id.0);
        let status = self.session_status(key, port);
        if status != Status::Ok {
            return self.send_reply(
                port,
                request_kind,
                correlation,
                &Reply::Rejected(Rejection::new(status, "")),
            );
        }
        let session = self.sessions.get_mut(&key).expect("session is attached");
        for seen in mutation.seen.iter().filter(|seen| seen.0 < id) {
            session.retained.remove(&seen.0);
        }
        assert!(session.retained.len() < 128, "client exceeded the request window");
        session.requests.insert(id, (correlation, request_kind));
        if let Some(retained) = session.retained.get(&id).cloned() {
            if retained == Retained::Waiting
                && let Request::Acquire(acquire) = request
                && acquire.wait_ms == 0
            {
                return self.time_out(key, mutation.request_id);
            }
            return self.send_outcome(key, id, &retained);
        }
        session.highest = session.highest.max(id);
        *self.executions.entry((key.0, id)).or_default() += 1;
        match request {
            Request::Acquire(acquire) => {
                let name = acquire.name.to_owned();
                let claim = Claim { session: key, acquire_id: mutation.request_id, token: FencingToken(0) };
                let queue = self.locks.entry(name.clone()).or_default();
                let must_wait = !queue.is_empty();
                if must_wait && acquire.wait_ms == 0 {
                    return self.record_outcome(key, id, Retained::TimedOut);
                }
                queue.push_back(claim);
                if must_wait {
                    return self.record_outcome(key, id, Retained::Waiting);
                }
                self.promote(&name);
            }
            Request::Cancel { acquire_id, .. } => {
                let is_gap = !session.retained.contains_key(&acquire_id.0);
                if is_gap {
                    session.retained.insert(acquire_id.0, Retained::Closed);
                }
                self.record_outcome(key, id, Retained::Done);
                let ended = self.remove(key, *acquire_id);
                match ended {
                    Some((name, true)) => self.promote(&name),
                    Some((_, false)) => self.record_outcome(key, acquire_id.0, Retained::Cancelled),
                    None => {}
                }
            }
            Request::Release { acquire_id, token, .. } => {
                let queue = self.locks.values().filter_map(|queue| queue.front());
                let is_held = queue.clone().any(|claim| {
                    claim.session == key && claim.acquire_id == *acquire_id && claim.token == *token
                });
                self.record_outcome(key, id, if is_held { Retained::Done } else { Retained::StaleToken });
                if is_held && let Some((name, _)) = self.remove(key, *acquire_id) {
                    self.promote(&name);
                }
            }
            Request::SetValue { acquire_id, .. } => {
                let mut claims = self.locks.values().flatten();
                let exists = claims.any(|it| (it.session, it.acquire_id) == (key, *acquire_id));
                self.record_outcome(key, id, if exists { Retained::Done } else { Retained::StaleToken });
            }
            _ => {}
        }
    }

    /// Removes a claim. Returns the lock name and whether the claim was the holder.
    fn remove(&mut self, session: SessionId, acquire_id: RequestId) -> Option<(String, bool)> {
        let is_match = |claim: &Claim| claim.session == session && claim.acquire_id == acquire_id;
        let (name, at) = self
            .locks
            .iter()
            .find_map(|(name, queue)| Some((name.clone(), queue.iter().position(is_match)?)))?;
        let queue = self.locks.get_mut(&name)?;
        queue.remove(at);
        if queue.is_empty() {
            self.locks.remove(&name);
        }
        Some((name, at == 0))
    }

    pub(crate) fn time_out(&mut self, session: SessionId, acquire_id: RequestId) {
        self.remove(session, acquire_id);
        self.record_outcome(session, acquire_id.0, Retained::TimedOut);
    }

    /// Grants the lock to the head of the queue, unless already granted.
    fn promote(&mut self, name: &str) {
        let index = self.index + 1;
        let Some(first) = self.locks.get_mut(name).and_then(|queue| queue.front_mut()) else { return };
        if first.token != FencingToken(0) {
            return;
        }
        first.token = FencingToken(index);
        self.index = index;
        let (session, acquire_id, token) = (first.session, first.acquire_id, first.token);
        self.record_outcome(session, acquire_id.0, Retained::Granted(token));
    }

    fn record_outcome(&mut self, session: SessionId, id: u64, retained: Retained) {
        if let Some(state) = self.sessions.get_mut(&session) {
            state.retained.insert(id, retained.clone());
            self.send_outcome(session, id, &retained);
        }
    }

    fn send_outcome(&mut self, session: SessionId, id: u64, retained: &Retained) {
        let Some(state) = self.sessions.get(&session) else { return };
        let (Some(port), Some(&(correlation, request_kind))) = (state.port, state.requests.get(&id)) else {
            return;
        };
        let is_live = self.locks.values().any(|queue| {
            queue.front().is_some_and(|claim| claim.session == session && claim.acquire_id.0 == id)
        });
        let reply = match retained {
            Retained::Waiting => Reply::Queued { position: 1 },
            Retained::Granted(token) if !is_live => {
                Reply::Lost { token: *token, reason: EndReason::Released }
            }
            Retained::Granted(token) => Reply::Granted(Grant {
                token: *token,
                fence: *token,
                slot: 0,
                hold_left_ms: 0,
                holders: 1,
                is_release_requested: false,
            }),
            Retained::TimedOut => Reply::TimedOut,
            Retained::Cancelled => Reply::Cancelled,
            Retained::Done => Reply::Done,
            Retained::StaleToken => Reply::StaleToken,
            Retained::Closed => Reply::Rejected(Rejection::new(Status::StaleRequest, "")),
        };
        self.send_reply(port, request_kind, correlation, &reply);
    }

    fn on_get_lock(&mut self, port: Port, correlation: Correlation, name: &str) {
        let queue = self.locks.get(name).cloned().unwrap_or_default();
        let holders: Vec<HolderView<'_>> = queue
            .iter()
            .take(1)
            .map(|claim| HolderView {
                session: claim.session,
                acquire_id: claim.acquire_id,
                token: claim.token,
                fence: claim.token,
                since_ms: 0,
                slot: 0,
                client_id: "holder",
                principal: "anonymous",
                value: b"",
                left_ms: 0,
                is_release_requested: false,
            })
            .collect();
        let view = LockView {
            revision: Revision(self.index),
            exists: !queue.is_empty(),
            mode: Mode::Exclusive,
            fence_floor: FencingToken(self.index),
            in_grace_period: false,
            holders_total: u32::from(!holders.is_empty()),
            waiters_total: 0,
            holders: Rows::Slice(&holders),
            waiters: Rows::Slice(&[]),
            delays_total: 0,
            delays: Rows::Slice(&[]),
        };
        self.send_reply(port, kind::GET_LOCK, correlation, &Reply::Lock(view));
    }

    fn on_get_session(&mut self, port: Port, correlation: Correlation, session: SessionId) {
        self.received.push("GetSession".to_owned());
        let mut claims: Vec<(&String, &Claim)> = self
            .locks
            .iter()
            .flat_map(|(name, queue)| queue.iter().map(move |claim| (name, claim)))
            .filter(|(_, claim)| claim.session == session)
            .collect();
        claims.sort_by_key(|(_, claim)| claim.acquire_id);
        let rows: Vec<ClaimView<'_>> = claims
            .iter()
            .map(|(name, claim)| ClaimView {
                acquire_id: claim.acquire_id,
                mode: Mode::Exclusive,
                token: claim.token,
                fence: claim.token,
                since_ms: 0,
                name,
                is_release_requested: false,
            })
            .collect();
        let view = SessionView {
            revision: Revision(self.index),
            ttl_ms: 10_000,
            client_id: "fake",
            claims_total: u32::try_from(rows.len()).expect("count fits in u32"),
            claims: Rows::Slice(&rows[..rows.len().min(self.claims_max.unwrap_or(usize::MAX))]),
        };
        let mut out = Vec::new();
        Reply::Session(view).encode(kind::GET_SESSION, CELL, correlation, &mut out);
        self.sent.push((port, out));
    }

    /// Ends a session, optionally sending the event to its connection.
    pub(crate) fn end_session(&mut self, id: SessionId, reason: EndReason, should_notify: bool) {
        let Some(session) = self.sessions.remove(&id) else { return };
        self.ended.push(id);
        let names: Vec<String> = self.locks.keys().cloned().collect();
        for name in names {
            if let Some(queue) = self.locks.get_mut(&name) {
                queue.retain(|claim| claim.session != id);
                if queue.is_empty() {
                    self.locks.remove(&name);
                }
            }
            self.promote(&name);
        }
        if let Some(port) = session.port.filter(|_| should_notify) {
            self.send_event(port, &Event::SessionEnded { session: id, reason });
        }
    }

    /// Ends a lock's current hold without notifying the holder.
    pub(crate) fn revoke(&mut self, name: &str) -> Option<Claim> {
        let claim = self.locks.get(name)?.front()?.clone();
        self.remove(claim.session, claim.acquire_id);
        self.promote(name);
        Some(claim)
    }

    pub(crate) fn session_ids(&self) -> Vec<SessionId> {
        self.sessions.keys().copied().collect()
    }

    /// Acquires or queues for a lock on behalf of another client.
    pub(crate) fn occupy(&mut self, name: &str) -> SessionId {
        let id = SessionId(self.next_index());
        let claim = Claim { session: id, acquire_id: RequestId(1), token: FencingToken(0) };
        self.locks.entry(name.to_owned()).or_default().push_back(claim);
        self.promote(name);
        id
    }

    /// Undoes `occupy`.
    pub(crate) fn vacate(&mut self, session: SessionId) {
        if let Some((name, _)) = self.remove(session, RequestId(1)) {
            self.promote(&name);
        }
    }

    pub(crate) fn holder(&self, name: &str) -> Option<&Claim> {
        self.locks.get(name)?.front()
    }
}
