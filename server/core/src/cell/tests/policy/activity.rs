//! The metrics of namespaces, and the list of registrations.

use lockstep_wire::diagnosis::Topic;
use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::request::{Acquire, Mode};

use super::*;
use crate::NamespaceReport;
use crate::cell::tests::lists::{all_pages, lines, only_page};

fn scrape(harness: &Harness, node: u16, name: &str) -> Option<Vec<NamespaceReport>> {
    let transport =
        Transport { is_encrypted: true, remote: None, certificate: Some(CertificateIdentity::client(name)) };
    harness.cell(node).report_namespaces(&transport, b"").ok()
}

fn names(harness: &Harness, node: u16, caller: &str) -> Vec<String> {
    scrape(harness, node, caller).unwrap().into_iter().map(|it| it.name.unwrap_or_default()).collect()
}

fn report(harness: &Harness, name: &str) -> NamespaceReport {
    let reports = scrape(harness, harness.leader(), "ops").unwrap();
    reports.into_iter().find(|it| it.name.as_deref().unwrap_or_default() == name).expect(name)
}

#[test]
fn outcomes_waits_refusals_and_expiries_are_counted_once() {
    let mut harness = Harness::with_policy(1, &tenants());
    harness.step(1, Input::WallClock { ms: 1_800_000_000_000 });
    harness.advance(2_000);
    let (shop, session) = harness.session_of("token:shop", 1);
    for (id, wait_ms) in (1..).zip([0, 0, 0, 2_000, 60_000]) {
        harness.call(shop, acquire(session, id, JOB, wait_ms));
    }
    harness.call(shop, acquire(session, 6, "/ls/shop/other", 0));
    let NamespaceReport { holds, waits, .. } = report(&harness, "shop");
    assert_eq!((holds, waits), (2, 2));
    harness.advance(10_000);
    // A repeat does not restart the wait.
    harness.call(shop, acquire(session, 5, JOB, 60_000));
    harness.call(shop, cancel(session, 7, 5));
    let (pay, intruder) = harness.session_of("cert:pay", 2);
    harness.call(pay, acquire(intruder, 1, JOB, 0));
    harness.advance(31_000);
    let stats = report(&harness, "shop").stats;
    assert_eq!((stats.writes, stats.acquires, stats.refusals), (8, [2, 2, 1, 1], [0; 5]));
    assert_eq!(report(&harness, "").stats.refusals, [1, 0, 0, 0, 0]);
    assert!((11_500..12_500).contains(&stats.waits.sum().ms()), "{:?}", stats.waits);
    assert_eq!((stats.expired_sessions, stats.expired_session_holds, stats.expired_leases), (1, 2, 0));
}

#[test]
fn requests_for_a_foreign_namespace_do_not_count_in_its_metrics() {
    let mut harness = Harness::with_policy(1, &tenants());
    let (shop, session) = harness.session_of("token:shop", 1);
    harness.call(shop, acquire(session, 1, JOB, 0));
    let (pay, intruder) = harness.session_of("cert:pay", 2);
    harness.call(pay, release(intruder, 2, 1, JOB, 1));
    harness.call(pay, acquire(intruder, 3, JOB, 0));
    harness.call(pay, cancel(session, 2, 1));
    let stats = report(&harness, "shop").stats;
    assert_eq!(stats.writes, 1);
    assert_eq!(stats.refusals, [0; 5]);
    assert_eq!(report(&harness, "").stats.writes, 1);
}

#[test]
fn scrape_follows_the_policy_on_every_replica() {
    let mut harness = Harness::with_policy(3, &tenants());
    let (ops, session) = harness.session_of("cert:ops", 1);
    harness.call(ops, acquire(session, 1, JOB, 0));
    harness.call(ops, acquire(session, 2, "/ls/pay/a", 0));
    let (pay, intruder) = harness.session_of("cert:pay", 2);
    harness.call(pay, acquire(intruder, 1, "/ls/denied/a", 0));
    harness.call(pay, release(intruder, 2, 1, "/ls/released/a", 1));
    harness.advance(6_000);
    for node in 1..=3 {
        assert_eq!(names(&harness, node, "ops"), ["", "pay", "shop"]);
        assert_eq!(names(&harness, node, "pay"), ["pay"]);
        assert!(scrape(&harness, node, "stranger").is_none());
    }
}

#[test]
fn excess_namespaces_are_summed_and_a_busy_one_displaces_an_idle_one() {
    let mut harness = Harness::with_policy(1, &tenants());
    let ops = harness.login("cert:ops");
    for number in 0..200 {
        let session = harness.open(ops, number + 1, 60_000);
        harness.call(ops, acquire(session, 1, &format!("/ls/a{number}/x"), 0));
    }
    assert_eq!(names(&harness, 1, "ops").len(), 1 + VIEW_ROWS_MAX);
    let rest = report(&harness, "");
    assert_eq!((rest.holds, rest.stats.writes), (72, 72));
    harness.advance(15_000);
    let session = harness.open(ops, 999, 60_000);
    for id in 1..=20 {
        harness.call(ops, acquire(session, id, "/ls/z/x", 0));
        harness.advance(1_000);
    }
    assert!(report(&harness, "z").stats.writes >= 10);
    let reports = scrape(&harness, 1, "ops").unwrap();
    assert_eq!((reports.len(), reports.iter().map(|it| it.holds).sum()), (1 + VIEW_ROWS_MAX, 201_u64));
}

#[test]
fn registrations_are_paged_filtered_and_show_silence() {
    let mut harness = Harness::with_policy(1, &tenants());
    let ops = harness.login("cert:ops");
    let shop = harness.login("token:shop");
    let mut holds = vec![("/ls/pay/a", Mode::Shared, "v"); 130];
    holds.extend([(JOB, Mode::Shared, "v"), (JOB, Mode::Shared, ""), ("/ls/shop/b", Mode::Exclusive, "v")]);
    for (number, (name, mode, value)) in (1..).zip(holds) {
        let exclusive = Acquire::exclusive(mutation(harness.open(ops, number, 10_000), 1), name);
        harness.call(ops, Request::Acquire(Acquire { mode, value: value.as_bytes(), ..exclusive }));
    }
    let target = ListTarget::Diagnosis(Topic::Registrations { path: "" });
    assert_eq!(all_pages(&mut harness, ops, target, lines, |_| {}).len(), 131);
    assert_eq!(only_page(&mut harness, shop, target, lines), [JOB]);
    harness.advance(6_000);
    assert_eq!(only_page(&mut harness, shop, target, lines), [format!("{JOB}:late")]);
    assert!(matches!(&report(&harness, "shop").registrations[..], [only] if only.is_late));
    harness.advance(6_000);
    assert!(only_page(&mut harness, shop, target, lines).is_empty());
}
