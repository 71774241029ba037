//! `lockstep partitions`: the workers of a group, and what they own.

use clap::Args;
use lockstep_client::{Assignment, Client, Error, HoldInfo, HolderInfo, WorkerInfo, WorkerState};
use lockstep_inspect::status::diagnose;
use lockstep_inspect::table;
use lockstep_inspect::text::pluralize;
use serde_json::{Value, json};

use crate::connection::ClusterArgs;
use crate::output::{escape, format_label, print};

/// Show the workers of a group and their partitions.
///
/// An active worker's quota is the number of partitions that it should own. A worker with a new partition count waits
/// until the earlier workers have left. A leaving worker keeps each partition until that partition's work returns.
///
/// A worker that has crashed is shown until its session expires. A duplicate waits for an earlier worker with its id.
/// Work is stuck if it is still running 2 s after it was asked to stop. A worker reports up to 100 such partitions.
#[derive(Args, Debug)]
pub struct PartitionsArgs {
    /// Group name, as given to the library (/ls/<namespace>/...)
    name: String,
    /// Print JSON, with each partition's fence (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn run(args: PartitionsArgs) -> Result<u8, Error> {
    let client = args.cluster.connect().await?;
    let group = match read(&client, &args.name, &args.cluster).await {
        Ok(group) => group,
        Err(error) => return Err(diagnose(&args.cluster, &args.name, error).await),
    };
    print(&if args.json { as_json(&args.name, &group).to_string() } else { describe(&args.name, &group) });
    Ok(0)
}

/// Unlike a list, a watch returns the holders of both locks at one revision.
async fn read(client: &Client, name: &str, cluster: &ClusterArgs) -> Result<Assignment, Error> {
    match tokio::time::timeout(cluster.timeout, client.observe_partitions(name).next()).await {
        Ok(group) => group,
        Err(_) => Err(Error::Unavailable {
            operation: format!("reading {name}"),
            last_error: client.last_error(name).await?,
        }),
    }
}

/// Explains the effect of a forced revoke of `holds`, if they were partitions of one worker.
pub(super) async fn explain_revoke(
    client: &Client,
    lock: &str,
    holds: &[&HolderInfo],
    cluster: &ClusterArgs,
) -> Option<String> {
    let name = lock.strip_suffix("/partitions")?;
    let group = read(client, name, cluster).await.ok()?;
    let session = holds.first()?.session;
    let worker = group.workers().iter().find(|worker| worker.hold.session == session)?;
    let mut indexes: Vec<u32> = holds.iter().map(|hold| hold.slot.into()).collect();
    indexes.sort_unstable();
    let mut lines = vec![format!("revoked partitions: {}", format_ranges(&indexes))];
    indexes.retain(|index| worker.stuck.contains(index));
    if !indexes.is_empty() {
        lines.push(format!("the old work is still stuck: {}", format_ranges(&indexes)));
    }
    lines.push(format!(
        "if this worker is granted a partition again, it resumes only when its old work has returned; \
             in a few seconds, `lockstep partitions {}` shows any that are stuck",
        escape(name)
    ));
    Some(lines.join("\n"))
}

fn slots_of<'a>(worker: &WorkerInfo, group: &'a Assignment) -> Vec<&'a HoldInfo> {
    let owners = (0..worker.count).filter_map(|index| group.owner(index));
    owners.filter(|owner| owner.session == worker.hold.session).collect()
}

fn unowned(group: &Assignment) -> Vec<u32> {
    (0..group.count().unwrap_or(0)).filter(|index| group.owner(*index).is_none()).collect()
}

fn describe(name: &str, group: &Assignment) -> String {
    let name = escape(name);
    let Some(count) = group.count() else { return format!("{name} has no workers") };
    let workers = group.workers();
    let unowned = unowned(group);
    let mut lines = vec![format!(
        "{name}: {}, {}, {} unowned\n",
        pluralize(count, "partition"),
        pluralize(workers.len() as u64, "worker"),
        unowned.len()
    )];
    let heading = ["WORKER", "ID", "SESSION", "ADDRESS", "STATE", "COUNT", "QUOTA", "OWNS", "PARTITIONS"];
    let rows = workers.iter().map(|worker| columns(worker, group));
    lines.extend(table::align([heading.map(str::to_owned)].into_iter().chain(rows), &[]));
    if !unowned.is_empty() {
        lines.push(format!("\nunowned: {}", format_ranges(&unowned)));
    }
    lines.extend(workers.iter().filter_map(|worker| describe_stuck(worker, group)));
    if workers.iter().any(|worker| worker.state == WorkerState::Duplicate) {
        lines.push("\na duplicate starts when the earlier worker with its id has left or expired; if both should keep running, give them different ids".to_owned());
    }
    if let Some(earlier) = workers.iter().position(|worker| worker.count != count) {
        lines.push(format!(
            "\ncount change: {count} to {}, waiting for {} to leave",
            workers[earlier].count,
            pluralize(earlier as u64, "earlier worker")
        ));
        let others = workers.iter().filter(|worker| worker.count != count);
        let labels: Vec<_> = others.map(|worker| format_label(&worker.hold.client_id)).collect();
        lines.push(format!(
            "all later workers wait too; if the count should stay {count}, stop those with another: {}",
            labels.join(", ")
        ));
    }
    lines.join("\n")
}

fn describe_stuck(worker: &WorkerInfo, group: &Assignment) -> Option<String> {
    if worker.stuck.is_empty() {
        return None;
    }
    let stuck = format_ranges(&Vec::from_iter(worker.stuck.iter().copied()));
    let label = format_label(&worker.hold.client_id);
    let is_blocking = slots_of(worker, group).iter().any(|slot| worker.stuck.contains(&slot.slot.into()));
    let effect = if is_blocking {
        "no new work can start there; if this lasts, restart that process with SIGKILL, because a graceful shutdown waits for the work"
    } else {
        "the worker no longer owns these partitions"
    };
    Some(format!("\nstuck: {stuck} on {label}, whose work was asked to stop and has not returned\n{effect}"))
}

fn columns(worker: &WorkerInfo, group: &Assignment) -> [String; 9] {
    let slots = slots_of(worker, group);
    let address = slots.first().map(|slot| escape(&String::from_utf8_lossy(&slot.value)));
    let indexes: Vec<u32> = slots.iter().map(|slot| slot.slot.into()).collect();
    [
        format_label(&worker.hold.client_id),
        escape(worker.id.as_deref().unwrap_or_default()),
        worker.hold.session.to_string(),
        address.unwrap_or_default(),
        worker.state.name().to_owned(),
        worker.count.to_string(),
        worker.quota.to_string(),
        slots.len().to_string(),
        format_ranges(&indexes),
    ]
    .map(|text| if text.is_empty() { "-".to_owned() } else { text })
}

/// Formats ascending numbers: `0-3,7`.
fn format_ranges(indexes: &[u32]) -> String {
    let ranges = indexes.chunk_by(|one, next| one + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    ranges.collect::<Vec<_>>().join(",")
}

fn as_json(name: &str, group: &Assignment) -> Value {
    let partition = |slot: &HoldInfo| {
        json!({
            "index": slot.slot,
            "fence": slot.fence.to_string(),
            "address": String::from_utf8_lossy(&slot.value),
        })
    };
    let worker = |worker: &WorkerInfo| {
        json!({
            "client_id": worker.hold.client_id,
            "session": worker.hold.session.to_string(),
            "token": worker.hold.token.to_string(),
            "id": worker.id,
            "state": worker.state.name(),
            "count": worker.count,
            "quota": worker.quota,
            "stuck": worker.stuck,
            "partitions": slots_of(worker, group).into_iter().map(partition).collect::<Value>(),
        })
    };
    json!({
        "name": name,
        "count": group.count(),
        "workers": group.workers().iter().map(worker).collect::<Value>(),
        "unowned": unowned(group),
    })
}
