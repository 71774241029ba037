//! `lockstep init`: creates a cluster from nodes that started with empty data directories.
//!
//! The command keeps no state. It repeatedly observes the initial members and takes the step that
//! [`init_step`] chooses, so an interrupted or concurrent run needs no special handling.

use std::time::{Duration, Instant};

use clap::Args;
use lockstep_client::Error;
use lockstep_client::admin::{EmptyNodeInfo, members_of, provision, status_of};
use lockstep_core::provision::{InitStep, MemberState, init_step};
use lockstep_inspect::cluster::{Cluster, query_cells};
use lockstep_inspect::health::{LOST_GROUP_ADVICE, has_lost_majority};
use lockstep_inspect::status;
use lockstep_inspect::text::format_cells;
use lockstep_wire::provision::Assignment;
use lockstep_wire::{CellId, CellSet, ClusterId, Epoch, NodeId, ReplicaRole, Rows, Status};
use tokio::task::JoinSet;

use crate::connection::ClusterArgs;
use crate::exit;
use crate::output::{print, print_stderr};

/// Timeout for one request to one node.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Create a cluster from nodes that started with empty data directories.
///
/// Run this once, for a new cluster. It waits up to --timeout
/// for all initial members, and gives the cluster a random id. It is safe to rerun while any member has data.
///
/// After the loss of all data, use `lockstep restore` instead: a new cluster grants locks that are still
/// held. The command refuses if a member has been restored, if the nodes' `[backup]` prefix has backups or
/// cannot be listed, or if another cluster has dialed a member. To notice that, each member first listens for
/// 5 s. A running cluster that has replaced all its initial members may no longer dial them, and then only its
/// backups reveal it.
///
/// It also refuses if one member has kept the data of a one-node cluster, and the others are empty. To notice
/// that, it needs all initial members in --endpoints.
///
/// Exit codes: 0 initialized, or already initialized; 69 timed out; 70 refused, or empty members leave a
/// cell without a majority; 77 not an admin.
#[derive(Args, Debug)]
pub struct InitArgs {
    /// Create a cluster even if the `[backup]` prefix has backups or cannot be listed. It ignores earlier
    /// holders, and its fencing tokens may be lower.
    #[arg(long)]
    ignore_backups: bool,
    /// Create a cluster even if a node of another cluster has dialed a member. Both then grant locks
    /// independently.
    #[arg(long)]
    ignore_peers: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The settings on which all initial members must agree.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Layout {
    /// Client addresses, by id.
    members: Vec<String>,
    cells: u16,
}

/// A node that responded.
struct Observed {
    state: MemberState,
    node: NodeId,
    /// Zero unless the node is empty.
    nonce: u64,
    layout: Layout,
    /// Whether the node runs a cluster that has never had another member.
    is_alone: bool,
}

impl Observed {
    /// Whether the node waits to create a cluster with other nodes.
    fn expects_several_members(&self) -> bool {
        self.state == MemberState::Empty && self.layout.members.len() > 1
    }
}

pub(crate) async fn run(
    InitArgs { ignore_backups, ignore_peers, mut cluster }: InitArgs,
) -> Result<u8, Error> {
    // A new cluster has no id yet, and an existing one must be noticed whatever its id.
    cluster.expected_id = None;
    let started = Instant::now();
    let deadline = started + cluster.timeout;
    let mut layout = None::<Layout>;
    let mut is_new = false;
    let mut reported = String::new();
    loop {
        let addresses = layout.as_ref().map_or(&cluster.endpoints, |layout| &layout.members).clone();
        // A busy node completes TLS handshakes late, and would miss every attempt of a fixed length.
        let attempt_timeout =
            started.elapsed().min(deadline.saturating_duration_since(Instant::now())).max(ATTEMPT_TIMEOUT);
        let nodes = observe(&cluster.with_timeout(attempt_timeout), &addresses).await?;
        let states = nodes.iter().map(|node| node.as_ref().map_or(MemberState::Unknown, |node| node.state));
        let states: Vec<MemberState> = states.collect();
        let mut step = init_step(&states);
        let alone = nodes.iter().position(|node| node.as_ref().is_ok_and(|node| node.is_alone));
        if let (InitStep::Done(_), Some(alone)) = (step, alone) {
            if nodes.iter().flatten().any(Observed::expects_several_members) {
                return Ok(refuse(&describe_trial(&addresses[alone])));
            }
            // A node that is still starting may expect several members.
            if states.contains(&MemberState::Unknown) {
                step = InitStep::Wait;
            }
        }
        let empty = || (0..states.len()).filter(|index| states[*index] == MemberState::Empty);
        let first = nodes.iter().flatten().next();
        let (id, targets): (ClusterId, Vec<usize>) = match (step, &layout, first) {
            (InitStep::Conflict, ..) => return Ok(refuse("the nodes belong to different clusters")),
            (InitStep::Restoring, ..) => {
                let restored = states.iter().position(|state| *state == MemberState::Restored);
                return Ok(refuse(&format!(
                    "{} was restored from a backup; if `lockstep restore` is no longer running, \
                     run it again on the same host",
                    addresses[restored.expect("a member is restored")]
                )));
            }
            (InitStep::Done(id), Some(layout), _) if is_new => {
                cluster.id = id;
                cluster.is_patient = true;
                for cell in (0..layout.cells).map(CellId) {
                    cluster.timeout = deadline.saturating_duration_since(Instant::now()).max(ATTEMPT_TIMEOUT);
                    await_leader(&cluster, cell).await?;
                }
                print(&format!("initialized cluster {id}"));
                return Ok(0);
            }
            (InitStep::Done(id), ..) => {
                let lost = lost_cells(&cluster, addresses.clone()).await;
                if !lost.is_empty() {
                    return Ok(refuse(&format!(
                        "cluster {id} exists, but members with empty data directories leave {} without a \
                         majority; check their mounts. {LOST_GROUP_ADVICE}",
                        format_cells(&lost)
                    )));
                }
                print(&format!("cluster {id} is already initialized; nothing to do"));
                if alone.is_some() {
                    print_stderr(
                        "the cluster has only one node; if `cluster.members` lists more, run this command with \
                         all of them in --endpoints",
                    );
                }
                for address in empty().map(|index| &addresses[index]) {
                    print_stderr(&format!("{address} has no data; its log says how to proceed"));
                }
                return Ok(0);
            }
            (_, None, Some(first)) if alone.is_none() => {
                layout = Some(first.layout.clone());
                continue;
            }
            (InitStep::Create, Some(_), _) => (random_cluster()?, vec![0]),
            (InitStep::Extend(id), Some(_), _) => (id, empty().collect()),
            (InitStep::Wait, ..) | (_, None, _) => (ClusterId::default(), Vec::new()),
        };
        if let Some(layout) = layout.as_ref().filter(|_| step != InitStep::Wait) {
            let differs = |(id, node): &(u16, &Observed)| node.node.0 != *id || node.layout != *layout;
            if let Some((id, _)) = (1..).zip(nodes.iter().flatten()).find(differs) {
                return Ok(refuse(&format!(
                    "{} has another name, `members` or `cells` than expected; give all nodes the \
                     same `[cluster]` table",
                    addresses[usize::from(id) - 1]
                )));
            }
            is_new = true;
        }
        let describe =
            |index: usize, error: &Error| format!("{}: {}", addresses[index], status::error_cause(error));
        let is_formatting =
            |error: &&Error| matches!(error, Error::Rejected { status: Status::Conflict, .. });
        let errors = nodes.iter().enumerate().filter_map(|(index, node)| {
            Some(describe(index, node.as_ref().err().filter(|error| !is_formatting(error))?))
        });
        let mut errors: Vec<String> = errors.collect();
        for index in targets {
            let Ok(Observed { node, nonce, layout: Layout { cells, .. }, .. }) = nodes[index] else {
                continue;
            };
            let assignment = Assignment {
                hosted: CellSet::all(cells),
                nonce,
                cluster: id,
                node,
                contacts: Rows::Slice(&[]),
                ignores_backups: ignore_backups,
                ignores_peers: ignore_peers,
            };
            match provision(&addresses[index], Some(assignment), attempt_timeout, &cluster.credentials).await
            {
                // The node is already formatting, or has restarted.
                Ok(_) | Err(Error::Rejected { status: Status::Conflict, .. }) => {}
                Err(Error::Rejected { status: Status::Invalid, detail, .. }) => {
                    return Ok(refuse(&format!("{}: {detail}", addresses[index])));
                }
                Err(Error::Rejected { status: Status::Overloaded, detail, .. }) => {
                    errors.push(format!("{}: {detail}", addresses[index]));
                }
                Err(error) => errors.push(describe(index, &error)),
            }
        }
        let reason = errors.join("; ");
        if Instant::now() >= deadline {
            let reason =
                if errors.is_empty() { "the nodes have not bootstrapped; check their logs" } else { &reason };
            print_stderr(&format!("timed out; rerun the command to resume: {reason}"));
            return Ok(exit::NO_CLUSTER);
        }
        if !errors.is_empty() && reason != reported {
            print_stderr(&format!("waiting for all initial members: {reason}"));
            reported = reason;
        }
        tokio::time::sleep(status::RETRY_INTERVAL).await;
    }
}

/// Returns the cells that are known to lack a majority because members are empty.
async fn lost_cells(cluster: &Cluster, endpoints: Vec<String>) -> Vec<CellId> {
    let mut cluster = cluster.with_timeout(ATTEMPT_TIMEOUT);
    cluster.endpoints = endpoints;
    let cells = cluster.discover(None).await.unwrap_or_default();
    let check = |cell| {
        let cluster = cluster.clone();
        async move { has_lost_majority(&status::query(&cluster, cell).await).then_some(cell) }
    };
    query_cells(&cells, check).await.into_iter().flatten().collect()
}

fn describe_trial(address: &str) -> String {
    format!(
        "{address} has the data of a one-node cluster, as after a trial, and so ignores `cluster.members`. To \
         keep that cluster, add each other node with `lockstep members add`, and promote it; see \"Add a node\" \
         in docs/ops/membership.md. Only if no application has used it, stop all nodes, empty that node's data \
         directory, start them, and run `lockstep init` again"
    )
}

fn refuse(reason: &str) -> u8 {
    print_stderr(&format!("cannot initialize the cluster: {reason}"));
    exit::FAILED
}

fn random_cluster() -> Result<ClusterId, Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| Error::Stopped { operation: format!("reading random bytes ({error})") })?;
    Ok(ClusterId(bytes))
}

/// Unlike [`status::wait_for_leader`], this also waits for the cell to bootstrap.
async fn await_leader(cluster: &Cluster, cell: CellId) -> Result<(), Error> {
    let deadline = Instant::now() + cluster.timeout;
    loop {
        match status::find_leader(cluster, cell).await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(status::RETRY_INTERVAL).await,
            result => return result.map(drop),
        }
    }
}

/// Queries each address, the empty nodes first. Fails only if a node rejects the credentials.
async fn observe(cluster: &Cluster, addresses: &[String]) -> Result<Vec<Result<Observed, Error>>, Error> {
    let mut queries = JoinSet::new();
    for (index, address) in addresses.iter().cloned().enumerate() {
        let (credentials, timeout) = (cluster.credentials.clone(), cluster.timeout);
        queries.spawn(async move { (index, provision(&address, None, timeout, &credentials).await) });
    }
    let mut replies = queries.join_all().await;
    replies.sort_by_key(|(index, _)| *index);
    let mut nodes = Vec::new();
    for (index, reply) in replies {
        let node = match reply {
            Ok(Some(EmptyNodeInfo { nonce, node, cells, members, .. })) => {
                let layout = Layout { members, cells };
                Ok(Observed { state: MemberState::Empty, node, nonce, layout, is_alone: false })
            }
            Ok(None) => observe_formatted(cluster, &addresses[index]).await,
            Err(error) => Err(error),
        };
        if let Err(error @ Error::Rejected { status: Status::Denied | Status::Unauthenticated, .. }) = node {
            return Err(error);
        }
        nodes.push(node);
    }
    Ok(nodes)
}

async fn observe_formatted(cluster: &Cluster, address: &str) -> Result<Observed, Error> {
    let credentials = &cluster.credentials;
    let info = match members_of(address, ClusterId::default(), CellId(0), cluster.timeout, credentials).await
    {
        // Only a bootstrapped cluster has nodes that lack a cell.
        Err(Error::NotHosted { node: info, .. }) => {
            let state = MemberState::Bootstrapped(info.cluster);
            let layout = Layout { members: info.members, cells: info.cells };
            return Ok(Observed { state, node: info.node, nonce: 0, layout, is_alone: false });
        }
        result => result?,
    };
    let status = status_of(address, info.cluster, CellId(0), cluster.timeout, credentials).await?;
    let state = match status.role {
        ReplicaRole::Bootstrapping if status.lineage.epoch > Epoch(0) => MemberState::Restored,
        ReplicaRole::Bootstrapping => MemberState::Formatted(info.cluster),
        _ => MemberState::Bootstrapped(info.cluster),
    };
    // Ids are never reused, so any replacement, addition or move has raised the highest one.
    let is_alone =
        matches!(state, MemberState::Bootstrapped(_)) && info.node == NodeId(1) && info.node_max == info.node;
    let members = info.members.into_iter().map(|member| member.client_address).collect();
    let layout = Layout { members, cells: info.cells };
    Ok(Observed { state, node: info.node, nonce: 0, layout, is_alone })
}
