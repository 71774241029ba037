//! Refuses a restore while other nodes may grant the same locks, and chooses the advice for the operator.

use lockstep_cli::print_stderr;
use lockstep_core::provision::restore::Member;
use lockstep_wire::CellSet;

use super::members::Members;
use super::survivors::Survivors;
use super::{HOW_TO_EMPTY, Restore, fail};
use crate::command::failure::Failure;

const REPLACE_INSTEAD: &str = "Every cell has a leader, so the cluster has not lost its quorum. If a node has \
    lost its data, use `lockstep members replace`; `lockstep health` prints the command. If you need a restore \
    for another reason, such as a rollback, stop all nodes, and run this command again.";
const DRILL_STEPS: &str = "Start the drill's members with empty data directories, on machines that list only each \
    other in `cluster.members`. Change nothing on the nodes of the real cluster.";
const SURVIVOR_STEPS: &str = "Go on only if the cluster must be restored. Start each member that has lost its \
    data. Run this command on a member that still has its data, if there is one. Stop that node first, and \
    leave its data in place. On each other node that still has data of this cluster:\n  \
    1. Stop the node.\n  \
    2. Run `lockstep snapshot save --data DATA_DIRECTORY FILE`, and add FILE to this command.\n  \
    3. Follow \"Empty a data directory\" in docs/ops/restore.md.\n  \
    4. If the node is in `cluster.members`, start it again.";

/// Refuses if an old node may be serving, or the nodes of another restore may start to.
pub(super) fn check_survivors(
    restore: &Restore<'_>,
    members: &Members,
    survivors: &Survivors,
) -> Result<(), Failure> {
    if let Some(nodes) = survivors.running() {
        if !restore.args.ignore_running_nodes {
            return fail(format!(
                "nothing was changed: these nodes may grant the same locks as the restored cluster:\n\
                 {nodes}\n\
                 If this is a rehearsal, leave them running, and pass --drill on other machines.\n{}",
                advise(restore, members, survivors)
            ));
        }
        print_stderr(&format!(
            "warning: these nodes grant the same locks, and halt only if they reach the restored \
             cluster after it has started:\n{nodes}"
        ));
    }
    if let Some(nodes) = survivors.rivals(&restore.cluster, &members.states) {
        let danger =
            format!("these nodes are not in `cluster.members`, and may start a second cluster:\n{nodes}");
        if !restore.args.ignore_running_nodes {
            return fail(format!(
                "nothing was changed: {danger}\nFind out who ran that restore. If it has been abandoned, \
                 {HOW_TO_EMPTY} on each of them, and run this command again"
            ));
        }
        print_stderr(&format!("warning: {danger}"));
    }
    Ok(())
}

/// Returns the next steps if nodes are in the way. It has steps that empty nodes only if the sources belong
/// to the members' cluster, and a cell of that cluster has no leader.
pub(super) fn advise(restore: &Restore<'_>, members: &Members, survivors: &Survivors) -> String {
    let saved = restore.sources.header().cluster;
    for (address, member) in restore.cluster.endpoints.iter().zip(&members.states) {
        match member {
            // The members of a drill have another id than its sources.
            Member::Foreign(id) if *id == saved => {
                return format!(
                    "{address} belongs to the real cluster, so leave it running. Run a drill on other \
                     machines, which list only each other in `cluster.members`."
                );
            }
            Member::Foreign(id) => {
                return format!(
                    "The sources are from cluster {saved}, but {address} belongs to cluster {id}. Check that \
                     you have named the right backups and configuration. Do not empty that node unless \
                     cluster {id} no longer needs it."
                );
            }
            _ => {}
        }
    }
    if restore.args.drill {
        return DRILL_STEPS.to_owned();
    }
    if survivors.cells_with_leader() == CellSet::all(restore.cluster.cells) {
        return REPLACE_INSTEAD.to_owned();
    }
    let own = &members.states[usize::from(restore.settings.node.node.0) - 1];
    if matches!(own, Member::Running { .. }) {
        let address = &restore.settings.local.own.client;
        return format!(
            "{SURVIVOR_STEPS}\n{address} is this host's node, so only stop it, and skip steps 2 to 4 for it."
        );
    }
    SURVIVOR_STEPS.to_owned()
}
