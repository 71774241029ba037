//! Edge cases known from other lock services: cancelled futures, maximum-size requests and blocked logging.

use std::io::Write;
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use lockstep_client::Client;
use lockstep_local::latency::latency_limit;
use lockstep_wire::limit::{CLIENT_ID_BYTES_MAX, NAME_BYTES_MAX, VALUE_BYTES_MAX};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Acquire, Mutation, Request};
use lockstep_wire::{CellId, FencingToken, Nonce, RequestId, Retry, Rows, SessionId};
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::connection::{Connection, leader};
use crate::dev::start_dev;
use crate::load::{Load, client_config};
use crate::process::{Process, SINGLE_CELL};
use crate::{PROGRAM, WAIT_TIMEOUT, directory};

const CELL: CellId = CellId(0);

/// A dropped acquire is cancelled, or released if it was already granted.
#[test]
fn dropped_acquire_never_blocks_others() {
    const NAME: &str = "/ls/drop/job";
    const STEPS: u32 = 80;
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "3"]);
    drop(leader(&endpoints, CELL, WAIT_TIMEOUT));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let (one, two) =
            (Client::connect(client_config(&endpoints)), Client::connect(client_config(&endpoints)));
        let (one, two) = (one.await.expect("a client"), two.await.expect("a client"));
        let ttl = Duration::from_secs(30);
        let dropping = one.open_session(NAME, ttl).await.expect("a session");
        let next = two.open_session(NAME, ttl).await.expect("a session");
        let (mut dropped, mut longest) = (0, Duration::ZERO);
        for step in 0..STEPS {
            // Some acquires are queued when they are dropped.
            let held = if step % 4 == 3 { Some(next.acquire(NAME).await.expect("the lock")) } else { None };
            let timeout = Duration::from_micros(u64::from(step) * 30);
            let outcome = tokio::time::timeout(timeout, dropping.acquire(NAME)).await;
            dropped += u32::from(outcome.is_err());
            drop((outcome, held));
            let start = Instant::now();
            let granted = two.lock(NAME).wait(WAIT_TIMEOUT).acquire_in(&next).await.expect("it is granted");
            longest = longest.max(start.elapsed());
            granted.release().await.expect("release failed");
        }
        println!("{dropped} of {STEPS} dropped, the next one waited {longest:.1?} at most");
        assert!(
            (STEPS / 4..=STEPS).contains(&dropped),
            "{dropped} of {STEPS} were dropped before their grant"
        );
        assert!(
            longest < latency_limit(Duration::from_secs(2)),
            "a dropped acquire blocked the lock for {longest:?}"
        );
        let (left, lock) =
            (dropping.info().await.expect("a view"), two.get(NAME).await.expect("read failed"));
        assert_eq!((left.claims.len(), lock.holders_total, lock.waiters_total), (0, 0, 0));
    });
}

/// A hold whose name and value are at the size limits.
struct LargeHold {
    name: String,
    value: Vec<u8>,
    token: FencingToken,
}

fn acquire<'a>(session: SessionId, id: u64, name: &'a str, value: &'a [u8]) -> Request<'a> {
    Request::Acquire(Acquire {
        value,
        ..Acquire::exclusive(Mutation { session, request_id: RequestId(id), seen: Rows::Slice(&[]) }, name)
    })
}

/// Returns a unique name of length `bytes`.
fn name(session: u8, number: u64, bytes: usize) -> String {
    let mut name = format!("/ls/bulky/{session}/{number}/");
    name.extend(std::iter::repeat_n('x', bytes - name.len()));
    name
}

/// Opens a session with the longest client id, and tries names and values around the size limits.
fn acquire_large(connection: &mut Connection, number: u8) -> Vec<LargeHold> {
    let id = "i".repeat(CLIENT_ID_BYTES_MAX);
    let open = Request::OpenSession { client_id: &id, ttl_ms: 60_000, nonce: Nonce([number; 16]) };
    let opened = connection.call(&open).expect("no reply from the leader");
    let Reply::Opened { session, .. } = opened.reply() else { panic!("{:?}", opened.reply()) };
    let take = |id: u64| {
        let less = usize::from(id.is_multiple_of(2));
        let (name, value) = (name(number, id, NAME_BYTES_MAX - less), vec![number; VALUE_BYTES_MAX - less]);
        let granted =
            connection.call(&acquire(session, id, &name, &value)).expect("no reply from the leader");
        let Reply::Granted(grant) = granted.reply() else { panic!("{:?}", granted.reply()) };
        LargeHold { token: grant.token, name, value }
    };
    let taken = (1..=60).map(take).collect();
    let (long_name, long_value) = (name(number, 61, NAME_BYTES_MAX + 1), vec![0; VALUE_BYTES_MAX + 1]);
    let within = "/ls/bulky/within";
    for request in [acquire(session, 61, &long_name, b""), acquire(session, 61, within, &long_value)] {
        let response = connection.call(&request).expect("no reply");
        let Reply::Rejected(rejection) = response.reply() else { panic!("{:?}", response.reply()) };
        assert_eq!(rejection.status.retry(), Retry::Never, "{}", rejection.status.name());
    }
    taken
}

/// Writes more than one segment of maximum-size entries, then recovers from them.
#[test]
fn maximum_size_requests_replay_and_larger_ones_are_rejected() {
    const SESSIONS: u8 = 12;
    let mut cluster = Cluster::start(3);
    let mut connection = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    let taken: Vec<LargeHold> =
        (1..=SESSIONS).flat_map(|number| acquire_large(&mut connection, number)).collect();
    let bytes: usize = taken.iter().map(|held| held.name.len() + held.value.len()).sum();
    assert!(bytes > 1024 * 1024, "{bytes} bytes are less than a segment");
    let long = "i".repeat(CLIENT_ID_BYTES_MAX + 1);
    let open = Request::OpenSession { client_id: &long, ttl_ms: 60_000, nonce: Nonce([99; 16]) };
    let response = connection.call(&open).expect("no reply");
    assert!(matches!(response.reply(), Reply::Rejected(_)), "{:?}", response.reply());
    for at in 0..3 {
        drop(cluster.kill(at));
    }
    cluster.start_all();
    let mut connection = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    for held in &taken {
        let response =
            connection.call(&Request::GetLock { name: &held.name }).expect("no reply from the leader");
        let Reply::Lock(lock) = response.reply() else { panic!("{:?}", response.reply()) };
        let holders: Vec<_> =
            lock.holders.iter().map(|holder| (holder.token, holder.value.to_vec())).collect();
        assert_eq!(holders, [(held.token, held.value.clone())], "{}", held.name);
    }
    cluster.assert_converged(CELL);
}

/// Covers a log file on a full disk and a pipe that is never read.
#[test]
fn node_keeps_serving_with_unwritable_stderr() {
    let mut cluster = Cluster::format(1, SINGLE_CELL, "");
    let spec = cluster.nodes[0].clone();
    let serve = |stderr: Stdio| {
        let mut command = Command::new(PROGRAM);
        command.args(["serve", "--config"]).arg(&spec.config).env("LOCKSTEP_LOG", "trace");
        Process::spawn_with_stderr(stderr, command)
    };
    let full = std::fs::File::options().write(true).open("/dev/full").expect("the path exists");
    let (_unread, pipe) = std::io::pipe().expect("create pipe");
    for stderr in [Stdio::from(full), Stdio::from(pipe)] {
        let mut node = serve(stderr);
        drop(leader(&cluster.endpoints(), CellId(0), WAIT_TIMEOUT));
        // Generate more log output than the pipe can buffer.
        for _ in 0..300 {
            let mut stray = TcpStream::connect(spec.client).expect("connect failed");
            stray.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("send failed");
        }
        let load = Load::start(&cluster.endpoints(), "load");
        // Log rotation sends SIGHUP, which must not stop the node.
        node.signal(Signal::HUP);
        load.await_successes(2_000);
        load.finish();
        node.signal(Signal::TERM);
        assert!(node.wait(WAIT_TIMEOUT).expect("the process exits").success());
    }
    cluster.start_all();
    cluster.leader(CellId(0));
}
