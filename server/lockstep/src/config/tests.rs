//! Tests of the configuration file's validation.

use std::collections::BTreeSet;

use lockstep_wire::NodeId;

use super::*;

const VALID: &str = r#"
    data = "/var/lib/lockstep"
    name = "b"
    [cluster]
    members = [
        { name = "a", client = "127.0.0.1:7400", peer = "127.0.0.1:7500" },
        { name = "b", client = "127.0.0.2:7400", peer = "127.0.0.2:7500" },
    ]
"#;

fn parse_on(host: &str, text: &str) -> Result<ServeConfig, ConfigError> {
    parse(Path::new("lockstep.toml"), text, &NodeArgs::default(), host)
}

fn error_message(text: &str) -> String {
    parse_on("db-1", text).map(drop).unwrap_err().to_string()
}

#[test]
fn valid_config_is_accepted() {
    let config = parse_on("db-1", VALID).unwrap();
    assert_eq!(config.node.node, NodeId(2));
    assert_eq!((config.client.as_str(), config.peer.as_str()), ("127.0.0.2:7400", "127.0.0.2:7500"));
}

/// A DNS outage must not prevent nodes from starting.
#[test]
fn peer_names_need_not_resolve() {
    let config = parse_on("db-1", &VALID.replace("127.0.0.1:7500", "gone.invalid:7500"));
    assert_eq!(config.unwrap().node.nodes[0].peer, "gone.invalid:7500");
}

#[test]
fn errors_name_the_invalid_key() {
    for (from, to, key) in [
        ("[cluster]", "cell_memory_mib = 0\n[cluster]", "`cell_memory_mib`"),
        ("[cluster]", "io = \"kqueue\"\n[cluster]", "`io`"),
        ("[cluster]", "admins = [\"ops\"]\n[cluster]", "`admins`"),
        ("/var/lib/lockstep", "$HOME/lockstep", "`data`"),
        ("/var/lib/lockstep", "", "`data`"),
        ("[cluster]", "cells = 8\n[cluster]", "`cells`"),
        ("[cluster]", "routes = [{ namespace = \"pay\", cell = 1 }]\n[cluster]", "`routes`"),
        ("127.0.0.2:7500", "127.0.0.2:7400", "`cluster.members`"),
        ("127.0.0.2:7500", "nowhere", "`cluster.members`"),
        ("127.0.0.2:7500", "127.0.0.2:0", "`cluster.members`"),
        ("127.0.0.2:7500", "http://127.0.0.2:7500", "`cluster.members`"),
        ("127.0.0.2:7500", "[::]:7500", "`cluster.members`"),
        ("127.0.0.2:7400", "0.0.0.0:7400", "`cluster.members`"),
        ("[cluster]", "timing.heartbeat_ms = 600\n[cluster]", "`timing.heartbeat_ms`"),
        ("[cluster]", "timing.election_ms_max = 100\n[cluster]", "`timing.election_ms_max`"),
        ("[cluster]", "timing.read_index_interval_ms = 0\n[cluster]", "`timing.read_index_interval_ms`"),
        ("[cluster]", "timing.rebalance_delay_ms = 500\n[cluster]", "`timing.rebalance_delay_ms`"),
        ("[cluster]", "listen.http = \"127.0.0.2:7400\"\n[cluster]", "`listen.http`"),
        ("[cluster]", "proxy.listen = \"7410\"\n[cluster]", "`proxy.listen`"),
        ("[cluster]", "election = 5\n[cluster]", "election"),
        ("client =", "port = 5, client =", "expected a name, or a table"),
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

const SHARED: &str = r#"
    data = "/data/{name}"
    [cluster]
    members = ["db-0", "db-1"]
    client = "{name}.db:7400"
    peer = "{name}.db:7401"
"#;

#[test]
fn node_is_identified_by_its_name() {
    for (name, id) in [("db-1", 2), ("db-7", 0)] {
        let config = parse_on(name, SHARED).unwrap();
        assert_eq!((config.node.node, config.node.data), (NodeId(id), Path::new("/data").join(name)));
        assert_eq!((config.client, &*config.node.nodes[0].peer), (format!("{name}.db:7400"), "db-0.db:7401"));
    }
    for (from, to, key) in [
        ("db-0", "db 0", "`cluster.members`"),
        ("db-0", "db-1", "`cluster.members`"),
        ("{name}.db:7400", "db:7400", "`cluster.client`"),
        ("members", "cells = 0\nmembers", "`cluster.cells`"),
    ] {
        let message = error_message(&SHARED.replacen(from, to, 1));
        assert!(message.contains(key), "{key} is not named in: {message}");
    }
}

#[test]
fn leader_priority_is_a_number_or_a_table_by_name() {
    let text = |value: &str| format!("leader_priority = {value}\n{SHARED}");
    let priority = |name, value| parse_on(name, &text(value)).unwrap().node.leader_priority;
    assert_eq!(parse_on("db-1", SHARED).unwrap().node.leader_priority, 1);
    assert_eq!(priority("db-1", "255"), 255);
    assert_eq!(["db-0", "db-1", "db-7"].map(|name| priority(name, "{ db-0 = 0, db-7 = 2 }")), [0, 1, 2]);
    assert_eq!(parse_on("db-7", &text("{ db-0 = 0, db-7 = 2, DB-1 = 2 }")).unwrap().unknown_names, ["DB-1"]);
    for value in ["256", "-1", "'high'", "{ db-0 = 256 }", "{ db.example = 2 }"] {
        assert!(error_message(&text(value)).contains("`leader_priority` must be"), "{value}");
    }
}

#[test]
fn backup_errors_name_the_key_but_no_secret() {
    for (table, key) in [
        ("url = '/var/lib/lockstep/backups'", "`backup.url`"),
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

#[test]
fn options_override_an_entry_which_overrides_the_template() {
    let text = "data = 'd'\nname = 'x'\ncluster.members = ['10.0.0.1', { name = 'b', peer = '[::1]:9' }]";
    let addresses = |name: &str, client: Option<&str>| {
        let arguments =
            NodeArgs { name: Some(name.to_owned()), client: client.map(str::to_owned), peer: None };
        let own = parse(Path::new("lockstep.toml"), text, &arguments, "host").unwrap().local.own;
        format!("{} {} {}", own.node, own.client, own.peer)
    };
    assert_eq!(addresses("10.0.0.1", None), "1 10.0.0.1:7400 10.0.0.1:7401");
    assert_eq!(addresses("b", Some("other:1")), "2 other:1 [::1]:9");
    assert_eq!(addresses("later", Some("other:1")), "0 other:1 later:7401");
}

/// Returns the keys of a table, which serde lists when it rejects another one.
fn keys_of(prefix: &str) -> Vec<String> {
    let message = error_message(&format!("{prefix}_ = false\ndata = 'd'\ncluster.members = ['a']"));
    let Some((_, expected)) = message.split_once("unknown field `_`") else { return Vec::new() };
    expected.split('`').skip(1).step_by(2).map(|key| format!("{prefix}{key}")).collect()
}

#[test]
fn reference_lists_exactly_the_accepted_keys() {
    let expand =
        |key: String| Some(keys_of(&format!("{key}."))).filter(|keys| !keys.is_empty()).unwrap_or(vec![key]);
    let accepted: BTreeSet<String> = keys_of("").into_iter().flat_map(expand).collect();
    let rows = include_str!("../../../../docs/reference/configuration.md").lines();
    let documented = rows.filter_map(|row| Some(row.strip_prefix("| `")?.split_once('`')?.0.to_owned()));
    assert_eq!(documented.collect::<BTreeSet<_>>(), accepted);
}
