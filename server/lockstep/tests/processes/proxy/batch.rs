//! Batches of acquires and releases.

use std::time::{Duration, Instant};

use lockstep_proxy::v1::{AcquireBatchRequest, AcquireRequest, CloseSessionRequest, Outcome};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::{ApiClient, LOCK, acquire, dev, open, post_head, run, start_proxy, until};

fn free_lock(session: &str, request_id: u64) -> Value {
    json!({ "session": session, "name": format!("{LOCK}/{request_id}"), "request_id": request_id })
}

fn free_locks(session: &str, request_ids: impl IntoIterator<Item = u64>) -> Value {
    json!({ "calls": Vec::from_iter(request_ids.into_iter().map(|id| free_lock(session, id))) })
}

async fn used_bytes(proxy: &ApiClient, pool: &str) -> usize {
    let series = format!("lockstep_proxy_pool_used_bytes{{pool=\"{pool}\"}} ");
    let metrics = proxy.get("/metrics").await.1;
    metrics.lines().find_map(|line| line.strip_prefix(&series)).unwrap().parse().unwrap()
}

#[test]
fn each_call_has_its_own_result_and_none_waits() {
    let dev = dev();
    run(async {
        let mut client = dev.caller.client().await;
        let session = open(&mut client, 60_000).await;
        let calls = vec![
            acquire(&session, 1, 0),
            acquire(&session, 2, 600_000),
            acquire(&session, 3, 0),
            AcquireRequest { name: "/ls/other/job".into(), ..acquire(&session, 4, 0) },
            acquire(&session, 5, 600_000),
        ];
        let started = Instant::now();
        let results = client.acquire_batch(AcquireBatchRequest { calls }).await.unwrap().into_inner().results;
        assert!(started.elapsed() < Duration::from_secs(9), "the batch was a long poll");
        let reply = |index: usize| results[index].reply.as_ref().unwrap();
        let outcomes = [0, 1, 2, 4].map(|index| reply(index).outcome());
        assert_eq!(outcomes, [Outcome::Granted, Outcome::Queued, Outcome::TimedOut, Outcome::Queued]);
        assert_eq!([reply(1).position, reply(4).position], [1, 2]);
        assert_eq!(results[3].error.as_ref().unwrap().reason, "INVALID");

        let token = reply(0).grant.unwrap().token;
        let release =
            |name, id: u64| json!({ "session": session, "name": name, "token": token, "request_id": id });
        let calls = [release(LOCK, 1), release(LOCK, 3), release("job", 4)];
        let (code, reply) = dev.caller.post("release-batch", json!({ "calls": calls })).await;
        assert_eq!(code, 200);
        assert_eq!(reply["results"][0], json!({ "reply": { "released": true } }));
        assert_eq!(reply["results"][1], json!({ "reply": { "released": false } }));
        assert_eq!(reply["results"][2]["error"]["status"], 400);

        let repeat = client.acquire(acquire(&session, 2, 600_000)).await.unwrap();
        assert_eq!(repeat.get_ref().outcome(), Outcome::Granted);
    });
}

#[test]
fn malformed_batch_changes_nothing() {
    let dev = dev();
    run(async {
        let mut client = dev.caller.client().await;
        let session = open(&mut client, 60_000).await;
        let other = open(&mut client, 60_000).await;
        let mut large = free_locks(&session, 1..=20);
        large["calls"]
            .as_array_mut()
            .unwrap()
            .iter_mut()
            .for_each(|call| call["value"] = json!("AAAA".repeat(300)));
        for (batch, expected) in [
            (free_locks(&session, []), 400),
            (free_locks(&session, 1..=65), 400),
            (free_locks(&session, [2, 1]), 400),
            (free_locks(&session, [1, 1]), 400),
            (free_locks(&session, [0, 1]), 400),
            (free_locks("lss_", [1, 2]), 400),
            (json!({ "calls": [free_lock(&session, 1), free_lock(&other, 2)] }), 400),
            (large, 413),
        ] {
            let (code, problem) = dev.caller.post("acquire-batch", batch).await;
            assert_eq!((code, &problem["reason"]), (expected, &json!("INVALID")), "{problem}");
        }
        assert_eq!(dev.caller.post("list-locks", json!({ "path": "/ls/shop" })).await.1["locks"], json!([]));
        let (_, reply) = dev.caller.post("acquire-batch", free_locks(&session, 1..=64)).await;
        assert_eq!(reply["results"][63]["reply"]["outcome"], "OUTCOME_GRANTED", "{reply}");
    });
}

#[test]
fn only_an_accepted_call_verifies_the_caller() {
    let dev = dev();
    let (_process, proxy) = start_proxy(&dev.endpoint, "");
    run(async {
        let mut client = dev.caller.client().await;
        let live = open(&mut client, 60_000).await;
        let closed = open(&mut client, 60_000).await;
        client.close_session(CloseSessionRequest { session: closed.clone() }).await.unwrap();
        // The pool that is charged for an unfinished request shows whether its caller is verified.
        let is_verified = async || {
            let mut stream = proxy.connect(b"http/1.1").await.unwrap();
            let head = post_head("acquire") + "\r\ncontent-length: 20000\r\n\r\n";
            stream.write_all((head + &" ".repeat(10_000)).as_bytes()).await.unwrap();
            until(async || used_bytes(&proxy, "request").await + used_bytes(&proxy, "public").await > 30_000)
                .await;
            let is_verified = used_bytes(&proxy, "request").await > 0;
            drop(stream);
            until(async || used_bytes(&proxy, "request").await + used_bytes(&proxy, "public").await < 30_000)
                .await;
            is_verified
        };

        let (code, reply) = proxy.post("acquire-batch", free_locks(&closed, 1..=2)).await;
        assert_eq!((code, &reply["results"][1]["error"]["reason"]), (200, &json!("SESSION_EXPIRED")));
        assert!(!is_verified().await);
        assert_eq!(proxy.post("acquire-batch", free_locks(&live, 1..=2)).await.0, 200);
        assert!(is_verified().await);
    });
}

#[test]
fn each_call_is_charged_and_refused_by_itself() {
    let dev = dev();
    let (_process, proxy) = start_proxy(&dev.endpoint, "--memory-mib 32");
    run(async {
        let mut client = proxy.client().await;
        let session = open(&mut client, 60_000).await;
        // With this budget, a caller has room for about 600 pending calls.
        dev.process.freeze();
        let mut batches = Vec::new();
        for first in (1..).step_by(64).take(12) {
            let proxy = proxy.clone();
            let batch = free_locks(&session, first..first + 64);
            batches.push(tokio::spawn(async move { proxy.post("acquire-batch", batch).await.1.to_string() }));
        }
        let has_refused = async || {
            let metrics = proxy.get("/metrics").await.1;
            let refusals = "lockstep_proxy_errors_total{reason=\"OVERLOADED\"} ";
            !metrics.contains(&format!("{refusals}0\n"))
        };
        until(has_refused).await;
        assert!(used_bytes(&proxy, "request").await > 500 * 5 * 1024);
        dev.process.signal(crate::process::Signal::CONT);
        let replies = futures_util::future::try_join_all(batches).await.unwrap().concat();
        assert!(
            replies.contains("OUTCOME_GRANTED") && replies.contains("`request` pool is full"),
            "{replies}"
        );
        until(async || used_bytes(&proxy, "request").await == 0).await;
    });
}
