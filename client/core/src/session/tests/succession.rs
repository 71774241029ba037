//! Finding the next leader without polling.

use lockstep_wire::reply::{Event as ServerEvent, Rejection, Reply};
use lockstep_wire::request::kind;
use lockstep_wire::{Correlation, Status};

use super::*;

#[test]
fn rejected_call_is_resent_at_the_reset_on_the_same_connection() {
    for status in [Status::NotLeader, Status::NoQuorum, Status::ShuttingDown, Status::OutcomeUnknown] {
        let mut harness = Harness::new();
        let key = harness.open(10_000);
        let call = harness.acquire(key, NAME, 0);
        harness.take_outputs();
        harness.to_cell.clear();
        let correlation = harness.core.calls.get(&call).unwrap().in_flight.unwrap();
        let rejection = Rejection::new(status, "");
        let mut bytes = Vec::new();
        Reply::Rejected(rejection).encode(kind::ACQUIRE, CELL, correlation, &mut bytes);
        harness.core.on_bytes(harness.connection.unwrap(), &bytes, harness.now);
        assert_eq!(
            harness.core.calls.get(&call).unwrap().attempts.is_in_doubt(),
            status == Status::OutcomeUnknown
        );
        harness
            .cell
            .send_event(harness.connection.unwrap().0, &ServerEvent::Reset { stream: Correlation(1) });
        harness.settle();
        assert_eq!((harness.tried.len(), harness.cell.count("Attach")), (1, 1));
        assert!(harness.is_held(call));
    }
}
