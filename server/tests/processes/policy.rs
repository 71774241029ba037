//! An operator's work with tokens and the policy.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use lockstep_client::admin::Policy;
use lockstep_client::{Client, Config};
use lockstep_local::program;
use lockstep_wire::CellId;
use lockstep_wire::request::Request;

use crate::cluster::{Cluster, config, free_port};
use crate::connection::Connection;
use crate::process::{Process, Signal, layout};
use crate::{WAIT_TIMEOUT, wait_until};

/// Starts a command in the cluster's directory, with the token in the file `user`.
fn spawn(cluster: &Cluster, user: &str, line: &str) -> Process {
    let mut command = Command::new(program());
    command.args(line.split(' ')).current_dir(cluster.directory.path());
    command.env("LOCKSTEP_ENDPOINTS", cluster.nodes[0].client.to_string());
    command.envs((!user.is_empty()).then_some(("LOCKSTEP_TOKEN_FILE", user)));
    Process::spawn(command)
}

fn finish(mut process: Process) -> (Option<i32>, String) {
    let status = process.wait(WAIT_TIMEOUT).expect("the command ends");
    (status.code(), process.stdout() + &process.stderr())
}

#[track_caller]
pub(crate) fn expect(cluster: &Cluster, user: &str, line: &str, code: i32, text: &str) -> String {
    let (found, output) = finish(spawn(cluster, user, line));
    assert!(found == Some(code) && output.contains(text), "{user}: {line}: {found:?}: {output}");
    output
}

/// Starts one node with the admin `root`, and applies `both.toml`. `pay.toml` omits the tenant `shop`.
fn two_tenants() -> Cluster {
    let mut cluster = Cluster::format(1, layout(2, 2), "");
    let [root, shop, pay] = ["root", "shop", "pay"]
        .map(|name| expect(&cluster, "", &format!("token create {name}"), 0, "sha256:").trim().to_owned());
    let tenant = |name, hash| {
        format!(
            "[principals.'token:{name}']\ntokens = ['{hash}']\n[namespaces.{name}]\nlock = ['token:{name}']\n"
        )
    };
    let (directory, node) = (cluster.directory.path(), &cluster.nodes[0]);
    fs::write(directory.join("pay.toml"), tenant("pay", &pay)).unwrap();
    fs::write(directory.join("both.toml"), tenant("pay", &pay) + &tenant("shop", &shop) + "max_locks = 1")
        .unwrap();
    fs::write(&node.config, config(node, &cluster.nodes, &format!("admins = ['{root}']"))).unwrap();
    cluster.start_node(0);
    expect(&cluster, "shop", "policy apply both.toml", 77, "no policy yet");
    expect(&cluster, "root", "policy apply both.toml", 0, "cells 0 and 1: applied policy version 1");
    cluster
}

fn contains_token(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.any(|entry| contains_token(&entry.unwrap().path())),
        Err(_) => String::from_utf8_lossy(&fs::read(path).unwrap()).contains("lst_"),
    }
}

#[test]
fn tenants_are_isolated_and_can_be_locked_out() {
    let mut cluster = two_tenants();
    let directory = cluster.directory.path().to_owned();
    assert_eq!(fs::metadata(directory.join("root")).unwrap().permissions().mode() & 0o077, 0);
    let holder = spawn(&cluster, "shop", "lock /ls/shop/job --ttl 6s -- sleep 120");
    wait_until("the lock is held", WAIT_TIMEOUT, || {
        expect(&cluster, "shop", "list", 0, "").find("/ls/shop/job")
    });
    assert!(!expect(&cluster, "pay", "list", 0, "").contains("shop"));
    fs::write(directory.join("shown.toml"), expect(&cluster, "root", "policy show", 0, "version 1")).unwrap();
    fs::write(directory.join("bad.toml"), "[namespaces.shop]\nlock = ['cert:x']").unwrap();
    for (user, line, code, text) in [
        ("", "token create root", 70, "exists"),
        ("", "policy check both.toml --as shop", 2, "expected cert:NAME"),
        ("root", "policy apply pay.toml --dry-run", 0, "removed: token:shop\ndry run"),
        ("", "policy check both.toml --as token:shop", 0, "/ls/shop  read, lock  max_locks = 1"),
        ("", "status", 77, "a token or client certificate is required"),
        ("", "whoami --token-file pay", 0, "token:pay\n  /ls/pay  read, lock\n"),
        ("pay", "get /ls/shop/job", 77, "token:pay lacks the `read` permission"),
        ("pay", "lock /ls/shop/job -- true", 77, "token:pay lacks the `lock` permission"),
        ("pay", "lease acquire /ls/shop/job --ttl 1m --key-file key", 77, "lacks the `lock` permission"),
        ("pay", "lease release --key-file key", 2, "cannot use key file"),
        ("pay", "policy apply pay.toml", 77, "`cluster_admin`"),
        ("shop", "lock /ls/shop/other --try -- true", 70, "max_locks = 1"),
        ("root", "policy apply bad.toml", 2, "bad.toml: line 2: unknown principal"),
        ("root", "policy apply shown.toml", 0, "unchanged at policy version 1"),
        ("shop", "get /ls/shop/job", 0, " as token:shop  token "),
        ("shop", "get /ls/shop/job --json", 0, r#""principal":"token:shop""#),
        ("shop", "list", 0, " as token:shop  "),
        ("shop", "sessions", 0, " as token:shop  TTL"),
        ("root", "policy apply pay.toml", 0, "\n  /ls/shop/job"),
        ("root", "list", 0, " as token:shop  "),
        ("shop", "whoami", 77, "the token is not in the policy"),
        ("pay", "lock /ls/pay/job -- true", 0, ""),
    ] {
        expect(&cluster, user, line, code, text);
    }
    assert_eq!(finish(holder).0, Some(76), "the holder cannot renew");
    let log = cluster.kill(0);
    for fields in [["apply_policy", "accepted"], ["token:pay", "denied"], ["token:shop", "over_quota"]] {
        assert!(log.lines().any(|line| fields.iter().all(|field| line.contains(field))), "{fields:?}: {log}");
    }
    assert!(!log.contains("lst_") && !contains_token(&cluster.nodes[0].data));
}

#[test]
fn partial_apply_is_reported_and_restored_as_the_newest_policy() {
    let mut cluster = two_tenants();
    let mut config = Config::from(cluster.nodes[0].client.to_string());
    config.credentials.load_token(Some(&cluster.directory.path().join("root"))).unwrap();
    let partial = async {
        Client::connect(config).await?.apply_policy(CellId(1), 2, &Policy::default()).await.map(|()| 0)
    };
    assert_eq!(lockstep_cli::block_on(partial), 0);
    expect(&cluster, "root", "health", 1, "policy differs");
    expect(&cluster, "root", "snapshot save backup", 0, "");
    expect(&cluster, "root", "policy apply /dev/null", 2, "no principals");
    expect(&cluster, "root", "policy apply pay.toml", 0, "cells 0 and 1: applied policy version 3");
    expect(&cluster, "root", "health", 0, "healthy");

    cluster.wipe();
    expect(
        &cluster,
        "",
        "restore --config node-1.toml --segment-mib 1 --epoch 1 --grace safe backup",
        0,
        "the backup's policy returns",
    );
    cluster.start_node(0);
    expect(&cluster, "root", "policy show --cell 0", 0, "policy version 2");
    expect(&cluster, "shop", "whoami", 77, "the token is not in the policy");
}

#[test]
fn security_guide_works_as_written() {
    let blocks = include_str!("../../../docs/ops/security.md").split("```sh\n").skip(1);
    let script: String = blocks.filter_map(|block| block.split("```").next()).collect();
    let (directory, mut command) = (lockstep_local::directory(), Command::new("bash"));
    command.arg("-ec").arg(format!("PATH=$BIN:$PATH; trap 'kill -9 $(jobs -p); wait' EXIT\n{script}"));
    command.current_dir(directory.path()).env("BIN", program().parent().unwrap());
    command.envs(["PORT", "PEER_PORT"].map(|name| (name, free_port().port().to_string())));
    let mut shell = Process::spawn(command);
    if shell.wait(4 * WAIT_TIMEOUT).is_none() {
        // Let the trap stop the nodes.
        shell.signal(Signal::TERM);
    }
    let (code, output) = finish(shell);
    for text in ["billing works", "shop works", "denied: 77", "locked out: 77"] {
        assert!(code == Some(0) && output.contains(text), "{text}: {output}");
    }
}

#[test]
fn tenant_cannot_exhaust_connections_and_loses_them_when_locked_out() {
    let Some(_files) = crate::support::reserve_files() else { return };
    let mut cluster = two_tenants();
    cluster.kill(0);
    cluster.start_limited(0, "-n 768");
    let directory = cluster.directory.path();
    let open = |user: &str| {
        let token = fs::read_to_string(directory.join(user)).unwrap().parse().unwrap();
        Connection::open_as(cluster.nodes[0].client, CellId(0), None, Some(&token))
    };
    wait_until("the node serves", WAIT_TIMEOUT, || {
        open("shop").ok()?.call(&Request::GetLock { name: "/ls/shop/a" }).ok()
    });
    let mut idle: Vec<_> = (0..768).map_while(|_| open("shop").ok()).collect();
    assert!((50..768).contains(&idle.len()), "{}", idle.len());
    let limited = fs::read_to_string(directory.join("pay.toml")).unwrap();
    fs::write(directory.join("pay.toml"), limited.replace("tokens", "max_connections = 2\ntokens")).unwrap();
    expect(&cluster, "root", "policy apply pay.toml", 0, "removed: token:shop");
    let _allowed = [open("pay").unwrap(), open("pay").unwrap()];
    expect(&cluster, "pay", "whoami", 69, "max_connections = 2");
    wait_until("the connections are closed", WAIT_TIMEOUT * 2, || idle[0].call(&Request::Status).err());
}

#[test]
fn holder_keeps_its_lock_when_its_token_file_is_rotated() {
    let cluster = two_tenants();
    let path = |name| cluster.directory.path().join(name);
    fs::write(path("job"), "touch started; until test -e gate; do sleep 0.05; done").unwrap();
    let holder = spawn(&cluster, "shop", "lock /ls/shop/job --ttl 4s -- sh job");
    wait_until("the lock is held", WAIT_TIMEOUT, || path("started").exists().then_some(()));
    let old = expect(&cluster, "", "token hash shop", 0, "sha256:");
    let new = expect(&cluster, "", "token create next", 0, "sha256:");
    let policy = fs::read_to_string(path("both.toml")).unwrap();
    fs::write(path("both.toml"), policy.replace(old.trim(), new.trim())).unwrap();
    fs::rename(path("next"), path("shop")).unwrap();
    expect(&cluster, "root", "policy apply both.toml", 0, "version 2");
    std::thread::sleep(std::time::Duration::from_secs(4));
    fs::write(path("gate"), "").unwrap();
    assert_eq!(finish(holder), (Some(0), String::new()));
}
