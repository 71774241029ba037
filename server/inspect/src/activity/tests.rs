use lockstep_wire::SessionId;
use lockstep_wire::diagnosis::{Example, RecentCounts, RegistrationRow};

use super::*;

fn row(namespace: &str, grants: u64, failures: u64) -> UsageRow<'_> {
    let recent = RecentCounts { writes: 2 * grants + failures, grants, failures, refusals: 0 };
    UsageRow { namespace, recent, ..UsageRow::default() }
}

fn report(rows: &[UsageRow<'_>], workers: &[Worker]) -> Vec<String> {
    let loads: Vec<_> = rows.iter().map(|row| Load::new(CellId(0), *row, 1_000)).collect();
    incidents::find(&loads, &Vec::from_iter(workers), |pool| pool == "/ls/old/g")
        .iter()
        .map(Incident::describe)
        .collect()
}

#[test]
fn ordinary_load_is_no_incident() {
    let crashed = UsageRow { expired_holders: 2, ..row("b", 900, 20) };
    for rows in [&[row("a", 500, 0), crashed][..], &[row("only", 500, 0)], &[row("a", 1, 5), row("b", 0, 0)]]
    {
        assert_eq!(report(rows, &[]), [""; 0]);
    }
}

#[test]
fn each_incident_names_its_namespace() {
    let example = |lock| Example { lock, client_id: "web/7" };
    let rows = [
        row("bulk", 950, 0),
        UsageRow { latest_busy: example("/ls/spin/a"), ..row("spin", 0, 100) },
        UsageRow {
            expired_holders: 9,
            latest_expiry: example("/ls/old/g/members"),
            expiry_age_ms: 90_000,
            ..row("old", 0, 0)
        },
        UsageRow { expired_holders: 3, latest_expiry: example("/ls/pay/a"), ..row("pay", 0, 0) },
        UsageRow { expired_holders: 1, latest_expiry: example("/ls/shop/g/members"), ..row("shop", 0, 0) },
        UsageRow { recent: RecentCounts { refusals: 5, ..RecentCounts::default() }, ..row("", 0, 0) },
    ];
    let expected = [
        "warning: /ls/pay: 3 holders expired in 5 minutes, most recently 0 s ago; latest: web/7 on /ls/pay/a",
        "warning: /ls/shop: worker web/7 of /ls/shop/g expired 0 s ago",
        "warning: other namespaces: 5.0 writes/s are refused by a permission, quota or limit",
        "warning: /ls/spin: 100 acquires/s find their lock taken, as when a client spins on a try-lock; \
         latest: web/7 on /ls/spin/a",
        "warning: /ls/old: 9 holders expired in 5 minutes, most recently 90 s ago; latest: \
         web/7 on /ls/old/g/members; that pool has no workers left",
        "notice: /ls/bulk: causes 95% of the writes (1900/s)",
    ];
    assert_eq!(report(&rows, &[]), expected);
}

#[test]
fn stuck_and_silent_workers_are_named() {
    let registrations = [
        ("/ls/a/g/members", "count=4", 4_999),
        ("/ls/a/g/members", "count=4 stuck=1", 5_000),
        ("/ls/a/g/members", "count=4 id=pod\x1b stuck=1,2", 0),
        ("/ls/a/g/members", "10.0.0.1:80", 9_000),
        ("/ls/a/g/readers", "count=4", 9_000),
    ];
    let workers = registrations.into_iter().filter_map(|(lock, value, silence_ms)| {
        let row = RegistrationRow {
            lock,
            session: SessionId(1),
            client_id: "web/7",
            value: value.as_bytes(),
            ttl_ms: 10_000,
            silence_ms,
        };
        Worker::from_row(CellId(0), &row)
    });
    let expected = [
        "warning: /ls/a/g: worker pod\\u{1b} (web/7) is stuck: \
         its work on partitions 1-2 ignores the request to stop",
        "warning: /ls/a/g: worker web/7 has been silent for 5 s, and may be dead; \
         it loses its partitions in 5 s",
    ];
    assert_eq!(report(&[], &workers.collect::<Vec<_>>()), expected);
}

fn worker(value: &str) -> Worker {
    let row = RegistrationRow {
        lock: "/ls/a/g/members",
        session: SessionId(1),
        client_id: "web/7",
        value: value.as_bytes(),
        ttl_ms: 10_000,
        silence_ms: 0,
    };
    Worker::from_row(CellId(0), &row).unwrap()
}

#[test]
fn crowded_cell_keeps_its_faulty_workers_and_displaces_no_other_cell() {
    let healthy = worker("count=4");
    let stuck = worker("count=4 stuck=1");
    let mut crowded = Workers { list: vec![healthy.clone(); 100], is_partial: false };
    crowded.list.push(stuck.clone());
    let mut small = Workers { list: vec![healthy.clone(); 3], is_partial: false };
    let mut empty = Workers::default();
    share_bytes(vec![&mut crowded, &mut small, &mut empty], 20 * json_bytes(&healthy) + json_bytes(&stuck));
    assert_eq!([crowded.list.len(), small.list.len()], [18, 3]);
    assert_eq!([crowded.is_partial, small.is_partial, empty.is_partial], [true, false, false]);
    assert_eq!(crowded.list[0].condition, Condition::Stuck);
}
