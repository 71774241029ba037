//! Restores from sources of several epochs (`docs/ops/restore.md`).

use crate::cli::Output;
use crate::support::disaster::{CHOICES, assert_grants, restore_line, set_max_lease, stopped_cluster};
use crate::support::groups::Fleet;

const LEASE: &str = "/ls/shop/import";

/// Returns a stopped node that holds a restore from `backups/`, whose policy permits leases of 1m.
///
/// That restore has omitted a survivor with a later policy and a lease of 2h. Its data is in the directory
/// `kept`, and in the file `survivor`.
fn restore_without_survivor() -> Fleet {
    let mut fleet = stopped_cluster(1);
    let cli = fleet.cli(1);
    fleet.start_nodes(&[1]);
    assert_grants(&fleet, 0);
    set_max_lease(&cli, "2h");
    cli.ok(&format!("lease acquire {LEASE} --ttl 2h --key-file key"));
    fleet.kill(1);
    std::fs::rename(fleet.data(1), cli.path("kept")).unwrap();
    cli.ok("snapshot save --data kept survivor");
    cli.ok(&restore_line(&fleet, 1, CHOICES));
    fleet
}

/// Like [`restore_without_survivor`], but the restored node has run, saved a backup and lost its data. The
/// file `cell-0` has one of its cells.
fn lose_restored_cluster() -> Fleet {
    let mut fleet = restore_without_survivor();
    fleet.start_nodes(&[1]);
    assert_grants(&fleet, 1);
    fleet.cli(1).ok("snapshot save backups");
    fleet.cli(1).ok("snapshot save --cell 0 cell-0");
    fleet.wipe(1);
    fleet
}

fn line(fleet: &Fleet, arguments: &str) -> String {
    format!("restore --config config --name {} {arguments}", fleet.name(1))
}

/// Checks that the plan for `sources` covers the survivor's lease, and returns it.
#[track_caller]
fn assert_covers_lease(fleet: &Fleet, sources: &str) -> Output {
    let plan = fleet.offline().fails(&line(fleet, sources), 2, "safe, no lock is granted for 2h 1m.");
    assert!(plan.contains("observed, no lock is granted for 2h 1m in shop"), "{plan:?}");
    assert!(plan.contains(&format!("{LEASE}  held by")), "{plan:?}");
    plan
}

/// Restores `sources` with epoch 2, and checks the policy of both cells.
#[track_caller]
fn assert_restores_policy(fleet: &mut Fleet, sources: &str, version: u64) {
    let cli = fleet.cli(1);
    cli.ok(&line(fleet, &format!("{sources} --epoch 2 --grace 0s")));
    fleet.start_nodes(&[1]);
    assert_grants(fleet, 2);
    // This also fails if the cells have different policies.
    cli.eventually("health", 0, "healthy");
    cli.prints("policy show", &format!("policy version {version}"));
}

#[test]
fn state_that_never_started_ranks_below_a_survivor() {
    let mut fleet = restore_without_survivor();
    fleet.offline().ok(&format!("snapshot save --data {} abandoned", fleet.name(1)));
    fleet.wipe(1);
    let plan = assert_covers_lease(&fleet, "backups abandoned survivor");
    assert!(plan.contains("survivor: used for cells 0 and 1"), "{plan:?}");
    assert!(plan.contains("abandoned: used for the grace period, "), "{plan:?}");
    assert_restores_policy(&mut fleet, "backups abandoned survivor", 3);
}

#[test]
fn location_neither_prefers_nor_recommends_a_state_that_never_started() {
    let mut fleet = restore_without_survivor();
    let cli = fleet.offline();
    cli.ok(&format!("snapshot save --data {} backups/abandoned", fleet.name(1)));
    cli.ok("snapshot save --data kept backups/survivor");
    fleet.wipe(1);
    let plan = assert_covers_lease(&fleet, "backups");
    assert!(plan.contains("abandoned: used for the grace period, "), "{plan:?}");
    cli.write("config", &format!("backup.url = '{}'\n{}", cli.path("backups").display(), cli.read("config")));
    assert!(!assert_covers_lease(&fleet, "survivor").contains("add it"));
}

#[test]
fn location_records_epochs_even_if_its_newest_file_was_saved_by_hand() {
    let mut fleet = restore_without_survivor();
    let cli = fleet.offline();
    cli.ok("snapshot save --data kept backups/survivor");
    fleet.wipe(1);
    cli.fails(&restore_line(&fleet, 1, CHOICES), 70, "has claimed epoch 1");
    cli.expect(&restore_line(&fleet, 1, "--epoch 7 --grace 0s"), 0, "survivor: used for cells 0 and 1");
    fleet.wipe(1);
    std::fs::remove_file(cli.path("backups/survivor")).unwrap();
    cli.fails(&restore_line(&fleet, 1, ""), 2, "--epoch 8 ");

    // A directory without a series is only a place for copies, and knows no earlier restore.
    std::fs::create_dir(cli.path("copies")).unwrap();
    cli.ok("snapshot save --data kept copies/survivor");
    let plan = cli.fails(&line(&fleet, "copies"), 2, "cannot see the epochs of earlier restores");
    assert!(!plan.contains("trusts"), "{plan:?}");
}

#[test]
fn renamed_series_is_not_trusted_for_the_epoch() {
    let mut fleet = restore_without_survivor();
    let cli = fleet.offline();
    fleet.wipe(1);
    cli.fails(&restore_line(&fleet, 1, ""), 2, "This plan trusts");
    let series = std::fs::read_dir(cli.path("backups")).unwrap().next().unwrap().unwrap().path();
    std::fs::rename(&series, series.with_extension("old")).unwrap();
    let plan = cli.fails(&restore_line(&fleet, 1, ""), 2, "if no earlier restore used");
    assert!(!plan.contains("trusts") && !plan.contains("--epoch 1 "), "{plan:?}");
}

#[test]
fn named_file_of_an_older_epoch_counts_for_the_wait_but_not_for_the_policy() {
    let mut fleet = lose_restored_cluster();
    let cli = fleet.offline();
    std::fs::copy(cli.path("survivor"), cli.path("backups/survivor")).unwrap();
    cli.fails(&line(&fleet, "backups"), 2, "safe, no lock is granted for 2m.");

    let plan = assert_covers_lease(&fleet, "backups survivor");
    assert!(plan.contains("  survivor: used for the grace period, "), "{plan:?}");
    assert!(plan.contains("lengthened by an older policy, or the lack of one, in survivor."), "{plan:?}");
    assert_restores_policy(&mut fleet, "backups survivor", 1);
}

#[test]
fn local_survivor_of_an_older_epoch_counts_for_the_wait_but_not_for_the_policy() {
    let mut fleet = lose_restored_cluster();
    std::fs::rename(fleet.offline().path("kept"), fleet.data(1)).unwrap();
    let plan = assert_covers_lease(&fleet, "backups");
    assert!(plan.contains(&format!("{}: used for the grace period, ", fleet.name(1))), "{plan:?}");
    assert_restores_policy(&mut fleet, "backups", 1);
}

#[test]
fn cell_from_an_older_epoch_gets_the_policy_of_the_epoch_that_ran_last() {
    let mut fleet = lose_restored_cluster();
    assert_covers_lease(&fleet, "cell-0 survivor");
    assert_restores_policy(&mut fleet, "cell-0 survivor", 1);
}

#[test]
fn plan_recommends_only_a_moved_directory_that_has_run() {
    let fleet = restore_without_survivor();
    let cli = fleet.offline();
    std::fs::rename(fleet.data(1), cli.path("abandoned")).unwrap();
    std::fs::create_dir_all(fleet.data(1).join("before-damaged")).unwrap();
    std::fs::write(fleet.data(1).join("before-damaged/superblock"), "").unwrap();
    for name in ["abandoned", "kept"] {
        std::fs::rename(cli.path(name), fleet.data(1).join(format!("before-{name}"))).unwrap();
    }
    let plan = cli.fails(&line(&fleet, "backups"), 2, "before-kept. If it has a survivor's data");
    assert!(plan.contains("before-damaged. If") && !plan.contains("before-abandoned. If"), "{plan:?}");
}
