//! Settings that are probably mistakes, files without an end, and the messages about them.

use std::fs;

use crate::support::groups::Fleet;
use crate::{WAIT_TIMEOUT, wait_until};

/// Replaces a part of the fleet's configuration, and returns the previous one.
fn edit(fleet: &Fleet, from: &str, to: &str) -> String {
    let text = fleet.offline().read("config");
    assert!(text.contains(from), "{text}");
    fleet.offline().write("config", &text.replacen(from, to, 1));
    text
}

fn check(fleet: &Fleet) -> String {
    format!("serve --check --config config --name {}", fleet.name(1))
}

#[test]
fn mistakes_stop_init_but_not_a_node_with_data() {
    let mut fleet = Fleet::configure(1, 1, "backup.url = 'ROOT/backups'\n# HERE");
    let cli = fleet.cli(1);
    fs::create_dir(cli.path("backups")).unwrap();
    let mistakes = [
        ("backup.interval = '10M'", "`backup.interval`: the unit `M` means months"),
        ("backup.timeout = '1h 1M'", "`backup.timeout`: the unit `M` means months"),
        ("admins = ['cert:ops, cert:bob']", "`admins`: one string has several principals"),
    ];
    for (setting, message) in mistakes {
        let valid = edit(&fleet, "# HERE", setting);
        cli.fails(&check(&fleet), 78, message);
        fleet.start_nodes(&[1]);
        cli.fails(
            "init --ignore-peers --timeout 18s",
            if setting.starts_with("admins") { 77 } else { 70 },
            message,
        );
        fleet.wipe(1);
        cli.write("config", &valid);
    }
    let valid = edit(&fleet, "# HERE", "backup.interval = '2months'");
    fleet.init(1);
    cli.write("config", &valid);
    edit(&fleet, "# HERE", &mistakes.map(|(setting, _)| setting).join("\n"));
    fleet.start_nodes(&[1]);
    wait_until("the node serves", WAIT_TIMEOUT, || fleet.process(1).stderr().find("serving"));
    let log = fleet.process(1).stderr();
    assert!(mistakes.iter().all(|(_, message)| log.contains(message)), "{log}");
}

#[test]
fn tilde_creates_no_directory_but_an_existing_one_keeps_working() {
    let mut fleet = Fleet::configure(1, 1, "");
    let cli = fleet.cli(1);
    fleet.init(1);
    fleet.kill(1);
    edit(&fleet, "data = ", "data = '~/data'\n# ");
    cli.fails(&check(&fleet), 78, "only a shell expands `~`");
    cli.fails(&check(&fleet).replace(" --check", ""), 78, "only a shell expands `~`");
    assert!(!cli.path("~").exists());

    fs::create_dir(cli.path("~")).unwrap();
    fs::rename(fleet.data(1), cli.path("~/data")).unwrap();
    cli.fails(&check(&fleet), 78, &format!("is {}; give that path", cli.path("~/data").display()));
    fleet.start_nodes(&[1]);
    cli.eventually("lock /ls/demo/job -- true", 0, "");
}

#[test]
fn backups_inside_the_data_directory_fail_the_check_by_any_path() {
    let fleet = Fleet::configure(1, 1, "backup.url = 'ROOT/state/backups'");
    let cli = fleet.offline();
    fs::create_dir_all(cli.path("state/backups")).unwrap();
    std::os::unix::fs::symlink("state", cli.path("link")).unwrap();
    for data in ["state", "./state/", "link", "state/backups/.."] {
        let valid = edit(&fleet, "data = ", &format!("data = '{data}'\n# "));
        cli.fails(&check(&fleet), 78, "must be outside `data`");
        cli.write("config", &valid);
    }
    edit(&fleet, "data = ", "data = \"it's here\"\n# ");
    cli.ok(&check(&fleet));
}

#[test]
fn default_listener_on_loopback_is_reported_if_a_peer_is_remote() {
    const WARNING: &str = "listens only on loopback";
    let fleet = Fleet::configure(2, 1, "# HERE");
    let cli = fleet.offline();
    assert!(!cli.expect(&check(&fleet), 0, "").contains(WARNING));
    // The check does not dial its peers.
    edit(&fleet, &fleet.name(2), "192.0.2.1");
    cli.expect(&check(&fleet), 0, WARNING);
    edit(&fleet, "# HERE", "listen.client = '127.0.0.1:0'\nlisten.peer = '127.0.0.1:0'");
    assert!(!cli.expect(&check(&fleet), 0, "").contains(WARNING));
}

#[test]
fn oversized_files_are_refused() {
    let cli = Fleet::configure(1, 1, "");
    let cli = cli.offline();
    cli.write("large", &"#".repeat((4 << 20) + 1));
    for (line, code) in
        [("serve --check --config large", 78), ("policy check large", 2), ("token hash large", 70)]
    {
        cli.fails(line, code, "larger than 4 MiB");
    }
}

#[test]
fn suggested_commands_quote_their_paths() {
    let mut fleet = Fleet::configure(1, 1, "");
    edit(&fleet, "data = ", "data = 'my data;'\n# ");
    fleet.init(1);
    fleet.kill(1);
    fleet.offline().prints(&check(&fleet), "`lockstep wal verify 'my data;'`");
}

#[test]
fn limit_errors_give_the_number() {
    let fleet = Fleet::start(1, 1);
    let config = crate::load::client_config(&[fleet.client(1)]);
    let error = crate::block_on(async {
        let client = lockstep_client::Client::connect(config).await.unwrap();
        let session = client.open_session("/ls/demo/job", WAIT_TIMEOUT).await.unwrap();
        let mut holds = Vec::new();
        for index in 0..1_024 {
            holds.push(session.acquire(&format!("/ls/demo/{index}")).await.unwrap());
        }
        session.acquire("/ls/demo/job").await.unwrap_err().to_string()
    });
    assert!(error.contains("locks_per_session: the limit is 1024"), "{error}");
}
