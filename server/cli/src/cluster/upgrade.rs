//! `lockstep upgrade`: shows and raises the cells' feature levels (`docs/design/upgrades.md`).
//!
//! Every cell is checked before any is raised. Each leader checks its own members again.

use std::collections::BTreeMap;
use std::time::Instant;

use clap::Args;
use lockstep_client::Error;
use lockstep_client::admin::MembersInfo;
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::text::group_by_message;
use lockstep_inspect::{status, table};
use lockstep_wire::{CellId, FeatureLevel, Incarnation, Levels, NodeId};
use serde_json::{Value, json};

use super::members::view::all_memberships;
use crate::connection::ClusterArgs;
use crate::exit::{self, exit_code};
use crate::output::{print, print_stderr};

/// Show or raise the cluster's feature level.
///
/// Restart every node on the new version first. Until the level is raised, the nodes write the old formats
/// and can be rolled back. Without --to, nothing changes.
#[derive(Args, Debug)]
pub struct UpgradeArgs {
    /// Raise every cell to this level. This cannot be undone; if it is interrupted, run it again.
    #[arg(long, value_name = "LEVEL")]
    to: Option<u16>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The levels according to the cells' leaders.
struct Survey {
    cells: BTreeMap<CellId, FeatureLevel>,
    /// Each member's client address, and its levels unless a leader cannot reach it.
    /// Two groups can use the same node id.
    members: BTreeMap<(NodeId, Incarnation), (String, Option<Levels>)>,
}

pub(crate) async fn run(mut args: UpgradeArgs) -> Result<u8, Error> {
    args.cluster.discover_unique(None).await?;
    let mut survey = Survey::take(&args.cluster).await?;
    let mut raised = Vec::new();
    if let Some(target) = args.to.map(FeatureLevel) {
        if let Some(reason) = survey.raise_error(target) {
            print_stderr(&format!("{reason}; nothing was changed"));
            return Ok(exit::FAILED);
        }
        let client = args.cluster.connect().await?;
        for (cell, level) in survey.cells.iter_mut().filter(|(_, level)| **level < target) {
            if let Err(error) = client.raise_level(*cell, target).await {
                print_stderr(&error.to_string());
                if !raised.is_empty() || !matches!(error, Error::Rejected { .. } | Error::Invalid { .. }) {
                    print_stderr(
                        "some cells may have been raised; do not roll back, and run the command again",
                    );
                }
                return Ok(exit_code(&error));
            }
            *level = target;
            raised.push(cell.0);
        }
    }
    print(&if args.json { survey.as_json(&raised).to_string() } else { survey.describe() });
    Ok(0)
}

impl Survey {
    /// Queries the leaders. Retries briefly, because a new leader has not heard from every member yet.
    async fn take(cluster: &Cluster) -> Result<Survey, Error> {
        let deadline = Instant::now() + status::SETTLE_TIME;
        loop {
            let survey = Survey::new(all_memberships(cluster).await?);
            if survey.available().is_some() || Instant::now() >= deadline {
                return Ok(survey);
            }
            tokio::time::sleep(status::RETRY_INTERVAL).await;
        }
    }

    fn new(views: Vec<MembersInfo>) -> Survey {
        let cells = (0..).map(CellId).zip(views.iter().map(|view| view.level)).collect();
        let mut members = BTreeMap::new();
        for (level, member) in views.iter().flat_map(|view| view.members.iter().map(|it| (view.level, it))) {
            // A member that is rejected for its version is unreachable too, but its levels are the cause.
            let levels = member.levels.filter(|levels| member.is_reachable || !levels.contains(level));
            let (_, known) = members
                .entry((member.node, member.incarnation))
                .or_insert((member.client_address.clone(), levels));
            *known = known.and(levels);
        }
        Survey { cells, members }
    }

    /// The newest level that every member supports, if all are reachable.
    fn available(&self) -> Option<FeatureLevel> {
        self.members.values().map(|(_, levels)| levels.map(|levels| levels.max)).min().flatten()
    }

    fn raise_error(&self, target: FeatureLevel) -> Option<String> {
        if let Some((cell, level)) = self.cells.iter().find(|(_, level)| **level > target) {
            return Some(format!("cell {cell} is at level {level}, and a level cannot be lowered"));
        }
        if self.cells.values().all(|level| *level == target) {
            return None;
        }
        self.members.iter().find_map(|((node, _), (_, levels))| match levels {
            Some(levels) if levels.contains(target) => None,
            Some(levels) => Some(format!("node {node} supports only {levels}; upgrade it first")),
            None => Some(format!("node {node} is unreachable; start or remove it first")),
        })
    }

    fn next_step(&self) -> String {
        let lowest = self.cells.values().min().copied().unwrap_or_default();
        let newest = self.members.values().filter_map(|(_, levels)| Some(levels.as_ref()?.max)).max();
        match self.available() {
            None => "the level can be raised only while every member is reachable".to_owned(),
            Some(level) if level > lowest => format!(
                "every member supports level {level}; run `lockstep upgrade --to {level}`, after which older \
                 versions cannot run"
            ),
            Some(level) if Some(level) < newest => {
                "some members run an older version; upgrade them".to_owned()
            }
            Some(_) => "every cell is at the newest level that the members support".to_owned(),
        }
    }

    fn describe(&self) -> String {
        let cells =
            group_by_message(self.cells.iter().map(|(cell, level)| (*cell, format!("level {level}"))));
        let members = table::indented(self.members.iter().map(|((node, _), (address, levels))| {
            let levels = levels.map_or("unreachable".to_owned(), |levels| format!("supports {levels}"));
            [format!("node {node}"), address.clone(), levels]
        }));
        format!("{}\n{members}{}", cells.join("\n"), self.next_step())
    }

    fn as_json(&self, raised: &[u16]) -> Value {
        let cells = self.cells.iter().map(|(cell, level)| json!({ "cell": cell.0, "level": level.0 }));
        let members = self.members.iter().map(|((node, _), (address, levels))| {
            let (min, max) = levels.map(|levels| (levels.min.0, levels.max.0)).unzip();
            json!({ "node": node.0, "client": address, "level_min": min, "level_max": max })
        });
        json!({
            "cells": cells.collect::<Vec<_>>(),
            "members": members.collect::<Vec<_>>(),
            "available": self.available().map(|level| level.0),
            "raised": raised,
        })
    }
}
