//! The shell commands that take a lock, in the README and the guides.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use lockstep_wire::CellId;

use crate::support::connection::leader;
use crate::support::dev::start_dev;
use crate::support::process::Process;
use crate::support::{PROGRAM, WAIT_TIMEOUT, directory, wait_until};
use crate::{Shell, code_block};

/// Stands for a script's work. It logs its name and arguments, then runs the variable that has its name.
const STEP: &str = r#"#!/bin/sh
step=$(basename "$0" .sh)
echo "$step $*" >> steps
eval "eval \"\$$step\""
"#;
const PRELUDE: &str = r#"
    is_free() { lockstep lock "$1" --try -- true; }
    # Ends the lease of the running step, as an expiry would.
    export LOSE='lockstep revoke /ls/ci/deploy "$2" --force'
"#;

/// A cluster with a proxy, and a shell that uses them.
struct Host<'a> {
    shell: Shell<'a>,
    proxy: String,
    cluster: Process,
}

impl<'a> Host<'a> {
    fn start(directory: &'a Path) -> Host<'a> {
        let (cluster, endpoints) = start_dev(&directory.join("cluster"), &["--replicas", "1"]);
        drop(leader(&endpoints, CellId(0), WAIT_TIMEOUT));
        let proxy = wait_until("the cluster prints its proxy", WAIT_TIMEOUT, || {
            Some(cluster.stdout().split_once("proxy: http://")?.1.split_once('\n')?.0.to_owned())
        });
        for step in ["migrate.sh", "deploy.sh", "report.sh", "import.sh"] {
            std::fs::write(directory.join(step), STEP).unwrap();
            std::fs::set_permissions(directory.join(step), PermissionsExt::from_mode(0o755)).unwrap();
        }
        let programs = Path::new(PROGRAM).parent().unwrap().display();
        let variables =
            format!("export no_proxy='*' PATH='{programs}':$PATH LOCKSTEP_ENDPOINTS={}", endpoints[0]);
        Host { shell: Shell::new(directory, &(variables + PRELUDE)), proxy, cluster }
    }

    /// Saves `code` as `script.sh`.
    fn save(&self, code: &str) {
        std::fs::write(self.shell.0.join("script.sh"), code.replace("localhost:7410", &self.proxy)).unwrap();
    }

    /// Checks whether `command` succeeds, and which steps it runs.
    #[track_caller]
    fn expect(&self, command: &str, succeeds: bool, steps: &[&str]) {
        let log = self.shell.0.join("steps");
        std::fs::write(&log, "").unwrap();
        let result = self.shell.run(0, command);
        let log = std::fs::read_to_string(log).unwrap();
        let ran: Vec<&str> = log.lines().filter_map(|line| line.split(' ').next()).collect();
        assert_eq!((result.is_ok(), &ran[..]), (succeeds, steps), "{command}: {result:?}");
    }
}

/// Checks a script that migrates and then deploys under a lease.
fn check_lease_script(host: &Host<'_>) {
    const BOTH: &[&str] = &["migrate", "deploy"];
    host.expect("lockstep lock /ls/ci/deploy -- sh script.sh", false, &[]);

    host.expect(r#"deploy='lockstep check /ls/ci/deploy "$2"' sh script.sh"#, true, BOTH);
    host.expect("is_free /ls/ci/deploy", true, &[]);

    host.expect("deploy=false sh script.sh", false, BOTH);
    host.expect("migrate=false sh script.sh", false, &["migrate"]);
    host.expect("is_free /ls/ci/deploy", true, &[]);

    host.expect("migrate=$LOSE sh script.sh", false, &["migrate"]);
    host.expect("deploy=$LOSE sh script.sh", false, BOTH);
}

#[test]
fn readme_curl_fails_if_the_lock_is_busy() {
    let directory = directory();
    let host = Host::start(directory.path());
    let block = code_block("README.md", "acquire-lease");
    let commands: Vec<&str> = block.lines().filter_map(|line| line.strip_prefix("$ ")).collect();
    let [key, acquire, release] = commands[..] else { panic!("unexpected commands: {commands:?}") };
    host.save(&format!("{key}; {acquire} && ./deploy.sh && {release}"));
    host.expect("lockstep lock /ls/demo/job -- sh script.sh", false, &[]);
    host.expect("sh script.sh && is_free /ls/demo/job", true, &["deploy"]);
}

#[test]
fn curl_script_works_only_under_its_lease() {
    let directory = directory();
    let mut host = Host::start(directory.path());
    host.save(&code_block("docs/guide/proxy.md", "api acquire-lease"));
    check_lease_script(&host);
    host.cluster.kill();
    host.expect("sh script.sh", false, &[]);
}

#[test]
fn lease_script_works_only_under_its_lease() {
    let directory = directory();
    let host = Host::start(directory.path());
    host.save(&code_block("docs/guide/leases.md", "lease acquire").replace("--wait 10m", "--wait 100ms"));
    // The run outlasts its lease, and the next run replaces the key file. The new lease must survive.
    let next_run = "lockstep lease acquire /ls/ci/deploy --ttl 1m --key-file deploy.key";
    host.expect(&format!(r#"migrate="$LOSE; {next_run}" sh script.sh"#), false, &["migrate"]);
    host.expect("lockstep lease release --force --key-file deploy.key", true, &[]);
    check_lease_script(&host);
}

#[test]
fn cron_job_runs_once_per_period() {
    let directory = directory();
    let host = Host::start(directory.path());
    let script = code_block("docs/guide/recipes.md", "--min-hold");
    host.save(&format!("date() {{ echo $NOW; }}\n{script}"));
    host.expect("NOW=3 sh script.sh", true, &["report"]);
    host.expect("NOW=3 sh script.sh", false, &[]);
    host.expect("NOW=4 sh script.sh", true, &["report"]);

    // cron mails any output.
    host.expect(r#"test -z "$(NOW=4 sh script.sh 2>&1)""#, true, &[]);
    host.expect(r#"test -z "$(NOW=5 sh script.sh 2>&1)""#, true, &["report"]);
    host.expect("NOW=6 report='echo failed >&2; exit 75' sh script.sh 2>&1 | grep failed", true, &["report"]);
    host.expect("NOW=7 LOCKSTEP_ENDPOINTS=: sh script.sh 2>&1 | grep .", true, &[]);
}

#[test]
fn command_runs_only_under_its_lock() {
    let directory = directory();
    let host = Host::start(directory.path());
    let block = code_block("docs/guide/shell.md", "./import.sh");
    host.save(&block.lines().last().unwrap().replace("--wait 5m", "--wait 100ms"));
    host.expect("lockstep lock /ls/shop/import -- sh script.sh", false, &[]);
    let lose = r#"lockstep revoke /ls/shop/import "$LOCKSTEP_TOKEN" --force; sleep 10; ./deploy.sh"#;
    host.expect(&format!("import='{lose}' sh script.sh"), false, &["import"]);
}
