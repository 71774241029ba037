//! An operator's work with tokens and the policy.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use lockstep_client::admin::Policy;
use lockstep_client::{Client, Config};
use lockstep_local::program;
use lockstep_wire::CellId;
use lockstep_wire::request::Request;

use crate::cli::{Cli, await_stdout, expect_exit, finish};
use crate::cluster::{Cluster, free_port};
use crate::connection::Connection;
use crate::nodes::configure;
use crate::process::{Process, Signal, layout};
use crate::support::http::http_request;
use crate::{WAIT_TIMEOUT, block_on, wait_until};

/// Runs commands with the token in the file `name`.
pub(crate) fn user(cluster: &Cluster, name: &str) -> Cli {
    Cli::of(cluster).with_env("LOCKSTEP_TOKEN_FILE", name)
}

/// Starts one node with the admin `root`, and applies `both.toml`. `pay.toml` omits the tenant `shop`.
pub(crate) fn two_tenants(extra_config: &str) -> Cluster {
    let mut cluster = Cluster::format(1, layout(2, 2), "");
    let cli = Cli::of(&cluster);
    let [root, shop, pay] = ["root", "shop", "pay"]
        .map(|name| cli.prints(&format!("token create {name}"), "sha256:").trim().to_owned());
    let tenant = |name, hash| {
        format!(
            "[principals.'token:{name}']\ntokens = ['{hash}']\n[namespaces.{name}]\nlock = ['token:{name}']\n"
        )
    };
    cli.write("pay.toml", &tenant("pay", &pay));
    cli.write("both.toml", &(tenant("pay", &pay) + &tenant("shop", &shop) + "max_locks = 1"));
    configure(&cluster, 0, &format!("admins = ['{root}']\n{extra_config}"));
    cluster.start_node(0);
    user(&cluster, "shop").expect("policy apply both.toml", 77, "no policy yet");
    user(&cluster, "root").prints("policy apply both.toml", "cells 0 and 1: applied policy version 1");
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
    let mut cluster = two_tenants("");
    let cli = Cli::of(&cluster);
    let [root, shop, pay] = ["root", "shop", "pay"].map(|name| user(&cluster, name));
    assert_eq!(cli.path("root").metadata().unwrap().permissions().mode() & 0o077, 0);
    let holder = shop.spawn("lock /ls/shop/job --ttl 6s -- sleep 120");
    shop.eventually("list", 0, "/ls/shop/job");
    assert!(!pay.ok("list").contains("shop"));
    cli.write("shown.toml", &root.prints("policy show", "version 1"));
    cli.write("bad.toml", "[namespaces.shop]\nlock = ['cert:x']");
    for (cli, line, code, text) in [
        (&cli, "token create root", 70, "exists"),
        (&cli, "policy check both.toml --as shop", 2, "expected cert:NAME"),
        (&root, "policy apply pay.toml --dry-run", 0, "removed: token:shop\ndry run"),
        (&cli, "policy check both.toml --as token:shop", 0, "/ls/shop  read, lock  max_locks = 1"),
        (&cli, "status", 77, "a token or client certificate is required"),
        (&cli, "whoami --token-file pay", 0, "token:pay\n  /ls/pay  read, lock\n"),
        (&pay, "get /ls/shop/job", 77, "token:pay lacks the `read` permission"),
        (&pay, "lock /ls/shop/job -- true", 77, "token:pay lacks the `lock` permission"),
        (&pay, "lease acquire /ls/shop/job --ttl 1m --key-file key", 77, "lacks the `lock` permission"),
        (&pay, "lease release --key-file key", 2, "cannot use key file"),
        (&pay, "policy apply pay.toml", 77, "`cluster_admin`"),
        (&shop, "lock /ls/shop/other --try -- true", 70, "max_locks = 1"),
        (&root, "policy apply bad.toml", 2, "bad.toml: line 2: unknown principal"),
        (&root, "policy apply shown.toml", 0, "unchanged at policy version 1"),
        (&shop, "get /ls/shop/job", 0, " as token:shop  token "),
        (&shop, "get /ls/shop/job --json", 0, r#""principal":"token:shop""#),
        (&shop, "list", 0, " as token:shop  "),
        (&shop, "sessions", 0, " as token:shop  TTL"),
        (&root, "policy apply pay.toml", 0, "\n  /ls/shop/job"),
        (&root, "list", 0, " as token:shop  "),
        (&shop, "whoami", 77, "the token is not in the policy"),
        (&pay, "lock /ls/pay/job -- true", 0, ""),
    ] {
        cli.expect(line, code, text);
    }
    assert_eq!(finish(holder).code, Some(76), "the holder cannot renew");
    let log = cluster.kill(0);
    for fields in [["apply_policy", "accepted"], ["token:pay", "denied"], ["token:shop", "over_quota"]] {
        assert!(log.lines().any(|line| fields.iter().all(|field| line.contains(field))), "{fields:?}: {log}");
    }
    assert!(!log.contains("lst_") && !contains_token(&cluster.nodes[0].data));
}

#[test]
fn partial_apply_is_reported_and_restored_as_the_newest_policy() {
    let mut cluster = two_tenants("");
    let mut config = Config::from(cluster.nodes[0].client.to_string());
    config.credentials.load_token(Some(&cluster.directory.path().join("root"))).unwrap();
    block_on(async {
        let client = Client::connect(config).await.unwrap();
        client.apply_policy(CellId(1), 2, &Policy::default()).await.unwrap();
    });
    let root = user(&cluster, "root");
    root.expect("health", 1, "policy differs");
    root.ok("snapshot save backup");
    root.fails("policy apply /dev/null", 2, "no principals");
    root.prints("policy apply pay.toml", "cells 0 and 1: applied policy version 3");
    root.prints("health", "healthy");

    cluster.wipe();
    let restore = "restore --config node-1.toml --epoch 1 --grace safe backup";
    root.expect(restore, 0, "has the sources' policy");
    cluster.start_node(0);
    user(&cluster, "root").expect("policy show --cell 0", 0, "policy version 2");
    user(&cluster, "shop").expect("whoami", 77, "the token is not in the policy");
}

#[test]
fn policy_whose_admins_cannot_connect_is_refused() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.write("policy.toml", "[principals.'cert:ops']\ncluster_admin = true");
    cli.fails("policy apply policy.toml", 2, "would lock out the operators");
    let hash = cli.ok("token create ops");
    cli.write(
        "policy.toml",
        &format!("[principals.'token:ops']\ntokens = ['{}']\ncluster_admin = true", hash.trim()),
    );
    cli.prints("policy apply policy.toml", "applied policy version 1");
}

#[test]
fn anonymous_is_no_admin_once_the_cluster_has_tls() {
    let mut cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    // The command would hide a fault of the node.
    let mut policy = Policy::default();
    policy.declare("anonymous").is_cluster_admin = true;
    block_on(async {
        let client = Client::connect(Config::from(cluster.nodes[0].client.to_string())).await.unwrap();
        client.apply_policy(CellId(0), 1, &policy).await.unwrap();
    });
    cli.write("policy.toml", &cli.ok("policy show"));
    cli.ok("snapshot save backup");
    cluster.kill(0);
    configure(&cluster, 0, "admins = ['cert:admin']");
    cluster.enable_tls("");
    let admin = cli.with_flags(&cluster.tls_flags("admin"));
    let anonymous = cli.with_env("LOCKSTEP_TLS_CA", "certs/ca.crt");
    let check = |cluster: &mut Cluster| {
        cluster.start_node(0);
        admin.eventually("policy show", 0, "cluster_admin = true");
        for line in ["snapshot save stolen", "policy show", "lock /ls/shop/job -- true", "get /ls/shop/job"] {
            anonymous.fails(line, 77, "anonymous lacks");
        }
        assert_eq!(anonymous.json("whoami")["cluster_admin"], false);
        admin.fails("policy apply policy.toml", 2, "anonymous cannot be a cluster admin");
    };
    check(&mut cluster);
    cluster.wipe();
    cli.ok("restore --config node-1.toml --epoch 1 --grace 0s backup");
    check(&mut cluster);
}

#[test]
fn only_a_node_certificate_administers_a_tls_cluster_without_a_policy() {
    let mut cluster = Cluster::format(1, layout(2, 2), "");
    cluster.enable_tls("");
    cluster.cert("certs", "client shop");
    cluster.start_node(0);
    let [shop, node] = ["shop", "node-1"].map(|name| Cli::of(&cluster).with_flags(&cluster.tls_flags(name)));
    shop.write("takeover.toml", "[principals.'cert:shop']\ncluster_admin = true");
    shop.eventually("health", 0, "");
    for line in ["snapshot save stolen", "policy apply takeover.toml", "policy show", "namespace list"] {
        let output = shop.expect(line, 77, "only a node's certificate");
        assert!(output.contains("only then set `admins`"), "{output:?}");
    }
    Cli::of(&cluster).ok("token create token");
    node.expect("policy show --token-file token", 77, "use that certificate, and send no token");
    assert!(!shop.path("stolen").exists());
    let identity = shop.json("whoami");
    assert_eq!((&identity["cluster_admin"], &identity["permissions"]["*"]), (&false.into(), &"admin".into()));

    let grant = shop.json("lease acquire /ls/shop/job --ttl 1m --lock-delay 1m --key-file key");
    let token = grant["token"].as_str().unwrap();
    shop.ok(&format!("revoke /ls/shop/job {token} --force"));
    shop.ok(&format!("clear-delay /ls/shop/job {token}"));
    shop.ok("lock /ls/shop/job -- true");

    node.ok("snapshot save backup");
    node.write(
        "policy.toml",
        "[principals.'cert:admin']\ncluster_admin = true\n[principals.'cert:shop']\n[namespaces.shop]\nlock = ['cert:shop']",
    );
    node.ok("policy apply policy.toml");
    shop.ok("lock /ls/shop/job -- true");
    Cli::of(&cluster).with_flags(&cluster.tls_flags("admin")).ok("policy show");
}

#[test]
fn security_guide_works_as_written() {
    let blocks = include_str!("../../../../docs/ops/security.md").split("```sh\n").skip(1);
    let script: String = blocks.filter_map(|block| block.split("```").next()).collect();
    let directory = lockstep_local::directory();
    let mut command = Cli::new(directory.path()).command("bash");
    command.arg("-ec").arg(format!("PATH=$BIN:$PATH; trap 'kill -9 $(jobs -p); wait' EXIT\n{script}"));
    command.env("BIN", program().parent().unwrap());
    command.envs(["PORT", "PEER_PORT"].map(|name| (name, free_port().port().to_string())));
    let mut shell = Process::spawn(command);
    if shell.wait(4 * WAIT_TIMEOUT).is_none() {
        // Let the trap stop the nodes.
        shell.signal(Signal::TERM);
    }
    let output = finish(shell);
    for text in ["billing works", "shop works", "denied: 77", "locked out: 77"] {
        assert!(output.matches(0, text), "{text}: {output:?}");
    }
}

#[test]
fn tenant_cannot_exhaust_connections_and_loses_them_when_locked_out() {
    let Some(_files) = crate::support::reserve_files() else { return };
    let mut cluster = two_tenants("");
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
    user(&cluster, "root").expect("policy apply pay.toml", 0, "removed: token:shop");
    let _allowed = [open("pay").unwrap(), open("pay").unwrap()];
    user(&cluster, "pay").expect("whoami", 69, "max_connections = 2");
    user(&cluster, "pay").expect("health", 3, "max_connections = 2");
    wait_until("the connections are closed", WAIT_TIMEOUT * 2, || idle[0].call(&Request::Status).err());
}

#[test]
fn holder_keeps_its_lock_when_its_token_file_is_rotated() {
    let cluster = two_tenants("");
    let cli = Cli::of(&cluster);
    let job = "echo held; until test -e gate; do sleep 0.05; done";
    let holder = user(&cluster, "shop").spawn(&format!("lock /ls/shop/job --ttl 4s -- sh -c {job}"));
    await_stdout(&holder, "held");
    let old = cli.prints("token hash shop", "sha256:");
    let new = cli.ok("token create next");
    cli.write("both.toml", &cli.read("both.toml").replace(old.trim(), new.trim()));
    fs::rename(cli.path("next"), cli.path("shop")).unwrap();
    user(&cluster, "root").prints("policy apply both.toml", "version 2");
    std::thread::sleep(std::time::Duration::from_secs(4));
    cli.write("gate", "");
    assert_eq!(expect_exit(holder, 0, "").stderr, "");
}

#[test]
fn scrape_and_top_show_only_readable_namespaces() {
    let http = free_port();
    let cluster = two_tenants(&format!("listen.http = '{http}'"));
    let [root, shop, pay] = ["root", "shop", "pay"].map(|name| user(&cluster, name));
    shop.ok("lock /ls/shop/job -- true");
    for number in 0..3 {
        pay.ok(&format!("lease acquire /ls/pay/{number} --ttl 1s --key-file key{number}"));
    }
    root.eventually("top", 1, "warning: /ls/pay: 3 holders expired");
    pay.expect("top pay", 1, "latest: a lease on /ls/pay/");
    assert!(!shop.ok("top").contains("pay"));
    shop.expect("top pay", 77, "lacks the `read` permission");

    let scrape =
        |headers: &str| http_request(http, &format!("GET /metrics HTTP/1.1\r\nHost: {http}{headers}")).1;
    let bearer = |token: &str| format!("\r\nAuthorization: Bearer {}", token.trim());
    let series =
        [r#""shop",outcome="granted"} 1"#, r#""pay",holder="lease"} 3"#, r#""/other""#, "hidden{} 1"];
    for (headers, expected) in [
        (bearer(&root.read("root")), [true, true, true, false]),
        (bearer(&root.read("shop")), [true, false, false, false]),
        (bearer(&format!("lst_{}", "0".repeat(64))), [false, false, false, true]),
        (bearer("malformed"), [false, false, false, true]),
        (String::new(), [false, false, false, true]),
    ] {
        let page = scrape(&headers).replace("hidden 1", "hidden{} 1");
        assert_eq!(series.map(|text| page.contains(text)), expected, "{headers}");
        assert!(page.contains("lockstep_raft_has_leader"));
    }
}

#[test]
fn namespace_with_a_space_at_either_end_is_named_as_a_likely_mistake() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    for (name, is_mistake) in [("shop ", true), (" shop", true), ("shop\u{a0}", true), ("my shop", false)] {
        cli.write(
            "policy.toml",
            &format!("principals.anonymous.cluster_admin = true\n[namespaces.'{name}']"),
        );
        for line in ["policy check policy.toml", "policy apply policy.toml"] {
            let stderr = cli.eventually(line, 0, "").stderr;
            assert_eq!(
                stderr.contains(&format!("namespace {name:?} starts or ends")),
                is_mistake,
                "{stderr}"
            );
        }
    }
}
