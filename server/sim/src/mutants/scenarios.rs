//! Scripted scenarios with precisely timed faults, for interleavings that random runs rarely hit.
//!
//! The world's oracles do all the checking. A scenario that misses its timing still passes.

use lockstep_core::table::Durations;
use lockstep_wire::{CellId, CellSet};

use crate::oracle::Verdict;
use crate::world::World;
use crate::world::fault::{Cuts, Fault, cut_both};
use crate::world::network::Site;
use crate::world::operator::Change;
use crate::world::plan::Plan;
use crate::world::schedule::MS;
use crate::world::trace::Trace;

const CELL: CellId = CellId(0);
const POLL_INTERVAL: u64 = MS / 10;
const POLLS_MAX: u32 = 60_000;

fn links(pairs: &[(usize, usize)]) -> Cuts {
    let mut cuts = Cuts::new();
    for (one, other) in pairs {
        cut_both(&mut cuts, Site::Node(*one), Site::Node(*other));
    }
    cuts
}

/// Runs until `condition` holds. Returns `false` on timeout.
fn wait_for(
    world: &mut World,
    condition: impl Fn(&mut World) -> bool,
) -> Result<bool, crate::oracle::Violation> {
    for _ in 0..POLLS_MAX {
        if condition(world) {
            return Ok(true);
        }
        world.run_for(POLL_INTERVAL)?;
    }
    Ok(false)
}

/// Two nodes commit without the third, and crash. The disk of one is then corrupted, often in its last batch,
/// and it restarts together with the node that lacks those commits.
pub(super) fn corruption_after_crash(plan: Plan) -> Verdict {
    let mut world = World::new(plan, Trace::silent());
    world.run_for(4_000 * MS)?;
    let Some(leader) = world.leader(CELL) else { return world.check_liveness() };
    let corrupt = (leader + 1) % 3;
    let late = (leader + 2) % 3;
    world.inject(&Fault::Kill(late));
    world.run_for(500 * MS)?;
    world.inject(&Fault::Kill(leader));
    world.inject(&Fault::Kill(corrupt));
    world.inject(&Fault::CorruptLog(corrupt));
    world.inject(&Fault::Start(corrupt));
    world.inject(&Fault::Start(late));
    world.run_for(2_000 * MS)?;
    world.inject(&Fault::Start(leader));
    world.check_liveness()
}

/// A voter crashes after casting the deciding vote, before the new leader contacts it. After it restarts,
/// another candidate requests its vote in the same term.
pub(super) fn crash_between_vote_and_leader(mut plan: Plan) -> Verdict {
    plan.workload.clients = 0;
    plan.latency_mean = 2 * MS;
    plan.disk_latency_mean = 10 * MS;
    let mut world = World::new(plan, Trace::silent());
    world.run_for(4_000 * MS)?;
    let Some(old) = world.leader(CELL) else { return world.check_liveness() };
    let voter = (old + 1) % 3;
    let late = (old + 2) % 3;
    world.inject(&Fault::Cut(links(&[(late, old), (late, voter)])));
    world.inject(&Fault::Kill(old));
    world.inject(&Fault::Start(old));
    wait_for(&mut world, |world| world.claims_to_lead(old, CELL) || world.claims_to_lead(voter, CELL))?;
    let (winner, other) = if world.claims_to_lead(old, CELL) { (old, voter) } else { (voter, old) };
    world.inject(&Fault::Kill(other));
    world.inject(&Fault::Cut(links(&[(winner, other)])));
    world.inject(&Fault::Heal(links(&[(late, other)])));
    // Keep restarting the voter so that it never campaigns itself.
    let before = world.elections();
    for _ in 0..60 {
        world.inject(&Fault::Start(other));
        world.run_for(110 * MS)?;
        if world.elections() > before {
            break;
        }
        world.inject(&Fault::Kill(other));
    }
    world.inject(&Fault::Start(other));
    world.run_for(2_000 * MS)?;
    world.check_liveness()
}

/// Figure 8 of the Raft paper: a leader replicates an entry from an older term to a majority, but not its own
/// no-op entry. A member that led in between has a conflicting entry at that index.
pub(super) fn older_term_on_a_majority(mut plan: Plan) -> Verdict {
    plan.workload.clients = 6;
    plan.workload.think_mean = 10 * MS;
    plan.workload.ttl_ms = (20_000, 20_000);
    plan.disk_latency_mean = 20 * MS;
    let mut world = World::new(plan, Trace::silent());
    world.run_for(4_000 * MS)?;
    let Some(first) = world.leader(CELL) else { return world.check_liveness() };
    let one = (first + 1) % 3;
    let other = (first + 2) % 3;
    // The first leader appends entries that are not replicated.
    world.inject(&Fault::Cut(links(&[(first, one), (first, other)])));
    world.run_for(300 * MS)?;
    world.inject(&Fault::Kill(first));
    wait_for(&mut world, |world| world.claims_to_lead(one, CELL) || world.claims_to_lead(other, CELL))?;
    let (second, voter) = if world.claims_to_lead(one, CELL) { (one, other) } else { (other, one) };
    // So does the second, whose voter dies before receiving its first entry.
    world.inject(&Fault::Kill(voter));
    world.inject(&Fault::Cut(links(&[(second, voter)])));
    world.run_for(100 * MS)?;
    world.inject(&Fault::Heal(links(&[(first, voter)])));
    world.inject(&Fault::Start(first));
    world.inject(&Fault::Start(voter));
    wait_for(&mut world, |world| world.claims_to_lead(first, CELL))?;
    // The voter's disk may be faster than the leader's. The power loss erases the leader's commit index.
    let before = world.summary().entries;
    wait_for(&mut world, |world| world.summary().entries > before || world.leader(CELL) == Some(first))?;
    world.inject(&Fault::PowerLoss(first));
    world.inject(&Fault::Kill(voter));
    world.inject(&Fault::Heal(links(&[(first, second)])));
    world.inject(&Fault::Start(first));
    world.run_for(3_000 * MS)?;
    world.check_liveness()
}

/// An isolated former leader has its entries overwritten by its successor, which needs it for a quorum. It
/// loses power before the new entries are durable, and the third member then requests its vote.
pub(super) fn crash_after_truncation(mut plan: Plan) -> Verdict {
    plan.workload.clients = 6;
    plan.workload.think_mean = 10 * MS;
    plan.workload.hold_mean = 10 * MS;
    plan.workload.ttl_ms = (20_000, 20_000);
    plan.disk_latency_mean = 20 * MS;
    let mut world = World::new(plan, Trace::silent());
    world.run_for(4_000 * MS)?;
    let Some(first) = world.leader(CELL) else { return world.check_liveness() };
    let one = (first + 1) % 3;
    let other = (first + 2) % 3;
    world.inject(&Fault::Cut(links(&[(first, one), (first, other)])));
    world.run_for(400 * MS)?;
    wait_for(&mut world, |world| world.leader(CELL).is_some_and(|leader| leader != first))?;
    let Some(second) = world.leader(CELL) else { return world.check_liveness() };
    let third = 3 - first - second;
    // The new leader's quorum now depends on the old leader.
    world.inject(&Fault::Kill(third));
    world.inject(&Fault::Cut(links(&[(second, third)])));
    world.run_for(100 * MS)?;
    let before = world.summary().entries;
    world.inject(&Fault::Heal(links(&[(first, second)])));
    wait_for(&mut world, |world| world.summary().entries > before)?;
    world.inject(&Fault::PowerLoss(first));
    world.inject(&Fault::Kill(second));
    world.inject(&Fault::Heal(links(&[(first, third)])));
    world.inject(&Fault::Start(first));
    world.inject(&Fault::Start(third));
    world.run_for(3_000 * MS)?;
    world.check_liveness()
}

/// Paused clients send last-moment keep-alives while a single-node server is stalled mid-iteration. After the
/// stall, the server reads one input at a time.
pub(super) fn keep_alives_during_late_iteration(mut plan: Plan) -> Verdict {
    plan.nodes = 1;
    plan.workload.clients = 8;
    plan.workload.ttl_ms = (1_000, 1_000);
    plan.workload.close_percent = 0;
    plan.arrivals_max = 1;
    let clients = plan.workload.clients;
    let mut world = World::new(plan, Trace::silent());
    world.run_for(2_000 * MS)?;
    for round in 0..60 {
        let client = round % clients;
        world.inject(&Fault::ClientPause(client));
        // The client's last keep-alive is up to TTL/3 old, and the expiry margin is 100 ms.
        world.run_for((790 + 11 * (round as u64 % 29)) * MS)?;
        world.inject(&Fault::Stall(0, 90 * MS));
        world.run_for(MS)?;
        world.inject(&Fault::ClientResume(client));
        world.run_for(300 * MS)?;
    }
    world.check_liveness()
}

/// A member restarts with corrupt snapshots and must not lead without state. The third member lacks entries,
/// so no election can succeed until the old leader returns.
pub(super) fn election_with_corrupt_snapshots(mut plan: Plan) -> Verdict {
    plan.workload.clients = 6;
    plan.workload.think_mean = 5 * MS;
    plan.workload.hold_mean = 5 * MS;
    plan.disk_latency_mean = 2 * MS;
    let mut world = World::new(plan, Trace::silent());
    world.run_for(8_000 * MS)?;
    let Some(old) = world.leader(CELL) else { return world.check_liveness() };
    let corrupt = (old + 1) % 3;
    let late = (old + 2) % 3;
    world.inject(&Fault::Kill(late));
    world.run_for(300 * MS)?;
    world.inject(&Fault::Kill(old));
    world.inject(&Fault::Kill(corrupt));
    for _ in 0..12 {
        world.inject(&Fault::CorruptSnapshot(corrupt));
    }
    world.inject(&Fault::Start(late));
    world.inject(&Fault::Start(corrupt));
    world.run_for(4_000 * MS)?;
    world.inject(&Fault::Start(old));
    world.check_liveness()
}

/// The cluster is restored from a backup while a paused holder's lease is still valid and other clients
/// contend for its lock.
pub(super) fn restore_with_paused_holder(mut plan: Plan) -> Verdict {
    plan.workload.names = 1;
    plan.workload.shared_percent = 0;
    plan.workload.cancel_percent = 0;
    plan.workload.think_mean = 50 * MS;
    plan.workload.hold_mean = 1_000 * MS;
    plan.workload.ttl_ms = (20_000, 20_000);
    let mut world = World::new(plan, Trace::silent());
    world.run_for(4_000 * MS)?;
    let Some(leader) = world.leader(CELL) else { return world.check_liveness() };
    world.inject(&Fault::Snapshot(leader));
    world.run_for(1_000 * MS)?;
    wait_for(&mut world, |world| !world.held().is_empty())?;
    let Some((holder, _)) = world.held().pop() else { return world.check_liveness() };
    world.inject(&Fault::ClientPause(holder));
    world.inject(&Fault::Restore { node: leader, is_older: false });
    world.run_for(15_000 * MS)?;
    world.inject(&Fault::ClientResume(holder));
    world.check_liveness()
}

/// An isolated leader appends a membership change. The others commit different changes and compact their
/// logs, so the old leader installs a snapshot and then campaigns.
pub(super) fn install_over_uncommitted_membership(mut plan: Plan) -> Verdict {
    plan.spares = 2;
    // Disable random operator actions.
    plan.operator_gap_mean = u64::MAX / 4;
    plan.workload.clients = 6;
    plan.workload.think_mean = 5 * MS;
    plan.workload.hold_mean = 5 * MS;
    plan.disk_latency_mean = 2 * MS;
    plan.cache_bytes_max = 0;
    let mut world = World::new(plan, Trace::silent());
    world.run_for(4_000 * MS)?;
    let Some(old) = world.leader(CELL) else { return world.check_liveness() };
    let one = (old + 1) % 3;
    let other = (old + 2) % 3;
    let cuts = links(&[(old, one), (old, other), (old, 3), (old, 4)]);
    world.inject(&Fault::Cut(cuts.clone()));
    world.request_change(old, CELL, &Change::Remove(Plan::node_id(one)));
    wait_for(&mut world, |world| world.leader(CELL).is_some_and(|leader| leader != old))?;
    world.run_for(500 * MS)?;
    for spare in [3, 4] {
        world.join(spare);
        let addition = world.addition(spare);
        world.change_members(CELL, &addition);
        world.run_for(1_500 * MS)?;
        world.change_members(CELL, &Change::Promote(Plan::node_id(spare)));
        world.run_for(500 * MS)?;
    }
    world.run_for(6_000 * MS)?;
    world.inject(&Fault::Heal(cuts));
    world.run_for(4_000 * MS)?;
    if let Some(leader) = world.leader(CELL) {
        world.inject(&Fault::Transfer(leader, Some(old)));
    }
    world.run_for(2_000 * MS)?;
    world.check_liveness()
}

/// A follower with watchers receives heartbeats but no entries.
pub(super) fn follower_without_entries(mut plan: Plan) -> Verdict {
    plan.watchers = 8;
    // The longest name makes an append too large.
    plan.workload.names = 4;
    plan.workload.has_edge_case_names = true;
    let mut world = World::new(plan, Trace::silent());
    world.run_for(3_000 * MS)?;
    let Some(leader) = world.leader(CELL) else { return world.check_liveness() };
    world.inject(&Fault::MtuBlackHole(vec![(Site::Node(leader), Site::Node((leader + 1) % 3))], 9_000 * MS));
    world.run_for(12_000 * MS)?;
    world.check_liveness()
}

/// Ticks are the only entries of a restored cell without clients, and its leader crashes every few seconds.
pub(super) fn failovers_in_idle_grace_period(mut plan: Plan) -> Verdict {
    plan.workload.clients = 0;
    plan.grace = Durations::uniform(10_000);
    let mut world = World::new(plan, Trace::silent());
    world.run_for(3_000 * MS)?;
    world.inject(&Fault::Snapshot(0));
    world.run_for(500 * MS)?;
    world.inject(&Fault::Restore { node: 0, is_older: false });
    for _ in 0..3 {
        world.run_for(4_500 * MS)?;
        let leader = world.leader(CELL).unwrap_or_default();
        world.inject(&Fault::Kill(leader));
        world.inject(&Fault::Start(leader));
    }
    world.check_liveness()
}

/// The cluster is restored at the address of one member. The other two keep their leader behind a partition,
/// which then heals.
pub(super) fn old_majority_returns(mut plan: Plan) -> Verdict {
    plan.spares = 3;
    plan.faults.cell_moves = true;
    plan.operator_gap_mean = 100 * MS;
    let mut world = World::new(plan, Trace::silent());
    world.run_for(4_000 * MS)?;
    world.inject(&Fault::Snapshot(2));
    world.run_for(1_000 * MS)?;
    // A restore uses the initial members' addresses, so a move must first replace two of them.
    world.move_cells(CellSet::of(CELL), 3);
    if !wait_for(&mut world, |world| world.membership(CELL).0 == [2, 3, 4])? {
        return world.check_liveness();
    }
    world.inject(&Fault::Restore { node: 2, is_older: false });
    world.check_liveness()
}
