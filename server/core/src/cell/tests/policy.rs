//! Authentication, and changes of the policy.

mod activity;
mod diagnosis;
mod leases;
mod matrix;
mod proxies;
mod quotas;

use lockstep_wire::list::{List, ListTarget};
use lockstep_wire::policy::{Permission, Policy, PolicyPart, PolicyRequest, PrincipalId, Quotas, TokenHash};
use lockstep_wire::request::{AdminRequest, Request};
use lockstep_wire::transport::{CertificateIdentity, CertificateRole, KeyPrefix, Transport};
use lockstep_wire::watch::Watch;
use lockstep_wire::{Epoch, Revision, SessionId, Status};

use super::harness::Harness;
use super::requests::{acquire, cancel, mutation, nonce, open, release, token};
use crate::table::Durations;
use crate::table::Limits;
use crate::{AuditOutcome, ConnectionId, Input, Report};

const JOB: &str = "/ls/shop/job";

/// In these tests, a token's text is the name of its principal.
fn grant(policy: &mut Policy, name: &str, namespace: &str, permission: Permission) {
    policy.declare(name).grants.insert(namespace.to_owned(), permission);
    if name.starts_with("token:") {
        policy.tokens.insert(TokenHash::of(name.as_bytes()), PrincipalId::of(name));
    }
}

fn key_of(certificate: &str) -> KeyPrefix {
    KeyPrefix(PrincipalId::of(certificate).0)
}

fn tenants() -> Policy {
    let mut policy = Policy::default();
    policy.declare("cert:ops").is_cluster_admin = true;
    grant(&mut policy, "token:shop", "shop", Permission::Lock);
    grant(&mut policy, "cert:pay", "pay", Permission::Lock);
    policy
}

fn without_shop_grant() -> Policy {
    let mut policy = tenants();
    policy.declare("token:shop").grants.clear();
    policy
}

fn watch(path: &str) -> Request<'_> {
    Request::Watch(Watch { path, is_prefix: true, since: Revision(0), at_least: Revision(0) })
}

fn list(target: ListTarget<'_>) -> Request<'_> {
    Request::List(List { target, after: b"" })
}

fn upload(part: PolicyPart<'_>) -> Request<'_> {
    Request::Policy(PolicyRequest::Apply(part))
}

impl Harness {
    fn with_policy(nodes: u16, policy: &Policy) -> Harness {
        let mut harness = Harness::serving(nodes);
        harness.apply_policy(policy);
        harness
    }

    fn with_admins(admins: &[&str]) -> Harness {
        let mut harness = Harness::unstarted(1, Limits::default(), crate::CACHE_BYTES_MAX);
        harness.admins = admins.iter().map(|admin| admin.parse().unwrap()).collect();
        harness.start(1);
        harness.advance_until(5_000, Harness::has_leader);
        harness
    }

    fn hello(&mut self, node: u16, principal: &str) -> Result<ConnectionId, Status> {
        let (kind, name) = principal.split_once(':').unwrap_or_default();
        let role = match kind {
            "cert" => Some(CertificateRole::Client),
            "node" => Some(CertificateRole::Node),
            "proxy" => Some(CertificateRole::Proxy),
            _ => None,
        };
        let certificate =
            role.map(|role| CertificateIdentity { role, name: name.to_owned(), key: key_of(name) });
        let transport = Transport { is_encrypted: role.is_some(), remote: None, certificate };
        let token = if kind == "token" { principal } else { "" };
        let caller = self.cell(node).authenticate(&transport, token.as_bytes()).map_err(|it| it.status)?;
        let connection = self.connect(node);
        self.step(node, Input::Connected { connection, caller: &caller });
        Ok(connection)
    }

    fn login(&mut self, principal: &str) -> ConnectionId {
        self.hello(self.leader(), principal).expect(principal)
    }

    fn session_of(&mut self, principal: &str, client: u64) -> (ConnectionId, SessionId) {
        let connection = self.login(principal);
        (connection, self.open(connection, client, 30_000))
    }

    fn send_policy(&mut self, policy: &Policy) -> ConnectionId {
        let admin = self.login("node:1");
        let version = self.cell(self.leader()).table().policy_id().version + 1;
        PolicyPart::split(version, &policy.encode()).for_each(|part| self.send(admin, upload(part)));
        admin
    }

    fn apply_policy(&mut self, policy: &Policy) {
        let admin = self.send_policy(policy);
        self.settle();
        assert_eq!(self.take_replies(admin).last().unwrap(), "OK");
    }

    /// The first word of each unread reply.
    fn statuses(&mut self, connection: ConnectionId) -> String {
        self.settle();
        self.take_replies(connection)
            .iter()
            .filter_map(|it| it.split(' ').next())
            .collect::<Vec<_>>()
            .join(" ")
    }

    fn status_of(&mut self, connection: ConnectionId, request: Request<'_>) -> String {
        self.send(connection, request);
        self.statuses(connection)
    }
}

#[test]
fn hello_needs_a_principal_of_the_policy() {
    let mut harness = Harness::with_policy(1, &tenants());
    for name in ["anonymous", "token:other", "token:pay", "cert:shop", "cert:token:shop", "proxy:ops"] {
        assert_eq!(harness.hello(1, name), Err(Status::Unauthenticated), "{name}");
    }
    let accepts = |remote: &str, is_encrypted, token: &[u8]| {
        let transport = Transport { is_encrypted, remote: remote.parse().ok(), certificate: None };
        harness.cell(1).authenticate(&transport, token).is_ok()
    };
    assert!(accepts("127.0.0.1:1", false, b"token:shop") && accepts("10.0.0.1:1", true, b"token:shop"));
    assert!(!accepts("10.0.0.1:1", false, b"token:shop") && !accepts("127.0.0.1:1", false, b""));
    assert!(!accepts("127.0.0.1:1", false, &TokenHash::of(b"token:shop").0));
}

#[test]
fn secured_node_is_closed_before_the_first_policy() {
    let tls = Transport { is_encrypted: true, ..Transport::default() };
    let open = Harness::serving(1);
    assert!(
        open.cell(1).authenticate(&tls, b"").is_err() && open.cell(1).authenticate(&tls, b"any").is_err()
    );
    let mut harness = Harness::with_admins(&["cert:root", &TokenHash::of(b"token:root").to_string()]);
    for _ in 0..2 {
        for name in ["anonymous", "cert:pay", "token:shop", "cert:root", "token:root"] {
            assert_eq!(harness.hello(1, name).is_ok(), name.ends_with("root"), "{name}");
        }
        harness.apply_policy(&Policy::default());
    }
}

#[test]
fn restarted_replica_is_closed_until_it_applies_its_policy() {
    let mut harness = Harness::with_policy(3, &tenants());
    let node = harness.follower();
    harness.crash(node);
    harness.isolate(node);
    harness.start(node);
    assert_eq!(harness.cell(node).table().policy(), None);
    assert_eq!(harness.hello(node, "anonymous"), Err(Status::NoQuorum));
    harness.heal();
    harness.advance_until(5_000, |harness| harness.cell(node).authorizer().is_policy_current());
    assert_eq!(harness.hello(node, "anonymous"), Err(Status::Unauthenticated));
    assert!(harness.hello(node, "token:shop").is_ok());
}

#[test]
fn lagging_replica_reveals_nothing_written_after_the_policy() {
    let mut harness = Harness::serving(3);
    let node = harness.follower();
    harness.isolate(node);
    harness.apply_policy(&tenants());
    let (shop, session) = harness.session_of("token:shop", 1);
    harness.call(shop, acquire(session, 1, JOB, 0));
    let spy = harness.hello(node, "anonymous").unwrap();
    harness.submit(spy, watch("/ls/shop"));
    harness.heal();
    harness.advance(6_000);
    let replies = harness.take_replies(spy).join("; ");
    assert!(replies.contains("DENIED") && !replies.contains(JOB), "{replies}");
}

#[test]
fn requests_behind_an_uncommitted_policy_do_not_use_the_old_one() {
    let mut harness = Harness::with_policy(3, &tenants());
    let (shop, session) = harness.session_of("token:shop", 1);
    harness.send_policy(&without_shop_grant());
    assert_eq!(harness.status_of(shop, acquire(session, 1, JOB, 0)), "OVERLOADED");
    let denial = "DENIED (token:shop lacks the `lock` permission in namespace \"shop\")";
    assert_eq!(harness.call(shop, acquire(session, 1, JOB, 0)), [denial]);
    let audits = harness.reports(harness.leader()).iter().filter_map(|report| match report {
        Report::Audit(event) => Some((&*event.principal, event.outcome)),
        _ => None,
    });
    let applied = ("node:1", AuditOutcome::Accepted);
    assert_eq!(audits.collect::<Vec<_>>(), [applied, applied, ("token:shop", AuditOutcome::Denied)]);
}

#[test]
fn deferred_read_is_authorized_again() {
    let mut harness = Harness::with_policy(1, &tenants());
    let shop = harness.login("token:shop");
    harness.cell_mut(1).backpressure.on_sent(shop, 1, 1, &mut crate::Effects::new());
    assert_eq!(harness.status_of(shop, Request::GetLock { name: JOB }), "");
    harness.apply_policy(&without_shop_grant());
    harness.step(1, Input::Writable { connection: shop });
    assert_eq!(harness.statuses(shop), "DENIED");
}

#[test]
fn lost_permission_ends_waits_and_watches_but_not_holds() {
    let mut harness = Harness::with_policy(3, &tenants());
    let (shop, session) = harness.session_of("token:shop", 1);
    let granted = harness.call(shop, acquire(session, 1, JOB, 0));
    assert_eq!(harness.status_of(shop, acquire(session, 2, JOB, 60_000)), "QUEUED");
    harness.call(shop, watch("/ls/shop"));
    harness.apply_policy(&without_shop_grant());
    harness.advance(5_100);
    assert_eq!(harness.statuses(shop), "CANCELLED DENIED");
    let ops = harness.login("cert:ops");
    let survivors = harness.call(ops, Request::Policy(PolicyRequest::SurvivingHolds { after: "" }));
    assert!(survivors[0].starts_with("OK: /ls/shop/job 1+0"), "{survivors:?}");
    assert_eq!(harness.call(shop, acquire(session, 1, JOB, 0)), granted, "a retry learns of its grant");
    assert_eq!(harness.status_of(shop, release(session, 3, 1, JOB, token(&granted[0]))), "OK");
}

#[test]
fn session_of_removed_principal_expires_normally() {
    let mut harness = Harness::with_policy(1, &tenants());
    let (shop, session) = harness.session_of("token:shop", 1);
    harness.apply_policy(&Policy::default());
    harness.advance_with_keep_alives(30_900, 1_000, &[(shop, session)]);
    assert!(harness.cell(1).table().session(session).is_ok());
    harness.advance_with_keep_alives(400, 100, &[(shop, session)]);
    assert!(harness.cell(1).table().session(session).is_err());
}

#[test]
fn session_needs_its_owner_and_a_nonce_that_is_never_stored() {
    let mut policy = tenants();
    policy.tokens.insert(TokenHash::of(b"token:rotated"), PrincipalId::of("token:shop"));
    let mut harness = Harness::with_policy(1, &policy);
    let (_, session) = harness.session_of("token:shop", 1);
    let (thief, other) = harness.session_of("cert:ops", 1);
    assert_ne!(session, other);
    assert_eq!(harness.attach(thief, session, 1), [format!("attached: {session} DENIED")]);
    let rotated = harness.login("token:rotated");
    assert!(harness.attach(rotated, session, 1)[0].contains(" OK "));
    let mut table = harness.cell(1).table().clone();
    let mut bytes = Vec::new();
    table.begin_snapshot();
    table.write_snapshot(&mut bytes, usize::MAX);
    assert!(!bytes.windows(16).any(|window| window == nonce(1).0));
}

#[test]
fn list_searches_a_bounded_number_of_the_readers_namespaces() {
    let mut policy = tenants();
    (0..600).for_each(|index| grant(&mut policy, "token:shop", &format!("n{index:03}"), Permission::Read));
    grant(&mut policy, "token:shop", "shop-b", Permission::Lock);
    let mut harness = Harness::with_policy(1, &policy);
    let (shop, session) = harness.session_of("token:shop", 1);
    for (id, name) in [(1, JOB), (2, "/ls/shop-b/job")] {
        assert!(harness.call(shop, acquire(session, id, name, 0))[0].starts_with("OK token"));
    }
    for (after, next) in [
        ("", "/ls/n256/"),
        ("/ls/n256/", "/ls/n512/"),
        ("/ls/n512/", "/ls/shop-b/job"),
        ("/ls/shop-b/job", JOB),
        (JOB, ""),
    ] {
        let request = Request::List(List { target: ListTarget::Locks { path: "" }, after: after.as_bytes() });
        let page = harness.call(shop, request);
        let next = next.bytes().map(|it| format!("{it:02x}"));
        assert!(page[0].ends_with(&format!("next={}", next.collect::<String>())), "{after}: {page:?}");
    }
}

#[test]
fn large_excerpts_are_paced_per_cell_and_per_principal() {
    let mut policy = tenants();
    policy.namespaces.extend((0..5_120).map(|index| (format!("n{index}"), Quotas::NONE)));
    ["token:a", "token:b"].into_iter().for_each(|reader| grant(&mut policy, reader, "*", Permission::Read));
    let mut harness = Harness::with_policy(1, &policy);
    let callers = ["token:a", "token:b", "cert:pay", "cert:ops"].map(|principal| harness.login(principal));
    // Each large excerpt pauses the cell for 10 ms, and its principal for 20 ms.
    for expected in [["OK", "OVERLOADED", "OK", "OK"], ["OVERLOADED", "OK", "OK", "OK"]] {
        for connection in callers {
            harness.send(connection, Request::Policy(PolicyRequest::WhoAmI));
        }
        harness.advance(15);
        assert_eq!(callers.map(|it| harness.statuses(it)), expected);
    }
}

#[test]
fn lists_show_only_readable_locks_and_own_sessions() {
    let mut policy = tenants();
    grant(&mut policy, "token:shop", "shop-eu", Permission::Read);
    let mut harness = Harness::with_policy(1, &policy);
    let (ops, session) = harness.session_of("cert:ops", 1);
    for (id, name) in (1..).zip(["/ls/pay/a", JOB, "/ls/shop-eu/a", "/ls/shop2/a"]) {
        harness.call(ops, acquire(session, id, name, 0));
    }
    let (shop, own) = harness.session_of("token:shop", 2);
    for (after, expected) in
        [("", "/ls/shop-eu/a"), ("/ls/pay/", "/ls/shop-eu/a"), ("/ls/shop-eu/a", JOB), (JOB, "")]
    {
        let request = List { target: ListTarget::Locks { path: "" }, after: after.as_bytes() };
        let page = harness.call(shop, Request::List(request)).remove(0);
        assert_eq!(page.split(' ').filter(|word| word.starts_with('/')).collect::<String>(), expected);
        let cursor: String = expected.bytes().map(|byte| format!("{byte:02x}")).collect();
        assert!(page.ends_with(&format!("next={cursor}")), "{page}");
    }
    assert_eq!(harness.call(shop, list(ListTarget::Sessions)), [format!("OK: {own} 0+0 silent 0 next=")]);
}

#[test]
fn large_policy_is_atomic_across_snapshots_and_survives_a_restore() {
    let mut large = tenants();
    for number in 0..1_000 {
        grant(&mut large, &format!("token:tenant-{number}"), &format!("tenant-{number}"), Permission::Lock);
        large.namespaces.insert(format!("tenant-{number}"), Quotas::NONE);
    }
    let mut harness = Harness::with_policy(1, &tenants());
    for part in PolicyPart::split(2, &large.encode()) {
        assert_eq!(harness.cell(1).table().policy(), Some(&tenants()));
        let ops = harness.login("cert:ops");
        for _retry in 0..2 {
            assert_eq!(harness.status_of(ops, upload(part)), "OK");
        }
        harness.step(1, Input::SnapshotDue);
        harness.settle();
        harness.crash(1);
        assert!(harness.restored(1).is_loaded());
        harness.start(1);
        harness.advance_until(5_000, Harness::has_leader);
    }
    let table = harness.cell(1).table();
    assert_eq!(table.digest(), table.recomputed_digest());
    assert_eq!(table.restored(Epoch(1), &Durations::uniform(0)).unwrap().policy(), Some(&large));
}

#[test]
fn stale_incomplete_or_malformed_policy_changes_nothing() {
    let mut harness = Harness::with_policy(1, &tenants());
    let ops = harness.login("cert:ops");
    let empty = Policy::default().encode();
    let other = without_shop_grant().encode();
    let first = |version, bytes| PolicyPart::split(version, bytes).next().unwrap();
    let valid = first(2, &empty);
    for part in [
        first(1, &empty),
        first(2, b"junk"),
        PolicyPart { offset: 1, ..valid },
        PolicyPart { bytes: &other, ..valid },
    ] {
        assert_eq!(harness.status_of(ops, upload(part)), "CONFLICT");
        assert_eq!(harness.cell(1).table().policy(), Some(&tenants()));
    }
}

/// Otherwise a stolen admin key could make its own policy permanent.
#[test]
fn policy_with_the_highest_version_can_be_replaced() {
    let mut harness = Harness::with_policy(1, &tenants());
    let ops = harness.login("cert:ops");
    for policy in [tenants(), without_shop_grant()] {
        let encoded = policy.encode();
        let part = PolicyPart::split(u64::MAX, &encoded).next().unwrap();
        assert_eq!(harness.status_of(ops, upload(part)), "OK");
        assert_eq!(harness.cell(1).table().policy(), Some(&policy));
    }
}

#[test]
fn waits_of_every_kind_of_admin_survive_a_new_policy_and_a_new_term() {
    let mut harness = Harness::with_admins(&["cert:root", &TokenHash::of(b"token:root").to_string()]);
    harness.apply_policy(&tenants());
    for (client, principal) in (1..).zip(["token:shop", "node:1", "cert:root", "token:root", "cert:ops"]) {
        let (connection, session) = harness.session_of(principal, client);
        harness.call(connection, acquire(session, 1, JOB, 60_000));
    }
    harness.apply_policy(&without_shop_grant());
    harness.crash(1);
    harness.start(1);
    harness.advance_until(5_000, Harness::has_leader);
    harness.advance(500);
    assert_eq!(harness.cell(1).table().lock(JOB).waiters_total(), 4);
}

#[test]
fn leader_authorizes_and_audits_a_relayed_transfer() {
    let mut policy = tenants();
    policy.declare("cert:stolen").is_cluster_admin = true;
    policy.declare("token:ops").is_cluster_admin = true;
    grant(&mut policy, "token:ops", "ops", Permission::Read);
    grant(&mut policy, "anonymous", "*", Permission::Admin);
    let mut harness = Harness::with_policy(3, &policy);
    harness.advance(500);
    for (principal, status, outcome) in [
        ("anonymous", "DENIED", AuditOutcome::Denied),
        ("token:shop", "DENIED", AuditOutcome::Denied),
        ("cert:stolen", "DENIED", AuditOutcome::Denied),
        ("cert:ops", "OK", AuditOutcome::Accepted),
        ("token:ops", "OK", AuditOutcome::Accepted),
    ] {
        let leader = harness.leader();
        let follower = harness.follower();
        harness.step(leader, Input::DenyList(&[key_of("stolen")]));
        let connection = harness.hello(follower, principal).unwrap();
        let transfer = Request::Admin(AdminRequest::TransferLeader { to: lockstep_wire::NodeId(follower) });
        assert_eq!(harness.status_of(connection, transfer), status, "{principal}");
        assert_eq!(harness.leader(), if status == "OK" { follower } else { leader });
        let audit = harness.reports(leader).iter().rev().find_map(|report| match report {
            Report::Audit(event) => Some(event),
            _ => None,
        });
        let audit = audit.unwrap();
        assert_eq!((&*audit.principal, audit.outcome), (principal, outcome));
        assert!(audit.detail.ends_with(&format!("(relayed by node {follower})")), "{audit:?}");
        harness.advance(500);
    }
}
