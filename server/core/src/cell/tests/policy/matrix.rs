//! Every kind of request, sent by every kind of principal.

use std::collections::BTreeSet;

use lockstep_wire::diagnosis::Topic;
use lockstep_wire::lease::{HoldId, LeaseAction};
use lockstep_wire::proxy::{ClaimAction, Identity, Proxied, UpdateClaim};
use lockstep_wire::request::{AdminRequest, Kind, SessionProof};
use lockstep_wire::route::NamespaceRequest;
use lockstep_wire::{
    Correlation, FeatureLevel, FencingToken, Incarnation, MemberChange, NodeId, RequestId, Rows, SnapshotId,
};

use super::*;
use crate::cell::tests::leases::{ONE, lease, take};

/// Each principal connects and takes a lock under a permissive policy, before the policy under test.
const PRINCIPALS: [(char, &str); 12] = [
    ('-', "anonymous"),
    ('-', "token:removed"),
    ('-', "cert:removed"),
    ('n', "cert:no-grants"),
    ('o', "cert:pay"),
    ('r', "token:reader"),
    ('*', "cert:reads-all"),
    ('l', "token:shop"),
    ('a', "cert:shop-admin"),
    ('C', "cert:ops"),
    ('C', "cert:root"),
    ('C', "node:2"),
];
const ANYONE: &str = "-nor*laC";
const KNOWN: &str = "nor*laC";
const READERS: &str = "r*laC";

fn prepare(name: &str) -> (Harness, ConnectionId, [SessionId; 2]) {
    let mut harness = Harness::with_admins(&["cert:root"]);
    let mut policy = tenants();
    grant(&mut policy, name, "shop", Permission::Lock);
    harness.apply_policy(&policy);
    let (connection, own) = harness.session_of(name, 1);
    let (_, foreign) = harness.session_of("node:1", 2);
    assert_eq!(harness.status_of(connection, acquire(own, 1, JOB, 0)), "OK");
    harness.apply_policy(&policy_under_test());
    (harness, connection, [own, foreign])
}

fn policy_under_test() -> Policy {
    let mut policy = tenants();
    policy.declare("cert:no-grants");
    grant(&mut policy, "token:reader", "shop", Permission::Read);
    grant(&mut policy, "cert:reads-all", "*", Permission::Read);
    grant(&mut policy, "cert:shop-admin", "shop", Permission::Admin);
    policy
}

#[test]
fn every_request_is_allowed_for_exactly_the_expected_principals() {
    let (_, _, sessions @ [own, foreign]) = prepare("anonymous");
    let proofs = [SessionProof { session: own, nonce: nonce(1) }];
    let encoded = tenants().encode();
    let name = JOB;
    let acquire_id = RequestId(1);
    let node = NodeId(9);
    let incarnation = Incarnation([9; 16]);
    let peer_address = "a:1";
    let client_address = "a:2";
    let cancel_claim =
        Request::UpdateClaim(UpdateClaim { session: own, acquire_id, action: ClaimAction::Cancel });
    let cases = [
        ("", cancel_claim),
        (
            "",
            Request::Proxied(Proxied::new(
                Identity::Certificate("ops", key_of("ops")),
                nonce(1),
                &cancel_claim,
            )),
        ),
        ("", Request::ProxiedKeepAlive(Rows::Slice(&[]))),
        (ANYONE, release(own, 2, 1, name, 1)),
        (ANYONE, cancel(own, 2, 1)),
        (ANYONE, Request::CloseSession { session: own }),
        (ANYONE, Request::OpenStream),
        (ANYONE, Request::Unwatch { watch: Correlation(1) }),
        (KNOWN, Request::KeepAlive(Rows::Slice(&sessions))),
        (KNOWN, Request::AttachSessions(Rows::Slice(&proofs))),
        (KNOWN, Request::Status),
        (KNOWN, Request::Members),
        (KNOWN, Request::Policy(PolicyRequest::WhoAmI)),
        (KNOWN, Request::GetSession { session: own }),
        (KNOWN, Request::EndSession { session: own }),
        (KNOWN, list(ListTarget::Claims { session: own })),
        (KNOWN, list(ListTarget::Sessions)),
        (KNOWN, list(ListTarget::Locks { path: "" })),
        (READERS, list(ListTarget::Locks { path: "/ls/shop" })),
        (KNOWN, list(ListTarget::Diagnosis(Topic::Overview { path: "" }))),
        (READERS, list(ListTarget::Diagnosis(Topic::Overview { path: "/ls/shop" }))),
        (KNOWN, list(ListTarget::Diagnosis(Topic::Registrations { path: "" }))),
        (READERS, list(ListTarget::Diagnosis(Topic::Registrations { path: "/ls/shop" }))),
        (READERS, list(ListTarget::Diagnosis(Topic::Blocked { path: "/ls/shop" }))),
        (READERS, list(ListTarget::Diagnosis(Topic::History { name }))),
        (READERS, list(ListTarget::Holders { name })),
        (READERS, list(ListTarget::Waiters { name })),
        (READERS, Request::GetLock { name }),
        (READERS, Request::CheckToken { name, token: FencingToken(1), session: own }),
        (READERS, watch("/ls/shop")),
        ("*C", watch("/ls/shop2")),
        ("*C", watch("/ls")),
        (KNOWN, Request::GetSession { session: foreign }),
        (KNOWN, list(ListTarget::Claims { session: foreign })),
        ("olaC", open(3, 10_000)),
        ("laC", acquire(own, 2, name, 0)),
        ("laC", Request::SetValue { mutation: mutation(own, 2), acquire_id, value: b"x" }),
        ("laC", lease(name, ONE, take(1_000, 0))),
        ("laC", lease(name, ONE, LeaseAction::Renew { ttl_ms: 0 })),
        ("laC", lease(name, ONE, LeaseAction::Release)),
        ("aC", Request::RequestRelease(HoldId { name, session: own, acquire_id })),
        ("aC", Request::ClearDelay(HoldId { name, session: own, acquire_id })),
        ("aC", Request::Revoke { name, session: own, acquire_id }),
        ("C", Request::Admin(AdminRequest::EndGracePeriod { namespace: "" })),
        ("C", Request::Admin(AdminRequest::RaiseLevel(FeatureLevel::FIRST))),
        (
            "C",
            Request::Namespace(NamespaceRequest::Move {
                namespace: "shop",
                target: lockstep_wire::CellId(0),
                timeout_ms: 1,
                is_dry_run: false,
            }),
        ),
        ("C", Request::Namespace(NamespaceRequest::Abort { namespace: "shop" })),
        ("C", Request::Namespace(NamespaceRequest::Get { namespace: "shop" })),
        ("C", Request::Namespace(NamespaceRequest::List { after: "" })),
        // The session is hidden from all but these two, so only a reader of everything is denied.
        ("norlaC", Request::EndSession { session: foreign }),
        (
            "C",
            Request::ChangeMembers(MemberChange::AddLearner {
                node: NodeId(1),
                incarnation,
                peer_address,
                client_address,
            }),
        ),
        ("C", Request::ChangeMembers(MemberChange::Promote { node, replaces: NodeId(0) })),
        ("C", Request::ChangeMembers(MemberChange::Remove { node })),
        ("C", Request::ChangeMembers(MemberChange::SetAddresses { node, peer_address, client_address })),
        ("C", Request::Admin(AdminRequest::TransferLeader { to: node })),
        ("C", Request::Admin(AdminRequest::SaveSnapshot { snapshot: SnapshotId::default(), chunk: 0 })),
        ("C", upload(PolicyPart::split(3, &encoded).next().unwrap())),
        ("C", Request::Policy(PolicyRequest::Get)),
        ("C", Request::Policy(PolicyRequest::SurvivingHolds { after: "" })),
    ];
    let kinds: BTreeSet<u16> = cases.iter().map(|(_, request)| request.kind()).collect();
    assert_eq!(kinds, Kind::all().map(Kind::code).collect(), "every kind needs a case");
    for (allowed, request) in cases {
        for (class, principal) in PRINCIPALS {
            let (mut harness, connection, _) = prepare(principal);
            let log = harness.log(1);
            harness.submit(connection, request);
            harness.advance(20);
            let status = harness.statuses(connection);
            let is_expected = if allowed.contains(class) {
                !["", "DENIED", "OVERLOADED", "NOT_ATTACHED"].contains(&&*status)
            } else {
                status == "DENIED" && harness.log(1) == log
            };
            assert!(is_expected, "{principal} got {status:?} for {request:?}");
        }
    }
}

/// Like [`prepare`], through a proxy with a node's certificate.
fn prepare_relayed(name: &str) -> (Harness, ConnectionId, SessionId) {
    let mut harness = Harness::with_admins(&["cert:root"]);
    let mut policy = tenants();
    grant(&mut policy, name, "shop", Permission::Lock);
    harness.apply_policy(&policy);
    let proxy = harness.proxy("node:1");
    let session = harness.open_relayed(proxy, name, 1);
    assert!(harness.relay(proxy, name, 1, acquire(session, 1, JOB, 0)).starts_with("OK"));
    harness.apply_policy(&policy_under_test());
    (harness, proxy, session)
}

#[test]
fn relayed_requests_have_only_the_grants_of_their_caller() {
    let (_, _, session) = prepare_relayed("anonymous");
    let name = JOB;
    let token = FencingToken(1);
    let update = |action| Request::UpdateClaim(UpdateClaim { session, acquire_id: RequestId(1), action });
    let cases = [
        (ANYONE, update(ClaimAction::Release { name, token })),
        (ANYONE, update(ClaimAction::Cancel)),
        (ANYONE, Request::CloseSession { session }),
        (ANYONE, acquire(session, 1, name, 0)),
        (KNOWN, Request::GetSession { session }),
        (KNOWN, list(ListTarget::Claims { session })),
        (KNOWN, list(ListTarget::Locks { path: "" })),
        ("r*la", list(ListTarget::Locks { path: "/ls/shop" })),
        ("r*la", Request::GetLock { name }),
        ("r*la", Request::CheckToken { name, token, session }),
        ("r*la", watch("/ls/shop")),
        ("*", watch("/ls/shop2")),
        ("ola", open(3, 10_000)),
        ("la", acquire(session, 2, name, 0)),
        ("la", update(ClaimAction::SetValue { version: 1, value: b"x" })),
        ("la", lease(name, ONE, take(1_000, 0))),
        ("la", lease(name, ONE, LeaseAction::Renew { ttl_ms: 0 })),
        ("la", lease(name, ONE, LeaseAction::Release)),
    ];
    let kinds: BTreeSet<u16> = cases.iter().map(|(_, request)| request.kind()).collect();
    assert_eq!(
        kinds,
        Kind::all().filter(|kind| kind.is_relayed()).map(Kind::code).collect(),
        "every kind needs a case"
    );
    for (allowed, request) in cases {
        for (class, principal) in PRINCIPALS.into_iter().filter(|(_, name)| *name != "node:2") {
            let (mut harness, proxy, _) = prepare_relayed(principal);
            let log = harness.log(1);
            let reply = harness.relay(proxy, principal, 1, request);
            let status = reply.split(' ').next().unwrap();
            // A node's admins are unknown through a proxy, and a removed token no longer names its principal.
            let class = if principal == "cert:root" { '-' } else { class };
            let is_expected = if allowed.contains(class) && principal != "token:removed" {
                !["", "DENIED", "UNAUTHENTICATED", "OVERLOADED", "NOT_ATTACHED"].contains(&status)
            } else if class == '-' {
                status == "UNAUTHENTICATED" && harness.log(1) == log
            } else {
                status == "DENIED" && harness.log(1) == log
            };
            assert!(is_expected, "{principal} got {reply:?} for {request:?}");
        }
    }
}
