//! Finding the next leader without polling.

use lockstep_wire::Status;
use lockstep_wire::frame::Assembler;
use lockstep_wire::hello::Hello;
use lockstep_wire::reply::{Rejection, Reply};
use lockstep_wire::request::kind;

use super::*;

#[test]
fn only_a_leader_link_awaits_the_leader() {
    for (target, expected) in [(Target::Leader, true), (Target::AnyMember, false), (Target::Pinned, false)] {
        let config = Harness::new().core.config;
        let mut link = Link::<()>::new(&config, &KnownCell::default(), target, 0);
        link.connect_if(true, Time(0));
        let Some(Action::Connect { connection, .. }) = link.poll_action() else { panic!("no connect") };
        link.on_connected(connection, Time(0));
        let Some(Action::Send { bytes, .. }) = link.poll_action() else { panic!("no Hello") };
        let mut assembler = Assembler::default();
        let frame = assembler.next(&mut &bytes[..], bytes.len()).unwrap().unwrap();
        assert_eq!(Hello::decode(frame.body).unwrap().awaits_leader.is_some(), expected, "{target:?}");
    }
}

#[test]
fn successor_hint_is_followed_without_delay() {
    for status in [Status::NoQuorum, Status::ShuttingDown, Status::OutcomeUnknown] {
        let mut harness = Harness::new();
        let key = harness.open(10_000);
        let call = harness.acquire(key, NAME, 0);
        harness.drain_outputs();
        let correlation = harness.core.calls.get(&call).unwrap().in_flight.unwrap();
        let rejection = Rejection { leader_address: "next:1", ..Rejection::new(status, "") };
        let mut bytes = Vec::new();
        Reply::Rejected(rejection).encode(kind::ACQUIRE, CELL, correlation, &mut bytes);
        harness.core.on_bytes(harness.connection.unwrap(), &bytes, harness.now);
        assert_eq!(
            harness.core.calls.get(&call).unwrap().attempts.is_in_doubt(),
            status == Status::OutcomeUnknown
        );
        harness.settle();
        assert_eq!(harness.tried[1..], ["next:1"]);
        assert!(harness.is_held(call));
    }
}
