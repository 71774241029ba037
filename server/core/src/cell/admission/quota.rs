//! Enforces quotas on the leader, before an entry is proposed (`docs/design/access.md`).
//!
//! Invariants:
//! - Entries in flight count as if they will succeed, so pipelining cannot exceed a quota.
//! - Only a principal that may lock in a namespace can use up its rate.

use std::collections::{BTreeMap, VecDeque};

use lockstep_wire::entry::{Command, SessionCommand};
use lockstep_wire::lease::{AcquireLease, KeyHash, Lease, LeaseAction};
use lockstep_wire::limit::QUEUED_LEASE_MS;
use lockstep_wire::policy::{Permission, Policy, PrincipalId, UNLIMITED, namespace_of};
use lockstep_wire::proxy::{ClaimAction, UpdateClaim};
use lockstep_wire::reply::{Rejection, Reply};
use lockstep_wire::request::{Mutation, Need};
use lockstep_wire::{LogIndex, RequestId, SessionId, Status, mutant};

use crate::cell::Cell;
use crate::cell::calls::Call;
use crate::effect::{AuditOutcome, Effects};
use crate::table::{Tally, key_of};
use crate::time::{Span, Time};

/// Unused rate accumulates for this long.
const BURST: Span = Span::from_ms(1_000);
/// Minimum rate for the entries that are charged to a principal.
const PRINCIPAL_RATE_MIN: u32 = 100;
const RETRY_AFTER_MS: u32 = 100;

/// A quota that can reject a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    /// Sessions per principal.
    Sessions,
    /// Watches per principal.
    Watches,
    /// Holds, waits and delays per namespace.
    Locks,
    /// Waits per namespace.
    Waiters,
    /// Log entries per second.
    Writes,
}

impl Quota {
    /// All quotas, in order.
    pub const ALL: [Quota; 5] =
        [Quota::Sessions, Quota::Watches, Quota::Locks, Quota::Waiters, Quota::Writes];

    /// Returns the key in a policy file.
    pub fn name(self) -> &'static str {
        match self {
            Quota::Sessions => "max_sessions",
            Quota::Watches => "max_watches",
            Quota::Locks => "max_locks",
            Quota::Waiters => "max_waiters",
            Quota::Writes => "max_writes_per_second",
        }
    }
}

/// Counts unapplied entries by key.
#[derive(Debug, Default)]
struct InFlight {
    entries: VecDeque<(LogIndex, u64)>,
    tally: Tally,
}

impl InFlight {
    fn push(&mut self, index: LogIndex, key: Option<u64>) {
        if let Some(key) = key {
            self.entries.push_back((index, key));
            self.tally.add(key);
        }
        mutant!(QuotaIgnoresInFlight, { self.release(index) });
    }

    fn release(&mut self, applied: LogIndex) {
        while let Some(&(_, key)) = self.entries.front().filter(|(index, _)| *index <= applied) {
            self.entries.pop_front();
            self.tally.remove(key);
        }
    }
}

/// The owner of a rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Account {
    Namespace(u64),
    Principal(PrincipalId),
}

/// The leader's quota state under one policy.
#[derive(Debug, Default)]
pub(crate) struct Meters {
    sessions: InFlight,
    locks: InFlight,
    waiters: InFlight,
    /// The last acquire per bucket of lock names. A collision only overestimates the waiters in flight.
    last_acquires: Vec<LogIndex>,
    /// The theoretical arrival times of the generic cell rate algorithm (GCRA).
    arrivals: BTreeMap<Account, Time>,
    /// When the cell may next build a large excerpt of the policy.
    pub(crate) excerpt_due: Time,
    /// The same for each principal.
    pub(crate) excerpts_due: BTreeMap<PrincipalId, Time>,
    /// For each hold slot and each wait slot, the serial of the claim that used its free release.
    released: [Vec<u64>; 2],
    /// Likewise, the serial of the lease that last had a free renewal, and its time.
    renewed: [Vec<(u64, Time)>; 2],
}

/// The resources that an entry uses.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Charge {
    session: Option<u64>,
    lock: Option<u64>,
    waiter: Option<u64>,
    name_bucket: Option<usize>,
    arrival: Option<(Account, Time)>,
    /// Indexes into [`Meters::released`], and the serial.
    release: Option<(usize, usize, u64)>,
    /// The same for [`Meters::renewed`].
    renewal: Option<(usize, usize, (u64, Time))>,
}

impl Meters {
    pub(crate) fn on_proposed(&mut self, index: LogIndex, charge: Charge) {
        self.sessions.push(index, charge.session);
        self.locks.push(index, charge.lock);
        self.waiters.push(index, charge.waiter);
        self.arrivals.extend(charge.arrival);
        if let Some(bucket) = charge.name_bucket {
            set(&mut self.last_acquires, bucket, index);
        }
        if let Some((slab, slot, renewal)) = charge.renewal {
            set(&mut self.renewed[slab], slot, renewal);
        }
        if let Some((slab, slot, serial)) = charge.release {
            set(&mut self.released[slab], slot, serial);
        }
    }
}

fn set<T: Clone + Default>(items: &mut Vec<T>, at: usize, item: T) {
    items.resize(items.len().max(at + 1), T::default());
    items[at] = item;
}

/// A quota that a request would exceed.
pub(crate) struct Excess<'a> {
    pub(crate) quota: Quota,
    pub(crate) limit: u32,
    /// `None` if the quota is the caller's own.
    pub(crate) namespace: Option<&'a str>,
}

impl Cell {
    /// Returns what the command uses, or rejects the call.
    pub(crate) fn check_quotas(
        &mut self,
        call: Call,
        command: &Command<'_>,
        now: Time,
        fx: &mut Effects,
    ) -> Option<Charge> {
        let Some(policy) = self.table.policy() else { return Some(Charge::default()) };
        if let Some(detail) = self.exceeds_max_lease(policy, command) {
            self.reject_max_lease(call, detail, fx);
            return None;
        }
        let Meters { sessions, locks, waiters, .. } = &mut self.leader_state.meters;
        [sessions, locks, waiters].into_iter().for_each(|it| it.release(self.table.applied()));
        match self.charge(policy, call, command, now) {
            // Entries from earlier terms are not counted as in flight.
            Ok(charge) if !self.leader_state.is_serving() && charge.session.or(charge.lock).is_some() => {
                self.reject_overloaded(call, "the new leader is still applying earlier entries", fx);
                None
            }
            Ok(charge) => Some(charge),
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
        let (quota, limit) = (excess.quota.name(), excess.limit);
        let detail = match excess.namespace {
            Some(namespace) => format!("namespace {namespace:?} has reached {quota} = {limit}"),
            None => format!("{} has reached {quota} = {limit}", self.authorizer().name_of(call)),
        };
        let rejection =
            Rejection { retry_after_ms: RETRY_AFTER_MS, ..Rejection::new(Status::QuotaExceeded, &detail) };
        self.reply(call, &Reply::Rejected(rejection), fx);
        self.audit(call, AuditOutcome::OverQuota, detail, fx);
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    fn charge<'a>(
        &'a self,
        policy: &Policy,
        call: Call,
        command: &Command<'a>,
        now: Time,
    ) -> Result<Charge, Excess<'a>> {
        let (meters, mut charge) = (&self.leader_state.meters, Charge::default());
        // The lock whose namespace pays for the entry. Without one, the principal pays.
        let name = match *command {
            Command::Session(SessionCommand::OpenSession { nonce, .. }) => {
                let principal = call.subject.id;
                let limit = self.authorizer().principal(call.subject).map_or(UNLIMITED, |it| it.sessions_max);
                let used =
                    self.table.usage.sessions.get(principal.0) + meters.sessions.tally.get(principal.0);
                if used >= limit && self.table.session_by_nonce(&nonce).is_none() {
                    return Err(Excess { quota: Quota::Sessions, limit, namespace: None });
                }
                charge.session = (limit != UNLIMITED).then_some(principal.0);
                None
            }
            // A retry adds nothing, and its sender may have lost the permission.
            Command::Acquire(_) if self.table.replay(command).is_some() => None,
            Command::Acquire(acquire) => {
                charge = self.charge_claim(policy, acquire.name, acquire.wait_ms > 0)?;
                Some(acquire.name)
            }
            Command::SetValue { mutation: Mutation { session, .. }, acquire_id, .. }
            | Command::UpdateClaim(UpdateClaim {
                session,
                acquire_id,
                action: ClaimAction::SetValue { .. },
            }) => {
                let name = self.table.owned_claim(session, acquire_id).map(|claim| claim.name);
                name.filter(|name| {
                    self.authorizer().satisfies(call.subject, Need::On(Permission::Lock, name))
                })
            }
            Command::Release { mutation, acquire_id, .. } | Command::Cancel { mutation, acquire_id } => {
                if let Some(exemption) = self.first_release(mutation.session, acquire_id) {
                    return Ok(exemption);
                }
                None
            }
            Command::UpdateClaim(update) => {
                let target = self.table.target_of(&update);
                if let Some(exemption) = target.and_then(|id| self.first_release(update.session, id)) {
                    return Ok(exemption);
                }
                None
            }
            Command::Lease(lease) => {
                if let Some(exemption) = self.exemption(call, &lease, now) {
                    return Ok(exemption);
                }
                match lease.action {
                    // An ended key counts as new, because it can be evicted before this entry is applied.
                    LeaseAction::Acquire(acquire)
                        if self.table.owned_lease(call.subject.id, lease.key).is_none() =>
                    {
                        charge = self.charge_claim(policy, lease.name, acquire.wait_ms > 0)?;
                        Some(lease.name)
                    }
                    LeaseAction::Renew { .. } => Some(lease.name),
                    LeaseAction::Acquire(_) | LeaseAction::Release => None,
                }
            }
            // A busy namespace must not block its admin.
            Command::Admin(_) | Command::Move(_) => None,
            // A session is ended at most once, and the other entries are the leader's own.
            Command::Session(_) | Command::Noop | Command::Members(_) | Command::Time(_) => {
                return Ok(charge);
            }
        };
        let namespace = name.map(namespace_of);
        let (account, limit) = match namespace.map(|namespace| policy.quotas(namespace)) {
            Some((key, quotas)) => (Account::Namespace(key_of(key)), quotas.writes_per_second_max),
            None => (Account::Principal(call.subject.id), self.principal_rate(call)),
        };
        if limit != UNLIMITED {
            let last = meters.arrivals.get(&account).map_or(now, |last| now.max(*last));
            let next = last + Span(Span::from_ms(1_000).0 / u64::from(limit));
            if next > now + BURST {
                return Err(Excess { quota: Quota::Writes, limit, namespace });
            }
            charge.arrival = Some((account, next));
        }
        Ok(charge)
    }

    /// Exempts the first release or cancel of a hold or wait from the rate limits.
    fn first_release(&self, session: SessionId, acquire_id: RequestId) -> Option<Charge> {
        let claim = self.table.owned_claim(session, acquire_id)?;
        let slab = usize::from(claim.is_wait);
        let is_first = self.leader_state.meters.released[slab].get(claim.slot) != Some(&claim.serial);
        is_first.then(|| Charge { release: Some((slab, claim.slot, claim.serial)), ..Charge::default() })
    }

    /// Exempts a lease's first release from the rate limits, and one renewal or refresh per quarter TTL.
    fn exemption(&self, call: Call, lease: &Lease<'_, KeyHash>, now: Time) -> Option<Charge> {
        let (meters, claim) =
            (&self.leader_state.meters, self.table.owned_lease(call.subject.id, lease.key)?);
        let (slab, slot, serial) = (usize::from(claim.is_wait), claim.slot, claim.serial);
        let ttl_ms = match lease.action {
            LeaseAction::Release => {
                let is_first = meters.released[slab].get(slot) != Some(&serial);
                return is_first.then(|| Charge { release: Some((slab, slot, serial)), ..Charge::default() });
            }
            LeaseAction::Renew { ttl_ms: 0 } | LeaseAction::Acquire(AcquireLease { ttl_ms: 0, .. }) => {
                return None;
            }
            LeaseAction::Acquire(_) if claim.is_wait => QUEUED_LEASE_MS,
            LeaseAction::Acquire(AcquireLease { ttl_ms, .. }) | LeaseAction::Renew { ttl_ms } => ttl_ms,
        };
        let last = meters.renewed[slab].get(slot).filter(|(renewed, _)| *renewed == serial);
        let is_due = last.is_none_or(|(_, at)| now.since(*at).ms() >= u64::from(ttl_ms / 4));
        is_due.then(|| Charge { renewal: Some((slab, slot, (serial, now))), ..Charge::default() })
    }

    /// Returns the rejection's detail if a TTL or min-hold is longer than its namespace permits.
    pub(crate) fn exceeds_max_lease(&self, policy: &Policy, command: &Command<'_>) -> Option<String> {
        let (name, ms) = match *command {
            Command::Acquire(acquire)
                if acquire.options.min_hold_ms > 0 && self.table.replay(command).is_none() =>
            {
                (acquire.name, acquire.options.min_hold_ms)
            }
            Command::Lease(Lease { name, action: LeaseAction::Acquire(acquire), .. })
                if acquire.ttl_ms > 0 =>
            {
                (name, acquire.ttl_ms.max(acquire.options.min_hold_ms))
            }
            Command::Lease(Lease { name, action: LeaseAction::Renew { ttl_ms }, .. }) => (name, ttl_ms),
            _ => return None,
        };
        let namespace = namespace_of(name);
        let limit = policy.quotas(namespace).1.lease_ms_max;
        (ms > limit).then(|| {
            format!("max_lease: namespace {namespace:?} limits TTL and min-hold to {limit} ms, got {ms} ms")
        })
    }

    /// Checks that a new hold or wait fits in its namespace.
    fn charge_claim<'a>(&self, policy: &Policy, name: &'a str, can_wait: bool) -> Result<Charge, Excess<'a>> {
        let (namespace, meters) = (namespace_of(name), &self.leader_state.meters);
        let (_, quotas) = policy.quotas(namespace);
        if quotas.locks_max.min(quotas.waiters_max) == UNLIMITED {
            return Ok(Charge::default());
        }
        let excess = |quota, limit| Err(Excess { quota, limit, namespace: Some(namespace) });
        let key = key_of(namespace);
        let waits = self.table.usage.waits.get(key);
        if self.table.usage.holds.get(key) + waits + meters.locks.tally.get(key) >= quotas.locks_max {
            return excess(Quota::Locks, quotas.locks_max);
        }
        let mut charge = Charge { lock: Some(key), ..Charge::default() };
        if quotas.waiters_max != UNLIMITED {
            let bucket = (key_of(name) & 0x3fff) as usize;
            let is_raced = meters.last_acquires.get(bucket).is_some_and(|last| *last > self.table.applied());
            let may_queue = can_wait
                && (is_raced
                    || self.table.in_grace_period()
                    || self.table.is_draining(name)
                    || self.table.lock(name).exists());
            if may_queue && waits + meters.waiters.tally.get(key) >= quotas.waiters_max {
                return excess(Quota::Waiters, quotas.waiters_max);
            }
            (charge.name_bucket, charge.waiter) = (Some(bucket), may_queue.then_some(key));
        }
        Ok(charge)
    }

    /// The highest rate among the namespaces in which the caller is granted `lock`.
    fn principal_rate(&self, call: Call) -> u32 {
        if self.authorizer().satisfies(call.subject, Need::ClusterAdmin) {
            return UNLIMITED;
        }
        let summary =
            self.authorizer().principal(call.subject).and_then(|_| self.table.grant_summary(call.subject.id));
        summary.and_then(|it| it.write_rate).unwrap_or(0).max(PRINCIPAL_RATE_MIN)
    }
}
