//! A group of sessions that use a proxy, reported with the client core's events.
//!
//! Each session sends its own keep-alive every third of its TTL, and its deadline counts from the send. Over
//! gRPC, the sessions share one connection and one keep-alive stream. Over HTTP, each stands for a process
//! with a library: it has its own connection, and makes a call for each keep-alive.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap, VecDeque};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, FuturesUnordered, LocalBoxStream};
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use lockstep_client_core::{
    AcquireOptions, CallId, Condition, Event, Failure, LossReason, Outcome, SessionKey, Time,
};
use lockstep_proxy::v1::{
    AcquireRequest, CloseSessionRequest, GetSessionRequest, KeepAliveRequest, KeepAliveResponse,
    KeepAliveStreamRequest, KeepAliveStreamResponse, OpenSessionRequest, OpenSessionResponse, ReleaseRequest,
};
use lockstep_wire::{Nonce, Status::SessionMoved};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Code, Response, Status};

use super::api::{Api, CallError, RETRY_DELAY};
use super::calls::{self, unary};
use super::channel::Target;
use crate::clock;
use crate::cluster::proxy::Protocol;
use crate::driver::CLIENT_ID;
use crate::workload::Sessions;

/// A stream's keep-alives that are due within this interval share a write.
const TICK_NS: u64 = 10_000_000;
/// Further keep-alives are dropped while the proxy is not reading.
const UNSENT_MAX: usize = 16_384;
const CLOSING_MAX: usize = 64;
/// Bounds the time that one connection keeps its executor.
const REPLIES_PER_POLL_MAX: usize = 256;
/// A keep-alive's sequence number has the session key in these low bits, and its send time above them.
const KEY_BITS: u32 = 24;

struct Session {
    api: Api,
    /// Empty until the session is open.
    handle: String,
    ttl_ms: u32,
    safe_until: Time,
    is_in_jeopardy: bool,
    is_retry_due: bool,
    change_counter: u64,
}

impl Session {
    /// Makes one attempt at a keep-alive, which ends before the next is due.
    fn keep_alive(&self, key: SessionKey, now: Time) -> LocalBoxFuture<'static, Completion> {
        let api = self.api.clone();
        let request = KeepAliveRequest { session: self.handle.clone() };
        let limit = Duration::from_millis((self.ttl_ms / 4).into());
        Box::pin(async move {
            let result = timeout(limit, api.keep_alive(&request)).await;
            Completion::KeptAlive(key, now, result.unwrap_or_else(|late| Err(CallError::temporary(late))))
        })
    }

    /// Returns an event if the local deadline has newly passed.
    fn check_deadline(&mut self, key: SessionKey, now: Time) -> Option<Event> {
        let is_new = self.safe_until <= now && !std::mem::replace(&mut self.is_in_jeopardy, true);
        is_new.then_some(Event::SessionChanged { session: key, condition: Condition::Jeopardy })
    }
}

struct Hold {
    session: SessionKey,
    name: String,
    token: u64,
}

/// The result of a call.
enum Completion {
    Opened(CallId, SessionKey, Time, Result<OpenSessionResponse, Failure>),
    Acquired(CallId, SessionKey, String, Outcome),
    Released(CallId, SessionKey, Outcome),
    /// The holds that `GetSession` did not return.
    Checked(Vec<CallId>),
    KeptAlive(SessionKey, Time, Result<KeepAliveResponse, CallError>),
    Closed(CallId, Outcome),
}

/// A session that waits to be closed.
struct Unclosed {
    call: CallId,
    api: Api,
    handle: String,
}

struct KeepAliveStream {
    requests: mpsc::Sender<KeepAliveStreamRequest>,
    replies: LocalBoxStream<'static, Result<KeepAliveStreamResponse, Status>>,
}

/// The simulated clients' side of one connection.
pub(super) struct ProxyClient {
    target: Target,
    /// The connection that gRPC sessions share.
    api: Api,
    stream: Option<KeepAliveStream>,
    started: Time,
    last_call: u64,
    last_session: u64,
    sessions: HashMap<SessionKey, Session>,
    /// Keyed by the acquire, whose id is also its request id.
    holds: BTreeMap<CallId, Hold>,
    /// When to send each keep-alive, and whether it is periodic rather than a retry.
    due: BinaryHeap<Reverse<(Time, SessionKey, bool)>>,
    calls: FuturesUnordered<LocalBoxFuture<'static, Completion>>,
    unclosed: Vec<Unclosed>,
    closes_in_flight: usize,
    events: VecDeque<Event>,
    has_moved: bool,
}

impl ProxyClient {
    pub(super) fn new(target: Target) -> ProxyClient {
        ProxyClient {
            api: Api::new(&target),
            target,
            stream: None,
            started: clock::now(),
            last_call: 0,
            last_session: 0,
            sessions: HashMap::new(),
            holds: BTreeMap::new(),
            due: BinaryHeap::new(),
            calls: FuturesUnordered::new(),
            unclosed: Vec::new(),
            closes_in_flight: 0,
            events: VecDeque::new(),
            has_moved: false,
        }
    }

    /// Drops the connections. The next calls open others.
    pub(super) fn disconnect(&mut self) {
        self.api = Api::new(&self.target);
        self.stream = None;
        for session in self.sessions.values_mut() {
            session.api = api_of_new_session(&self.target, &self.api);
        }
    }

    /// Restarts every open session's keep-alives at `at`.
    pub(super) fn renew_all(&mut self, at: Time) {
        let open = self.sessions.iter().filter(|(_, session)| !session.handle.is_empty());
        self.due = open.map(|(key, _)| Reverse((at, *key, true))).collect();
    }

    pub(super) fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns whether the namespace has left the cell of the open sessions since the last call.
    pub(super) fn take_moved(&mut self) -> bool {
        std::mem::take(&mut self.has_moved)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.calls.is_empty() && self.unclosed.is_empty()
    }

    /// Returns when [`ProxyClient::on_tick`] is next due.
    pub(super) fn deadline(&self) -> Option<Time> {
        let tick_ns = if self.target.protocol == Protocol::Grpc { TICK_NS } else { 1 };
        self.due.peek().map(|Reverse((at, ..))| Time(at.0.next_multiple_of(tick_ns)))
    }

    /// Sends the keep-alives that are due.
    pub(super) fn on_tick(&mut self, now: Time) {
        while self.deadline().is_some_and(|at| at <= now) {
            let Reverse((at, key, is_periodic)) = self.due.pop().expect("there is a deadline");
            let Some(session) = self.sessions.get_mut(&key) else { continue };
            session.is_retry_due = false;
            if is_periodic {
                let interval_ms = u64::from(session.ttl_ms / 3);
                let next = at.plus_ms(interval_ms).max(now.plus_ms(interval_ms / 2));
                self.due.push(Reverse((next, key, true)));
            }
            self.events.extend(session.check_deadline(key, now));
            if self.target.protocol == Protocol::Http {
                self.calls.push(session.keep_alive(key, now));
                continue;
            }
            let sequence = ((now.0 - self.started.0) / 1_000) << KEY_BITS | key.0;
            let stream = self.stream.get_or_insert_with(|| open_stream(&self.api));
            let _ = stream
                .requests
                .try_send(KeepAliveStreamRequest { session: session.handle.clone(), sequence });
        }
    }

    /// Waits for replies and turns them into events. Cancellation loses none.
    pub(super) async fn receive(&mut self) {
        std::future::poll_fn(|cx| {
            for replies in 0..REPLIES_PER_POLL_MAX {
                if let Some(Poll::Ready(reply)) =
                    self.stream.as_mut().map(|it| it.replies.poll_next_unpin(cx))
                {
                    self.on_stream_reply(reply.and_then(Result::ok));
                } else if let Poll::Ready(Some(completion)) = self.calls.poll_next_unpin(cx) {
                    self.on_completion(completion);
                } else if replies == 0 {
                    return Poll::Pending;
                } else {
                    break;
                }
            }
            Poll::Ready(())
        })
        .await;
    }

    /// `None` means that the stream has ended.
    fn on_stream_reply(&mut self, reply: Option<KeepAliveStreamResponse>) {
        let Some(KeepAliveStreamResponse { sequence, valid_ms, change_counter, error, waited_ms }) = reply
        else {
            self.stream = None;
            return self.renew_all(retry_time());
        };
        let key = SessionKey(sequence & ((1 << KEY_BITS) - 1));
        let sent_at = self.started.plus_ns((sequence >> KEY_BITS) * 1_000);
        let error = error.map(|error| match Code::from_i32(error.code.cast_signed()) {
            Code::Unavailable | Code::ResourceExhausted => CallError::temporary(error.message),
            _ => CallError::rejected(&error.reason, &error.message),
        });
        let reply = KeepAliveResponse { valid_ms, change_counter, waited_ms };
        self.on_keep_alive(key, sent_at, error.map_or(Ok(reply), Err));
    }

    fn on_keep_alive(
        &mut self,
        key: SessionKey,
        sent_at: Time,
        result: Result<KeepAliveResponse, CallError>,
    ) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        self.events.extend(session.check_deadline(key, clock::now()));
        let reply = match result {
            Ok(reply) => reply,
            Err(CallError::Temporary { .. }) => {
                if !std::mem::replace(&mut session.is_retry_due, true) {
                    self.due.push(Reverse((retry_time(), key, false)));
                }
                return;
            }
            Err(CallError::Final(Failure::Rejected { status: SessionMoved, .. })) => {
                return self.has_moved = true;
            }
            Err(CallError::Final(_)) => return self.end_session(key, LossReason::Unknown),
        };
        let deadline = sent_at.plus_ms(reply.waited_ms.into()).plus_ms(reply.valid_ms.into());
        session.safe_until = session.safe_until.max(deadline);
        session.is_in_jeopardy = false;
        self.events.push_back(Event::Confirmed { sessions: 1, sent_at });
        if std::mem::replace(&mut session.change_counter, reply.change_counter) != reply.change_counter {
            let api = session.api.clone();
            let request = GetSessionRequest { session: session.handle.clone() };
            let holds = self.holds.iter().filter(|(_, hold)| hold.session == key);
            let mut missing: Vec<CallId> = holds.map(|(acquire, _)| *acquire).collect();
            self.calls.push(Box::pin(async move {
                match unary(async || api.get_session(&request).await).await {
                    Ok(found) => {
                        missing.retain(|it| found.claims.iter().all(|claim| claim.request_id != it.0))
                    }
                    // The keep-alives report an ended session.
                    Err(_) => missing.clear(),
                }
                Completion::Checked(missing)
            }));
        }
    }

    fn on_completion(&mut self, completion: Completion) {
        let (call, key, outcome) = match completion {
            Completion::Opened(call, key, sent_at, Ok(reply)) => {
                let Some(session) = self.sessions.get_mut(&key) else {
                    let call = self.next_call();
                    return self.close(Unclosed { call, api: self.api.clone(), handle: reply.session });
                };
                session.handle = reply.session;
                session.ttl_ms = reply.ttl_ms;
                session.safe_until = sent_at.plus_ms(reply.waited_ms.into()).plus_ms(reply.valid_ms.into());
                self.due.push(Reverse((sent_at.plus_ms(u64::from(reply.ttl_ms / 3)), key, true)));
                (call, key, Outcome::Opened { ttl_ms: reply.ttl_ms })
            }
            Completion::Opened(call, key, _, Err(failure)) => {
                self.sessions.remove(&key);
                (call, key, Outcome::Failed(failure))
            }
            Completion::Acquired(call, key, name, outcome) => {
                if let Outcome::Granted(grant) = &outcome
                    && self.sessions.contains_key(&key)
                {
                    self.holds.insert(call, Hold { session: key, name, token: grant.token.0 });
                }
                (call, key, outcome)
            }
            Completion::Released(call, key, outcome) => (call, key, outcome),
            Completion::Checked(missing) => {
                return missing.into_iter().for_each(|acquire| self.lose_hold(acquire, LossReason::Unknown));
            }
            Completion::KeptAlive(key, sent_at, result) => return self.on_keep_alive(key, sent_at, result),
            Completion::Closed(call, outcome) => {
                self.closes_in_flight -= 1;
                if let Some(next) = self.unclosed.pop() {
                    self.close(next);
                }
                return self.events.push_back(Event::Finished { call, outcome });
            }
        };
        if matches!(outcome, Outcome::Failed(Failure::Rejected { status: SessionMoved, .. })) {
            self.has_moved |= self.sessions.contains_key(&key);
        }
        let ended = match &outcome {
            Outcome::Failed(Failure::SessionEnded(reason)) => Some(*reason),
            _ => None,
        };
        self.events.push_back(Event::Finished { call, outcome });
        if let Some(reason) = ended {
            self.end_session(key, reason);
        }
    }

    fn end_session(&mut self, key: SessionKey, reason: LossReason) {
        if self.sessions.remove(&key).is_some() {
            let holds = self.holds.iter().filter(|(_, hold)| hold.session == key);
            for acquire in Vec::from_iter(holds.map(|(acquire, _)| *acquire)) {
                self.lose_hold(acquire, reason);
            }
            self.events
                .push_back(Event::SessionChanged { session: key, condition: Condition::Ended(reason) });
        }
    }

    fn lose_hold(&mut self, acquire: CallId, reason: LossReason) {
        if let Some(hold) = self.holds.remove(&acquire) {
            self.events.push_back(Event::HoldLost { session: hold.session, acquire, reason });
        }
    }

    fn close(&mut self, session: Unclosed) {
        if self.closes_in_flight == CLOSING_MAX {
            return self.unclosed.push(session);
        }
        self.closes_in_flight += 1;
        let Unclosed { call, api, handle } = session;
        let request = CloseSessionRequest { session: handle };
        self.calls.push(Box::pin(async move {
            let outcome = match unary(async || api.close_session(&request).await).await {
                Ok(reply) => {
                    Outcome::Closed { released_total: reply.released_total, released: reply.released }
                }
                Err(failure) => Outcome::Failed(failure),
            };
            Completion::Closed(call, outcome)
        }));
    }

    fn next_call(&mut self) -> CallId {
        self.last_call += 1;
        CallId(self.last_call)
    }

    /// Returns a session's handle. The proxy rejects the empty handle of an ended session.
    fn handle(&self, key: SessionKey) -> String {
        self.sessions.get(&key).map(|session| session.handle.clone()).unwrap_or_default()
    }

    fn api(&self, key: SessionKey) -> Api {
        self.sessions.get(&key).map_or(&self.api, |session| &session.api).clone()
    }
}

fn api_of_new_session(target: &Target, shared: &Api) -> Api {
    match target.protocol {
        Protocol::Grpc => shared.clone(),
        Protocol::Http => Api::new(target),
    }
}

fn retry_time() -> Time {
    clock::now().plus_ms(RETRY_DELAY.subsec_millis().into())
}

fn open_stream(api: &Api) -> KeepAliveStream {
    let mut api = api.grpc();
    let (requests, mut unsent) = mpsc::channel(UNSENT_MAX);
    let call = async move { api.keep_alive_stream(stream::poll_fn(move |cx| unsent.poll_recv(cx))).await };
    KeepAliveStream {
        requests,
        replies: call.map_ok(Response::into_inner).try_flatten_stream().boxed_local(),
    }
}

impl Sessions for ProxyClient {
    const REPORTS_QUEUING: bool = false;

    /// The proxy chooses the nonce.
    fn open_session(&mut self, ttl_ms: u32, _: Nonce, now: Time) -> (SessionKey, CallId) {
        self.last_session = (self.last_session + 1) % (1 << KEY_BITS);
        let key = SessionKey(self.last_session);
        let call = self.next_call();
        let api = api_of_new_session(&self.target, &self.api);
        let session = Session {
            api: api.clone(),
            handle: String::new(),
            ttl_ms,
            safe_until: now,
            is_in_jeopardy: false,
            is_retry_due: false,
            change_counter: 0,
        };
        self.sessions.insert(key, session);
        let namespace = self.target.namespace.to_string();
        let request = OpenSessionRequest { namespace, client_id: CLIENT_ID.to_owned(), ttl_ms };
        self.calls.push(Box::pin(async move {
            Completion::Opened(call, key, now, unary(async || api.open_session(&request).await).await)
        }));
        (key, call)
    }

    fn acquire(&mut self, key: SessionKey, options: AcquireOptions, _: Time) -> CallId {
        let call = self.next_call();
        let api = self.api(key);
        let AcquireOptions { name, wait_ms, .. } = options;
        let request = AcquireRequest {
            session: self.handle(key),
            name,
            request_id: call.0,
            wait_ms,
            ..Default::default()
        };
        self.calls.push(Box::pin(async move {
            let outcome = calls::acquire(api, &request).await;
            Completion::Acquired(call, key, request.name, outcome)
        }));
        call
    }

    fn release(&mut self, acquire: CallId, _: Time) -> CallId {
        let call = self.next_call();
        let Some(Hold { session: key, name, token }) = self.holds.remove(&acquire) else {
            self.events.push_back(Event::Finished { call, outcome: Outcome::StaleToken });
            return call;
        };
        let request = ReleaseRequest { session: self.handle(key), name, token, request_id: 0 };
        let released = calls::release(self.api(key), request);
        self.calls.push(released.map(move |outcome| Completion::Released(call, key, outcome)).boxed_local());
        call
    }

    fn close_session(&mut self, key: SessionKey, _: Time) -> CallId {
        let call = self.next_call();
        if let Some(session) = self.sessions.remove(&key).filter(|session| !session.handle.is_empty()) {
            self.close(Unclosed { call, api: session.api, handle: session.handle });
        }
        call
    }

    fn read(&mut self, _: String, _: Time) -> CallId {
        unreachable!("the command line rejects --proxy for the profiles that read")
    }

    fn safe_until(&self, acquire: CallId) -> Option<Time> {
        Some(self.sessions.get(&self.holds.get(&acquire)?.session)?.safe_until)
    }
}
