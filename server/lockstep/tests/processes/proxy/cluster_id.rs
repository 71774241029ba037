//! Calls that name the cluster that they expect.

use lockstep_wire::CellId;
use serde_json::{Value, json};
use tonic::{Code, Request};

use super::{ApiClient, LOCK, get_lock, post_head, reason, run, start_proxy, until};
use crate::cluster::Cluster;
use crate::process::SINGLE_CELL;

const HEADER: &str = "lockstep-cluster-id";

async fn acquire(caller: &ApiClient, cluster: &str) -> (u16, Value) {
    let head = format!("{}\r\n{HEADER}: {cluster}", post_head("acquire-lease"));
    let request = json!({ "name": LOCK, "key": "a".repeat(32), "ttl_ms": 60_000 });
    let (code, _, body) = caller.request(&head, &request.to_string()).await;
    (code, serde_json::from_str(&body).unwrap())
}

#[test]
fn proxy_forwards_only_the_calls_for_its_own_cluster() {
    let mut cluster = Cluster::format(1, SINGLE_CELL, "");
    let (_proxy, caller) = start_proxy(&cluster.nodes[0].client.to_string(), "");
    let other = "7".repeat(32);
    run(async {
        let (code, problem) = acquire(&caller, &other).await;
        assert_eq!((code, &problem["reason"]), (503, &json!("NO_QUORUM")));
        assert!(problem["detail"].as_str().unwrap().contains("cluster id"), "{problem}");

        cluster.start_all();
        cluster.leader(CellId(0));
        until(async || caller.get("/readyz").await.0 == 200).await;
        let (code, problem) = acquire(&caller, &other).await;
        assert_eq!((code, &problem["reason"]), (421, &json!("WRONG_CLUSTER")));
        let detail = problem["detail"].as_str().unwrap();
        assert!(detail.contains(&other) && detail.contains(&cluster.id), "{detail}");
        let both = format!("{}\r\n{HEADER}: {other}", cluster.id);
        assert_eq!(acquire(&caller, &both).await.0, 421);
        for malformed in ["", "production", &"0".repeat(32)] {
            assert_eq!(acquire(&caller, malformed).await.0, 400, "{malformed}");
        }

        let mut client = caller.client().await;
        let read = |id: &str| {
            let mut request = Request::new(get_lock());
            request.metadata_mut().insert(HEADER, id.parse().unwrap());
            request
        };
        let refusal = reason(client.get_lock(read(&other)).await);
        assert_eq!(refusal, (Code::FailedPrecondition, "WRONG_CLUSTER".to_owned()));
        assert_eq!(client.get_lock(read(&cluster.id)).await.unwrap().get_ref().holders_total, 0);
        assert_eq!(acquire(&caller, &cluster.id.to_uppercase()).await.0, 200);
    });
}
