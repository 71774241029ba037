//! `lockstep restore`: gives every member of a new cluster the state of a backup, under a new epoch.
//!
//! The operator chooses one epoch for all cells. It cannot be derived from the backup, which does not record
//! later grants. The command keeps no state of its own: a rerun computes the same restored state, and skips
//! the members that hold it. Its decisions are in [`lockstep_core::provision::restore`].

mod epoch;
mod grace;
mod local;
mod location;
mod members;
mod plan;
mod prompt;
mod refusal;
mod report;
mod source;
mod state;
mod survivors;

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use lockstep_cli::{CredentialArgs, exit, print, print_stderr};
use lockstep_client::admin::provision;
use lockstep_client::{Credentials, Error};
use lockstep_core::provision::delivery::InitialState;
use lockstep_core::provision::restore::{Member, StateId, fill_order, finished_epoch, unfinished_epoch};
use lockstep_inspect::cluster::Cluster;
use lockstep_node::format::is_empty;
use lockstep_node::marker::is_marked;
use lockstep_node::restore::check_levels;
use lockstep_wire::{CellSet, Epoch, NodeId};
use tokio::runtime::Runtime;

use self::epoch::{EpochArgs, check_epoch};
use self::grace::{Grace, parse_grace};
use self::local::LocalDirectory;
use self::members::Members;
use self::plan::Plan;
use self::refusal::{advise, check_survivors};
use self::report::Outcome;
use self::source::Sources;
use self::survivors::Survivors;
use crate::backup::schedule::BackupConfig;
use crate::command::failure::Failure;
use crate::config::{self, NodeArgs, ServeConfig};

const HOW_TO_EMPTY: &str = "follow \"Empty a data directory\" in docs/ops/restore.md";
const ABANDON: &str = "To start over, follow \"Abandon a restore\" in docs/ops/restore.md";

/// Restore a cluster that has lost most or all of its data.
///
/// Run this once, on one of the nodes in `cluster.members`, as the server's user. The other members must be
/// running with empty data directories. If this host's node has survived, stop it first: the command uses its
/// data too, and keeps that in a subdirectory. The members become one node group with all cells.
///
/// The command shows a plan. Unless both the epoch and the grace period are given, it then asks, or changes
/// nothing if there is no terminal. If it is interrupted, run it again.
///
/// It refuses while it can reach a node that still serves a cell, or that holds another restore and is not
/// in `cluster.members`. It connects with the node's certificate, unless TLS options are given.
///
/// All sessions, leases and locks are discarded. With several sources, the newest snapshot of each cell is
/// used, and the grace period covers all of them.
///
/// Exit codes: 0 restored, or already restored; 2 invalid arguments or missing choices; 65 corrupt backup; 69 a
/// member did not answer; 70 refused; 77 not an admin, or the store denied access; 78 invalid configuration.
#[derive(Args, Debug)]
pub(crate) struct RestoreArgs {
    /// Files or s3:// URLs written by `lockstep snapshot save`, or - for standard input. A directory or
    /// s3://BUCKET/PREFIX/ means the backups in it with the newest state, whatever their names. Omit this only
    /// on a survivor, if there is no backup.
    #[arg(value_name = "BACKUP")]
    backups: Vec<PathBuf>,
    /// The node's configuration file, as for `lockstep serve`.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The node's name (default: `name` in the configuration, or else the host name).
    #[arg(long, env = "LOCKSTEP_NODE_NAME", value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    epoch_args: EpochArgs,
    /// How long to grant no locks, so that old holders can finish: `safe`, `observed`, or a duration such as
    /// 2m.
    ///
    /// With `safe`, each namespace waits for the longest lease that the policy permits it. With `observed`,
    /// it waits for the longest that it had used before the backup. Resources that check fences are safe from
    /// old holders with any value, but a job can run twice if its min-hold is longer.
    #[arg(long, value_name = "DURATION", value_parser = parse_grace)]
    grace: Option<Grace>,
    /// Start these cells empty, such as `3` or `0,4-7`. They must be exactly the cells that are in no backup.
    #[arg(long, value_name = "CELLS")]
    empty_cells: Option<CellSet>,
    /// Rehearse the restore, as a separate cluster that cannot halt the original and saves no scheduled
    /// backup.
    #[arg(long)]
    drill: bool,
    /// Restore although nodes of the cluster, or of another restore, are running. They halt if they reach the
    /// restored cluster after it has started, and grant the same locks until then.
    #[arg(long, conflicts_with = "drill")]
    ignore_running_nodes: bool,
    /// How long to wait for the members to answer, and then for the restored cluster to start.
    #[arg(long, global = true, default_value = "1m", value_name = "DURATION")]
    #[arg(value_parser = humantime::parse_duration)]
    timeout: Duration,
    /// Print JSON (64-bit integers as strings), and ask nothing.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    credentials: CredentialArgs,
}

impl RestoreArgs {
    fn has_choices(&self) -> bool {
        self.grace.is_some() && self.epoch_args.is_given()
    }

    /// Whether a choice is missing, and the command cannot ask for it.
    fn only_plans(&self) -> bool {
        let can_ask = !self.json && std::io::stdin().is_terminal();
        !self.has_choices() && !can_ask
    }
}

pub(super) fn run(args: &RestoreArgs) -> u8 {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return Failure::new(format!("cannot start the async runtime: {error}")).report(),
    };
    let result = Restore::open(args, &runtime).and_then(Restore::run);
    // A name lookup, or a write to a mount that hangs, may still be running.
    runtime.shutdown_background();
    result.map_or_else(Failure::report, |()| 0)
}

fn fail<T>(message: String) -> Result<T, Failure> {
    Err(Failure::new(message))
}

/// The sources and the targets of a restore.
struct Restore<'a> {
    args: &'a RestoreArgs,
    runtime: &'a Runtime,
    settings: ServeConfig,
    /// The restored cluster. Its endpoints are the members, by id.
    cluster: Cluster,
    local: LocalDirectory,
    sources: Sources,
    /// The epoch of a restored cluster that this host's node has reached, and that its state does not show.
    outlived_epoch: Option<Epoch>,
}

impl<'a> Restore<'a> {
    fn open(args: &'a RestoreArgs, runtime: &'a Runtime) -> Result<Restore<'a>, Failure> {
        let settings = load_settings(args)?;
        check_user(&settings.node.data)?;
        let credentials = match &settings.tls {
            Some(tls) if args.credentials.tls.is_none() => Credentials::with_tls(tls.to_client())?,
            Some(_) | None => args.credentials.clone(),
        };
        let own = provision(&settings.local.own.client, None, survivors::TIMEOUT, &credentials);
        let own = runtime.block_on(own);
        if matches!(own, Ok(Some(_))) && !is_marked(&settings.node.data) && !is_empty(&settings.node.data)? {
            return fail(format!(
                "nothing was changed: {} has data, but node {:?} is empty; check --name, and whether another \
                 restore is running",
                settings.node.data.display(),
                settings.local.name
            ));
        }
        let mut local =
            LocalDirectory::open(&settings.node.data, matches!(own, Err(Error::Unavailable { .. })))?;
        let prefix = settings.backup.as_ref().map(BackupConfig::prefix);
        let mut sources = Sources::open(&args.backups, prefix, local.source.take(), runtime)?;
        let outlived_epoch = local.outlived_epochs.get(&sources.header().cluster).copied();
        if let Some(epoch) = outlived_epoch {
            sources.epochs.add_used(epoch, "a restored cluster that this node has reached".to_owned());
        }
        let header = sources.header();
        let members = settings.node.nodes.iter().map(|node| node.client.clone()).collect();
        let timeout = if args.only_plans() { Duration::ZERO } else { args.timeout };
        let mut cluster = Cluster::new(members, timeout, credentials);
        cluster.id = if args.drill { header.cluster.for_drill() } else { header.cluster };
        cluster.cells = header.cells();
        local.check_cluster(cluster.id)?;
        Ok(Restore { args, runtime, settings, cluster, local, sources, outlived_epoch })
    }

    fn run(mut self) -> Result<(), Failure> {
        let args = self.args;
        let survey = state::survey(&mut self.sources, self.outlived_epoch)?;
        let members = Members::wait(&self.cluster, self.settings.node.node, self.local.member.as_ref());
        let members = self.runtime.block_on(members)?;
        let survivors = self.find_survivors()?;
        if let Some(epoch) = finished_epoch(&members.states)
            && survivors.are_all_in(epoch)
            && (!args.epoch_args.is_given() || args.epoch_args.epoch() == Some(epoch))
        {
            print(&report::describe_finished(args, epoch));
            return Ok(());
        }
        check_survivors(&self, &members, &survivors)?;
        if !args.only_plans() {
            members.check_ready(&advise(&self, &members, &survivors))?;
        }
        let plan = Plan::new(&mut self, survey, members, &survivors)?;
        let grace = prompt::confirm(&self, &plan)?;
        if !args.has_choices() {
            // An old node may have come back while the operator read the plan.
            check_survivors(&self, &plan.members, &self.find_survivors()?)?;
        }
        self.execute(&plan, grace)
    }

    /// Looks for running nodes, starting from those in the backups and the configuration.
    fn find_survivors(&self) -> Result<Survivors, Failure> {
        if self.args.drill {
            return Ok(Survivors::default());
        }
        let addresses = self.sources.nodes().chain(&self.cluster.endpoints).cloned().collect();
        self.runtime.block_on(Survivors::find(addresses, &self.cluster))
    }

    fn execute(&mut self, plan: &Plan, grace: Grace) -> Result<(), Failure> {
        let Plan { survey, members, epoch, .. } = plan;
        let periods = survey.choices.get(grace);
        let (mut states, cells) = state::initial_states(&mut self.sources, survey, *epoch, &periods)?;
        check_levels(&states).or_else(|error| fail(format!("nothing was changed: {error}")))?;
        let order = fill_order(&members.states, &StateId::of(self.cluster.id, &states));
        let order = order.map_err(|position| members.rival(position))?;
        if !self.args.drill {
            let epochs = self.runtime.block_on(self.sources.current_epochs());
            check_epoch(*epoch, &epochs, &members.states)?;
            let is_resumed = unfinished_epoch(&members.states) == Some(*epoch);
            self.runtime.block_on(self.sources.claim(*epoch, is_resumed))?;
        }
        for position in &order {
            self.fill(*position, &members.states[*position], *epoch, &mut states).map_err(|failure| Failure {
                message: format!(
                    "{}\nThe restore is unfinished. Unless another operator is restoring the cluster, correct \
                     the cause, and run this command again",
                    failure.message
                ),
                ..failure
            })?;
        }
        let mut started = Ok(());
        if self.local.member.is_none() {
            print_stderr("waiting for every cell to elect a leader");
            started = self.runtime.block_on(members::await_leaders(&self.cluster));
        }
        let outcome = Outcome {
            cells,
            periods,
            has_policy: states.iter().any(|state| state.table.policy().is_some()),
            was_already_restored: order.is_empty(),
            has_started: self.local.member.is_none() && started.is_ok(),
        };
        print(&if self.args.json {
            outcome.json(self, plan).to_string()
        } else {
            outcome.describe(self, plan)
        });
        started
    }

    fn fill(
        &mut self,
        position: usize,
        member: &Member,
        epoch: Epoch,
        states: &mut [InitialState],
    ) -> Result<(), Failure> {
        let Member::Empty { nonce } = member else {
            let options = self.settings.local.restore_options(self.cluster.id, self.cluster.cells);
            return self.local.fill(&options, epoch, states);
        };
        let address = &self.cluster.endpoints[position];
        print_stderr(&format!("sending the state to {address}"));
        self.runtime.block_on(members::send(&self.cluster, address, *nonce, states))
    }
}

/// Loads the configuration. This host's node must be one of its members.
fn load_settings(args: &RestoreArgs) -> Result<ServeConfig, Failure> {
    let node = NodeArgs { name: args.name.clone(), ..NodeArgs::default() };
    let settings = config::load(&args.config, &node).map_err(|error| Failure {
        message: format!("{:#}", anyhow::Error::from(error)),
        code: exit::PERMANENT,
    })?;
    if settings.local.own.node == NodeId(0) {
        return fail(format!(
            "{:?} is not in `cluster.members` of {}; pass this node's --name, \
             or list exactly the nodes of the restored cluster there, on all of them",
            settings.local.name,
            args.config.display()
        ));
    }
    Ok(settings)
}

/// Keeps root from filling another user's directory with files that only root can read.
fn check_user(data: &Path) -> Result<(), Failure> {
    match super::owner_locked_out(data) {
        Some(owner) => fail(format!(
            "nothing was changed: {} belongs to uid {owner}, who could not read files that root writes; \
             run this command as the user of `lockstep serve`",
            data.display()
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_is_a_choice_or_a_duration() {
        assert_eq!(
            ["safe", "observed", "0s", "1h2m"].map(parse_grace),
            [Grace::Safe, Grace::Observed, Grace::Millis(0), Grace::Millis(3_720_000)].map(Ok)
        );
        assert!(["", "60", "-1s", "50d"].map(parse_grace).iter().all(Result::is_err));
        for text in ["0s", "2m", "24h", "24h1m", "1h500ms"] {
            assert_eq!(parse_grace(text).unwrap().to_string(), text);
        }
    }
}
