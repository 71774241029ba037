//! A node that is about to be added to cells. It waits with an empty data directory and is formatted here,
//! unless an interrupted command has already done that.

use std::net::SocketAddr;
use std::time::Instant;

use clap::Args;
use lockstep_client::Error;
use lockstep_client::admin::{MembersInfo, NodeInfo, members_of, provision, status_of};
use lockstep_core::MemberInfo;
use lockstep_core::planner::next_id;
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::status;
use lockstep_inspect::text::pluralize;
use lockstep_wire::provision::{Assignment, Contact};
use lockstep_wire::{CellId, CellSet, ClusterId, Incarnation, NodeId, Rows, Status};

use super::Failure;
use super::disposal::{Subject, WIPE};
use super::survey::{Survey, contacts};
use super::validate::join_error;
use super::view::{CellView, Located};
use crate::cluster::init::ATTEMPT_TIMEOUT;
use crate::output::print_stderr;

/// What a node said about itself.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    /// The address on the command line.
    pub(crate) endpoint: String,
    /// For an empty node, 0 until [`assign_ids`] has chosen it.
    pub(crate) node: NodeId,
    /// Zero for an empty node.
    pub(crate) incarnation: Incarnation,
    pub(crate) peer_address: String,
    pub(crate) client_address: String,
    pub(crate) state: State,
}

#[derive(Clone, Debug)]
pub(crate) enum State {
    Empty { nonce: u64 },
    Formatted(Box<MembersInfo>),
}

/// Whether to check the client address that a new node advertises.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct AddressCheck {
    /// Do not check that a new node answers at the client address that it advertises. If that address is
    /// wrong, clients can lose their locks.
    #[arg(long)]
    skip_address_check: bool,
}

impl AddressCheck {
    /// Checks that `target` itself answers at the address to which the cluster will send its clients.
    pub(crate) async fn run(self, cluster: &Cluster, survey: &Survey, target: &Target) -> Result<(), String> {
        let Target { endpoint, client_address, .. } = target;
        if self.skip_address_check {
            return Ok(());
        }
        target.check_loopback(survey)?;
        if endpoint == client_address {
            return Ok(());
        }
        let mut alternative = "";
        let problem = match Target::query(cluster, client_address, Instant::now() + cluster.timeout).await {
            Ok(other) if other.is_same_node(target) => return Ok(()),
            Ok(_) | Err(Failure::Refused(_)) => "another node answers there".to_owned(),
            Err(Failure::Error(Error::Unavailable { last_error, .. })) => {
                alternative = ". If clients can reach that address and only this host cannot, \
                    pass --skip-address-check";
                format!("does not answer there ({last_error})")
            }
            Err(Failure::Error(error)) => format!("clients cannot use it ({error})"),
        };
        Err(format!(
            "{endpoint} advertises the client address {client_address}, but {problem}. Correct the node's \
             client address or its certificate, and restart it{alternative}"
        ))
    }

    /// Returns the option to repeat in a suggested command, with a leading space.
    pub(crate) fn as_option(self) -> &'static str {
        if self.skip_address_check { " --skip-address-check" } else { "" }
    }
}

impl Target {
    /// Queries a node, and waits until `deadline` if it is formatting or starting.
    ///
    /// Fails if it is unreachable, does not fit the cluster, or has retired all its cells.
    pub(crate) async fn query(
        cluster: &Cluster,
        endpoint: &str,
        deadline: Instant,
    ) -> Result<Target, Failure> {
        loop {
            match Target::query_once(cluster, endpoint).await {
                Err(Failure::Error(
                    Error::Unavailable { .. } | Error::Rejected { status: Status::Conflict, .. },
                )) if Instant::now() < deadline => tokio::time::sleep(status::RETRY_INTERVAL).await,
                Err(Failure::Error(Error::Unavailable { last_error, .. })) => {
                    let operation = format!("the new node {endpoint} is unreachable");
                    return Err(Error::Unavailable { operation, last_error }.into());
                }
                result => return result,
            }
        }
    }

    async fn query_once(cluster: &Cluster, endpoint: &str) -> Result<Target, Failure> {
        let timeout = ATTEMPT_TIMEOUT.min(cluster.timeout);
        let credentials = &cluster.credentials;
        if let Some(empty) = provision(endpoint, None, timeout, credentials).await? {
            if empty.cells != cluster.cells {
                return Err(Failure::Refused(format!(
                    "{endpoint} is configured for another cell count; set `cells = {}` in its `[cluster]` \
                     table and restart it",
                    cluster.cells
                )));
            }
            return Ok(Target {
                endpoint: endpoint.to_owned(),
                node: NodeId(0),
                incarnation: Incarnation([0; 16]),
                peer_address: empty.peer_address,
                client_address: empty.client_address,
                state: State::Empty { nonce: empty.nonce },
            });
        }
        // Accept any cluster id, in order to explain a mismatch.
        let query = |cell| members_of(endpoint, ClusterId::default(), cell, timeout, credentials);
        let info = match query(CellId(0)).await {
            Err(Error::NotHosted { node, .. }) => query(first_cell(cluster, endpoint, &node)?).await?,
            result => result?,
        };
        first_cell(cluster, endpoint, &info.clone().into())?;
        Ok(Target {
            endpoint: endpoint.to_owned(),
            node: info.node,
            incarnation: info.incarnation,
            peer_address: info.peer_address.clone(),
            client_address: info.client_address.clone(),
            state: State::Formatted(Box::new(info)),
        })
    }

    /// Returns the node's cells, or `None` if it is empty.
    pub(crate) fn hosted(&self) -> Option<CellSet> {
        match &self.state {
            State::Empty { .. } => None,
            State::Formatted(info) => Some(info.hosted),
        }
    }

    /// Rejects a loopback address in a cluster that has other addresses. It answers only on the node's own host.
    fn check_loopback(&self, survey: &Survey) -> Result<(), String> {
        let Target { endpoint, client_address, .. } = self;
        let mut members = survey.views().flat_map(|view| &view.members.members);
        let is_local = members.all(|member| is_loopback(&member.client_address));
        if is_local || !is_loopback(client_address) {
            return Ok(());
        }
        Err(format!(
            "{endpoint} advertises the client address {client_address}, which other hosts cannot reach. \
             Correct the node's client address, and restart it. If all clients run on its host, \
             pass --skip-address-check"
        ))
    }

    fn is_same_node(&self, other: &Target) -> bool {
        match (&self.state, &other.state) {
            (State::Empty { nonce }, State::Empty { nonce: other }) => nonce == other,
            _ => self.node == other.node && self.incarnation == other.incarnation,
        }
    }

    pub(crate) fn has_address(&self, address: &str) -> bool {
        address == self.peer_address || address == self.client_address
    }

    pub(super) fn to_member(&self, is_voter: bool) -> MemberInfo {
        MemberInfo {
            is_voter,
            replaces: NodeId(0),
            node: self.node,
            incarnation: self.incarnation,
            peer_address: self.peer_address.clone(),
            client_address: self.client_address.clone(),
        }
    }

    /// Whether a cell lists this node.
    pub(crate) fn is_member(&self, survey: &Survey) -> bool {
        survey.views().filter_map(|view| view.member(self.node)).any(|it| it.incarnation == self.incarnation)
    }

    /// Returns the advice for a formatted node that cannot join as it is.
    pub(crate) fn reuse_advice(&self, survey: &Survey) -> String {
        let subject = Subject {
            node: self.node,
            incarnation: Some(self.incarnation),
            address: self.client_address.clone(),
        };
        match subject.usage(survey).reason_to_keep() {
            Some(reason) => format!("pass an empty node instead: {reason}"),
            None => WIPE.to_owned(),
        }
    }

    /// Checks that no member of a cell other than `own` has the node's address or id.
    pub(crate) fn check_unused(&self, survey: &Survey, own: CellSet) -> Result<(), String> {
        let Target { endpoint, node, .. } = self;
        for Located { cell, addresses, view } in survey.cells.iter().filter(|it| !own.contains(it.cell)) {
            if addresses.contains(&self.client_address) {
                return Err(format!(
                    "{endpoint} is in use: a member of cell {cell} has that address. If its data is lost, \
                     run `lockstep members replace {} {endpoint}`",
                    self.client_address
                ));
            }
            if let Some(other) = view.iter().find_map(|view| view.member(*node))
                && !self.is_member(survey)
            {
                return Err(format!(
                    "{endpoint} was formatted as node {node}, which is the id of {}; {}",
                    other.client_address,
                    self.reuse_advice(survey)
                ));
            }
        }
        Ok(())
    }

    /// Checks that the node's replicas come from the same bootstrap as their cells. A node that has outlived
    /// a restore has the right cluster id, and its own leaders would pass for the cells'.
    pub(crate) async fn check_lineage(&self, cluster: &Cluster, survey: &Survey) -> Result<(), Failure> {
        let endpoint = &self.endpoint;
        let hosted = self.hosted().unwrap_or_default();
        for CellView { cell, lineage, .. } in survey.views().filter(|view| hosted.contains(view.cell)) {
            let own =
                status_of(endpoint, cluster.id, *cell, cluster.timeout, &cluster.credentials).await?.lineage;
            if own.is_bootstrapped() && lineage.is_bootstrapped() && own.bootstrap_id != lineage.bootstrap_id
            {
                return Err(Failure::Refused(format!(
                    "{endpoint} has another history of cell {cell}: it is in epoch {}, and the endpoints are \
                     in epoch {}. The nodes with the lower epoch have outlived a restore, \
                     and may grant the same locks. Stop them, and move their data directories elsewhere",
                    own.epoch, lineage.epoch
                )));
            }
        }
        Ok(())
    }

    /// Checks that a formatted node is ready to join `cells`, which it must host.
    pub(crate) async fn check(&self, cluster: &Cluster, cells: &[CellView]) -> Result<(), Failure> {
        let State::Formatted(info) = &self.state else { return Ok(()) };
        let is_voter = cells.iter().any(|view| view.is_voter(self.node));
        for view in cells {
            let own = status_of(&self.endpoint, cluster.id, view.cell, cluster.timeout, &cluster.credentials)
                .await?;
            if let Some(reason) = join_error(&view.members, info, own.role) {
                return Err(Failure::Refused(reason));
            }
            // Each promotion checks this again, but by then a move may be too far along to be aborted. Once
            // the node votes anywhere, the remaining steps may be what ends an outage.
            if !is_voter && (own.is_low_on_space || own.is_disk_full) {
                return Err(Failure::Refused(format!("node {} is out of disk space; free some", self.node)));
            }
            if own.access_checksum != view.access_checksum {
                return Err(Failure::Refused(format!(
                    "node {} has other `admins` or another deny-list than node {}; copy `admins` and \
                     `tls.deny_list` into its configuration, and restart it",
                    self.node, view.members.node
                )));
            }
        }
        Ok(())
    }
}

/// Whether `HOST:PORT` means the caller's own host, wherever it is resolved.
fn is_loopback(address: &str) -> bool {
    let is_own = |it: SocketAddr| it.ip().to_canonical().is_loopback() || it.ip().is_unspecified();
    address.to_ascii_lowercase().starts_with("localhost:") || address.parse().is_ok_and(is_own)
}

/// Returns a cell that a formatted node hosts, or why the node cannot join the cluster.
pub(super) fn first_cell(cluster: &Cluster, endpoint: &str, info: &NodeInfo) -> Result<CellId, String> {
    let node = format!("node {} at {endpoint}", info.node);
    if info.cluster != cluster.id {
        return Err(format!(
            "{node} is part of cluster {}, not {}; check the address, or pass an empty node instead",
            info.cluster, cluster.id
        ));
    }
    if info.cells != cluster.cells {
        return Err(format!(
            "{node} was formatted with {}, but the cluster has {}; pass an empty node instead",
            pluralize(info.cells, "cell"),
            pluralize(cluster.cells, "cell")
        ));
    }
    let retired = || format!("{node} was removed from all its cells; to reuse it, {WIPE}");
    info.hosted.iter().next().ok_or_else(retired)
}

/// Gives the empty nodes ids whose home is in `joined`, above those of `cells` and of the other targets.
pub(crate) fn assign_ids(
    cluster: &Cluster,
    targets: &mut [Target],
    cells: &[CellView],
    joined: CellSet,
) -> Result<(), String> {
    let used = cells.iter().map(|view| view.members.node_max);
    let mut highest = used.chain(targets.iter().map(|target| target.node)).max().unwrap_or_default();
    for target in targets.iter_mut().filter(|target| target.hosted().is_none()) {
        highest = next_id(highest, joined, cluster.cells).ok_or("these cells have run out of node ids")?;
        target.node = highest;
    }
    Ok(())
}

/// Formats the empty nodes to host `cells`, waits until `deadline` for them to start, and checks them.
pub(crate) async fn format_empty(
    cluster: &Cluster,
    targets: &mut [Target],
    cells: &[CellView],
    deadline: Instant,
) -> Result<(), Failure> {
    let hosted: CellSet = cells.iter().map(|view| view.cell).collect();
    let is_taken = |address: &str| targets.iter().any(|target| target.has_address(address));
    let contacts = contacts(cells.iter().map(|view| &view.members), is_taken);
    let contacts = contacts.iter().map(|member| Contact {
        node: member.node,
        peer_address: &member.peer_address,
        client_address: &member.client_address,
    });
    let contacts: Vec<Contact<'_>> = contacts.collect();
    for Target { endpoint, node, state, .. } in &*targets {
        let State::Empty { nonce } = *state else { continue };
        let assignment = Assignment {
            nonce,
            cluster: cluster.id,
            node: *node,
            hosted,
            contacts: Rows::Slice(&contacts),
            ignores_backups: false,
            ignores_peers: false,
        };
        provision(endpoint, Some(assignment), cluster.timeout, &cluster.credentials).await?;
        print_stderr(&format!("formatting {endpoint} as node {node}"));
    }
    for target in targets.iter_mut().filter(|target| target.hosted().is_none()) {
        let started = Target::query(cluster, &target.endpoint, deadline).await?;
        if started.node != target.node || started.hosted() != Some(hosted) {
            let Target { endpoint, node, .. } = target;
            return Err(Failure::Refused(format!("{endpoint} did not start as node {node}; check its log")));
        }
        started.check(cluster, cells).await?;
        *target = started;
    }
    Ok(())
}
