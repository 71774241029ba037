//! Admission of writes: whether the cell has room for a client's entry (`docs/design/overload.md`).
//!
//! [`quota::QuotaCheck`], [`share::Capacity`] and [`backlog::Admission`] decide. This file turns their
//! decisions into entries and rejections.
//!
//! Invariants:
//! - A request rejected here was not executed and changed nothing.
//! - A request that frees resources is never rejected for lack of disk space.

pub(super) mod backlog;
pub(super) mod quota;
pub(super) mod share;

use lockstep_flow::Class;
use lockstep_wire::entry::Command;
use lockstep_wire::reply::{Rejection, Reply};
use lockstep_wire::{LogIndex, Status, mutant};

use super::apply::send_response;
use super::calls::{Call, Proposed};
use super::{Cell, StepContext};
use crate::effect::{AuditOutcome, Effects};
use crate::limits::RETRY_AFTER_MS;
use crate::quota::Quota;
use crate::time::Time;

use backlog::Write;
use quota::{Excess, QuotaCheck, Usage};
use share::{Capacity, Shortage};

/// Unseen outcomes to which releases, cancels and values are limited per session, from 125% of the memory
/// quota.
const OVER_QUOTA_OUTCOMES_MAX: usize = 4;
/// Retry hint for `NoSpace`. Free space is checked once per second.
const SPACE_RETRY_AFTER_MS: u32 = 500;
/// Retry hint for `QuotaExceeded`.
const QUOTA_RETRY_AFTER_MS: u32 = 100;

impl Cell {
    /// Proposes a command, or rejects the call if the leader is overloaded, partitioned or stepping down.
    pub(crate) fn admit(
        &mut self,
        call: Call,
        command: &Command<'_>,
        cx: &mut StepContext<'_>,
    ) -> Option<LogIndex> {
        // Reject invalid commands up front, so that they take no space in the log.
        if let Some(error) = self.table.validate(command) {
            send_response(self, call, error, cx.fx);
            return None;
        }
        if self.is_stopping {
            self.reject_with_redirect(
                call,
                Status::ShuttingDown,
                "this node is shutting down; try another member",
                cx.fx,
            );
            return None;
        }
        if self.lacks_space_for(call.class, command, cx.now) {
            let detail = if self.raft.has_space(cx.now) {
                "this cell is at its memory quota; release locks or raise cell_memory_mib"
            } else if self.health.is_directory_lost {
                "the leader's data directory is gone"
            } else {
                "this cell is out of disk space"
            };
            let rejection =
                Rejection { retry_after_ms: SPACE_RETRY_AFTER_MS, ..Rejection::new(Status::NoSpace, detail) };
            self.reply(call, &Reply::Rejected(rejection), cx.fx);
            return None;
        }
        if self.raft.is_commit_stalled(cx.now) {
            mutant!(StallReportsNotExecuted, { _ = self.propose(command, cx.now, cx.fx) });
            self.reject(call, Status::NoQuorum, "no entry has committed within an election timeout", cx.fx);
            return None;
        }
        let usage = self.check_quotas(call, command, cx.now, cx.fx)?;
        let flow = self.access.flow(call);
        self.leader_state.shares.on_applied(self.table.applied());
        let reservation = match self.table.growth(command).map(|growth| self.capacity().reserve(growth, flow))
        {
            Some(Err(shortage)) if !self.table.is_retry(command) => {
                self.reject_shortage(call, command, shortage, cx.fx);
                return None;
            }
            result => result.and_then(Result::ok),
        };
        let write = Write {
            flow,
            connection: call.connection,
            class: call.class,
            cost: self.table.cost(command, self.leader_state.last_end),
            delays_expiry: call.class == Class::Open && self.timers.is_behind(),
        };
        let Some(admitted) = self.admission.admit(write, cx.backlog) else {
            self.reject_overloaded(
                call,
                "too many of this caller's writes are waiting to be committed",
                cx.fx,
            );
            return None;
        };
        let Some((index, bytes)) = self.propose_sized(command, cx.now, cx.fx) else {
            self.admission.cancel(admitted, cx.backlog);
            self.reject_with_redirect(call, Status::NoQuorum, "leadership transfer in progress", cx.fx);
            return None;
        };
        self.admission.on_proposed(admitted, index, bytes, cx.backlog);
        self.leader_state.meters.on_proposed(index, usage);
        if let Some(reservation) = reservation {
            self.leader_state.shares.on_proposed(index, reservation);
        }
        if let Some(namespace) = call.namespace {
            self.activity.get_mut().counts(namespace).on_write();
        }
        Some(index)
    }

    /// Like [`Cell::admit`], and keeps the call until its entry is applied.
    pub(crate) fn admit_sessionless(&mut self, call: Call, command: &Command<'_>, cx: &mut StepContext<'_>) {
        if let Some(index) = self.admit(call, command, cx) {
            self.attachments.on_connected(call.connection);
            self.calls.add_by_entry(Proposed { index, call });
        }
    }

    /// Whether to reject a command for lack of disk space or memory. The remainder is reserved for commands
    /// that free resources and for the leader's own entries. Retries of executed requests add no state and
    /// are admitted.
    fn lacks_space_for(&self, class: Class, command: &Command<'_>, now: Time) -> bool {
        let frees = class == Class::Release;
        mutant!(ReleaseRejectedForSpace, frees = false);
        let lacks_disk = !frees && !self.raft.has_space(now);
        (lacks_disk || self.would_bloat_window(command)) && !self.table.is_retry(command)
    }

    /// Whether a release, cancel or value would add to a session's unseen outcomes, although those have
    /// already taken the cell well over its memory quota.
    fn would_bloat_window(&self, command: &Command<'_>) -> bool {
        let (Command::Release { mutation, .. }
        | Command::Cancel { mutation, .. }
        | Command::SetValue { mutation, .. }) = command
        else {
            return false;
        };
        self.table.memory_bytes() >= self.well_over_quota_bytes()
            && self.table.unseen_after(mutation)
                + self.calls.unapplied(mutation.session, self.table.applied())
                >= OVER_QUOTA_OUTCOMES_MAX
    }

    /// 125% of the memory quota.
    fn well_over_quota_bytes(&self) -> usize {
        self.config.state_bytes_max.saturating_add(self.config.state_bytes_max / 4)
    }

    pub(super) fn capacity(&self) -> Capacity<'_> {
        Capacity::new(&self.table, &self.leader_state.shares, self.config.state_bytes_max)
    }

    fn reject_shortage(&mut self, call: Call, command: &Command<'_>, shortage: Shortage, fx: &mut Effects) {
        let cell = self.config.cell;
        let used = match shortage {
            // A new leader recognizes a retry only after it has applied the earlier entries.
            Shortage::Stored { used } if self.leader_state.is_serving() => self.capacity().describe(used),
            Shortage::Stored { .. } | Shortage::Pending => {
                let detail = format!("cell {cell} is nearly full, and earlier writes are still pending");
                return self.reject_overloaded(call, &detail, fx);
            }
        };
        let detail = match self.table.growth(command).and_then(|growth| growth.namespace) {
            Some(namespace) => format!("cell {cell} is full for namespace {namespace:?}, which uses {used}"),
            None => format!("cell {cell} is full for this caller, whose sessions use {used}"),
        };
        self.counts.quota_rejections[Quota::Share as usize] += 1;
        self.reject_over_quota(call, detail + "; see `lockstep top`", fx);
    }

    pub(super) fn quotas(&self) -> QuotaCheck<'_> {
        QuotaCheck { table: &self.table, authorizer: self.authorizer(), meters: &self.leader_state.meters }
    }

    /// Returns what the command uses, or rejects the call.
    fn check_quotas(
        &mut self,
        call: Call,
        command: &Command<'_>,
        now: Time,
        fx: &mut Effects,
    ) -> Option<Usage> {
        let Some(policy) = self.table.policy() else { return Some(Usage::default()) };
        if let Some(detail) = self.quotas().exceeds_max_lease(policy, command) {
            self.reject_max_lease(call, detail, fx);
            return None;
        }
        self.leader_state.meters.on_applied(self.table.applied());
        match self.quotas().usage(policy, call, command, now) {
            // Entries from earlier terms are not counted as in flight.
            Ok(usage) if !self.leader_state.is_serving() && usage.is_counted() => {
                self.reject_overloaded(call, "the new leader is still applying earlier entries", fx);
                None
            }
            Ok(usage) => Some(usage),
            Err(excess) => {
                self.reject_excess(call, &excess, fx);
                let quota = excess.quota;
                self.counts.quota_rejections[quota as usize] += 1;
                None
            }
        }
    }

    pub(crate) fn reject_max_lease(&self, call: Call, detail: String, fx: &mut Effects) {
        self.reject(call, Status::Limit, &detail, fx);
        self.audit(call, AuditOutcome::OverQuota, detail, fx);
    }

    pub(crate) fn reject_excess(&self, call: Call, excess: &Excess<'_>, fx: &mut Effects) {
        let quota = excess.quota.name();
        let limit = excess.limit;
        let detail = match excess.namespace {
            Some(namespace) => format!("namespace {namespace:?} has reached {quota} = {limit}"),
            None => format!("{} has reached {quota} = {limit}", self.authorizer().name_of(call)),
        };
        self.reject_over_quota(call, detail, fx);
    }

    fn reject_over_quota(&self, call: Call, detail: String, fx: &mut Effects) {
        let rejection = Rejection {
            retry_after_ms: QUOTA_RETRY_AFTER_MS,
            ..Rejection::new(Status::QuotaExceeded, &detail)
        };
        self.reply(call, &Reply::Rejected(rejection), fx);
        self.audit(call, AuditOutcome::OverQuota, detail, fx);
    }

    pub(crate) fn reject_overloaded(&self, call: Call, detail: &str, fx: &mut Effects) {
        let rejection =
            Rejection { retry_after_ms: RETRY_AFTER_MS, ..Rejection::new(Status::Overloaded, detail) };
        self.reply(call, &Reply::Rejected(rejection), fx);
    }
}
