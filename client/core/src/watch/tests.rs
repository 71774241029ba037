//! Tests of watch multiplexing, with scripted replies and without the session layer.

use lockstep_wire::frame::Assembler;
use lockstep_wire::reply::{EndReason, Rejection};
use lockstep_wire::request::{Mode, kind};
use lockstep_wire::watch::Change as Row;
use lockstep_wire::{FencingToken, RequestId, Rows, SessionId};

use super::*;
use crate::testing::faulty::{CELL, CLUSTER, Faults};

const A: &str = "/ls/demo/a";
const B: &str = "/ls/demo/b";

/// Watches of `A` and `B` that have been requested on one connection.
struct Script {
    watches: Watches,
    now: Time,
    requests: BTreeMap<String, (ConnectionId, Correlation)>,
}

impl Script {
    fn new() -> Script {
        let config = ClientConfig::new(CELL, vec!["a:1".to_owned()], "test", 0);
        let mut watches =
            Watches::new(&ClientConfig { watch_buffer_bytes: 1, ..config }, &KnownCell::default());
        watches.add(WatchId(0), A, false);
        watches.add(WatchId(1), B, false);
        assert_eq!(watches.poll_revision_read().as_deref(), Some(A));
        watches.on_revision(CLUSTER, Ok(Revision(5)));
        let mut script = Script { watches, now: Time(0), requests: BTreeMap::new() };
        assert_eq!(script.advance_ms(0), ["connect", "/ls/demo/a 0..5", "/ls/demo/b 0..5"]);
        script
    }

    /// Returns what the client did. A watch request is shown as `path since..at_least`.
    fn advance_ms(&mut self, ms: u64) -> Vec<String> {
        self.now = self.now.plus_ms(ms);
        self.watches.on_tick(self.now);
        let mut log = Vec::new();
        for _ in 0..100 {
            self.watches.flush(self.now);
            match self.watches.poll_action() {
                Some(Action::Connect { connection, .. }) => {
                    log.push("connect".to_owned());
                    self.watches.on_connected(connection);
                    let Some(Action::Send { bytes, .. }) = self.watches.poll_action() else {
                        panic!("no Hello")
                    };
                    let hello = Assembler::default().next(&mut &bytes[..], 4_096).unwrap().unwrap().header;
                    self.watches.on_bytes(
                        connection,
                        &Faults::default().hello_reply(hello, Status::Ok),
                        self.now,
                    );
                }
                Some(Action::Send { connection, bytes }) => {
                    let mut assembler = Assembler::default();
                    let mut bytes = &bytes[..];
                    while let Some(frame) = assembler.next(&mut bytes, 4_096).unwrap() {
                        if frame.header.kind == lockstep_wire::request::kind::HELLO {
                            log.push("ping".to_owned());
                            continue;
                        }
                        log.push(match Request::decode(&frame).unwrap() {
                            Request::Watch(watch) => {
                                self.requests
                                    .insert(watch.path.to_owned(), (connection, frame.header.correlation));
                                format!("{} {}..{}", watch.path, watch.since.0, watch.at_least.0)
                            }
                            Request::Unwatch { .. } => "unwatch".to_owned(),
                            other => panic!("{other:?}"),
                        });
                    }
                }
                Some(Action::Disconnect { .. }) => log.push("disconnect".to_owned()),
                None => break,
            }
        }
        log
    }

    fn reply(&mut self, path: &str, reply: &Reply<'_>) -> Option<Batch> {
        let (connection, correlation) = self.requests[path];
        let mut bytes = Vec::new();
        reply.encode(kind::WATCH, CELL, correlation, &mut bytes);
        self.watches.on_bytes(connection, &bytes, self.now);
        match self.watches.poll_event()? {
            WatchEvent::Batch(_, batch) => Some(batch),
            WatchEvent::Progress(_) => None,
            other => panic!("{other:?}"),
        }
    }
}

fn state<'a>(revision: u64, is_complete: bool, rows: &'a [Row<'a>]) -> Reply<'a> {
    Reply::Changes(Changes {
        revision: Revision(revision),
        is_initial_state: true,
        is_complete,
        rows: Rows::Slice(rows),
    })
}

/// All holds share one token.
fn held(session: u64, value: &[u8]) -> Row<'_> {
    let session = SessionId(session);
    let acquire_id = RequestId(1);
    let token = FencingToken(1);
    Row::Held {
        name: A,
        session,
        acquire_id,
        mode: Mode::Shared,
        slot: 0,
        token,
        fence: token,
        since_ms: 0,
        client_id: "test",
        value,
    }
}

fn ended(session: u64) -> Row<'static> {
    let session = SessionId(session);
    let acquire_id = RequestId(1);
    let token = FencingToken(1);
    Row::Ended { name: A, session, acquire_id, token, reason: EndReason::Expired, delay_ms: 0 }
}

#[test]
fn initial_state_is_folded_in_order() {
    let mut script = Script::new();
    assert_eq!(script.reply(A, &state(5, false, &[held(1, b"old"), held(2, b""), ended(3)])), None);
    assert_eq!(script.reply(B, &state(6, true, &[])).unwrap().changes, []);
    let batch = script.reply(A, &state(7, true, &[held(1, b"new"), ended(2), ended(2)])).unwrap();
    assert_eq!(batch.revision, Revision(7));
    assert!(matches!(&batch.changes[..], [Change::Held(hold)] if hold.value == b"new"), "{batch:?}");
}

#[test]
fn compaction_or_overload_restarts_only_that_watch() {
    let overloaded = Rejection { retry_after_ms: 500, ..Rejection::new(Status::Overloaded, "") };
    for (reply, delay_ms) in [(Reply::Compacted, 20), (Reply::Rejected(overloaded), 500)] {
        let mut script = Script::new();
        script.reply(B, &state(6, true, &[]));
        script.reply(A, &state(6, false, &[held(1, b"")]));
        script.reply(A, &reply);
        assert!(script.advance_ms(delay_ms - 1).is_empty());
        assert_eq!(script.advance_ms(delay_ms), ["/ls/demo/a 0..5"]);
        assert_eq!(script.reply(A, &state(9, true, &[])).unwrap().changes, []);
    }
}

#[test]
fn liveness_is_judged_per_connection() {
    let mut script = Script::new();
    for is_complete in [false, false, false, true] {
        assert!(script.advance_ms(11_000).iter().all(|action| action == "ping"));
        script.reply(A, &state(8, is_complete, &[]));
    }
    assert_eq!(script.watches.deadline(), Some(script.now.plus_ms(12_000)));
    assert_eq!(script.advance_ms(12_000), ["disconnect", "connect", "/ls/demo/a 8..8", "/ls/demo/b 0..5"]);
}

#[test]
fn full_buffer_pauses_the_watch_until_it_is_consumed() {
    let mut script = Script::new();
    let batch = script.reply(A, &state(6, true, &[])).unwrap();
    let rows = [held(1, b"")];
    let changes = Changes {
        revision: Revision(7),
        is_initial_state: false,
        is_complete: true,
        rows: Rows::Slice(&rows),
    };
    assert_eq!(script.reply(A, &Reply::Changes(changes)), None);
    assert_eq!(script.advance_ms(1_000), ["unwatch"]);
    script.watches.on_consumed(WatchId(0), batch.size_bytes());
    assert_eq!(script.reply(A, &Reply::Changes(changes)), None, "replies to the old request are ignored");
    assert_eq!(script.advance_ms(0), ["/ls/demo/a 6..6"]);
}

#[test]
fn last_watch_closes_the_connection() {
    let mut script = Script::new();
    script.watches.remove(WatchId(0));
    assert_eq!(script.advance_ms(0), ["unwatch"]);
    script.watches.remove(WatchId(1));
    assert_eq!(script.advance_ms(0), ["disconnect"]);
    assert_eq!(script.watches.deadline(), None);
}

#[test]
fn watch_does_not_share_an_earlier_revision_read() {
    let mut script = Script::new();
    script.watches.add(WatchId(2), A, false);
    assert!(script.watches.poll_revision_read().is_some());
    script.watches.add(WatchId(3), B, false);
    script.watches.on_revision(CLUSTER, Ok(Revision(6)));
    assert_eq!(script.advance_ms(0), ["/ls/demo/a 0..6"]);
    assert_eq!(script.watches.poll_revision_read().as_deref(), Some(B));
}
