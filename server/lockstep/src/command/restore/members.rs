//! Observes the members of the cluster that is being restored, and sends them its state.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lockstep_cli::{exit, print_stderr};
use lockstep_client::Error;
use lockstep_client::admin::{EmptyNodeInfo, deliver, members_of, provision};
use lockstep_core::provision::delivery::InitialState;
use lockstep_core::provision::restore::Member;
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::status::{RETRY_INTERVAL, error_cause, leader_of, query_until_leader};
use lockstep_wire::provision::{DeliveredSnapshot, Delivery};
use lockstep_wire::{CellId, Epoch, NodeId, Rows, Status};

use super::survivors::{Finding, TIMEOUT, examine};
use super::{ABANDON, fail};
use crate::command::failure::Failure;

/// Includes the time in which the node writes a WAL segment for each shard.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(600);

/// One observation of the members, by their position in `cluster.members`.
#[derive(Default)]
pub(super) struct Members {
    pub(super) states: Vec<Member>,
    /// The address and the condition of each.
    pub(super) descriptions: Vec<String>,
}

impl Members {
    /// Queries the endpoints of `cluster`, which are its members, until all answer, one has other data, or its
    /// timeout ends. `stopped` stands in for the answer of the node `own`.
    ///
    /// Fails if a member rejects the credentials.
    pub(super) async fn wait(
        cluster: &Cluster,
        own: NodeId,
        stopped: Option<&Member>,
    ) -> Result<Members, Failure> {
        let deadline = Instant::now() + cluster.timeout;
        let mut reported = String::new();
        loop {
            let members = Members::observe(cluster, own, stopped).await?;
            let has_other_data = members.states.iter().any(|it| !it.is_ready() && *it != Member::Unknown);
            if has_other_data || !members.states.contains(&Member::Unknown) || Instant::now() >= deadline {
                return Ok(members);
            }
            if reported != members.unready() {
                reported = members.unready();
                print_stderr(&format!("waiting for all members:{reported}"));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn observe(cluster: &Cluster, own: NodeId, stopped: Option<&Member>) -> Result<Members, Failure> {
        // The empty members come first, so that a bootstrap cannot hide between two observations.
        let queries = cluster.endpoints.iter().map(|it| provision(it, None, TIMEOUT, &cluster.credentials));
        let replies = join_all(queries).await;
        let mut members = Members::default();
        for ((node, address), reply) in (1..).map(NodeId).zip(&cluster.endpoints).zip(replies) {
            let observed = match stopped {
                Some(member) if node == own => Ok(Some(member.clone())),
                _ => classify(cluster, node, address, reply).await,
            };
            let condition = match &observed {
                Ok(Some(Member::Empty { .. })) => "is empty and waiting".to_owned(),
                Ok(Some(Member::Local)) => "is the stopped node on this host".to_owned(),
                Ok(Some(Member::Restored(state))) => format!("holds a restore with epoch {}", state.epoch),
                Ok(Some(Member::Running { epoch, .. })) => format!("is running with data of epoch {epoch}"),
                Ok(Some(Member::Foreign(id))) => format!("is running with data of cluster {id}"),
                Ok(Some(Member::Occupied | Member::Unknown)) => "is running with other data".to_owned(),
                Ok(None) => {
                    return fail(format!(
                        "nothing was changed: {address} has another name or `cluster.members` than expected; \
                         give all nodes the same `[cluster]` table, and restart those that are waiting"
                    ));
                }
                Err(error @ Error::Rejected { status: Status::Denied | Status::Unauthenticated, .. }) => {
                    return Err(error.clone().into());
                }
                Err(error) => format!("is not ready: {}", error_cause(error)),
            };
            members.descriptions.push(format!("{address} {condition}"));
            members.states.push(observed.ok().flatten().unwrap_or(Member::Unknown));
        }
        Ok(members)
    }

    /// Describes the members that cannot take part, each on a new line.
    fn unready(&self) -> String {
        let unready = self.states.iter().zip(&self.descriptions).filter(|(state, _)| !state.is_ready());
        unready.map(|(_, description)| format!("\n  {description}")).collect()
    }

    /// Refuses with `advice` unless every member can take part.
    pub(super) fn check_ready(&self, advice: &str) -> Result<(), Failure> {
        if self.states.iter().all(Member::is_ready) {
            return Ok(());
        }
        let message = format!(
            "nothing was changed: every member on another host must be running with an empty data \
             directory, but:{}\n{advice}",
            self.unready()
        );
        let code = if self.states.contains(&Member::Unknown) { exit::NO_CLUSTER } else { exit::FAILED };
        Err(Failure { message, code })
    }

    /// Explains that the member at `position` holds another restore's state.
    pub(super) fn rival(&self, position: usize) -> Failure {
        Failure::new(format!(
            "nothing was changed: {}, whose sources, epoch or grace period differ from this command's. To \
             finish that restore, repeat its command and its choices on the host where it ran. {ABANDON}",
            self.descriptions[position]
        ))
    }
}

/// Returns `None` if the node could take part, but has another id or member list.
async fn classify(
    cluster: &Cluster,
    node: NodeId,
    address: &str,
    reply: Result<Option<EmptyNodeInfo>, Error>,
) -> Result<Option<Member>, Error> {
    if let Some(empty) = reply? {
        let agrees = empty.node == node && empty.members == cluster.endpoints;
        return Ok(agrees.then_some(Member::Empty { nonce: empty.nonce }));
    }
    Ok(match examine(address, cluster, &mut Vec::new()).await? {
        Finding::Waiting(state) if state.epoch > Epoch(0) => {
            let info = members_of(address, cluster.id, CellId(0), TIMEOUT, &cluster.credentials).await?;
            let addresses = info.members.iter().map(|member| &member.client_address);
            (info.node == node && addresses.eq(&cluster.endpoints)).then_some(Member::Restored(state))
        }
        Finding::Serving { epoch, hosts_every_cell, .. } => Some(Member::Running { epoch, hosts_every_cell }),
        Finding::Foreign(id) => Some(Member::Foreign(id)),
        _ => Some(Member::Occupied),
    })
}

/// Sends the state to the process `nonce` at `address`, and returns when that has stored it.
pub(super) async fn send(
    cluster: &Cluster,
    address: &str,
    nonce: u64,
    states: &mut [InitialState],
) -> Result<(), Failure> {
    let mut announced = Vec::new();
    let mut snapshots = Vec::new();
    for InitialState { id, table, .. } in states {
        let mut bytes = Vec::new();
        table.begin_snapshot();
        table.write_snapshot(&mut bytes, usize::MAX);
        announced.push(DeliveredSnapshot { id: *id, bytes: bytes.len() as u64 });
        snapshots.push(bytes);
    }
    let delivery = Delivery { nonce, cluster: cluster.id, snapshots: Rows::Slice(&announced) };
    match deliver(address, delivery, &snapshots, DELIVERY_TIMEOUT, &cluster.credentials).await {
        Ok(Some(_)) => Ok(()),
        Ok(None) => fail(format!("{address} is no longer empty, so another command has filled it")),
        Err(Error::Rejected { status: Status::Invalid | Status::Conflict, detail, .. }) => {
            fail(format!("{address}: {detail}"))
        }
        Err(error) => Err(Failure {
            message: format!("{address}: {}", error_cause(&error)),
            code: exit::exit_code(&error),
        }),
    }
}

/// Waits until every cell has a leader, or the restored policy refuses the command's credentials.
pub(super) async fn await_leaders(cluster: &Cluster) -> Result<(), Failure> {
    let deadline = Instant::now() + cluster.timeout;
    let attempt = cluster.with_timeout(TIMEOUT);
    for cell in (0..cluster.cells).map(CellId) {
        loop {
            let replies = query_until_leader(&attempt, cell).await;
            let Err(error) = leader_of(cell, &replies) else { break };
            let errors = replies.values().filter_map(|reply| reply.as_ref().err());
            let refusals = Vec::from_iter(errors.filter(|error| exit::exit_code(error) == exit::DENIED));
            if let Some(refusal) = refusals.first()
                && refusals.len() == replies.len()
            {
                let message = format!(
                    "every member has the state, but the restored cluster refuses this command: {}. Run \
                     `lockstep health` as one of its admins. If you cannot connect as one, add yourself to \
                     `admins` on its nodes, and restart them (see \"Principals\" in docs/ops/security.md)",
                    error_cause(refusal)
                );
                return Err(Failure { message, code: exit::DENIED });
            }
            if Instant::now() >= deadline {
                let message = format!(
                    "every member has the state, but no leader was found in time: {}. Run `lockstep health`",
                    error_cause(&error)
                );
                return Err(Failure { message, code: exit::NO_CLUSTER });
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
    Ok(())
}
