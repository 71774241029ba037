//! `lockstep format --join`: formats a new node with the settings of a running cluster.
//!
//! Nothing is written until the cluster has replied and its settings match the flags. The node is added
//! later, with `lockstep members` or `lockstep cells move`.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use lockstep_cli::{Survey, contacts, exit, print, print_stderr};
use lockstep_client::Error;
use lockstep_client::core::MembersInfo;
use lockstep_inspect::cluster::Cluster;
use lockstep_node::NodeAddress;
use lockstep_node::format::{FormatOptions, Sizing};
use lockstep_wire::{CellSet, ClusterId, NodeId};

use super::{FormatArgs, prepare, security};

/// Timeout for finding the cell leaders.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Addresses of the joining node.
pub(super) struct NewNode<'a> {
    pub(super) client: &'a str,
    pub(super) peer: &'a str,
    /// The configuration file to write.
    pub(super) config: &'a Path,
}

/// Settings given on the command line, which must match the cluster.
#[derive(Clone, Copy, Debug, Default)]
struct Requested {
    cluster: Option<ClusterId>,
    node: Option<u16>,
    cells: Option<u16>,
}

pub(super) async fn run(arguments: &FormatArgs, new_node: &NewNode<'_>) -> Result<u8, Error> {
    let fail = |reason: &str| {
        print_stderr(&format!("{reason}; nothing was formatted"));
        Ok(exit::FAILED)
    };
    let NewNode { client, peer, config } = new_node;
    let file = config.display();
    if client == peer {
        return fail("--client and --peer must be different addresses");
    }
    if *config == Path::new("-") {
        return fail("--config must name a file, not standard output");
    }
    if config.exists() {
        return fail(&format!("{file} already exists; remove it or choose another --config path"));
    }
    if !config.parent().is_some_and(|parent| parent == Path::new("") || parent.is_dir()) {
        return fail(&format!("{file}: parent directory does not exist"));
    }
    // The node may be started from a different working directory.
    let data = match std::path::absolute(&arguments.data) {
        Ok(data) => data,
        Err(error) => return fail(&format!("{}: {error}", arguments.data.display())),
    };
    let Some(data) = data.to_str() else {
        return fail("the data directory path must be valid UTF-8");
    };
    let security =
        match security::settings(arguments.credentials.tls.as_ref(), arguments.insecure, [client, peer]) {
            Ok(security) => security,
            Err(error) => return fail(&format!("{error:#}")),
        };
    let mut cluster = Cluster::new(arguments.join.clone(), TIMEOUT, arguments.credentials.clone());
    cluster
        .discover_unique(arguments.host_cells.and_then(|cells| cells.iter().last()).map(|cell| cell.0))
        .await?;
    let mut survey = Survey::take(&cluster).await;
    let Some(hosted) = arguments.host_cells.or_else(|| survey.only_group()) else {
        return fail("the cluster has several groups; pass --host-cells with cells from `lockstep cells`");
    };
    let cells = survey.memberships(&cluster, hosted).await?;
    let FormatArgs { cluster: id, node, cells: cell_count, .. } = arguments;
    let requested = Requested { cluster: *id, node: *node, cells: *cell_count };
    let plan = match plan(&cells[0], survey.node_max(), hosted, requested, arguments.sizing()) {
        Ok(plan) => plan,
        Err(reason) => return fail(&reason),
    };
    if let Err(error) = prepare(Path::new(data), &plan) {
        return fail(&error.to_string());
    }
    let text = configuration(data, plan.node, new_node, &others(&cells, new_node), &security);
    let written = OpenOptions::new().write(true).create_new(true).open(config);
    if let Err(error) = written.and_then(|mut file| file.write_all(text.as_bytes())) {
        print_stderr(&format!(
            "cannot write {file} ({error}); the directory was formatted, so save this configuration \
             manually:"
        ));
        print(&text);
        return Ok(exit::FAILED);
    }
    print(&format!(
        "wrote {file}; copy `admins`, tls.deny_list and any other settings from an existing node\n{}",
        next_steps(&arguments.join, new_node, &plan)
    ));
    Ok(0)
}

/// Derives the format parameters from one cell and the `highest` node id of all, or describes the conflicting flag.
fn plan(
    first: &MembersInfo,
    highest: NodeId,
    hosted: CellSet,
    requested: Requested,
    sizing: Sizing,
) -> Result<FormatOptions, String> {
    // Node ids are never reused within a cluster.
    let next = highest.0.checked_add(1).ok_or("the cluster has run out of node ids")?;
    if let Some(cluster) = requested.cluster.filter(|cluster| *cluster != first.cluster) {
        return Err(format!("--cluster {cluster}: the cluster id is {}; omit this option", first.cluster));
    }
    if let Some(cells) = requested.cells.filter(|cells| *cells != first.cells) {
        return Err(format!("--cells {cells}: the cluster has {}; omit this option", first.cells));
    }
    let node = requested.node.unwrap_or(next);
    // Higher ids are allowed so that several nodes can be prepared at once.
    if node < next {
        return Err(format!("--node {node}: id already used, the next free id is {next}; omit this option"));
    }
    Ok(FormatOptions { cluster: first.cluster, node: NodeId(node), cells: first.cells, hosted, sizing })
}

/// Returns the peers to list in the configuration. A member whose address the new node reuses is assumed
/// dead.
fn others(cells: &[MembersInfo], new_node: &NewNode<'_>) -> Vec<NodeAddress> {
    let members = contacts(cells.iter(), |address| address == new_node.client || address == new_node.peer);
    let addresses = members.into_iter().map(|member| NodeAddress {
        node: member.node,
        client: member.client_address.clone(),
        peer: member.peer_address.clone(),
    });
    addresses.collect()
}

/// Renders the new node's configuration file.
fn configuration(
    data: &str,
    node: NodeId,
    new_node: &NewNode<'_>,
    others: &[NodeAddress],
    security: &str,
) -> String {
    let quoted = |text: &str| toml::Value::from(text).to_string();
    let mut text = format!("data = {}\nnode = {node}\njoin = true\n{security}", quoted(data));
    let own = NodeAddress { node, client: new_node.client.to_owned(), peer: new_node.peer.to_owned() };
    for NodeAddress { node: id, client, peer } in others.iter().chain([&own]) {
        text += &format!("\n[[nodes]]\nid = {id}\nclient = {}\npeer = {}\n", quoted(client), quoted(peer));
    }
    text
}

fn next_steps(endpoints: &[String], new_node: &NewNode<'_>, plan: &FormatOptions) -> String {
    let (config, client, endpoints) = (new_node.config.display(), new_node.client, endpoints.join(","));
    format!(
        "Start the node:\n  lockstep serve --config {config}\n\
         Then replace node OLD_ID with it:\n  lockstep members --endpoints {endpoints} replace OLD_ID \
         {client}\n\
         Or add it as an additional member:\n  lockstep members --endpoints {endpoints} add {client}\n\
         Or format more nodes, from --node {} upwards, and move the cells to them:\n  lockstep cells \
         --endpoints {endpoints} move {} --to {client},OTHER_NODES",
        u32::from(plan.node.0) + 1,
        plan.hosted
    )
}

#[cfg(test)]
mod tests {
    use crate::config;
    use lockstep_client::core::MemberDetailInfo;
    use lockstep_wire::limit::MEMBERS_MAX;
    use lockstep_wire::{FeatureLevel, Levels};
    use lockstep_wire::{Incarnation, LogIndex};

    use super::*;

    fn member(node: u16) -> MemberDetailInfo {
        MemberDetailInfo {
            levels: None,
            node: NodeId(node),
            incarnation: Incarnation([7; 16]),
            is_voter: true,
            replaces: NodeId(0),
            peer_address: format!("10.0.0.{node}:7500"),
            client_address: format!("10.0.0.{node}:7400"),
            is_reachable: true,
            matched: LogIndex(90),
        }
    }

    fn cell() -> MembersInfo {
        MembersInfo {
            hosted: CellSet::all(2),
            level: FeatureLevel::FIRST,
            levels: Levels::RELEASED,
            cluster: ClusterId([1; 16]),
            node: NodeId(1),
            incarnation: Incarnation([7; 16]),
            peer_address: "10.0.0.1:7500".to_owned(),
            client_address: "10.0.0.1:7400".to_owned(),
            cells: 2,
            leader: NodeId(1),
            leader_address: String::new(),
            last: LogIndex(90),
            is_changing: false,
            node_max: NodeId(3),
            members: (1..=3).map(member).collect(),
        }
    }

    fn addresses(at: u16) -> (String, String) {
        (format!("10.0.0.{at}:7400"), format!("10.0.0.{at}:7500"))
    }

    #[test]
    fn new_node_inherits_cluster_settings() {
        let plan_for = |requested| plan(&cell(), NodeId(5), CellSet::all(2), requested, Sizing::default());
        let expected = FormatOptions {
            cluster: ClusterId([1; 16]),
            node: NodeId(6),
            cells: 2,
            sizing: Sizing::default(),
            hosted: CellSet::all(2),
        };
        assert_eq!(plan_for(Requested::default()), Ok(expected.clone()), "above the ids of every cell");
        let cluster = Some(expected.cluster);
        assert_eq!(plan_for(Requested { cluster, node: Some(6), cells: Some(2) }), Ok(expected));
        for (requested, option) in [
            (Requested { cluster: Some(ClusterId([2; 16])), ..Requested::default() }, "--cluster"),
            (Requested { node: Some(5), ..Requested::default() }, "the next free id is 6"),
            (Requested { cells: Some(8), ..Requested::default() }, "--cells 8: the cluster has 2"),
        ] {
            let reason = plan_for(requested).expect_err(option);
            assert!(reason.contains(option), "{reason}");
        }
        let skipping = plan_for(Requested { node: Some(7), ..Requested::default() });
        assert_eq!(skipping.map(|plan| plan.node), Ok(NodeId(7)), "node 6 may be joining concurrently");
        assert!(
            plan(&cell(), NodeId(u16::MAX), CellSet::all(2), Requested::default(), Sizing::default())
                .is_err()
        );
    }

    #[test]
    fn generated_config_loads_with_any_directory_name() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("node.toml");
        let (client, peer) = addresses(4);
        let new_node = NewNode { client: &client, peer: &peer, config: &file };
        let data = "/var/lib/a \"b\" \\c";
        std::fs::write(&file, configuration(data, NodeId(4), &new_node, &others(&[cell()], &new_node), ""))
            .unwrap();
        let loaded = config::load(&file, None).expect("configuration is valid");
        assert!(loaded.node.is_joining);
        assert_eq!((loaded.node.node, loaded.node.data.as_path()), (NodeId(4), Path::new(data)));
        assert_eq!([loaded.client.to_string(), loaded.peer.to_string()], [client.clone(), peer.clone()]);
        assert_eq!(loaded.node.nodes.len(), 4);
    }

    #[test]
    fn member_with_reused_address_is_omitted() {
        let (client, peer) = addresses(3);
        let new_node = NewNode { client: &client, peer: &peer, config: Path::new("node.toml") };
        let ids: Vec<u16> = others(&[cell()], &new_node).iter().map(|other| other.node.0).collect();
        assert_eq!(ids, [1, 2]);
        let members = (1..=15).map(member).collect();
        let full = MembersInfo { members, ..cell() };
        let (client, peer) = self::addresses(16);
        let new_node = NewNode { client: &client, peer: &peer, config: Path::new("node.toml") };
        assert_eq!(others(&[full], &new_node).len(), MEMBERS_MAX - 1);
    }
}
