//! The diagnostic lists, and the connections that the dashboard opens for its callers.

use lockstep_wire::diagnosis::Topic;
use lockstep_wire::policy::Delegation;
use lockstep_wire::request::{Acquire, Mode};

use super::*;
use crate::cell::reads::diagnosis::SCANS_MAX;
use crate::cell::tests::lists::{all_pages, lines, only_page};

const BLOCKED: ListTarget<'_> = ListTarget::Diagnosis(Topic::Blocked { path: "" });

fn overview(harness: &mut Harness, principal: &str, path: &str) -> String {
    let reader = harness.login(principal);
    only_page(harness, reader, ListTarget::Diagnosis(Topic::Overview { path }), lines).concat()
}

#[test]
fn overview_ranks_what_the_caller_may_read() {
    let mut harness = Harness::with_policy(1, &tenants());
    let (ops, holder) = harness.session_of("cert:ops", 1);
    let (shop, waiter) = harness.session_of("token:shop", 2);
    let names = [JOB, "/ls/shop-eu/a", "/ls/pay/a", "/ls/shop-eu/a", "/ls/pay/a", "/ls/pay/a"];
    for (id, name) in (1..).zip(names) {
        harness.call(ops, acquire(holder, id, name, 60_000));
    }
    harness.call(ops, cancel(holder, 7, 4));
    harness.call(shop, acquire(waiter, 1, JOB, 60_000));
    harness.advance_with_keep_alives(16_000, 1_000, &[(shop, waiter)]);
    assert_eq!(
        overview(&mut harness, "cert:ops", ""),
        format!(
            "contended 5@/ls/pay/a+2 1@{JOB}+1, blocked 5@/ls/pay/a+2 1@{JOB}+1, late {holder}, \
             namespaces pay:1+2 shop:1+1 shop-eu:1+0"
        )
    );
    let own = format!("contended 1@{JOB}+1, blocked 1@{JOB}+1, late, namespaces shop:1+1");
    assert_eq!(overview(&mut harness, "token:shop", ""), own);
    harness.keep_alive(ops, holder);
    harness.advance(100);
    assert_eq!(overview(&mut harness, "cert:ops", "/ls/shop"), own);
}

#[test]
fn work_is_bounded_and_paging_finds_the_rest() {
    let mut harness = Harness::with_policy(1, &tenants());
    let pay = harness.login("cert:pay");
    let shop = harness.login("token:shop");
    for client in 0..SCANS_MAX as u64 / 32 + 4 {
        let session = harness.open(pay, client + 10, 60_000);
        for id in 1..=64 {
            harness.submit(pay, acquire(session, id, &format!("/ls/pay/{client}/{}", id % 32), 60_000));
        }
        harness.settle();
        harness.take_replies(pay);
    }
    let session = harness.open(shop, 1, 60_000);
    (1..=2).for_each(|id| drop(harness.call(shop, acquire(session, id, JOB, 60_000))));
    let before = harness.cell(1).table().scanned();
    assert_eq!(
        overview(&mut harness, "token:shop", ""),
        "contended, blocked, late, namespaces shop:1+1, partial"
    );
    assert!(harness.cell(1).table().scanned() - before < 2 * SCANS_MAX + 16);
    assert_eq!(all_pages(&mut harness, shop, BLOCKED, lines, |_| {}), [format!("2@{JOB}+1")]);
    assert_eq!(all_pages(&mut harness, pay, BLOCKED, lines, |_| {}).len(), SCANS_MAX + 4 * 32);
}

#[test]
fn history_pages_can_end_within_a_revision() {
    let mut harness = Harness::serving(1);
    let client = harness.connect(1);
    let sessions: Vec<SessionId> = (1..=70).map(|number| harness.open(client, number, 60_000)).collect();
    let first = token(&harness.call(client, acquire(sessions[0], 1, JOB, 0))[0]);
    harness.call(client, acquire(sessions[0], 2, "/ls/shop/other", 0));
    // One release grants all of these.
    for session in &sessions {
        for id in 3..=4 {
            let exclusive = Acquire::exclusive(mutation(*session, id), JOB);
            let mode = Mode::Shared;
            harness.call(client, Request::Acquire(Acquire { mode, wait_ms: 9_000, ..exclusive }));
        }
    }
    harness.call(client, release(sessions[0], 5, 1, JOB, first));
    let rows =
        all_pages(&mut harness, client, ListTarget::Diagnosis(Topic::History { name: JOB }), lines, |_| {});
    assert_eq!(rows[..140], ["+4", "+3"].repeat(70));
    assert_eq!(rows[140..], ["-1:released:0", "+1"]);
}

#[test]
fn delegation_has_only_the_permissions_of_the_caller() {
    let hello = |harness: &Harness, role, certificate, token| {
        let own = Some(CertificateIdentity { role, ..CertificateIdentity::client("pay") });
        let transport = Transport { is_encrypted: true, remote: None, certificate: own };
        let credentials = Delegation { certificate, token, key: KeyPrefix::NONE }.encode();
        harness.cell(1).authenticate(&transport, credentials.expose().as_bytes()).map_err(|it| it.status)
    };
    let mut harness = Harness::serving(1);
    let node = CertificateRole::Node;
    assert_eq!(hello(&harness, node, None, ""), Err(Status::Unauthenticated));
    assert_eq!(hello(&harness, node, None, "token:any"), Err(Status::Unauthenticated));
    harness.apply_policy(&tenants());
    for (role, certificate) in [(node, None), (node, Some("other")), (CertificateRole::Client, Some("ops"))] {
        assert_eq!(hello(&harness, role, certificate, ""), Err(Status::Unauthenticated));
    }
    for (certificate, token, expected) in [
        (Some("ops"), "", "OK"),
        (Some("pay"), "", "OK"),
        (None, "token:shop", "DENIED"),
        (Some("ops"), "token:shop", "DENIED"),
    ] {
        let caller = hello(&harness, node, certificate, token).unwrap();
        let connection = harness.connect(1);
        harness.step(1, Input::Connected { connection, caller: &caller });
        assert!(harness.call(connection, Request::GetLock { name: "/ls/pay/a" })[0].starts_with(expected));
    }
}
