//! Pauses and resumes a leader and a holder with SIGSTOP and SIGCONT.

use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use lockstep_client::{Client, core::LossReason};
use lockstep_local::latency::latency_limit;
use lockstep_wire::reply::{EndReason, Reply};
use lockstep_wire::request::{Acquire, Mutation, Request, SessionProof};
use lockstep_wire::{CellId, FencingToken, Nonce, RequestId, Rows, SessionId, Status};
use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::Cluster;
use crate::connection::{Connection, Response, leader};
use crate::dev::start_dev;
use crate::load::client_config;
use crate::{WAIT_TIMEOUT, directory, wait_until};

const CELL: CellId = CellId(0);
const FAILOVER_MAX: Duration = Duration::from_secs(2);
const NAME: &str = "/ls/pause/job";

/// A session driven over a raw connection.
struct RawSession {
    nonce: Nonce,
    session: SessionId,
    last_request_id: u64,
}

impl RawSession {
    fn open(connection: &mut Connection, nonce: u8) -> RawSession {
        let nonce = Nonce([nonce; 16]);
        let request = Request::OpenSession { client_id: "by hand", ttl_ms: 30_000, nonce };
        let response = connection.call(&request).expect("no reply from the leader");
        let Reply::Opened { session, .. } = response.reply() else { panic!("{:?}", response.reply()) };
        RawSession { nonce, session, last_request_id: 0 }
    }

    fn attach(&self, connection: &mut Connection) {
        let proofs = [SessionProof { session: self.session, nonce: self.nonce }];
        let request = Request::AttachSessions(Rows::Slice(&proofs));
        let response = connection.call(&request).expect("no reply from the leader");
        let Reply::Attached(rows) = response.reply() else { panic!("{:?}", response.reply()) };
        assert_eq!(rows.iter().next().map(|row| row.status), Some(Status::Ok));
    }

    fn mutation(&mut self) -> Mutation<'static> {
        self.last_request_id += 1;
        Mutation {
            session: self.session,
            request_id: RequestId(self.last_request_id),
            seen: Rows::Slice(&[]),
        }
    }

    fn acquire<'a>(&mut self, name: &'a str, wait_ms: u32) -> Request<'a> {
        let mutation = self.mutation();
        Request::Acquire(Acquire { wait_ms, ..Acquire::exclusive(mutation, name) })
    }

    fn acquire_token(&mut self, connection: &mut Connection, name: &str) -> FencingToken {
        let response = connection.call(&self.acquire(name, 4_000)).expect("no reply from the leader");
        match response.reply() {
            Reply::Granted(grant) => grant.token,
            other => panic!("{name} is not granted: {other:?}"),
        }
    }
}

/// Sends keep-alives, reads and writes that only a leader may acknowledge. Returns the number sent.
fn send_leader_requests(
    connection: &mut Connection,
    client: &mut RawSession,
    name: &str,
) -> io::Result<usize> {
    let sessions = [client.session];
    let session = client.session;
    let proofs = [SessionProof { session, nonce: client.nonce }];
    let requests = [
        Request::KeepAlive(Rows::Slice(&sessions)),
        Request::GetLock { name: NAME },
        Request::CheckToken { name: NAME, token: FencingToken(1), session: SessionId(0) },
        Request::GetSession { session },
        Request::AttachSessions(Rows::Slice(&proofs)),
        client.acquire(name, 0),
        Request::OpenSession { client_id: "late", ttl_ms: 10_000, nonce: Nonce([9; 16]) },
    ];
    for request in &requests {
        connection.send(request)?;
    }
    Ok(requests.len())
}

/// Reads responses until the connection closes or is idle for 1 s.
fn drain_responses(connection: &mut Connection) -> Vec<Response> {
    connection.stream.set_read_timeout(Some(Duration::from_secs(1))).expect("a timeout can be set");
    std::iter::from_fn(|| connection.receive().ok()).take(1_000).collect()
}

#[test]
fn paused_leader_is_replaced_and_acknowledges_nothing_on_resume() {
    let mut cluster = Cluster::start(3);
    let old = cluster.leader(CELL);
    let mut to_old = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    assert_eq!(usize::from(to_old.node.0), old + 1);
    let mut client = RawSession::open(&mut to_old, 1);
    let old_token = client.acquire_token(&mut to_old, NAME);

    let stopped = Instant::now();
    cluster.process(old).freeze();
    // These requests reach the paused leader's socket buffer before the election.
    let mut sent = send_leader_requests(&mut to_old, &mut client, "/ls/pause/early").expect("send failed");
    let others: Vec<usize> = (0..3).filter(|at| *at != old).collect();
    let new = wait_until("another leader", WAIT_TIMEOUT, || cluster.leader_among(&others, CELL));
    let took_over = stopped.elapsed();
    assert!(took_over < latency_limit(FAILOVER_MAX), "another leader came after {took_over:?}");

    // Under the new leader, the session closes and another client acquires the lock.
    let mut to_new = leader(&[cluster.nodes[new].client], CELL, WAIT_TIMEOUT);
    let served = stopped.elapsed();
    client.attach(&mut to_new);
    let closed = to_new.call(&Request::CloseSession { session: client.session }).expect("no reply");
    assert!(matches!(closed.reply(), Reply::Closed { released_total: 1, .. }), "{:?}", closed.reply());
    let mut successor = RawSession::open(&mut to_new, 2);
    let token = successor.acquire_token(&mut to_new, NAME);
    assert!(token > old_token, "{token} after {old_token}");

    sent += send_leader_requests(&mut to_old, &mut client, "/ls/pause/late").expect("send failed");
    cluster.process(old).signal(Signal::CONT);
    sent += send_leader_requests(&mut to_old, &mut client, "/ls/pause/later").unwrap_or(0);
    let responses = drain_responses(&mut to_old);
    println!(
        "another led after {took_over:.0?}, served after {served:.0?}; the old one answered {} of {sent}",
        responses.len()
    );
    for response in &responses {
        assert!(
            matches!(response.reply(), Reply::Rejected(_)),
            "a leader that was stopped and replaced answered {:?}",
            response.reply()
        );
    }

    // The old leader becomes a follower, and none of its buffered requests took effect.
    wait_until("the old leader follows", WAIT_TIMEOUT, || {
        cluster
            .node_status(old, CELL)
            .filter(|node_status| node_status.role == "follower" && node_status.leader != 0)
    });
    let response = to_new.call(&Request::GetLock { name: NAME }).expect("no reply from the leader");
    let Reply::Lock(lock) = response.reply() else { panic!("{:?}", response.reply()) };
    let holders: Vec<_> = lock.holders.iter().map(|holder| (holder.session, holder.token)).collect();
    assert_eq!(holders, [(successor.session, token)]);
    cluster.assert_converged(CELL);
}

/// Passes the endpoint to `holder_process`, which does nothing if this is unset.
const HOLDER_ENV: &str = "LOCKSTEP_TEST_HOLDER";
const HOLDER_TTL: Duration = Duration::from_secs(1);

/// Not a real test: a subprocess that holds a lock while its parent pauses it. It prints `held TOKEN`, then
/// the guard's state for each input line, and finally whether the hold expired.
#[test]
fn holder_process() {
    let Some(endpoint) = std::env::var(HOLDER_ENV).ok() else { return };
    let endpoint: SocketAddr = endpoint.parse().expect("an address");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let client = Client::connect(client_config(&[endpoint])).await.expect("a client");
        let session = client.open_session(NAME, HOLDER_TTL).await.expect("a session");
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
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "3"]);
    let mut connection = leader(&endpoints, CELL, WAIT_TIMEOUT);
    let mut command = Command::new(std::env::current_exe().expect("path of the test binary"));
    command
        .args(["--exact", "pause::holder_process", "--nocapture"])
        .env(HOLDER_ENV, endpoints[0].to_string());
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
    let mut other = RawSession::open(&mut connection, 7);
    let token = other.acquire_token(&mut connection, NAME);
    let freed = stopped.elapsed();
    assert!(token > old_token);
    // The last keep-alive may precede the pause by up to TTL/3 plus jitter.
    assert!(freed >= HOLDER_TTL / 2, "freed after {freed:?}, with a TTL of {HOLDER_TTL:?}");
    println!("freed {freed:.0?} after the holder was stopped, TTL {HOLDER_TTL:?}");

    input.write_all(b"?\n").expect("write failed");
    kill_process(pid, Signal::CONT).expect("SIGCONT failed");
    assert_eq!(next("guard "), "false None None", "a resumed holder must see the loss");
    drop(input);
    assert_eq!(next("lost "), "true");
    let checked =
        connection.call(&Request::CheckToken { name: NAME, token: old_token, session: SessionId(0) });
    let checked = checked.expect("no reply from the leader");
    assert!(
        matches!(checked.reply(), Reply::Checked { is_current: false, latest_token, .. } if latest_token == token),
        "{:?}",
        checked.reply()
    );
    assert!(child.wait().expect("the process exits").success());
}
