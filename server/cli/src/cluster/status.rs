//! `lockstep status`. Exit code 0 means that every cell has a leader that commits entries.

use clap::Args;
use lockstep_client::Error;
use lockstep_inspect::cluster::query_cells;
use lockstep_inspect::status::report::{as_json, describe, describe_backends, describe_shards};
use lockstep_inspect::status::{leader, nodes, query_with_retry};
use serde_json::{Value, json};

use crate::connection::ClusterArgs;
use crate::exit;
use crate::output::print;

/// Show cell status, unhealthy members, and each node's version and disk latency.
#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Show only this cell, with all its members (default: all cells).
    #[arg(long, value_name = "ID")]
    cell: Option<u16>,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn run(mut args: StatusArgs) -> Result<u8, Error> {
    let cells = args.cluster.discover(args.cell).await?;
    let is_brief = cells.len() > 1;
    let query = |cell| {
        let cluster = args.cluster.clone();
        async move { (cell, query_with_retry(&cluster, cell).await) }
    };
    let all = query_cells(&cells, query).await;
    let answers = args.cluster.answers();
    if args.json {
        let cells: Vec<Value> = all.iter().map(|(cell, members)| as_json(*cell, members, &answers)).collect();
        print(&json!({ "cluster": args.cluster.id.to_string(), "cells": cells }).to_string());
    } else {
        let texts = all.iter().map(|(cell, members)| describe(*cell, members, &answers, is_brief));
        let statuses = all.iter().flat_map(|(_, members)| members.values().flatten());
        print(
            &texts
                .chain([nodes::describe(&all), describe_shards(statuses.clone())])
                .chain(describe_backends(statuses))
                .collect::<String>(),
        );
    }
    let are_all_committing =
        all.iter().all(|(_, members)| leader(members).is_some_and(|leader| !leader.is_commit_stalled));
    Ok(if are_all_committing { 0 } else { exit::NO_CLUSTER })
}
