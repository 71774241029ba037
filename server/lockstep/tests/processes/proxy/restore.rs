//! A running proxy and a running client across restores.

use lockstep_client::Error;
use lockstep_wire::CellId;

use super::*;
use crate::cli::Cli;
use crate::cluster::Cluster;
use crate::load::client_config;

#[tokio::test]
async fn running_client_and_proxy_follow_only_a_restore_to_a_higher_epoch() {
    let mut cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let cli = Cli::of(&cluster);
    let mut process = cli.spawn("proxy --listen 127.0.0.1:0");
    let proxy = ApiClient::of(&mut process);
    let client = lockstep_client::Client::connect(client_config(&endpoints)).await.unwrap();
    cli.ok("snapshot save backup");
    for (epoch, is_followed) in [(2, true), (2, false), (1, false), (3, true)] {
        cluster.wipe();
        until(async || proxy.get("/readyz").await.0 == 503).await;
        cli.ok(&format!("restore --config node-1.toml --epoch {epoch} --grace 0s backup"));
        cluster.start_all();
        cluster.leader(CellId(0));
        let read = client.get(LOCK).await.map(drop);
        if is_followed {
            read.expect("the client follows");
            until(async || proxy.get("/readyz").await.0 == 200).await;
            continue;
        }
        // Leases have their own connection, which has never seen the earlier epoch.
        let lease = client.lock(LOCK).lease(Duration::from_secs(5)).acquire().await.map(drop);
        for result in [read, lease] {
            assert!(matches!(result, Err(Error::ClusterChanged { .. })), "epoch {epoch}: {result:?}");
        }
        until(async || process.stderr().contains("went back")).await;
        assert_eq!(proxy.get("/readyz").await.0, 503);
    }
}

#[tokio::test]
async fn failed_try_carries_the_grace_period_of_its_namespace() {
    let mut cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.ok("lease acquire /ls/long/job --ttl 30m --key-file key");
    cli.ok("snapshot save backup");
    cluster.wipe();
    cli.ok("restore --config node-1.toml --epoch 1 --grace observed backup");
    cluster.start_all();
    let mut process = cli.spawn("proxy --listen 127.0.0.1:0");
    let proxy = ApiClient::of(&mut process);
    for (namespace, expected_ms) in [("long", 1_800_000..=1_860_001), ("short", 60_000..=120_001)] {
        let name = format!("/ls/{namespace}/job");
        let request =
            serde_json::json!({ "name": name, "key": format!("{namespace:x<32}"), "ttl_ms": 5_000 });
        let (code, reply) = proxy.post("acquire-lease", request).await;
        assert_eq!(code, 423, "{reply}");
        assert!(reply["grace_left_ms"].as_u64().is_some_and(|ms| expected_ms.contains(&ms)), "{reply}");
    }
}
