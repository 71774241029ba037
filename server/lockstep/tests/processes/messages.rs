//! What the client commands tell their user when something goes wrong.

use crate::cli::{Cli, Output, await_stderr, await_stdout, expect_exit, finish};
use crate::cluster::Cluster;
use crate::process::{Process, Signal, run};
use crate::support::groups::Fleet;
use crate::{PROGRAM, WAIT_TIMEOUT, short_ttl_s};

/// Returns once the command runs.
fn spawn_holder(cli: &Cli, ttl: &str) -> Process {
    let holder = cli.spawn(&format!("lock /ls/demo/job --ttl {ttl} -- sh -c echo held; sleep 60"));
    await_stdout(&holder, "held");
    holder
}

#[test]
fn ended_sessions_report_the_reason_and_blocked_shows_the_token() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let holder = spawn_holder(&cli, "10s");
    let waiter = cli.spawn("lock /ls/demo/job -- true");
    let wait = cli.eventually("blocked --json", 0, "waiter").json();
    cli.prints("blocked", &format!("  {}  ", wait["holder"]["token"].as_str().unwrap()));

    let end = |role: &str| cli.ok(&format!("sessions end {}", wait[role]["session"].as_str().unwrap()));
    end("waiter");
    assert!(await_stderr(&waiter, "again").contains("session ended (revoked)"), "{}", waiter.stderr());
    end("holder");
    assert!(!expect_exit(holder, 76, "lock lost (revoked)").contains("renewed"));
}

#[test]
fn missed_renewal_blames_a_node_only_if_it_does_not_respond() {
    let mut cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let address = cluster.nodes[0].client.to_string();
    let ttl = format!("{}s", short_ttl_s(2));
    let paused = spawn_holder(&cli, &ttl);
    paused.freeze();
    cli.ok("lock /ls/demo/job -- true");
    paused.signal(Signal::CONT);
    assert!(!expect_exit(paused, 76, "paused").contains(&address));

    let cut_off = spawn_holder(&cli, &ttl);
    cluster.process(0).freeze();
    expect_exit(cut_off, 76, &format!("could not be renewed: {address}"));
}

#[test]
fn errors_do_not_echo_huge_arguments() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let name = format!("/ls/demo/{}", "a ".repeat(50_000));
    for line in [
        "lock NAME -- true",
        "lock NAME NAME --min-hold 1s -- true",
        "elect NAME -- true",
        "lease acquire NAME --ttl 1m --key-file key",
        "get NAME",
        "list NAME",
        "blocked NAME",
        "history NAME",
        "watch NAME",
        "observe NAME",
        "check NAME 1",
        "revoke NAME 1",
        "clear-delay NAME 1",
        "sessions show NAME",
        "namespace move NAME --to-cell 0",
        "members remove NAME",
        "health NAME",
        "NAME",
    ] {
        let mut command = cli.command(PROGRAM);
        command.args(line.split(' ').map(|word| word.replace("NAME", &name)));
        let mut process = Process::spawn(command);
        // An unoptimized build needs over a second of CPU time to look for a similar subcommand.
        process.wait(6 * WAIT_TIMEOUT).expect("the process exits");
        let Output { code, stdout, stderr } = finish(process);
        let output = stdout + &stderr;
        let names_the_input = output.contains("/ls/demo/a a") || output.contains("got 100009 bytes");
        assert!(code != Some(0) && names_the_input, "{line}: {output:.500}");
        assert!(output.len() < 1_000, "{line}: {output:.500}");
    }
    for words in [&["policy", "check", "/dev/null", "--as", &name][..], &["cert", "ca", &name]] {
        let (status, _, stderr) = run(words);
        assert!(!status.success() && stderr.len() < 1_000, "{stderr:.500}");
    }
}

#[test]
fn range_errors_state_the_value_and_its_unit() {
    let cluster = Cluster::start(1);
    for (option, value, expected) in [
        ("--max-hold", "500ms", "got 500 ms"),
        ("--max-hold", "100days", "got more than 49 days"),
        ("--lock-delay", "100days", "got more than 49 days"),
        ("--value", &"a".repeat(2_000), "got 2000 bytes"),
    ] {
        Cli::of(&cluster).fails(&format!("lock /ls/demo/job {option} {value} -- true"), 2, expected);
    }
}

#[test]
fn names_cannot_reorder_the_output() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let name = "/ls/demo/\u{202e}boj";
    let escaped = r"/ls/demo/\u{202e}boj";
    let _contenders = [(); 2].map(|()| cli.spawn(&format!("lock {name} -- sleep 60")));
    for line in ["blocked", "list", &format!("get {name}")] {
        cli.eventually(line, 0, escaped);
    }
    crate::cli::await_stdout(&cli.spawn("watch /ls/demo"), escaped);
}

#[test]
fn empty_tls_variables_are_unset_and_a_bad_path_is_quoted_as_given() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster).with_env("LOCKSTEP_TLS_CA", "").with_env("LOCKSTEP_TLS_NODE_NAMES", "");
    cli.ok("list");
    assert!(!cli.fails("list shop", 2, "shop").contains("shop/x"));
}

#[test]
fn unlock_points_to_revoke() {
    let (status, _, stderr) = run(["unlock", "/ls/demo/job"]);
    assert_eq!(status.code(), Some(2));
    assert!(stderr.contains("lockstep revoke") && !stderr.contains("'lock'"), "{stderr}");
}

#[test]
fn version_names_the_checked_out_commit() {
    let git = std::process::Command::new("git").args(["--git-dir=../../.git", "rev-parse", "HEAD"]).output();
    let head = git.ok().filter(|output| output.status.success());
    let head = head.map_or("unknown".to_owned(), |output| String::from_utf8(output.stdout).unwrap());
    let given = std::env::var("LOCKSTEP_REVISION").ok().filter(|revision| !revision.is_empty());
    let expected = given.unwrap_or(head);

    let (status, stdout, _) = run(["--version"]);
    assert!(status.success());
    let revision = stdout.strip_prefix(concat!("lockstep ", env!("CARGO_PKG_VERSION"), " (")).expect(&stdout);
    let revision = revision.strip_suffix(")\n").expect(&stdout);
    assert!(!revision.is_empty() && expected.starts_with(revision), "{stdout} does not name {expected}");
}

#[test]
fn help_command_prints_the_same_as_the_option() {
    for (command, option) in [
        ("help", "--help"),
        ("help lock", "lock --help"),
        ("help health", "health --help"),
        ("members help", "members --help"),
        ("members help add", "members add --help"),
        ("help snapshot save", "snapshot save --help"),
    ] {
        let (status, stdout, stderr) = run(command.split(' '));
        assert!(status.success(), "{command}: {stderr}");
        assert_eq!(stdout, run(option.split(' ')).1, "{command}");
    }
    assert_eq!(run(["help", "nonsense"]).0.code(), Some(2));
}

#[test]
fn first_steps_teach_the_fence_and_mention_no_earlier_cluster() {
    let mut fleet = Fleet::configure(1, 1, "");
    fleet.start_nodes(&[1]);
    let init = fleet.cli(1).expect("init --timeout 18s", 0, "initialized cluster");
    assert!(!init.contains("earlier"), "{init:?}");
    let dev = fleet.offline().spawn("dev --replicas 1 --data dev --listen 127.0.0.1:0");
    assert!(await_stdout(&dev, "Ctrl-C").contains("$LOCKSTEP_FENCE"));
}
