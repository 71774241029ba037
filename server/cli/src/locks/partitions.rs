//! `lockstep partitions`: the workers of a pool, and what they own.

use clap::Args;
use lockstep_client::{Assignment, Client, Error, HoldInfo, HolderInfo, WorkerInfo, WorkerState};
use lockstep_inspect::status::diagnose;
use lockstep_inspect::table;
use lockstep_inspect::text::{format_ranges, pluralize, shell_word};
use lockstep_inspect::workers::{self, Condition, Worker};
use serde_json::{Value, json};

use crate::connection::ClusterArgs;
use crate::exit;
use crate::output::{escape, format_label, print};

/// Show the workers of a pool and their partitions.
///
/// An active worker's quota is the number of partitions that it should own. A worker with a new partition
/// count waits until the earlier workers have left. A leaving worker keeps each partition until that
/// partition's work returns.
///
/// A worker is silent after half of its TTL without a keep-alive. A duplicate waits for an earlier worker
/// with its id. Work is stuck if it is still running 2 s after it was asked to stop. A worker reports up to
/// 100 such partitions.
///
/// Exits with 1 if a worker is stuck or silent, or the pool has no workers.
#[derive(Args, Debug)]
pub struct PartitionsArgs {
    /// Worker pool name, as given to the library (/ls/<namespace>/...)
    name: String,
    /// Print JSON, with each partition's fence (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn run(args: PartitionsArgs) -> Result<u8, Error> {
    let client = args.cluster.connect().await?;
    let pool = match read(&client, &args.name, &args.cluster).await {
        Ok(pool) => pool,
        Err(error) => return Err(diagnose(&args.cluster, &args.name, error).await),
    };
    let mut silent = Vec::new();
    if let Some(first) = pool.workers().first() {
        silent = workers::read(&client, first.hold.session.cell, &first.hold.name, usize::MAX).await?.list;
        silent.retain(|worker| worker.condition == Condition::Silent);
    }
    print(&if args.json {
        as_json(&args.name, &pool, &silent).to_string()
    } else {
        describe(&args.name, &pool, &silent)
    });
    let is_stuck = pool.workers().iter().any(|worker| !worker.stuck.is_empty());
    Ok(if is_stuck || !silent.is_empty() || pool.workers().is_empty() { exit::NEEDS_ATTENTION } else { 0 })
}

/// Unlike a list, a watch returns the holders of both locks at one revision.
async fn read(client: &Client, name: &str, cluster: &ClusterArgs) -> Result<Assignment, Error> {
    match tokio::time::timeout(cluster.timeout, client.observe_partitions(name).next()).await {
        Ok(pool) => pool,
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
    let pool = read(client, name, cluster).await.ok()?;
    let session = holds.first()?.session;
    let worker = pool.workers().iter().find(|worker| worker.hold.session == session)?;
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
        shell_word(name)
    ));
    Some(lines.join("\n"))
}

fn slots_of<'a>(worker: &WorkerInfo, pool: &'a Assignment) -> Vec<&'a HoldInfo> {
    let owners = (0..worker.count).filter_map(|index| pool.owner(index));
    owners.filter(|owner| owner.session == worker.hold.session).collect()
}

fn unowned(pool: &Assignment) -> Vec<u32> {
    (0..pool.count().unwrap_or(0)).filter(|index| pool.owner(*index).is_none()).collect()
}

fn state_name(worker: &WorkerInfo, silent: &[Worker]) -> &'static str {
    if silent.iter().any(|it| it.session == worker.hold.session) {
        Condition::Silent.name()
    } else if worker.stuck.is_empty() {
        worker.state.name()
    } else {
        Condition::Stuck.name()
    }
}

fn describe(name: &str, pool: &Assignment, silent: &[Worker]) -> String {
    let name = escape(name);
    let Some(count) = pool.count() else { return format!("{name} has no workers") };
    let workers = pool.workers();
    let unowned = unowned(pool);
    let mut lines = vec![format!(
        "{name}: {}, {}, {} unowned\n",
        pluralize(count, "partition"),
        pluralize(workers.len() as u64, "worker"),
        unowned.len()
    )];
    let heading = ["WORKER", "ID", "SESSION", "ADDRESS", "STATE", "COUNT", "QUOTA", "OWNS", "PARTITIONS"];
    let rows = workers.iter().map(|worker| columns(worker, pool, silent));
    lines.extend(table::align([heading.map(str::to_owned)].into_iter().chain(rows), &[]));
    if !unowned.is_empty() {
        lines.push(format!("\nunowned: {}", format_ranges(&unowned)));
    }
    lines.extend(workers.iter().filter_map(|worker| describe_stuck(worker, pool)));
    lines.extend(silent.iter().filter_map(Worker::describe_problem).map(|text| format!("\n{text}")));
    if workers.iter().any(|worker| worker.state == WorkerState::Duplicate) {
        lines.push(
            "\na duplicate starts when the earlier worker with its id has left or expired; \
             if both should keep running, give them different ids"
                .to_owned(),
        );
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

fn describe_stuck(worker: &WorkerInfo, pool: &Assignment) -> Option<String> {
    if worker.stuck.is_empty() {
        return None;
    }
    let stuck = format_ranges(&Vec::from_iter(worker.stuck.iter().copied()));
    let label = format_label(&worker.hold.client_id);
    let is_blocking = slots_of(worker, pool).iter().any(|slot| worker.stuck.contains(&slot.slot.into()));
    let effect = if is_blocking {
        "no new work can start there; if this lasts, restart that process with SIGKILL, \
         because a graceful shutdown waits for the work"
    } else {
        "the worker no longer owns these partitions"
    };
    Some(format!("\nstuck: {stuck} on {label}, whose work was asked to stop and has not returned\n{effect}"))
}

fn columns(worker: &WorkerInfo, pool: &Assignment, silent: &[Worker]) -> [String; 9] {
    let slots = slots_of(worker, pool);
    let address = slots.first().map(|slot| escape(&String::from_utf8_lossy(&slot.value)));
    let indexes: Vec<u32> = slots.iter().map(|slot| slot.slot.into()).collect();
    [
        format_label(&worker.hold.client_id),
        escape(worker.id.as_deref().unwrap_or_default()),
        worker.hold.session.to_string(),
        address.unwrap_or_default(),
        state_name(worker, silent).to_owned(),
        worker.count.to_string(),
        worker.quota.to_string(),
        slots.len().to_string(),
        format_ranges(&indexes),
    ]
    .map(|text| if text.is_empty() { "-".to_owned() } else { text })
}

fn as_json(name: &str, pool: &Assignment, silent: &[Worker]) -> Value {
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
            "state": state_name(worker, silent),
            "count": worker.count,
            "quota": worker.quota,
            "stuck": worker.stuck,
            "partitions": slots_of(worker, pool).into_iter().map(partition).collect::<Value>(),
        })
    };
    json!({
        "name": name,
        "count": pool.count(),
        "workers": pool.workers().iter().map(worker).collect::<Value>(),
        "unowned": unowned(pool),
    })
}
