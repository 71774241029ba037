//! Tests of leader discovery and failover.

use lockstep_wire::hello::Endpoint;
use lockstep_wire::reply::Event as ServerEvent;
use lockstep_wire::request::kind;
use lockstep_wire::{BootstrapId, Epoch, Lineage, Rows, Status};

use super::*;

#[test]
fn sessions_survive_a_three_second_election() {
    let mut harness = Harness::new();
    let keys: Vec<SessionKey> = (0..100).map(|_| harness.open(10_000)).collect();
    let calls: Vec<CallId> =
        keys.iter().zip(0..).map(|(key, number)| harness.hold(*key, &format!("{NAME}{number}"))).collect();
    harness.advance_ms(3_000);
    harness.is_refusing = true;
    harness.disconnect();
    harness.advance_ms(1_500);
    harness.is_refusing = false;
    harness.cell.faults.is_leaderless = true;
    harness.advance_ms(1_500);
    harness.cell.faults.is_leaderless = false;
    harness.advance_ms(30_000);
    assert!(calls.iter().all(|call| harness.is_held(*call)));
    assert_eq!(harness.losses(), []);
    assert!(keys.iter().all(|key| harness.conditions(*key) == [Condition::Safe]));
}

#[test]
fn rejected_hello_is_final_only_when_pinned() {
    for (is_pinned, expected) in [(true, Some(Status::WrongCell)), (false, None)] {
        let mut harness = Harness::with(|config| config.is_pinned = is_pinned);
        harness.cell.faults.rejections.push_back((kind::HELLO, Status::WrongCell));
        let call = harness.core.query(Query::Status, harness.now);
        harness.advance_ms(100);
        match harness.outcome(call) {
            Some(Outcome::Failed(Failure::Rejected { status, detail })) => {
                assert_eq!((Some(status), detail.as_str()), (expected, "injected"));
            }
            other => assert!(matches!(other, Some(Outcome::Status(_))) && expected.is_none(), "{other:?}"),
        }
    }
}

/// Failing over would not help, and the new attach would queue behind the backlog.
#[test]
fn slow_disks_do_not_trigger_failover() {
    let mut harness = Harness::new();
    let key = harness.open(3_000);
    let held = harness.hold(key, NAME);
    harness.cell.faults.is_slow = true;
    let release = harness.core.release(held, harness.now);
    harness.advance_ms(8_000);
    assert_eq!(harness.tried.len(), 1);
    assert_eq!(harness.conditions(key), [Condition::Safe]);
    harness.cell.flush_delayed();
    harness.advance_ms(1);
    assert_eq!(harness.outcome(release), Some(Outcome::Released));
}

#[test]
fn unconfirmed_keep_alives_back_off_without_failover() {
    let mut harness = Harness::new();
    let key = harness.open(3_000);
    harness.cell.faults.is_slow = true;
    harness.cell.faults.omits_confirmations = true;
    harness.acquire(key, NAME, 0);
    harness.advance_ms(2_500);
    assert_eq!(harness.tried.len(), 1);
    let keep_alives = harness.cell.count("KeepAlive");
    assert!((4..=9).contains(&keep_alives), "{keep_alives} keep-alives");
    harness.cell.faults.omits_confirmations = false;
    harness.advance_ms(450);
    assert_eq!(harness.conditions(key), [Condition::Safe]);
}

#[test]
fn silence_timeout_is_a_quarter_of_the_ttl() {
    let mut harness = Harness::new();
    let key = harness.open(3_000);
    harness.acquire(key, NAME, 0);
    let redial_at = (0..20).find_map(|_| {
        let now = harness.core.deadline()?;
        harness.core.on_tick(now);
        let is_redial =
            |action| matches!(action, Action::Connect { endpoint, .. } if endpoint == harness.tried[0]);
        std::iter::from_fn(|| harness.core.poll_action()).any(is_redial).then_some(now)
    });
    assert_eq!(redial_at, Some(harness.now.plus_ms(750)));
}

#[test]
fn not_leader_keeps_the_connection() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    harness.cell.faults.rejections.push_back((kind::KEEP_ALIVE, Status::NotLeader));
    harness.advance_ms(3_400);
    assert_eq!(harness.tried.len(), 1);
    assert_eq!(harness.conditions(key), [Condition::Safe]);
}

#[test]
fn discovered_members_are_tried_first() {
    let mut harness = Harness::with(|config| config.first_endpoint = Some(0));
    harness.cell.faults.members = ["a:1", "d:1", "e:1", "b:1"].map(str::to_owned).to_vec();
    harness.open(60_000);
    harness.is_refusing = true;
    // The member that was connected is tried again first.
    let before = harness.tried.len() + 1;
    harness.disconnect();
    harness.advance_ms(2_000);
    let mut next: Vec<&str> = harness.tried[before..].iter().take(4).map(String::as_str).collect();
    next[..3].sort_unstable();
    assert_eq!(next, ["b:1", "d:1", "e:1", "c:1"], "members first, then configured endpoints");
}

#[test]
fn membership_updates_keep_configured_endpoints() {
    let mut harness = Harness::new();
    harness.cell.faults.members.clone_from(&harness.core.config.endpoints);
    harness.open(60_000);
    let connection = harness.connection.unwrap();
    for change in 0..100 {
        let address = format!("new-{change}:1");
        let members = [Endpoint(&address)];
        harness
            .cell
            .send_event(connection.0, &ServerEvent::MembersChanged { members: Rows::Slice(&members) });
        harness.settle();
    }
    harness.is_refusing = true;
    // The member that was connected is tried again first.
    let before = harness.tried.len() + 1;
    harness.disconnect();
    harness.advance_ms(60_000);
    assert_eq!(harness.tried[before], "new-99:1");
    let tried: std::collections::BTreeSet<&String> = harness.tried[before..].iter().collect();
    assert!(["a:1", "b:1", "c:1"].iter().all(|it| tried.contains(&(*it).to_owned())), "{tried:?}");
    assert!(tried.len() < 50, "endpoint list must be bounded: {}", tried.len());
}

#[test]
fn failed_connects_back_off() {
    let mut harness = Harness::new();
    harness.is_refusing = true;
    harness.core.open_session(10_000, Nonce([1; 16]), harness.now);
    harness.advance_ms(9_000);
    let attempts = harness.tried.len();
    assert!((10..60).contains(&attempts), "{attempts} attempts in 9 s");
    let first_pass: std::collections::BTreeSet<&String> = harness.tried[..3].iter().collect();
    assert_eq!(first_pass.len(), 3, "every member is tried");
}

#[test]
fn leaderless_members_do_not_reset_backoff() {
    let mut harness = Harness::new();
    harness.cell.faults.is_leaderless = true;
    harness.core.open_session(60_000, Nonce([1; 16]), harness.now);
    harness.advance_ms(9_000);
    assert!(harness.tried.len() < 60, "{} attempts", harness.tried.len());
}

#[test]
fn malformed_frames_close_the_connection() {
    for bytes in [&b"HTTP/1.1 400 Bad Request\r\n\r\n"[..], &[0; 64], &[0xff; 64]] {
        let mut harness = Harness::new();
        let key = harness.open(10_000);
        let call = harness.hold(key, NAME);
        let connection = harness.connection.unwrap();
        harness.core.on_bytes(connection, bytes, harness.now);
        harness.take_outputs();
        assert_ne!(harness.connection, Some(connection));
        harness.settle();
        assert!(harness.is_held(call));
    }
}

#[test]
fn member_of_another_cluster_is_rejected() {
    let mut harness = Harness::with(|config| config.cluster = lockstep_wire::ClusterId([9; 16]));
    let call = harness.core.query(Query::Lock { name: NAME.to_owned() }, harness.now);
    harness.settle();
    assert!(harness.core.last_error().contains("belongs to cluster 0101"), "{}", harness.core.last_error());
    assert!(matches!(harness.outcome(call), Some(Outcome::Failed(Failure::ClusterChanged { .. }))));
    assert_eq!(harness.cell.received, ["Hello"; 3]);
}

#[test]
fn session_reattaches_with_a_keep_alive_in_flight() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    while harness.to_cell.is_empty() {
        harness.now = harness.core.deadline().unwrap();
        harness.core.on_tick(harness.now);
        harness.take_outputs();
    }
    let call = harness.acquire(key, NAME, 0);
    harness.take_outputs();
    // The leader stepped down and was re-elected. The rejection overtakes the keep-alive reply, which needs a
    // ReadIndex round.
    harness.cell.disconnect(harness.connection.unwrap().0);
    harness.to_cell.swap(0, 1);
    harness.advance_ms(1_000);
    assert!(matches!(harness.outcome(call), Some(Outcome::Granted(_))), "{:?}", harness.outcome(call));
    harness.advance_ms(30_000);
    assert_eq!(harness.conditions(key), [Condition::Safe]);
    assert_eq!(harness.tried.len(), 1);
}

#[test]
fn link_leaves_a_cell_once_another_link_has_seen_a_higher_epoch() {
    let config = Harness::new().core.config;
    let known = KnownCell::default();
    let connect = |epoch: u8| {
        let mut cell = FaultyCell::serving();
        cell.faults.lineage = Lineage { epoch: Epoch(epoch.into()), bootstrap_id: BootstrapId([epoch; 16]) };
        let mut link = Link::<()>::new(&config, &known, Target::Leader, 0);
        link.connect_if(true, Time(0));
        let Some(Action::Connect { connection, .. }) = link.poll_action() else { panic!("no connect") };
        link.on_connected(connection);
        let Some(Action::Send { bytes, .. }) = link.poll_action() else { panic!("no Hello") };
        cell.receive(connection.0, &bytes);
        for (_, reply) in &cell.sent {
            link.read(connection, &mut ReadBuffer::default(), &mut &reply[..], Time(0));
        }
        link
    };
    let mut old = connect(1);
    let mut new = connect(2);
    assert!(old.is_ready() && !connect(1).is_ready());
    old.connect_if(true, Time(0));
    new.connect_if(true, Time(0));
    assert!(!old.is_ready() && new.is_ready());
}

#[test]
fn first_session_opens_on_its_first_connection_despite_slow_disks() {
    let mut harness = Harness::new();
    harness.cell.faults.is_slow = true;
    let (_, call) = harness.core.open_session(10_000, Nonce([1; 16]), harness.now);
    harness.advance_ms(6_500);
    assert_eq!(harness.tried.len(), 1);
    harness.cell.flush_delayed();
    harness.settle();
    assert_eq!(harness.outcome(call), Some(Outcome::Opened { ttl_ms: 10_000 }));
}
