//! The JSON API.

use std::fs;
use std::time::{Duration, Instant};

use lockstep_client::BearerToken;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::task::JoinHandle;

use super::{Dev, LOCK, await_waiters, dev, post_head, run};
use crate::{process, short_ttl_s};

#[test]
fn one_call_takes_a_lock_and_one_releases_it() {
    let dev = dev();
    let caller = &dev.caller;
    let key = "a".repeat(32);
    let other = "b".repeat(32);
    run(async {
        let watch = caller.send(&post_head("watch"), &json!({ "name": LOCK }).to_string()).await.unwrap();
        let mut lines = BufReader::new(watch).lines();
        let mut next_event = async || loop {
            if let Some(data) = lines.next_line().await.unwrap().unwrap().strip_prefix("data: ") {
                let event: Value = serde_json::from_str(data).unwrap();
                if event["resync"] == true || event["changes"] != json!([]) {
                    break event;
                }
            }
        };
        assert_eq!(next_event().await["resync"], true);

        let lease = |key: &str| json!({ "name": LOCK, "key": key, "ttl_ms": 60_000, "value": "aGk=" });
        let (code, taken) = caller.post("acquire-lease", lease(&key)).await;
        assert_eq!((code, &taken["outcome"]), (200, &json!("OUTCOME_GRANTED")), "{taken}");
        assert!(taken["grant"]["token"].is_string() && taken["grant"]["valid_ms"].as_u64() > Some(50_000));
        let held = &next_event().await["changes"][0]["held"];
        assert_eq!((&held["token"], &held["value"]), (&taken["grant"]["token"], &json!("aGk=")));
        let detail = "the lock stayed busy for `wait_ms`; `get-lock` shows its holder";
        let busy =
            json!({ "outcome": "OUTCOME_TIMED_OUT", "position": 0, "detail": detail, "grace_left_ms": 0 });
        assert_eq!(caller.post("acquire-lease", lease(&other)).await, (423, busy));

        let renewal = json!({ "name": LOCK, "key": key, "ttl_ms": 120_000 });
        assert!(
            caller.post("renew-lease", renewal.clone()).await.1["grant"]["valid_ms"].as_u64() > Some(110_000)
        );
        for (key, released) in [(&key, true), (&key, true), (&other, false)] {
            let reply = caller.post("release-lease", json!({ "name": LOCK, "key": key })).await;
            assert_eq!(reply, (200, json!({ "released": released })));
        }
        assert_eq!(next_event().await["changes"][0]["ended"]["reason"], "END_REASON_RELEASED");
        let (code, problem) = caller.post("renew-lease", renewal).await;
        assert_eq!((code, &problem["reason"]), (410, &json!("LOST")));
    });
}

#[test]
fn validity_of_a_lease_excludes_its_wait() {
    let dev = dev();
    let ttl_ms = 1_000 * u64::from(short_ttl_s(2));
    run(async {
        let lease =
            |key: &str| json!({ "name": LOCK, "key": key.repeat(32), "ttl_ms": ttl_ms, "wait_ms": 9_000 });
        dev.caller.post("acquire-lease", lease("a")).await;
        let sent = Instant::now();
        let (_, reply) = dev.caller.post("acquire-lease", lease("b")).await;
        let [valid_ms, waited_ms] = ["valid_ms", "waited_ms"].map(|field| reply["grant"][field].as_u64());
        assert!((Some(ttl_ms / 2)..Some(ttl_ms)).contains(&valid_ms) && waited_ms > Some(1_000), "{reply}");
        assert!(Duration::from_millis(waited_ms.unwrap()) < sent.elapsed(), "{reply}");
    });
}

fn waiting_lease(letter: &str) -> Value {
    json!({ "name": LOCK, "key": letter.repeat(32), "ttl_ms": 60_000, "wait_ms": 60_000 })
}

/// Grants lease `a` and queues lease `b`, then applies a policy with these rules. Returns the token of `a`,
/// and the pending call of `b`.
async fn change_policy_during_wait(dev: &Dev, rules: &str) -> (String, JoinHandle<(u16, Value)>) {
    let caller = dev.caller.clone();
    let (_, first) = caller.post("acquire-lease", waiting_lease("a")).await;
    let waiter = tokio::spawn(async move { caller.post("acquire-lease", waiting_lease("b")).await });
    await_waiters(&mut dev.caller.client().await, 1).await;
    let policy = dev.directory.path().join("policy.toml");
    let hash = admin_token().hash();
    let admin = format!("[principals.'token:admin']\ntokens = ['{hash}']\ncluster_admin = true");
    fs::write(&policy, format!("{admin}\n{rules}")).unwrap();
    run_as_admin(dev, &format!("policy apply {}", policy.display()));
    (first["grant"]["token"].as_str().unwrap().to_owned(), waiter)
}

fn admin_token() -> BearerToken {
    BearerToken::from_random([7; 32])
}

fn run_as_admin(dev: &Dev, command: &str) {
    let token = dev.directory.path().join("admin.token");
    fs::write(&token, admin_token().expose()).unwrap();
    let line = format!("{command} --endpoints {} --token-file {}", dev.endpoint, token.display());
    let (status, _, stderr) = process::run(line.split(' '));
    assert!(status.success(), "{stderr}");
}

#[test]
fn policy_change_never_hides_a_lease_from_its_caller() {
    for (rules, reason) in
        [("read = ['anonymous']", "DENIED"), ("lock = ['anonymous']\nmax_lease = '2s'", "LIMIT")]
    {
        let dev = dev();
        let rules = format!("[principals.anonymous]\n[namespaces.shop]\n{rules}");
        run(async {
            let (token, waiter) = change_policy_during_wait(&dev, &rules).await;
            let (_, repeat) = dev.caller.post("acquire-lease", waiting_lease("a")).await;
            assert_eq!(repeat["grant"]["token"], token, "{repeat}");
            run_as_admin(&dev, &format!("revoke {LOCK} {token} --force"));
            assert_eq!(waiter.await.unwrap().1["reason"], reason);
            assert_eq!(dev.caller.post("get-lock", json!({ "name": LOCK })).await.1["holders_total"], 0);
        });
    }
}

#[test]
fn call_that_executed_before_its_caller_was_locked_out_has_an_unknown_outcome() {
    let dev = dev();
    run(async {
        let (token, waiter) = change_policy_during_wait(&dev, "").await;
        run_as_admin(&dev, &format!("revoke {LOCK} {token} --force"));
        assert_eq!(waiter.await.unwrap().1["reason"], "OUTCOME_UNKNOWN");
        assert_eq!(dev.caller.post("acquire-lease", waiting_lease("b")).await.1["reason"], "UNAUTHENTICATED");
    });
}

#[test]
fn check_of_a_shared_token_needs_its_holder() {
    let dev = dev();
    let caller = &dev.caller;
    run(async {
        let lease = json!({ "name": LOCK, "key": "a".repeat(32), "ttl_ms": 60_000, "mode": "MODE_SHARED" });
        let token = caller.post("acquire-lease", lease).await.1["grant"]["token"].take();
        let lock = caller.post("get-lock", json!({ "name": LOCK })).await.1;
        let holder = lock["holders"][0]["session_id"].as_str().unwrap();
        for (session_id, expected) in [
            (holder, (200, json!(true))),
            (&format!("{holder}0"), (200, json!(false))),
            (&format!("1{holder}"), (200, json!(false))),
            ("", (400, Value::Null)),
            ("0:0", (400, Value::Null)),
        ] {
            let request = json!({ "name": LOCK, "token": token, "session_id": session_id });
            let (code, mut reply) = caller.post("check-token", request).await;
            assert_eq!((code, reply["current"].take()), expected, "{session_id}");
        }
    });
}

#[test]
fn bad_requests_get_a_typed_4xx_and_change_nothing() {
    let dev = dev();
    run(async {
        let head = post_head("acquire-lease");
        let with = |field: &str, value: Value| {
            let mut request = json!({ "name": LOCK, "key": "k".repeat(32), "ttl_ms": 60_000 });
            request[field] = value;
            request.to_string()
        };
        let valid = with("owner", json!("ci"));
        let mut cases = vec![
            (head.clone(), with("owner", json!("x".repeat(1 << 20))), 413),
            (head.replace("application/json", "text/plain"), valid.clone(), 415),
            (head.replace("POST", "GET"), valid.clone(), 405),
            (head.replace("POST", "OPTIONS"), valid.clone(), 405),
            (head.replace("acquire-lease", "keep-alive-stream"), valid.clone(), 404),
            (head.replace("localhost", "rebound.example"), valid.clone(), 403),
            (head.clone() + "\r\norigin: http://evil.example", valid.clone(), 403),
            (head.clone() + "\r\nauthorization: Basic YTpi", valid.clone(), 401),
        ];
        let fields = json!({
            "name": "job", "key": "short", "ttl_ms": -1, "wait_ms": u32::MAX, "ttl": 1, "mode": "MODE_ANY",
            "permits": 2, "value": "!", "options": 3, "owner": "a\nb",
        });
        let bodies = fields.as_object().unwrap().iter().map(|(field, value)| with(field, value.clone()));
        let malformed = [String::new(), "[]".into(), "{}".into(), "[".repeat(9_000), valid + "x"];
        cases.extend(bodies.chain(malformed).map(|body| (head.clone(), body, 400)));
        for (head, body, expected) in cases {
            let (code, response, problem) = dev.caller.request(&head, &body).await;
            assert_eq!(code, expected, "{head}\n{body:.200}\n{problem}");
            assert!(response.contains("application/problem+json") && !response.contains("access-control"));
            let problem: Value = serde_json::from_str(&problem).unwrap();
            assert!(problem["status"] == code && problem["reason"].is_string(), "{problem}");
        }
        assert_eq!(dev.caller.post("list-locks", json!({ "path": "/ls/shop" })).await.1["locks"], json!([]));
        let problem = dev.caller.post("acquire-lease", json!({ "mode": "shared" })).await.1.to_string();
        let choices = "ttl_ms, owner, mode (MODE_EXCLUSIVE | MODE_SHARED | MODE_SEMAPHORE), permits";
        assert!(problem.contains(choices) && problem.contains("options {lock_delay_ms, "), "{problem}");

        let document: Value = serde_json::from_str(&dev.caller.get("/openapi.json").await.1).unwrap();
        let schemas = &document["components"]["schemas"];
        assert_eq!(schemas["AcquireLeaseRequest"]["required"], json!(["name", "key", "ttl_ms"]));
        assert_eq!(schemas["Grant"]["properties"]["token"]["type"], "string");
        for (path, item) in document["paths"].as_object().unwrap() {
            assert_ne!(item["post"]["description"], "");
            let (code, body) = dev.caller.post(&path["/v1/".len()..], json!({})).await;
            assert_eq!(code, if path == "/v1/list-locks" { 200 } else { 400 }, "{path}: {body}");
        }
    });
}
