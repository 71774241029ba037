//! `lockstep cells`: lists the node groups, and moves cells between them (`docs/design/groups.md`).

mod mover;
mod show;
#[cfg(test)]
mod tests;
mod validate;

use clap::{Args, Subcommand};
use lockstep_client::Error;
use lockstep_wire::NodeId;

use crate::connection::ClusterArgs;

/// List node groups and their cells, or move cells to new nodes.
///
/// Exit codes: 0 done; 69 a node or a cell's leader is unreachable; 70 refused or incomplete; 77 not an
/// admin.
#[derive(Args, Debug)]
pub struct CellsArgs {
    /// Print JSON (64-bit integers as strings).
    #[arg(long, global = true)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    Move(mover::MoveArgs),
}

pub(crate) async fn run(CellsArgs { json, mut cluster, action }: CellsArgs) -> Result<u8, Error> {
    match action {
        None => show::run(&mut cluster, json).await,
        Some(Action::Move(options)) => mover::run(&mut cluster, &options, json).await,
    }
}

/// Formats node ids: `node 4`, `nodes 4, 5 and 6`.
fn format_nodes(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let mut ids: Vec<String> = nodes.into_iter().map(|node| node.to_string()).collect();
    let last = ids.pop().unwrap_or_default();
    if ids.is_empty() { format!("node {last}") } else { format!("nodes {} and {last}", ids.join(", ")) }
}
