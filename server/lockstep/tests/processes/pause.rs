//! Pauses and resumes a leader and a holder with SIGSTOP and SIGCONT.

use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use lockstep_client::{Client, LossReason};
use lockstep_local::latency::latency_limit;
use lockstep_wire::reply::{EndReason, Reply};
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, FencingToken, Nonce, ReplicaRole, Rows, SessionId};
use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::Cluster;
use crate::connection::{Connection, leader};
use crate::load::client_config;
use crate::nodes::{connect, start_timed_cluster};
use crate::session::{RawSession, holders};
use crate::{WAIT_TIMEOUT, block_on, wait_until};

const CELL: CellId = CellId(0);
const FAILOVER_MAX: Duration = Duration::from_secs(2);
const NAME: &str = "/ls/pause/job";

/// Sends keep-alives, reads and writes that only a leader may acknowledge.
fn send_leader_requests(connection: &mut Connection, client: &mut RawSession, name: &str) -> io::Result<()> {
    let session = client.id;
    for request in [
        Request::KeepAlive(Rows::Slice(&[session])),
        Request::GetLock { name: NAME },
        Request::CheckToken { name: NAME, token: FencingToken(1), session: SessionId(0) },
        Request::GetSession { session },
        Request::AttachSessions(Rows::Slice(&[client.proof()])),
        client.acquire(name, 0, b""),
        Request::OpenSession { client_id: "late", ttl_ms: 10_000, nonce: Nonce([9; 16]) },
    ] {
        connection.send(&request)?;
    }
    Ok(())
}

#[test]
fn paused_leader_is_replaced_and_acknowledges_nothing_on_resume() {
    let mut cluster = start_timed_cluster();
    let mut to_old = connect(&cluster, CELL);
    let old = usize::from(to_old.node.0) - 1;
    let mut client = RawSession::open(&mut to_old, "holder", 30_000);
    let old_token = client.lock(&mut to_old, NAME, b"");

    let stopped = Instant::now();
    cluster.process(old).freeze();
    // These requests reach the paused leader's socket buffer before the election.
    send_leader_requests(&mut to_old, &mut client, "/ls/pause/early").expect("send failed");
    let others: Vec<usize> = (0..3).filter(|at| *at != old).collect();
    let new = wait_until("another leader", WAIT_TIMEOUT, || cluster.leader_among(&others, CELL));
    let took_over = stopped.elapsed();
    assert!(took_over < latency_limit(FAILOVER_MAX), "another leader came after {took_over:?}");

    // Under the new leader, the session closes and another client acquires the lock.
    let mut to_new = leader(&[cluster.nodes[new].client], CELL, WAIT_TIMEOUT);
    client.attach(&mut to_new);
    let closed = to_new.call(&Request::CloseSession { session: client.id }).expect("no reply");
    assert!(matches!(closed.reply(), Reply::Closed { released_total: 1, .. }), "{:?}", closed.reply());
    let mut successor = RawSession::open(&mut to_new, "successor", 30_000);
    let token = successor.lock(&mut to_new, NAME, b"");
    assert!(token > old_token, "{token} after {old_token}");

    send_leader_requests(&mut to_old, &mut client, "/ls/pause/late").expect("send failed");
    cluster.process(old).signal(Signal::CONT);
    // The node may already have closed the connection.
    let _ = send_leader_requests(&mut to_old, &mut client, "/ls/pause/later");
    to_old.stream.set_read_timeout(Some(Duration::from_secs(1))).expect("a timeout can be set");
    for response in std::iter::from_fn(|| to_old.receive().ok()).take(1_000) {
        assert!(matches!(response.reply(), Reply::Rejected(_)), "the old leader sent {:?}", response.reply());
    }

    // The old leader becomes a follower, and none of its buffered requests took effect.
    wait_until("the old leader follows", WAIT_TIMEOUT, || {
        cluster
            .node_status(old, CELL)
            .filter(|status| status.role == ReplicaRole::Follower && status.leader != 0)
    });
    assert_eq!(holders(&mut to_new, NAME), [(successor.id, token)]);
    cluster.assert_converged(CELL);
}

/// Passes the endpoint to `holder_process`, which does nothing if this is unset.
const HOLDER_ENV: &str = "LOCKSTEP_TEST_HOLDER";

fn holder_ttl() -> Duration {
    Duration::from_secs(crate::short_ttl_s(1).into())
}

/// Not a real test: a subprocess that holds a lock while its parent pauses it. It prints `held TOKEN`, then
/// the guard's state for each input line, and finally whether the hold expired.
#[test]
fn holder_process() {
    let Some(endpoint) = std::env::var(HOLDER_ENV).ok() else { return };
    let endpoint: SocketAddr = endpoint.parse().expect("an address");
    block_on(async {
        let client = Client::connect(client_config(&[endpoint])).await.expect("a client");
        let session = client.open_session(NAME, holder_ttl()).await.expect("a session");
        let guard = session.acquire(NAME).await.expect("the lock");
        println!("\nheld {}", guard.token().expect("the lock is held"));
        // Blocking is fine here, because the client library runs on its own thread.
        let mut line = String::new();
        while io::stdin().read_line(&mut line).is_ok_and(|count| count > 0) {
            println!("guard {} {:?} {:?}", guard.is_held(), guard.token().ok(), guard.fence().ok());
            line.clear();
        }
        let lost = tokio::time::timeout(latency_limit(Duration::from_secs(5)), guard.lost()).await;
        println!("lost {}", matches!(lost, Ok(LossReason::Ended(EndReason::Expired))));
    });
}

#[test]
fn holder_paused_past_ttl_detects_loss() {
    let cluster = Cluster::start(1);
    let mut connection = connect(&cluster, CELL);
    let mut command = Command::new(std::env::current_exe().expect("path of the test binary"));
    command
        .args(["--exact", "pause::holder_process", "--nocapture"])
        .env(HOLDER_ENV, cluster.nodes[0].client.to_string());
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("this program can be started");
    let mut input = child.stdin.take().expect("stdin is piped");
    let mut lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
    let mut next = |start: &str| {
        let mut lines = lines.by_ref().map(|line| line.expect("text"));
        lines.find_map(|line| line.strip_prefix(start).map(str::to_owned)).expect("the expected output")
    };
    let old_token = FencingToken(next("held ").parse().expect("a token"));
    input.write_all(b"?\n").expect("write failed");
    assert!(next("guard ").starts_with("true "));

    let pid = Pid::from_child(&child);
    kill_process(pid, Signal::STOP).expect("SIGSTOP failed");
    let stopped = Instant::now();
    wait_until("the holder expires", latency_limit(Duration::from_secs(4)), || {
        holders(&mut connection, NAME).is_empty().then_some(())
    });
    let token = RawSession::open(&mut connection, "other", 30_000).lock(&mut connection, NAME, b"");
    let freed = stopped.elapsed();
    assert!(token > old_token);
    // The last keep-alive may precede the pause by up to TTL/3 plus jitter.
    assert!(freed >= holder_ttl() / 2, "freed after {freed:?}, with a TTL of {:?}", holder_ttl());

    input.write_all(b"?\n").expect("write failed");
    kill_process(pid, Signal::CONT).expect("SIGCONT failed");
    assert_eq!(next("guard "), "false None None", "a resumed holder must see the loss");
    drop(input);
    assert_eq!(next("lost "), "true");
    let checked =
        connection.call(&Request::CheckToken { name: NAME, token: old_token, session: SessionId(0) });
    let checked = checked.expect("no reply from the leader");
    assert!(
        matches!(
            checked.reply(),
            Reply::Checked { is_current: false, latest_token, .. } if latest_token == token
        ),
        "{:?}",
        checked.reply()
    );
    assert!(child.wait().expect("the process exits").success());
}
