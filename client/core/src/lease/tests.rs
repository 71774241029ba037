//! Tests of lost and late replies, with scripted replies and a manual clock.

use lockstep_wire::Status;
use lockstep_wire::frame::{Assembler, Header};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::limit::{CLIENT_FRAME_BYTES_MAX, LEASE_MS_MAX};
use lockstep_wire::policy::BearerToken;
use lockstep_wire::request::{Mode, kind};

use super::*;
use crate::SharedToken;
use crate::testing::faulty::{CELL, Faults};

const TOKEN: FencingToken = FencingToken(7);

struct Script {
    leases: Leases,
    now: Time,
    /// The lease requests sent so far.
    sent: Vec<(ConnectionId, Header)>,
}

impl Script {
    fn start(operation: LeaseOperation) -> Script {
        Script::start_with_token(operation, None)
    }

    fn start_with_token(operation: LeaseOperation, token: Option<SharedToken>) -> Script {
        let config = ClientConfig { token, ..ClientConfig::new(CELL, vec!["a:1".to_owned()], "test", 0) };
        let mut leases = Leases::new(&config, &KnownCell::default());
        leases.start(
            CallId(1),
            LeaseCall { name: "/ls/a/b".to_owned(), key: vec![1; 16], operation },
            Time(0),
        );
        let mut script = Script { leases, now: Time(0), sent: Vec::new() };
        script.settle();
        script
    }

    fn settle(&mut self) {
        self.leases.flush(self.now);
        while let Some(action) = self.leases.poll_action() {
            match action {
                Action::Connect { connection, .. } => self.leases.on_connected(connection),
                Action::Disconnect { .. } => {}
                Action::Send { connection, bytes } => {
                    let mut assembler = Assembler::default();
                    let mut rest = &bytes[..];
                    while let Some(frame) = assembler.next(&mut rest, CLIENT_FRAME_BYTES_MAX).unwrap() {
                        self.on_frame(connection, frame.header);
                    }
                }
            }
            self.leases.flush(self.now);
        }
    }

    fn on_frame(&mut self, connection: ConnectionId, header: Header) {
        let reply = match header.kind {
            kind::HELLO => Faults::default().hello_reply(header, Status::Ok),
            kind::OPEN_STREAM => Faults::default().stream_reply(header),
            _ => return self.sent.push((connection, header)),
        };
        // A connection whose request gets no reply ignores pings too.
        if self.sent.iter().all(|(used, _)| *used != connection) {
            self.leases.on_bytes(connection, &reply, self.now);
        }
    }

    fn advance_ms(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now = self.now.plus_ms(1);
            self.leases.on_tick(self.now);
            self.settle();
        }
    }

    /// Drops the reply to the latest request, and stops at its retry.
    fn await_retry(&mut self) {
        let count = self.sent.len();
        while self.sent.len() == count {
            assert!(self.leases.deadline().is_some(), "no retry");
            self.advance_ms(1);
        }
    }

    /// Replies to the latest request, and returns the call's outcome if it finished.
    fn reply(&mut self, reply: &Reply<'_>) -> Option<Outcome> {
        let (connection, header) = *self.sent.last().unwrap();
        let mut bytes = Vec::new();
        reply.encode(header.kind, CELL, header.correlation, &mut bytes);
        self.leases.on_bytes(connection, &bytes, self.now);
        self.settle();
        self.outcome()
    }

    fn outcome(&mut self) -> Option<Outcome> {
        let Event::Finished { outcome, .. } = self.leases.poll_event()? else { return None };
        Some(outcome)
    }
}

fn options(ttl_ms: u32) -> LeaseOptions {
    let owner = "test".to_owned();
    let timing = HoldOptions::NONE;
    LeaseOptions { owner, mode: Mode::Exclusive, ttl_ms, wait_ms: 0, value: Vec::new(), timing }
}

fn granted(hold_left_ms: u32) -> Reply<'static> {
    let is_release_requested = false;
    Reply::Granted(Grant {
        token: TOKEN,
        fence: TOKEN,
        slot: 0,
        hold_left_ms,
        holders: 1,
        is_release_requested,
    })
}

#[test]
fn validity_counts_from_the_answered_attempt() {
    let mut script = Script::start(LeaseOperation::Acquire(options(LEASE_MS_MAX)));
    script.await_retry();
    let sent_at = script.now;
    script.advance_ms(1_900);
    let Some(Outcome::Leased(grant)) = script.reply(&granted(LEASE_MS_MAX)) else { panic!("no grant") };
    assert_eq!(grant.safe_until, sent_at.plus_ms(86_400_000 - 86_400 - 5));
}

#[test]
fn grant_that_arrives_expired_is_renewed_first() {
    let mut script = Script::start(LeaseOperation::Acquire(options(1_000)));
    script.advance_ms(995);
    assert_eq!(script.reply(&granted(1_000)), None);
    assert_eq!(script.sent[1].1.kind, kind::RENEW_LEASE);
    assert!(matches!(script.reply(&granted(1_000)), Some(Outcome::Leased(_))));
}

#[test]
fn retry_reports_the_outcome_of_the_lost_attempt() {
    for (operation, token, reason, expected) in [
        (
            LeaseOperation::Acquire(options(1_000)),
            FencingToken(0),
            EndReason::Expired,
            Outcome::TimedOut { grace_left_ms: 0 },
        ),
        (LeaseOperation::Release, TOKEN, EndReason::Released, Outcome::Released),
        (LeaseOperation::Release, FencingToken(0), EndReason::Cancelled, Outcome::StaleToken),
    ] {
        let ended = Reply::Lost { token, reason };
        assert_eq!(Script::start(operation.clone()).reply(&ended), Some(Outcome::Lost { token, reason }));
        let mut script = Script::start(operation);
        script.await_retry();
        assert_eq!(script.reply(&ended), Some(expected));
    }
}

#[test]
fn timeout_releases_only_a_new_key() {
    for (operation, last_kind) in [
        (LeaseOperation::Acquire(options(1_000)), kind::RELEASE_LEASE),
        (LeaseOperation::Resume(options(1_000)), kind::ACQUIRE_LEASE),
        (LeaseOperation::Renew { ttl_ms: 1_000 }, kind::RENEW_LEASE),
    ] {
        let mut script = Script::start(operation);
        script.advance_ms(20_000);
        assert!(matches!(script.outcome(), Some(Outcome::Failed(Failure::OutcomeUnknown { .. }))));
        assert_eq!(script.sent.last().unwrap().1.kind, last_kind);
        assert_eq!((script.outcome(), script.leases.outstanding_total()), (None, 0));
    }
}

#[test]
fn quota_ends_a_new_acquire_but_not_a_renewal() {
    let mut script = Script::start(LeaseOperation::Acquire(options(1_000)));
    let over_quota = Reply::Rejected(Rejection::new(Status::QuotaExceeded, ""));
    assert!(matches!(script.reply(&over_quota), Some(Outcome::Failed(Failure::Rejected { .. }))));
    assert_eq!(script.leases.outstanding_total(), 0);

    let mut script = Script::start(LeaseOperation::Renew { ttl_ms: 60_000 });
    while script.now < Time(0).plus_ms(3_000) {
        assert_eq!(script.reply(&over_quota), None);
        script.await_retry();
    }
    assert_eq!(script.reply(&over_quota), None);
    assert!(script.sent.iter().all(|(connection, _)| *connection == script.sent[0].0));
    assert_eq!(script.leases.refusals(), script.sent.len() as u64);
}

#[test]
fn denial_is_final_only_for_the_current_token() {
    let token = SharedToken::from(BearerToken::from_random([1; 32]));
    let mut script = Script::start_with_token(LeaseOperation::Renew { ttl_ms: 60_000 }, Some(token.clone()));
    let denied = Reply::Rejected(Rejection::new(Status::Denied, ""));
    token.replace(BearerToken::from_random([2; 32]));
    assert_eq!(script.reply(&denied), None);
    if script.sent.len() == 1 {
        script.await_retry();
    }
    assert_ne!(script.sent[0].0, script.sent[1].0);
    assert!(matches!(script.reply(&denied), Some(Outcome::Failed(_))));
}
