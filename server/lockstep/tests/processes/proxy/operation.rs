//! Probes, metrics, limits and the shutdown.

use std::time::{Duration, Instant};

use futures_util::stream;
use hyper::Request;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use lockstep_local::latency::latency_limit;
use lockstep_proxy::v1::{
    CloseSessionRequest, KeepAliveRequest, KeepAliveStreamRequest, Outcome, WatchRequest,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::{ApiClient, LOCK, acquire, await_waiters, dev, get_lock, open, reason, run, start_proxy, until};
use crate::WAIT_TIMEOUT;
use crate::process::Signal;

#[test]
fn head_response_has_no_body_over_http2() {
    let dev = dev();
    run(async {
        let request = Request::head("http://localhost/livez").body(tonic::body::Body::empty()).unwrap();
        let response = dev.caller.channel().await.sender.send_request(request).await.unwrap();
        assert!(response.status().is_success() && hyper::body::Body::is_end_stream(response.body()));
    });
}

#[test]
fn shutdown_announces_the_close_to_a_busy_http1_connection() {
    let dev = dev();
    let (process, caller) = start_proxy(&dev.endpoint, "--drain-delay 100ms");
    run(async {
        let stream = TokioIo::new(caller.connect(b"http/1.1").await.unwrap());
        let (mut sender, connection) = http1::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let mut is_closing = async || {
            let request = Request::head("/livez").header("host", "localhost").body(String::new()).unwrap();
            sender.ready().await.expect("the connection is open");
            let response = sender.send_request(request).await.expect("every request is answered");
            response.headers().get("connection").is_some_and(|value| value == "close")
        };
        assert!(!is_closing().await);
        process.signal(Signal::TERM);
        until(is_closing).await;
    });
}

#[test]
fn shutdown_ends_streams_and_keeps_locks_and_queue_positions() {
    let mut dev = dev();
    let (mut process, shutting_down) = start_proxy(&dev.endpoint, "--drain-delay 500ms");
    run(async {
        let mut old = shutting_down.client().await;
        let mut new = dev.caller.client().await;
        let holder = open(&mut old, 60_000).await;
        let first = open(&mut old, 60_000).await;
        let second = open(&mut old, 60_000).await;
        old.acquire(acquire(&holder, 1, 0)).await.unwrap();
        let mut polls = Vec::new();
        for (count, session) in [(1, &first), (2, &second)] {
            let mut client = old.clone();
            let request = acquire(session, 1, 600_000);
            polls.push(tokio::spawn(async move { client.acquire(request).await.unwrap().into_inner() }));
            await_waiters(&mut new, count).await;
        }
        let requests = stream::pending::<KeepAliveStreamRequest>();
        let mut keep_alives = old.keep_alive_stream(requests).await.unwrap().into_inner();
        let mut watch = old.watch(WatchRequest { name: LOCK.into(), ..Default::default() }).await.unwrap();
        let health =
            HealthClient::new(shutting_down.channel().await).watch(HealthCheckRequest::default()).await;
        let mut health = health.unwrap().into_inner();
        while health.message().await.unwrap().unwrap().status() != ServingStatus::Serving {}
        assert_eq!(shutting_down.get("/readyz").await.0, 200);
        let metrics = shutting_down.get("/metrics").await.1;
        for line in [
            "lockstep_proxy_pool_limit_bytes{pool=\"request\"} 109051904",
            "lockstep_proxy_request_duration_seconds_count{method=\"OpenSession\"} 3",
            "lockstep_proxy_errors_total{reason=\"DENIED\"} 0",
            "process_resident_memory_bytes",
        ] {
            assert!(metrics.contains(line), "{line}\n{metrics}");
        }

        process.signal(Signal::TERM);
        assert_eq!(health.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
        for (position, poll) in (1..).zip(polls) {
            let reply = poll.await.unwrap();
            assert_eq!((reply.outcome(), reply.position), (Outcome::Queued, position));
        }
        let shutting_down = (Code::Unavailable, "SHUTTING_DOWN".to_owned());
        assert_eq!(reason(keep_alives.message().await), shutting_down);
        let end = loop {
            match watch.get_mut().message().await {
                Ok(Some(_)) => {}
                end => break end,
            }
        };
        assert_eq!(reason(end), shutting_down);
        until(async || !process.is_running()).await;
        assert!(process.wait(WAIT_TIMEOUT).unwrap().success());
        assert!(!process.stderr().contains("remaining connections"), "{}", process.stderr());

        new.close_session(CloseSessionRequest { session: holder }).await.unwrap();
        assert_eq!(
            new.acquire(acquire(&first, 1, 600_000)).await.unwrap().get_ref().outcome(),
            Outcome::Granted
        );
        assert_eq!(new.get_lock(get_lock()).await.unwrap().get_ref().waiters_total, 1);
        dev.process.signal(Signal::INT);
        until(async || !dev.process.is_running()).await;
        assert!(dev.process.wait(WAIT_TIMEOUT).unwrap().success());
    });
}

#[test]
fn flood_from_the_same_address_does_not_affect_a_verified_caller() {
    let dev = dev();
    let (_process, proxy) = start_proxy(&dev.endpoint, "--memory-mib 32 --max-connections 8");
    let caller = |seed| {
        let token = lockstep_client::BearerToken::from_random([seed; 32]);
        ApiClient { token: Some(token.expose().to_owned()), ..proxy.clone() }
    };
    run(async {
        let mut victim = caller(0).client().await;
        let session = open(&mut victim, 60_000).await;
        let mut streams = Vec::new();
        let mut rejected = 0;
        for seed in 1..=4 {
            let mut attacker = caller(seed).client().await;
            for _ in 0..50 {
                match attacker.keep_alive_stream(stream::pending::<KeepAliveStreamRequest>()).await {
                    Ok(stream) => streams.push(stream),
                    error => rejected += usize::from(reason(error).1 == "OVERLOADED"),
                }
            }
        }
        // One host gets a third of the 3 MiB of the `public` pool.
        assert!(streams.len() < 100 && streams.len() + rejected == 200, "{}", streams.len());
        let mut idle = Vec::new();
        for _ in 0..16 {
            idle.push(proxy.connect(b"").await.unwrap());
        }
        assert_eq!(idle[0].read(&mut [0]).await.unwrap(), 0, "the flood displaces itself");
        let renewals = (0..50).map(|_| {
            let mut client = victim.clone();
            let session = session.clone();
            async move { client.keep_alive(KeepAliveRequest { session }).await }
        });
        futures_util::future::try_join_all(renewals).await.unwrap();
        victim.close_session(CloseSessionRequest { session }).await.unwrap();
        drop((streams, victim));
        let is_free = |line: &str| {
            !line.starts_with("lockstep_proxy_pool_used")
                || line.ends_with(" 0")
                || line.contains("\"public\"")
        };
        until(async || matches!(proxy.get("/metrics").await, (200, page) if page.lines().all(is_free))).await;
    });
}

#[test]
fn scrapes_from_many_connections_do_not_starve_a_verified_caller() {
    let dev = dev();
    let scrapes = "GET /metrics HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(100);
    run(async {
        let mut victim = dev.caller.client().await;
        let session = open(&mut victim, 60_000).await;
        for _ in 0..300 {
            let mut attacker = dev.caller.connect(b"").await.unwrap();
            attacker.write_all(scrapes.as_bytes()).await.unwrap();
            tokio::spawn(async move { tokio::io::copy(&mut attacker, &mut tokio::io::sink()).await });
        }
        let started = Instant::now();
        for request_id in 1..=5 {
            victim.acquire(acquire(&session, request_id, 0)).await.unwrap();
        }
        assert!(started.elapsed() < latency_limit(Duration::from_secs(3)), "{:?}", started.elapsed());
    });
}

#[test]
fn unread_scrapes_leave_room_for_another_flow() {
    let dev = dev();
    let (_process, proxy) = start_proxy(&dev.endpoint, "--memory-mib 32");
    let scrapes = "GET /metrics HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(50);
    // The proxy renders up to 5,000 pages, which is slow in a test build on a busy machine.
    super::run_within(Duration::from_secs(300), async {
        let token = lockstep_client::BearerToken::from_random([1; 32]);
        let victim = ApiClient { token: Some(token.expose().to_owned()), ..proxy.clone() };
        open(&mut victim.client().await, 60_000).await;
        let mut attackers = Vec::new();
        for _ in 0..100 {
            let mut attacker = proxy.connect(b"").await.unwrap();
            attacker.write_all(scrapes.as_bytes()).await.unwrap();
            attacker.read_u8().await.unwrap();
            attackers.push(attacker);
        }
        let (code, page) = victim.get("/metrics").await;
        let used =
            page.lines().find_map(|it| it.strip_prefix("lockstep_proxy_pool_used_bytes{pool=\"public\"} "));
        // A page for each connection would take over 4 MiB, and one host gets 1 MiB.
        assert!(code == 200 && used.unwrap().parse::<usize>().unwrap() < 3 << 19, "{used:?}");
    });
}

#[test]
fn frozen_cluster_fails_readiness_after_one_failed_call() {
    let dev = dev();
    let (_process, proxy) = start_proxy(&dev.endpoint, "");
    run(async {
        until(async || proxy.get("/readyz").await.0 == 200).await;
        dev.process.freeze();
        assert_eq!(reason(proxy.client().await.get_lock(get_lock()).await).1, "NO_QUORUM");
        until(async || proxy.get("/readyz").await.0 == 503).await;
        dev.process.signal(Signal::CONT);
        until(async || proxy.get("/readyz").await.0 == 200).await;
    });
}

#[test]
fn idle_proxy_notices_a_frozen_cluster() {
    let dev = dev();
    let (_process, proxy) = start_proxy(&dev.endpoint, "");
    run(async {
        until(async || proxy.get("/readyz").await.0 == 200).await;
        dev.process.freeze();
        until(async || proxy.get("/metrics").await.1.contains("lockstep_proxy_cells_connected 0\n")).await;
        assert_eq!(proxy.get("/readyz?allow-uninitialized").await.0, 503);
        dev.process.signal(Signal::CONT);
        until(async || proxy.get("/readyz").await.0 == 200).await;
    });
}

#[test]
fn default_checks_of_load_balancers_report_readiness() {
    let dev = dev();
    let (_process, unready) = start_proxy("127.0.0.1:1", "");
    run(async {
        until(async || dev.caller.get("/readyz").await.0 == 200).await;
        for method in ["GET", "HEAD", "OPTIONS"] {
            for (path, without_leader) in [("/", 503), ("/readyz", 503), ("/livez", 200)] {
                let head = format!("{method} {path} HTTP/1.0");
                assert_eq!(dev.caller.request(&head, "").await.0, 200, "{head}");
                assert_eq!(unready.request(&head, "").await.0, without_leader, "{head}");
            }
        }
        let preflight = "OPTIONS / HTTP/1.1\r\nhost: localhost\r\norigin: http://evil.example";
        assert_eq!(dev.caller.request(preflight, "").await.0, 403);
    });
}

#[test]
fn idle_connections_cannot_fail_a_probe() {
    let (_process, caller) = start_proxy("127.0.0.1:1", "--max-connections 4");
    run(async {
        let mut idle = Vec::new();
        for _ in 0..8 {
            idle.push(caller.connect(b"").await.unwrap());
        }
        assert_eq!(caller.get("/livez").await.0, 200);
        assert_eq!(caller.get("/readyz").await, (503, "not ok\n[-] no leader is connected\n".to_owned()));
        assert_eq!(idle[0].read(&mut [0]).await.unwrap(), 0, "the oldest was evicted");
    });
}
