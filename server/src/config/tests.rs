//! Tests of the configuration file's validation.

use super::*;

const VALID: &str = r#"
    data = "/var/lib/lockstep"
    node = 2
    [[nodes]]
    id = 1
    client = "127.0.0.1:7400"
    peer = "127.0.0.1:7500"
    [[nodes]]
    id = 2
    client = "127.0.0.2:7400"
    peer = "127.0.0.2:7500"
"#;

fn error_message(text: &str) -> String {
    parse(Path::new("lockstep.toml"), text, "db-1").map(|_| ()).unwrap_err().to_string()
}

#[test]
fn valid_config_is_accepted() {
    let config = parse(Path::new("lockstep.toml"), VALID, "db-1").unwrap();
    assert_eq!(config.node.node, NodeId(2));
    assert_eq!((config.client.as_str(), config.peer.as_str()), ("127.0.0.2:7400", "127.0.0.2:7500"));
}

/// A DNS outage must not prevent nodes from starting.
#[test]
fn peer_names_need_not_resolve() {
    let config =
        parse(Path::new("lockstep.toml"), &VALID.replace("127.0.0.1:7500", "gone.invalid:7500"), "db-1");
    assert_eq!(config.unwrap().node.nodes[0].peer, "gone.invalid:7500");
}

#[test]
fn errors_name_the_invalid_key() {
    for (from, to, key) in [
        ("node = 2", "node = 3", "`node`"),
        ("node = 2", "node = 2\ncell_memory_mib = 0", "`cell_memory_mib`"),
        ("node = 2", "node = 2\nio = \"kqueue\"", "`io`"),
        ("node = 2", "node = 2\nadmins = [\"ops\"]", "`admins`"),
        ("id = 2", "id = 1", "`nodes[1].id`"),
        ("id = 2", "id = 0", "`nodes[1].id`"),
        ("node = 2", "node = 2\ncells = 8", "`cells`"),
        ("node = 2", "node = 2\nroutes = [{ namespace = \"pay\", cell = 1 }]", "`routes`"),
        ("127.0.0.2:7500", "127.0.0.2:7400", "`nodes[1].peer`"),
        ("127.0.0.2:7500", "nowhere", "`nodes[1].peer`"),
        ("127.0.0.2:7500", "127.0.0.2:0", "`nodes[1].peer`"),
        ("127.0.0.2:7500", "http://127.0.0.2:7500", "`nodes[1].peer`"),
        ("127.0.0.2:7500", "[::]:7500", "`nodes[1].peer`"),
        ("127.0.0.2:7400", "0.0.0.0:7400", "`nodes[1].client`"),
        ("node = 2", "node = 2\ntiming.heartbeat_ms = 600", "`timing.heartbeat_ms`"),
        ("node = 2", "node = 2\ntiming.election_ms_max = 100", "`timing.election_ms_max`"),
        ("node = 2", "node = 2\ntiming.read_index_interval_ms = 0", "`timing.read_index_interval_ms`"),
        ("node = 2", "node = 2\ntiming.rebalance_delay_ms = 500", "`timing.rebalance_delay_ms`"),
        ("node = 2", "node = 2\nlisten.http = \"127.0.0.2:7400\"", "`listen.http`"),
        ("node = 2", "node = 2\nproxy.listen = \"7410\"", "`proxy.listen`"),
        ("node = 2", "node = 2\nelection = 5", "election"),
        ("id = 1", "id = 1\nport = 5", "port"),
    ] {
        let text = VALID.replacen(from, to, 1);
        assert_ne!(text, VALID);
        let message = error_message(&text);
        assert!(message.contains(key), "{key} is not named in: {message}");
    }
}

#[test]
fn range_errors_state_the_value_and_its_unit() {
    for (key, ms) in [("election_ms_max", 60_001), ("read_index_interval_ms", 51), ("rebalance_delay_ms", 5)]
    {
        let message = error_message(&format!("timing.{key} = {ms}\n{VALID}"));
        assert!(message.contains(&format!("got {ms} ms")), "{message}");
    }
}

const UNATTENDED: &str = r#"
    data = "/data/{name}"
    [unattended]
    members = ["db-0", "db-1"]
    client = "{name}.db:7400"
    peer = "{name}.db:7401"
"#;

#[test]
fn unattended_node_is_identified_by_its_name() {
    for (name, id) in [("db-1", 2), ("db-7", 0)] {
        let config = parse(Path::new("lockstep.toml"), UNATTENDED, name).unwrap();
        assert_eq!((config.node.node, config.node.data), (NodeId(id), Path::new("/data").join(name)));
        assert_eq!((config.client, &*config.node.nodes[0].peer), (format!("{name}.db:7400"), "db-0.db:7401"));
    }
    for (from, to, key) in [
        ("[unattended]", "node = 1\n[unattended]", "`unattended`"),
        ("db-0", "db 0", "`unattended`"),
        ("db-0", "db-1", "`unattended.members`"),
        ("{name}.db:7400", "db:7400", "`unattended.client`"),
        ("members", "cells = 0\nmembers", "`unattended.cells`"),
    ] {
        let message = error_message(&UNATTENDED.replacen(from, to, 1));
        assert!(message.contains(key), "{key} is not named in: {message}");
    }
}

#[test]
fn backup_errors_name_the_key_but_no_secret() {
    for (table, key) in [
        ("keep = 3", "`url`"),
        ("url = 'relative'", "`url`"),
        ("url = 's3://key:hunter2@bucket'", "`url`"),
        ("url = 's3://bucket'\nsecret_key = 'hunter2'", "`secret_key`"),
        ("url = 's3://bucket'\nkeep = 0", "`keep`"),
        ("url = 's3://bucket'\ninterval = '0s'", "`interval`"),
        ("url = 's3://bucket'\ntimeout = 'never'", "`timeout`"),
    ] {
        let message = error_message(&format!("{VALID}[backup]\n{table}"));
        assert!(message.contains(key) && !message.contains("hunter2"), "{table}: {message}");
    }
}

#[cfg(not(feature = "s3"))]
#[test]
fn backups_are_refused_without_s3_support() {
    let message = error_message(&format!("{VALID}[backup]\nurl = 's3://bucket'"));
    assert!(message.contains("`backup`") && message.contains("--features s3"), "{message}");
}
