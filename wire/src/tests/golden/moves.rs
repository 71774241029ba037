//! Samples of the messages that move namespaces.

use super::*;
use crate::route::*;

const TO: Route = Route { generation: Generation(0x0001_0000_0000_0002), cell: CellId(5) };
const STARTED: LogIndex = LogIndex(70);
const ROWS: &[NamespaceRow<&str>] = &[
    row(RouteState::Owned),
    row(RouteState::Aborted(AbortReason::HoldsRemain)),
    row(RouteState::Draining { target: CellId(6), started: STARTED, deadline_ms: 90_000 }),
    row(RouteState::HandedOff { started: STARTED, floor: TOKEN }),
    row(RouteState::Foreign),
];

const fn row(state: RouteState) -> NamespaceRow<&'static str> {
    NamespaceRow { namespace: "pay", route: TO, state, left_ms: 1, holds: 2, waits: 3, grants_per_second: 4 }
}

pub(super) fn samples() -> Vec<(&'static str, Message<'static>)> {
    let namespace = "pay";
    let request = |request| Message::Request(Request::Namespace(request));
    let step = |action| {
        Message::Peer(PeerMessage::Move(MoveStep {
            namespace,
            source: CELL,
            to: TO,
            started: STARTED,
            action,
        }))
    };
    let rows = |kind, rows| Message::Reply(kind, Reply::Namespaces(Rows::Slice(rows)));
    let start = NamespaceRequest::Move { namespace, target: TO.cell, timeout_ms: 30_000, is_dry_run: true };
    let policy = crate::policy::PolicyId { version: 3, checksum: 0xbeef };
    vec![
        ("move-namespace", request(start)),
        ("move-namespace-reply", Message::Reply(kind::MOVE_NAMESPACE, Reply::Done)),
        ("abort-move", request(NamespaceRequest::Abort { namespace })),
        ("abort-move-reply", Message::Reply(kind::ABORT_MOVE, Reply::Done)),
        ("get-namespace", request(NamespaceRequest::Get { namespace })),
        ("get-namespace-reply", rows(kind::GET_NAMESPACE, &ROWS[..1])),
        ("list-namespaces", request(NamespaceRequest::List { after: namespace })),
        ("list-namespaces-reply", rows(kind::LIST_NAMESPACES, ROWS)),
        ("acquire-reply.moved", Message::Reply(kind::ACQUIRE, Reply::Rejected(Rejection::redirect(TO, "")))),
        ("peer.move.drain", step(MoveAction::Drain { timeout_ms: 30_000 })),
        ("peer.move.prepare", step(MoveAction::Prepare { level: crate::FeatureLevel::FIRST, policy })),
        ("peer.move.hand-off", step(MoveAction::HandOff)),
        ("peer.move.adopt", step(MoveAction::Adopt { floor: TOKEN })),
        ("peer.move.confirm", step(MoveAction::Confirm)),
        ("peer.move.abort", step(MoveAction::Abort(AbortReason::Cancelled))),
    ]
}
