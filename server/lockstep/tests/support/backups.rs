//! Scenarios that a backup directory and a bucket must both pass.

use super::cli::{Cli, await_stderr, number};
use super::groups::Fleet;
use super::http::http_get;
use super::{WAIT_TIMEOUT, wait_until};

/// A name from a clock that was ahead.
const FUTURE: &str = "2099-01-01T00-00-00.000Z.backup";

/// An empty backup location, and an unstarted node with two cells and no schedule.
pub(crate) struct Location<'a> {
    pub(crate) fleet: Fleet,
    /// Ends with a slash.
    pub(crate) url: String,
    /// Writes a text to a URL.
    pub(crate) put: &'a dyn Fn(&str, &str),
}

impl Location<'_> {
    /// Runs the scenarios. Each builds on the backups of the previous one.
    pub(crate) fn check(mut self) {
        self.start_with_admin();
        self.content_outranks_names();
        self.hand_named_backups_count();
        self.force_loses_no_state();
        self.hand_named_backup_records_its_epoch();
    }

    fn start_with_admin(&mut self) {
        let cli = self.cli();
        let hash = cli.ok("token create root");
        cli.write("config", &format!("admins = ['{}']\n{}", hash.trim(), cli.read("config")));
        self.fleet.variables.push(("LOCKSTEP_TOKEN_FILE", "root".to_owned()));
        self.fleet.init(1);
    }

    fn cli(&self) -> Cli {
        self.fleet.cli(1)
    }

    /// Changes every cell, and the safe grace period.
    fn set_max_lease(&self, duration: &str) {
        let policy = format!("[principals.anonymous]\n[namespaces.'*']\nmax_lease = '{duration}'");
        self.cli().write("policy.toml", &policy);
        self.cli().ok("policy apply policy.toml");
    }

    fn save(&self, name_and_options: &str) -> String {
        let saved = self.cli().json(&format!("snapshot save {}{name_and_options}", self.url));
        saved["file"].as_str().unwrap().to_owned()
    }

    fn list(&self) -> Vec<String> {
        let json = self.cli().json(&format!("snapshot list {}", self.url));
        json["backups"].as_array().unwrap().iter().map(|it| it["url"].as_str().unwrap().to_owned()).collect()
    }

    fn restore_line(&self, arguments: &str) -> String {
        format!("restore --config config --name {} {arguments}", self.fleet.name(1))
    }

    /// Checks the backups and the safe grace period that `restore` suggests. Returns its stderr.
    #[track_caller]
    fn assert_suggests(&self, backups: &str, grace: &str) -> String {
        let line = self.restore_line(&format!("--drill {}", self.url));
        let output = self.cli().fails(&format!("{line} --json"), 2, "nothing was changed");
        assert_eq!(output.json()["backups"], serde_json::json!(Vec::from_iter(backups.split(' '))));
        assert!(output.contains(&format!("safe, no lock is granted for {grace}.")), "{output:?}");
        output.stderr
    }

    fn content_outranks_names(&self) {
        let first = self.save("");
        let ahead = format!("{}/{FUTURE}", first.rsplit_once('/').unwrap().0);
        self.set_max_lease("2m");
        self.cli().ok(&format!("snapshot save {ahead}"));
        assert!(self.assert_suggests(&first, "24h 1m").contains(&format!("{ahead}: it has newer state")));
        (self.put)(&format!("{ahead}.verified"), "");
        self.assert_suggests(&ahead, "3m");

        self.set_max_lease("1h");
        let latest = self.save("");
        assert!(!self.assert_suggests(&latest, "1h 1m").contains("skipped"));
        let stale = self.restore_line(&format!("--drill {ahead}"));
        assert!(self.cli().fails(&stale, 2, "granted for 1h 1m").contains(&format!("{latest} is newer")));
        assert_eq!(self.list(), [first, ahead, latest.clone()]);
        let truncated = self.save("");
        (self.put)(&truncated, "LSBACKUP");
        let next = self.save(" --keep 2");
        assert_eq!(self.list(), [latest, next]);

        let damaged = self.save("");
        (self.put)(&damaged, "LSBACKUP");
        self.cli().fails(&self.restore_line(&format!("--drill {}", self.url)), 2, "granted for 24h 1m");
        self.save(" --keep 2");
    }

    fn hand_named_backups_count(&self) {
        self.set_max_lease("2h");
        let full = self.save("full");
        self.assert_suggests(&full, "2h 1m");
        self.set_max_lease("3h");
        let partial = self.save("partial --cell 1");
        self.cli().prints(&format!("snapshot list {}", self.url), "1 of 2");
        (self.put)(&format!("{full}.gz"), "compressed");
        let stderr = self.assert_suggests(&format!("{full} {partial}"), "3h 1m");
        assert!(stderr.contains(&format!("skipped {full}.gz")), "{stderr}");
    }

    fn force_loses_no_state(&mut self) {
        let cli = self.cli();
        self.fleet.kill(1);
        assert!(cli.command("cp").args(["-a", &self.fleet.name(1), "stale"]).status().unwrap().success());
        self.fleet.start_nodes(&[1]);
        self.save("partial --cell 1 --force");
        self.save("partial --force");
        let full = self.save("full --force");
        let before = cli.ok(&format!("snapshot inspect {full}"));
        cli.fails(&format!("snapshot save {full} --force --cell 1"), 70, "has state of cell 0 that");
        cli.fails(&format!("snapshot save {full} --force --data stale"), 70, "has state of cells 0 and 1");
        cli.fails(&format!("snapshot save {full}.gz --force --cell 1"), 70, "cannot be compared");
        assert_eq!(cli.ok(&format!("snapshot inspect {full}")), before);
    }

    fn hand_named_backup_records_its_epoch(&mut self) {
        let old = self.save("");
        self.fleet.wipe(1);
        self.cli().ok(&self.restore_line(&format!("--epoch 7 --grace 0s {}", self.url)));
        self.save(&format!("restored --data {}", self.fleet.name(1)));
        self.fleet.wipe(1);
        self.cli().fails(&self.restore_line(&format!("--epoch 7 --grace 0s {old}")), 70, "not above epoch 7");
    }
}

/// Restores an unstarted node without a schedule twice, from one backup in the empty location `url`.
pub(crate) fn check_epoch_claims(mut fleet: Fleet, url: &str) {
    fleet.init(1);
    let cli = fleet.cli(1);
    cli.ok(&format!("snapshot save {url}"));
    let listing = cli.ok(&format!("snapshot list {url}"));
    let restore = format!("restore --config config --name {} --grace 0s {url}", fleet.name(1));
    fleet.wipe(1);
    cli.ok(&format!("{restore} --epoch 9 --drill"));
    for epoch in [1, 2] {
        fleet.wipe(1);
        let advice = cli.fails(&restore, 2, &format!("--epoch {epoch} and"));
        assert!(advice.contains(&format!("trusts {url}")) && !advice.contains("skipped"), "{advice:?}");
        assert_eq!(advice.contains("has claimed epoch"), epoch == 2, "{advice:?}");
        assert_eq!(advice.contains("must share"), !url.starts_with("s3://"), "{advice:?}");
        let command = format!("{restore} --epoch {epoch}");
        assert!(!cli.expect(&command, 0, "restored with").contains(&format!("has claimed epoch {epoch}")));
        cli.prints(&command, "already restored");
        fleet.start_nodes(&[1]);
        let fence = cli.eventually("lock /ls/demo/job -- sh -c echo $LOCKSTEP_FENCE", 0, "").stdout;
        assert_eq!(fence.trim().parse::<u64>().unwrap() >> 48, epoch);
    }
    assert_eq!(cli.ok(&format!("snapshot list {url}")), listing);

    // The operator repeats commands from the shell's history.
    fleet.wipe(1);
    assert!(cli.fails(&format!("{restore} --epoch 1"), 70, "epoch-2.claimed").contains("--epoch 3 "));
    assert!(cli.fails(&format!("{restore} --epoch 2"), 70, "may have run").contains("--epoch 3 "));
    assert!(!fleet.data(1).exists());
    cli.ok(&format!("{restore} --epoch 3"));

    // A refused restore claims nothing.
    cli.fails(&format!("{restore} --epoch 5"), 70, "holds a restore with epoch 3");
    cli.fails(&restore, 2, "Epoch: 3, which resumes");

    // The claim of an abandoned restore stops no backup, and outlasts retention.
    std::fs::rename(fleet.data(1), cli.path("kept")).unwrap();
    cli.ok(&format!("{restore} --epoch 5"));
    fleet.wipe(1);
    std::fs::rename(cli.path("kept"), fleet.data(1)).unwrap();
    fleet.start_nodes(&[1]);
    cli.eventually(&format!("snapshot save {url} --keep 1"), 0, "/epoch-3/");
    cli.prints(&format!("snapshot save {url} --keep 1"), "deleted");
    fleet.wipe(1);
    cli.fails(&restore, 2, "--epoch 6 and");
}

/// Rolls back an unstarted node with two cells, whose hourly backups go to the empty location `url`. Returns
/// it running.
pub(crate) fn check_rollback_alarm(mut fleet: Fleet, url: &str) -> Fleet {
    fleet.init(1);
    let cli = fleet.cli(1);
    await_stderr(fleet.process(1), "saved a backup");
    assert!(http_get(fleet.http(1), "/metrics").1.contains("lockstep_backup_rolled_back 0"));
    fleet.kill(1);
    assert!(cli.command("cp").args(["-a", &fleet.name(1), "volume"]).status().unwrap().success());
    fleet.start_nodes(&[1]);
    let write_entries = |namespace: String| {
        for _ in 0..15 {
            cli.eventually(&format!("lock /ls/{namespace}/job -- true"), 0, "");
        }
    };
    write_entries(fleet.namespace(1));
    let lost = cli.json(&format!("snapshot save {url}"));
    let listing = cli.ok(&format!("snapshot list {url}"));
    fleet.wipe(1);
    std::fs::rename(cli.path("volume"), fleet.data(1)).unwrap();
    fleet.start_nodes(&[1]);
    // No backup is due for an hour.
    cli.eventually("health", 1, "; rolled back");
    assert!(http_get(fleet.http(1), "/metrics").1.contains("lockstep_backup_rolled_back 1"));

    wait_until("the indexes catch up", 9 * WAIT_TIMEOUT, || {
        let current = cli.json("snapshot save current --force");
        let is_behind = |cell: &u16| {
            let cell = usize::from(*cell);
            number(&current["snapshots"][cell]["index"]) < number(&lost["snapshots"][cell]["index"])
        };
        let Some(cell) = (0..2).find(is_behind) else { return Some(()) };
        write_entries(fleet.namespace(cell));
        None
    });
    cli.fails(&format!("snapshot save {url} --keep 1"), 73, "was rolled back");
    fleet.start_nodes(&[1]);
    cli.eventually("health", 1, "rolled back");
    assert_eq!(cli.ok(&format!("snapshot list {url}")), listing);
    fleet
}

/// Starts a node whose configured location is missing until `create` is called.
pub(crate) fn check_missing_location(mut fleet: Fleet, create: impl FnOnce()) {
    let cli = fleet.cli(1);
    let check = format!("serve --check --config config --name {}", fleet.name(1));
    assert_eq!(cli.fails(&check, 70, "`backup.url` is unusable").stdout, "");
    fleet.start_nodes(&[1]);
    assert!(!cli.fails("init --ignore-peers", 70, "cannot be listed").contains("--ignore-backups"));
    cli.fails(&check, 70, "`backup.url` is unusable");
    create();
    cli.prints("init --ignore-peers", "initialized");
    cli.prints(&check, "the configuration is valid");
}
