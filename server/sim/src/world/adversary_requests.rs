//! Generates an adversary's mutations, to exercise every rule of the request window.
//!
//! Each request comes with its expected reply. Invalid requests and reused ids must be rejected.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_wire::lease::HoldOptions;
use lockstep_wire::limit::{
    LEASE_MS_MAX, LOCK_DELAY_MS_MAX, NAME_BYTES_MAX, REQUEST_ID_LIMIT, REQUEST_WINDOW_MAX, WAIT_MS_MAX,
};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Acquire, Mode, Mutation, Request};
use lockstep_wire::{CellId, FencingToken, RequestId, Rows, SessionId, Status};

use super::adversary::Expected;
use super::plan::{Names, Plan};
use crate::random::SimRng;

/// A mutation that can be sent any number of times.
#[derive(Clone, Debug)]
pub(super) struct OwnedMutation {
    request_id: RequestId,
    seen: Vec<RequestId>,
    body: Body,
}

#[derive(Clone, Debug)]
enum Body {
    Acquire(AcquireArgs),
    Cancel { acquire_id: RequestId },
    Release { acquire_id: RequestId, name: String, token: FencingToken },
    SetValue { acquire_id: RequestId },
}

#[derive(Clone, Debug)]
struct AcquireArgs {
    name: String,
    mode: Mode,
    wait_ms: u32,
    options: HoldOptions,
    value: &'static [u8],
}

impl OwnedMutation {
    pub(super) fn request_id(&self) -> RequestId {
        self.request_id
    }

    /// Builds the request for `session` and passes it to `send`.
    pub(super) fn with_request(&self, session: SessionId, send: impl FnOnce(&Request<'_>)) {
        let mutation = Mutation { session, request_id: self.request_id, seen: Rows::Slice(&self.seen) };
        match &self.body {
            Body::Acquire(args) => {
                send(&Request::Acquire(Acquire {
                    mutation,
                    mode: args.mode,
                    wait_ms: args.wait_ms,
                    options: args.options,
                    name: &args.name,
                    value: args.value,
                }));
            }
            Body::Cancel { acquire_id } => send(&Request::Cancel { mutation, acquire_id: *acquire_id }),
            Body::SetValue { acquire_id } => {
                send(&Request::SetValue { mutation, acquire_id: *acquire_id, value: b"set" });
            }
            Body::Release { acquire_id, name, token } => {
                send(&Request::Release { mutation, acquire_id: *acquire_id, name, token: *token });
            }
        }
    }
}

/// The requests and replies of the current session.
#[derive(Debug)]
pub(super) struct RequestGenerator {
    names: Names,
    names_count: usize,
    next_id: u64,
    skipped: Vec<RequestId>,
    sent: Vec<OwnedMutation>,
    completed: BTreeSet<RequestId>,
    /// Granted acquires for which no release has been sent.
    granted: BTreeMap<RequestId, (String, FencingToken)>,
    last_token: FencingToken,
    /// Omits the most recent replies from `seen`.
    delays_seen: bool,
}

impl RequestGenerator {
    pub(super) fn new(plan: &Plan, cell: CellId) -> RequestGenerator {
        RequestGenerator {
            names: plan.names(cell),
            names_count: plan.workload.names,
            next_id: 1,
            skipped: Vec::new(),
            sent: Vec::new(),
            completed: BTreeSet::new(),
            granted: BTreeMap::new(),
            last_token: FencingToken(0),
            delays_seen: true,
        }
    }

    /// Starts over for a new session.
    pub(super) fn reset(&mut self) {
        self.delays_seen = !self.delays_seen;
        self.next_id = 1;
        self.skipped.clear();
        self.sent.clear();
        self.completed.clear();
        self.granted.clear();
    }

    pub(super) fn on_reply(&mut self, request_id: RequestId, reply: &Reply<'_>) {
        match reply {
            Reply::Rejected(_) => return,
            Reply::Granted(grant) => {
                self.last_token = grant.token;
                let mutation = self.sent.iter().find(|mutation| mutation.request_id == request_id);
                if let Some(Body::Acquire(args)) = mutation.map(|mutation| &mutation.body) {
                    self.granted.insert(request_id, (args.name.clone(), grant.token));
                }
            }
            _ => {}
        }
        self.completed.insert(request_id);
    }

    /// Picks a lock name.
    pub(super) fn name(&self, rng: &mut SimRng) -> String {
        self.names.name(rng.index(self.names_count))
    }

    /// Picks a token, which may be stale.
    pub(super) fn token(&self, rng: &mut SimRng) -> FencingToken {
        let held = self.granted.values().next().map(|(_, token)| *token);
        held.filter(|_| rng.percent(50)).unwrap_or(self.last_token)
    }

    /// Picks a previously sent request.
    pub(super) fn earlier(&self, rng: &mut SimRng) -> Option<OwnedMutation> {
        if self.sent.is_empty() {
            return None;
        }
        // Prefer recent requests, so that the duplicate races with the original.
        let depth = if rng.percent(70) { 4 } else { 100 };
        let back = rng.index(self.sent.len().min(depth));
        Some(self.sent[self.sent.len() - 1 - back].clone())
    }

    /// Returns the next request and its expected reply.
    pub(super) fn draw(&mut self, rng: &mut SimRng) -> (OwnedMutation, Expected) {
        let body = match rng.below(16) {
            0..=4 => Body::Acquire(self.draw_acquire(rng)),
            5 | 6 => match self.granted.pop_first() {
                Some((acquire_id, (name, token))) => Body::Release { acquire_id, name, token },
                None => Body::Acquire(self.draw_acquire(rng)),
            },
            7 if rng.percent(50) => Body::SetValue { acquire_id: RequestId(rng.between(1, self.next_id)) },
            7 => self.stale_release(rng),
            8 => Body::Cancel { acquire_id: RequestId(rng.between(1, self.next_id)) },
            9 | 10 => {
                if let Some(mutation) = self.earlier(rng) {
                    return (mutation, Expected::Anything);
                }
                Body::Acquire(self.draw_acquire(rng))
            }
            11 | 12 => match self.reused_id(rng) {
                Some(mutation) => {
                    return (mutation, Expected::Rejection(Status::Invalid, Status::StaleRequest));
                }
                None => Body::Acquire(self.draw_acquire(rng)),
            },
            13 => return self.out_of_order(rng),
            _ => return self.invalid(rng),
        };
        self.skip(rng);
        let request_id = RequestId(self.next_id);
        self.next_id += 1;
        // The acquire id must be below the request's own id.
        let body = match body {
            Body::Cancel { acquire_id } if acquire_id >= request_id => {
                Body::Cancel { acquire_id: RequestId(request_id.0 - 1) }
            }
            Body::SetValue { acquire_id } if acquire_id >= request_id => {
                Body::SetValue { acquire_id: RequestId(request_id.0 - 1) }
            }
            body => body,
        };
        let zero = RequestId(0);
        if matches!(body, Body::Cancel { acquire_id } | Body::SetValue { acquire_id } if acquire_id == zero) {
            return self.invalid(rng);
        }
        (self.send(request_id, body, rng), Expected::Anything)
    }

    fn send(&mut self, request_id: RequestId, body: Body, rng: &mut SimRng) -> OwnedMutation {
        let mutation = OwnedMutation { request_id, seen: self.seen(request_id, rng), body };
        self.sent.push(mutation.clone());
        mutation
    }

    /// Builds a `seen` list: most completed ids, and sometimes an arbitrary one.
    fn seen(&self, below: RequestId, rng: &mut SimRng) -> Vec<RequestId> {
        // Withholding recent ids forces the cell to retain their outcomes.
        let withheld = if self.delays_seen { 24 } else { 0 };
        let completed = self.completed.range(..below).rev().skip(withheld);
        let mut seen: Vec<RequestId> = completed.take(REQUEST_WINDOW_MAX - 1).copied().collect();
        if rng.percent(20) {
            seen.truncate(1);
        }
        if rng.percent(10) {
            seen.push(RequestId(rng.between(1, self.next_id + 2)));
        }
        seen
    }

    fn draw_acquire(&self, rng: &mut SimRng) -> AcquireArgs {
        AcquireArgs {
            name: self.name(rng),
            mode: Mode::from_permits(rng.one_of(&[0, 0, 1, 2])),
            wait_ms: rng.one_of(&[0, 100, 2_000]),
            options: HoldOptions::NONE,
            value: b"forged",
        }
    }

    /// Sometimes skips ids: a few, or more than a session can track.
    fn skip(&mut self, rng: &mut SimRng) {
        if rng.percent(15) {
            let count = if rng.percent(5) { 70 } else { rng.between(1, 3) };
            self.skipped.extend((self.next_id..self.next_id + count).map(RequestId));
            self.next_id += count;
        }
    }

    /// A release with a random acquire id, name and token.
    fn stale_release(&self, rng: &mut SimRng) -> Body {
        let acquire_id = RequestId(rng.between(1, self.next_id));
        Body::Release { acquire_id, name: self.name(rng), token: self.token(rng) }
    }

    /// A request with a previously skipped id.
    fn out_of_order(&mut self, rng: &mut SimRng) -> (OwnedMutation, Expected) {
        let args = self.draw_acquire(rng);
        if self.skipped.is_empty() {
            return self.invalid(rng);
        }
        let at = rng.index(self.skipped.len());
        let request_id = self.skipped.swap_remove(at);
        (self.send(request_id, Body::Acquire(args), rng), Expected::Anything)
    }

    /// A different request with the id of a completed one.
    fn reused_id(&self, rng: &mut SimRng) -> Option<OwnedMutation> {
        let completed: Vec<RequestId> = self.completed.iter().copied().collect();
        if completed.is_empty() {
            return None;
        }
        let request_id = completed[rng.index(completed.len())];
        let args = AcquireArgs { value: b"otherwise", ..self.draw_acquire(rng) };
        Some(OwnedMutation { request_id, seen: Vec::new(), body: Body::Acquire(args) })
    }

    /// An invalid request. It does not consume its id, so the next request reuses it.
    fn invalid(&self, rng: &mut SimRng) -> (OwnedMutation, Expected) {
        let mut args = self.draw_acquire(rng);
        let mut request_id = RequestId(self.next_id);
        let mut body = None;
        let status = match rng.below(11) {
            0 => {
                request_id = RequestId(0);
                Status::Invalid
            }
            1 => {
                request_id = RequestId(REQUEST_ID_LIMIT);
                Status::Invalid
            }
            2 => {
                body = Some(Body::SetValue { acquire_id: request_id });
                Status::Invalid
            }
            3 | 4 => {
                args.options.min_hold_ms = LEASE_MS_MAX + 1;
                Status::Invalid
            }
            5 => {
                args.options.lock_delay_ms = LOCK_DELAY_MS_MAX + 1;
                Status::Invalid
            }
            6 => {
                args.wait_ms = WAIT_MS_MAX + 1;
                Status::Invalid
            }
            7 => {
                let too_long = format!("/ls/sim/{}", "n".repeat(NAME_BYTES_MAX - 7));
                let names = ["", "sim/0", "/ls", "/ls/sim/", "/ls//0", &too_long];
                args.name = rng.one_of(&names).to_owned();
                Status::Invalid
            }
            8 if self.names.foreign(0).is_some() => {
                args.name = self.names.foreign(0).expect("checked by the guard");
                Status::WrongCell
            }
            9 => {
                body = Some(Body::Cancel { acquire_id: request_id });
                Status::Invalid
            }
            _ => {
                body = Some(Body::Cancel { acquire_id: RequestId(0) });
                Status::Invalid
            }
        };
        let body = body.unwrap_or(Body::Acquire(args));
        (OwnedMutation { request_id, seen: Vec::new(), body }, Expected::Rejection(status, status))
    }
}
