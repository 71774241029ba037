//! Fuzzes the client core with arbitrary server replies.
//!
//! Checks that the core never panics or livelocks, and that every call eventually completes. Results are not
//! checked, because the client trusts any well-formed reply.

use std::collections::BTreeSet;

use lockstep_client_core::{
    AcquireOptions, Action, CallId, ClientConfig, ClientCore, ConnectionId, Event, LeaseCall, LeaseOperation,
    LeaseOptions, Outcome, Query, Time,
};
use lockstep_wire::frame::{self, Assembler, HEADER_BYTES, Header};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::reply::Event as ServerEvent;
use lockstep_wire::request::{self, Mode};
use lockstep_wire::{CellId, Correlation, FencingToken, Field, Nonce, SessionId};

use super::mutate::mutate;
use super::wire::examples;
use crate::random::SimRng;

/// The cell id used in the golden frames.
const CELL: CellId = CellId(3);
/// Request and reply rounds per case.
const ROUNDS: u64 = 40;
/// Number of actions at one instant that counts as a livelock.
const ACTIONS_MAX: usize = 10_000;
/// Upper bound on the duration of any call, including retries.
const COMPLETION_TIMEOUT_MS: u64 = 600_000;

struct Harness {
    core: ClientCore,
    now: Time,
    connection: Option<ConnectionId>,
    /// Unanswered requests on the current connection.
    requests: Vec<Header>,
    /// The number of the latest stream.
    stream: Correlation,
    assembler: Assembler,
    /// Calls that have no outcome yet.
    open: BTreeSet<CallId>,
    granted: usize,
}

/// Runs one case of [`Target::Client`](super::Target::Client).
pub(super) fn replies(rng: &mut SimRng) -> Result<(), String> {
    run_case(rng).map(drop)
}

/// Returns the number of granted acquires.
fn run_case(rng: &mut SimRng) -> Result<usize, String> {
    let config = ClientConfig::new(CELL, vec!["a:1".to_owned(), "b:1".to_owned()], "fuzz", rng.next_u64());
    let now = Time(1_000_000_000);
    let mut harness = Harness {
        core: ClientCore::new(config, now),
        now,
        connection: None,
        requests: Vec::new(),
        stream: Correlation(0),
        assembler: Assembler::default(),
        open: BTreeSet::new(),
        granted: 0,
    };
    // Leases and sessions use separate connections, and the harness serves one.
    let opened = rng.percent(75).then(|| harness.core.open_session(5_000, Nonce([7; 16]), now));
    harness.open.extend(opened.map(|(_, call)| call));
    for _ in 0..ROUNDS {
        if opened.is_none() && rng.percent(30) {
            harness.open.insert(harness.core.lease(lease_call(rng), harness.now));
        }
        if let Some((session, _)) = opened
            && rng.percent(30)
        {
            let options = AcquireOptions {
                name: "/ls/demo/job".to_owned(),
                mode: Mode::Exclusive,
                wait_ms: rng.one_of(&[0, 5_000]),
                value: Vec::new(),
                timing: HoldOptions { max_hold_ms: rng.one_of(&[0, 0, 3_000]), ..HoldOptions::NONE },
            };
            let call = harness.core.acquire(session, options, harness.now);
            harness.open.insert(call);
            if rng.percent(30) {
                // A cancelled call produces no further event.
                harness.core.cancel(call, harness.now);
                harness.open.remove(&call);
            } else if rng.percent(30) {
                let release = harness.core.release(call, harness.now);
                harness.open.insert(release);
            }
        }
        if opened.is_some() && rng.percent(20) {
            let check = harness.core.query(
                Query::Token {
                    name: "/ls/demo/job".to_owned(),
                    token: FencingToken(3),
                    session: SessionId(0),
                },
                harness.now,
            );
            let get_lock = harness.core.query(Query::Lock { name: "/ls/demo/job".to_owned() }, harness.now);
            harness.open.extend([check, get_lock]);
        }
        for _ in 0..rng.between(1, 4) {
            harness.drive(rng)?;
            harness.reply(rng);
        }
        harness.now = harness.now.plus_ms(rng.one_of(&[0, 1, 1, 50, 300, 2_000]));
    }
    let end = harness.now.plus_ms(COMPLETION_TIMEOUT_MS);
    while harness.now < end && !harness.open.is_empty() {
        harness.disconnect();
        harness.drive(rng)?;
        let next = harness.core.deadline().unwrap_or(end);
        harness.now = next.max(harness.now.plus_ms(1)).min(end);
    }
    if !harness.open.is_empty() {
        return Err(format!("calls still pending after 10 minutes: {:?}", harness.open));
    }
    Ok(harness.granted)
}

fn lease_call(rng: &mut SimRng) -> LeaseCall {
    let operation = match rng.below(4) {
        0 => LeaseOperation::Release,
        1 => LeaseOperation::Renew { ttl_ms: rng.one_of(&[0, 5_000]) },
        _ => LeaseOperation::Acquire(LeaseOptions {
            owner: "fuzz".to_owned(),
            mode: Mode::Exclusive,
            ttl_ms: 5_000,
            wait_ms: rng.one_of(&[0, 5_000]),
            value: Vec::new(),
            timing: HoldOptions::NONE,
        }),
    };
    LeaseCall { name: "/ls/demo/job".to_owned(), key: rng.bytes_16().to_vec(), operation }
}

impl Harness {
    /// Ticks the core and executes its actions until it is idle.
    fn drive(&mut self, rng: &mut SimRng) -> Result<(), String> {
        self.core.on_tick(self.now);
        for _ in 0..ACTIONS_MAX {
            match self.core.poll_action() {
                Some(Action::Connect { connection, .. }) => {
                    if rng.percent(90) {
                        self.connection = Some(connection);
                        self.assembler = Assembler::default();
                        self.core.on_connected(connection, self.now);
                    } else {
                        self.core.on_connect_failed(connection, "refused", self.now);
                    }
                }
                Some(Action::Send { connection, bytes }) if self.connection == Some(connection) => {
                    self.on_sent(&bytes)
                }
                Some(Action::Disconnect { connection }) if self.connection == Some(connection) => {
                    self.reset_connection()
                }
                // Only the newest connection gets replies.
                Some(Action::Send { .. } | Action::Disconnect { .. }) => {}
                None => {
                    while let Some(event) = self.core.poll_event() {
                        if let Event::Finished { call, outcome } = event {
                            self.open.remove(&call);
                            self.granted += usize::from(matches!(outcome, Outcome::Granted(_)));
                        }
                    }
                    return Ok(());
                }
            }
        }
        Err(format!("livelock: {ACTIONS_MAX} actions at one instant"))
    }

    fn on_sent(&mut self, mut bytes: &[u8]) {
        while let Ok(Some(frame)) = self.assembler.next(&mut bytes, usize::MAX) {
            self.requests.push(frame.header);
        }
    }

    fn reset_connection(&mut self) {
        self.connection = None;
        self.requests.clear();
    }

    fn disconnect(&mut self) {
        if let Some(connection) = self.connection {
            self.reset_connection();
            self.core.on_disconnected(connection, "gone", self.now);
        }
    }

    /// Replies to most pending requests, with occasional mutations and unsolicited frames.
    fn reply(&mut self, rng: &mut SimRng) {
        for head in std::mem::take(&mut self.requests) {
            if head.kind == request::kind::OPEN_STREAM {
                self.stream = head.correlation;
            }
            let matching: Vec<&Vec<u8>> = examples()
                .iter()
                .filter(|example| kind_of(example) == head.kind | request::kind::REPLY)
                .collect();
            if matching.is_empty() || rng.percent(10) {
                continue;
            }
            // The first example of each kind is the success reply.
            let index = if rng.percent(80) { 0 } else { rng.index(matching.len()) };
            let body = matching[index][HEADER_BYTES..].to_vec();
            // Most handshakes must succeed, or nothing else gets exercised.
            let is_handshake = matches!(head.kind, request::kind::HELLO | request::kind::OPEN_STREAM);
            let is_mutated = rng.percent(if is_handshake { 3 } else { 20 });
            self.send(head.kind | request::kind::REPLY, head.correlation, body, is_mutated, rng);
        }
        if rng.percent(5) {
            let mut body = Vec::new();
            rng.one_of(&[ServerEvent::Reset { stream: self.stream }, ServerEvent::ShuttingDown])
                .put(&mut body);
            self.send(request::kind::EVENT, Correlation(0), body, false, rng);
        }
        if rng.percent(10) {
            let example = &examples()[rng.index(examples().len())];
            let correlation = Correlation(rng.below(20));
            self.send(kind_of(example), correlation, example[HEADER_BYTES..].to_vec(), true, rng);
        }
    }

    fn send(
        &mut self,
        kind: u16,
        correlation: Correlation,
        mut body: Vec<u8>,
        is_mutated: bool,
        rng: &mut SimRng,
    ) {
        let Some(connection) = self.connection else { return };
        if is_mutated {
            mutate(&mut body, &[], rng);
        }
        let mut bytes = Vec::new();
        frame::encode(&mut bytes, Header { kind, cell: CELL, correlation }, |out| {
            out.extend_from_slice(&body)
        });
        self.core.on_bytes(connection, &bytes, self.now);
    }
}

fn kind_of(example: &[u8]) -> u16 {
    u16::from_le_bytes([example[8], example[9]])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Purpose;

    #[test]
    fn fuzzer_reaches_grants() {
        let grants = (0..300)
            .map(|case| run_case(&mut SimRng::new(case, Purpose::Fuzz, 99)).expect("the case passes"));
        let granted: usize = grants.sum();
        assert!(granted > 100, "{granted}");
    }
}
