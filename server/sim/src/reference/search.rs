//! Differential testing of the real table against the model with random commands.
//!
//! After each entry, both must produce the same outcomes in the same order and the same readable state, and
//! the table's incremental digest must match a recomputed one. Limits are mostly small, so that rejections
//! are exercised.

mod owned;
mod proxied;
mod restores;
mod timed;

use std::collections::BTreeSet;

use lockstep_core::table::{Durations, Limits, Outcome, Outcomes, Response, Table, TableLoader};
use lockstep_wire::entry::Silence;
use lockstep_wire::lease::{AcquireLease, LeaseAction};
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::Mode;
use lockstep_wire::{Epoch, FencingToken, LogIndex, Nonce, RequestId, SessionId};

use super::Model;
use super::compare::{Difference, compare, lock_of};
use super::grace::ByNamespace;
use crate::oracle::Verdict;
use crate::oracle::lease::Leases;
use crate::oracle::once::ExactlyOnce;
use crate::oracle::orphan::Orphans;
use crate::oracle::queue::Queues;
use crate::oracle::timer::{EntryTime, Timers};
use crate::oracle::value::Values;
use crate::random::{Purpose, SimRng};
use owned::{OwnedAcquire, OwnedCommand};
use proxied::Sessions;

/// Generates commands, biased towards sessions, holds and tokens that exist.
struct Generator {
    rng: SimRng,
    names: Vec<String>,
    sessions: Vec<SessionId>,
    /// The highest request id used, per session of `sessions`.
    used: Vec<u64>,
    /// The positions of live sessions in `sessions`.
    live: Vec<usize>,
    history: Vec<OwnedCommand>,
    tokens: Vec<FencingToken>,
    acquires: Vec<(SessionId, RequestId, String)>,
    /// The name and content of each lease key.
    leases: Vec<(String, AcquireLease<'static>)>,
    /// The probability of a command that concerns timers, and of each hold option.
    timed_percent: u64,
    kind: Sessions,
    /// The wall clock of the last new tick.
    wall_ms: u64,
}

/// Draws limits small enough to be hit.
fn draw_limits(rng: &mut SimRng) -> Limits {
    let mut small = |low: u64, high: u64| u32::try_from(rng.between(low, high)).expect("value is in range");
    Limits {
        sessions_max: small(2, 8),
        locks_max: small(1, 5),
        holders_per_lock_max: small(1, 4),
        waiters_per_lock_max: small(1, 6),
        locks_per_session_max: small(1, 8),
        name_bytes_max: small(10, 14),
        client_id_bytes_max: small(2, 8),
        value_bytes_max: small(0, 4),
        ttl_ms_min: 1_000,
        ttl_ms_max: small(1_000, 20_000),
        transitions_per_entry_max: small(4, 12),
        ended_keys_max: small(2, 8),
        ended_keys_per_namespace_max: small(1, 6),
    }
}

/// Applies `entries` random commands to the table and the model. Returns labels for the kinds of outcome
/// reached.
///
/// # Errors
/// Returns the first mismatch and the entry that caused it.
pub fn search(seed: u64, entries: u64) -> Result<BTreeSet<String>, Difference> {
    let mut reached = BTreeSet::new();
    let (mut generator, epoch, limits) = Generator::new(seed);
    let mut table = Table::new(epoch, limits);
    let mut model = Model::new(epoch, limits);
    if seed.is_multiple_of(5) {
        let inherited = generator.inherited_leases();
        table.inherit_longest_leases(&inherited);
        model.longest_leases = ByNamespace::from(&inherited).bounded();
    }
    let mut outcomes = Outcomes::new();
    let restored_after = generator.restored_after(entries);
    for index in 1..=entries {
        let generated = generator.generate();
        let index = LogIndex(index);
        let with_context = |difference: Difference| Difference {
            subject: format!("seed {seed}, entry {index}: {generated:?}: {}", difference.subject),
            ..difference
        };
        outcomes.clear();
        let expected = generated.with(|command| {
            let replayed = (table.replay(command), model.replay(command));
            check_eq(&replayed.0, &replayed.1, "replay")?;
            table.apply(index, command, &mut outcomes);
            Ok(model.apply(index, command))
        });
        let expected = expected.map_err(with_context)?;
        check_eq(&outcomes, &expected, "outcomes").map_err(with_context)?;
        compare(&table, &model).map_err(with_context)?;
        check_eq(&table.digest(), &table.recomputed_digest(), "digest").map_err(with_context)?;
        generator.observe(&generated, &table, &outcomes);
        reached.extend(outcomes.iter().filter_map(coverage_label));
        // Timers and indexes are rebuilt on load, so later entries must behave the same.
        if index.0.is_multiple_of(64) {
            let digest = table.digest();
            table = reloaded(&mut table);
            check_eq(&table.digest(), &digest, "digest after a snapshot").map_err(with_context)?;
        }
        if restored_after.contains(&index) {
            if table.in_grace_period() {
                reached.insert("restored in grace".to_owned());
            }
            let grace = generator.grace_periods();
            table = restored(&table, &grace);
            let empty = Model::restored(Epoch(model.epoch.0 + 1), limits, index, &grace);
            model = Model { longest_leases: model.longest_leases, ..empty };
            compare(&table, &model).map_err(with_context)?;
            reached.insert("restored".to_owned());
        }
    }
    Ok(reached)
}

/// Applies `entries` random commands to the table alone, and checks the outcomes with the entry oracles.
///
/// # Errors
/// Returns the first violation.
pub fn search_without_model(seed: u64, entries: u64) -> Verdict {
    let (mut generator, epoch, limits) = Generator::new(seed);
    let mut table = Table::new(epoch, limits);
    let mut queues = Queues::new(limits.holders_per_lock_max);
    let mut once = ExactlyOnce::default();
    let mut orphans = Orphans::default();
    let mut values = Values::default();
    let mut leases = Leases::default();
    let mut timers = Timers::default();
    let restored_after = generator.restored_after(entries);
    let mut outcomes = Outcomes::new();
    for index in (1..=entries).map(LogIndex) {
        let generated = generator.generate();
        outcomes.clear();
        generated.with(|command| {
            table.apply(index, command, &mut outcomes);
            let unified = leases.on_entry(command, &outcomes, &table)?;
            let now = table.now_ms() * 1_000_000;
            let position = FencingToken(table.revision().0).index();
            queues.on_entry(position, &unified.command, &unified.outcomes)?;
            timers.on_entry(EntryTime { appended: now, committed: now }, &unified, &table)?;
            once.on_entry(position, command, &outcomes)?;
            values.on_entry(&unified.command, &unified.outcomes);
            orphans.on_entry(command, &outcomes)
        })?;
        generator
            .names
            .iter()
            .try_for_each(|name| values.on_lock(&lock_of(&table, name).to_observation()))?;
        generator.observe(&generated, &table, &outcomes);
        if restored_after.contains(&index) {
            let mut grace = generator.grace_periods();
            grace.truncate();
            table = restored(&table, &grace);
            queues.on_restored(&grace);
            leases.on_restored();
            timers.on_restored(0, &grace);
        }
    }
    Ok(())
}

/// Restores `table` under the next epoch.
fn restored(table: &Table, grace: &Durations) -> Table {
    table.restored(Epoch(table.epoch().0 + 1), grace).expect("the new epoch is higher")
}

/// Writes a snapshot of `table` and loads it.
fn reloaded(table: &mut Table) -> Table {
    let mut bytes = Vec::new();
    let mut loader = TableLoader::new(*table.limits());
    table.begin_snapshot();
    assert!(table.write_snapshot(&mut bytes, usize::MAX), "an unbounded write completes");
    loader.push(&bytes).expect("the snapshot is valid");
    loader.finish().expect("the snapshot is complete")
}

fn coverage_label(outcome: &Outcome) -> Option<String> {
    let response = match outcome {
        Outcome::Reply { response, .. } | Outcome::OpenRejected { response } => response,
        Outcome::UpdateReply { response } => return Some(format!("update {}", response.status().name())),
        Outcome::Opened { is_new, .. } => return Some(format!("opened new {is_new}")),
        Outcome::LeaseReply { response, .. } => return Some(format!("lease {}", response.status().name())),
        Outcome::QueuedLeaseReply { response, .. } => {
            return Some(format!("queued lease {}", response.status().name()));
        }
        Outcome::ReleaseRequested { .. } => return Some("release requested".to_owned()),
        Outcome::HoldEnded { reason, delay_ms: 1.., .. } => return Some(format!("delay {}", reason.name())),
        Outcome::HoldEnded { reason, .. } => return Some(format!("hold {}", reason.name())),
        Outcome::ValueChanged { .. } => return Some("value changed".to_owned()),
        Outcome::ReapNeeded => return Some("reap".to_owned()),
        Outcome::HoldNotFound => return Some("no such hold".to_owned()),
        Outcome::TooManyGraceExceptions => return Some("too many grace exceptions".to_owned()),
        Outcome::Done | Outcome::WaitEnded { .. } | Outcome::SessionEnded { .. } => {
            return None;
        }
    };
    Some(match response {
        Response::Limit(limit) => format!("limit {}", limit.name()),
        Response::Invalid(field) => format!("invalid {field}"),
        Response::Lost { reason, .. } => format!("lost {}", reason.name()),
        other => other.status().name().to_owned(),
    })
}

fn check_eq<T: PartialEq + std::fmt::Debug>(table: &T, model: &T, subject: &str) -> Result<(), Difference> {
    if table == model {
        return Ok(());
    }
    Err(Difference { subject: subject.to_owned(), table: format!("{table:?}"), model: format!("{model:?}") })
}

impl Generator {
    /// Returns a generator, and the epoch and limits for the table.
    fn new(seed: u64) -> (Generator, Epoch, Limits) {
        let mut rng = SimRng::new(seed, Purpose::Command, 0);
        // Some runs use the default limits, so that request windows and wait queues can grow.
        let limits = if rng.percent(70) { draw_limits(&mut rng) } else { Limits::default() };
        let epoch = Epoch(u16::try_from(rng.below(3)).expect("value is in range"));
        let names = (0..=rng.index(4))
            .map(|number| format!("/ls/{}/{number}", ["t", "t", "u", "v"][number]))
            .collect();
        let generator = Generator {
            rng,
            names,
            sessions: vec![SessionId(0), SessionId(epoch.with_index(LogIndex(1 << 40)))],
            used: vec![0, 0],
            live: Vec::new(),
            history: Vec::new(),
            tokens: vec![FencingToken(1)],
            acquires: Vec::new(),
            leases: Vec::new(),
            wall_ms: 0,
            timed_percent: if seed.is_multiple_of(3) { 0 } else { 35 },
            kind: match seed % 16 {
                0 | 8 | 9 => Sessions::Proxied,
                15 => Sessions::Evicting,
                _ => Sessions::Attached,
            },
        };
        (generator, epoch, limits)
    }

    fn generate(&mut self) -> OwnedCommand {
        let command = self.draw();
        self.adapt(command)
    }

    fn draw(&mut self) -> OwnedCommand {
        if !self.history.is_empty() && self.rng.percent(12) {
            return self.retry();
        }
        if self.rng.percent(self.timed_percent) {
            return self.timed_command();
        }
        match self.rng.below(100) {
            0 => OwnedCommand::Noop,
            1 => {
                let (session, acquire_id, name) = self.some_acquire();
                OwnedCommand::Revoke { session, acquire_id, name }
            }
            2..=9 => self.open(),
            10..=55 => OwnedCommand::Acquire(self.acquire()),
            56..=59 => self.set_value(),
            60..=68 => self.cancel(),
            69..=85 => self.release(),
            86..=90 => self.tick(),
            91..=94 => self.end_sessions(),
            95 => self.silence(),
            96 => OwnedCommand::Returned { sessions: self.some_sessions() },
            97 => self.end_grace_period(),
            _ => OwnedCommand::Reap(self.rng.one_of(&[0, 5, 8, 4_096, u32::MAX])),
        }
    }

    /// Repeats a recent command, sometimes with a different wait or content.
    fn retry(&mut self) -> OwnedCommand {
        let recent = self.history.len().min(40);
        let at = self.history.len() - 1 - self.rng.index(recent);
        let mut generated = self.history[at].clone();
        let changes = self.rng.below(6);
        if let OwnedCommand::Acquire(acquire) = &mut generated {
            match changes {
                0 => acquire.wait_ms /= 2,
                1 => acquire.mode = Mode::Exclusive,
                2 => acquire.value = vec![9],
                _ => {}
            }
        }
        generated
    }

    fn session(&mut self) -> usize {
        if !self.live.is_empty() && self.rng.percent(60) {
            return self.rng.one_of(&self.live);
        }
        // Recent sessions are the most likely to be live.
        let recent = self.sessions.len().min(6);
        if self.rng.percent(90) {
            return self.sessions.len() - 1 - self.rng.index(recent);
        }
        self.rng.index(self.sessions.len())
    }

    fn request_id(&mut self, at: usize) -> RequestId {
        let used = self.used[at];
        let id = match self.rng.below(100) {
            _ if self.kind == Sessions::Evicting => used + 1,
            0..=79 => used + 1,
            80..=87 => used + self.rng.between(2, 5),
            88..=89 => used + self.rng.between(60, 140),
            90..=98 => self.rng.below(used + 1),
            _ => [u64::MAX, (1 << 63) - 1, 1 << 63][self.rng.index(3)],
        };
        if id < 1 << 40 {
            self.used[at] = used.max(id);
        }
        RequestId(id)
    }

    fn seen(&mut self, below: RequestId) -> Vec<RequestId> {
        let below = below.0.min(1 << 50);
        let low = below.saturating_sub(80);
        let count = if self.rng.percent(60) { 0 } else { self.rng.below(24) };
        (0..count).map(|_| RequestId(self.rng.between(low, below + 2))).collect()
    }

    fn open(&mut self) -> OwnedCommand {
        let length = self.rng.index(10);
        let nonce = Nonce([u8::try_from(self.rng.below(12)).expect("value is in range"); 16]);
        let ttl_ms = u32::try_from(self.rng.below(70_000)).expect("value is in range");
        let client_id = if self.rng.percent(80) { "c".to_owned() } else { "x".repeat(length) };
        OwnedCommand::Open { client_id, ttl_ms, nonce, is_proxied: false }
    }

    fn name(&mut self) -> String {
        if self.rng.percent(2) {
            return "/ls/t/a-long-name".to_owned();
        }
        let at = self.rng.index(self.names.len());
        self.names[at].clone()
    }

    fn acquire(&mut self) -> OwnedAcquire {
        let at = self.session();
        let request_id = self.request_id(at);
        let seen = self.seen(request_id);
        let roll = self.rng.below(100);
        OwnedAcquire {
            session: self.sessions[at],
            request_id,
            seen,
            mode: Mode::from_permits(self.rng.one_of(&[0, 0, 0, 1, 1, 2, 2, 3])),
            wait_ms: if self.rng.percent(25) { 0 } else { 1_000 },
            options: self.options(),
            name: self.name(),
            value: vec![1; if roll == 5 { 9 } else { 0 }],
        }
    }

    fn some_acquire(&mut self) -> (SessionId, RequestId, String) {
        let recent = self.acquires.len().min(12);
        if recent == 0 || self.rng.percent(10) {
            let at = self.session();
            return (self.sessions[at], RequestId(self.rng.below(self.used[at] + 3)), self.name());
        }
        let at = self.acquires.len() - 1 - self.rng.index(recent);
        self.acquires[at].clone()
    }

    fn cancel(&mut self) -> OwnedCommand {
        let (session, acquire_id, _) = self.some_acquire();
        let at = self.sessions.iter().position(|id| *id == session).unwrap_or(0);
        let request_id = self.request_id(at);
        let seen = self.seen(request_id);
        OwnedCommand::Cancel { session, request_id, seen, acquire_id }
    }

    fn set_value(&mut self) -> OwnedCommand {
        let (session, acquire_id, _) = self.some_acquire();
        let at = self.sessions.iter().position(|id| *id == session).unwrap_or(0);
        let request_id = self.request_id(at);
        let seen = self.seen(request_id);
        let value = vec![2; self.rng.index(6)];
        OwnedCommand::SetValue { session, request_id, seen, acquire_id, value }
    }

    fn release(&mut self) -> OwnedCommand {
        let (session, acquire_id, name) = self.some_acquire();
        let at = self.sessions.iter().position(|id| *id == session).unwrap_or(0);
        let request_id = self.request_id(at);
        let seen = self.seen(request_id);
        let recent = self.tokens.len().min(8);
        let token = self.tokens[self.tokens.len() - 1 - self.rng.index(recent)];
        OwnedCommand::Release { session, request_id, seen, acquire_id, name, token }
    }

    fn end_sessions(&mut self) -> OwnedCommand {
        let reason = match self.rng.below(100) {
            0..50 => EndReason::Expired,
            50..90 => EndReason::Closed,
            _ => EndReason::Revoked,
        };
        OwnedCommand::EndSessions { reason, sessions: self.some_sessions() }
    }

    fn some_sessions(&mut self) -> Vec<SessionId> {
        let count = self.rng.between(0, 3);
        let draw = |_| {
            let at = self.session();
            self.sessions[at]
        };
        (0..count).map(draw).collect()
    }

    fn silence(&mut self) -> OwnedCommand {
        let sessions = self.some_sessions();
        let mut ms = || u32::try_from(self.rng.below(3_000)).expect("value is in range");
        let silences = sessions.into_iter().map(|session| Silence { session, ms: ms() }).collect();
        OwnedCommand::Silent { silences }
    }

    fn observe(&mut self, generated: &OwnedCommand, table: &Table, outcomes: &Outcomes) {
        if let OwnedCommand::Lease { name, action: LeaseAction::Acquire(_), .. } = generated {
            self.acquires.push((SessionId(table.revision().0), RequestId::LEASE, name.clone()));
        }
        if let OwnedCommand::Acquire(acquire) = generated {
            self.acquires.push((acquire.session, acquire.request_id, acquire.name.clone()));
        }
        for outcome in outcomes {
            match outcome {
                Outcome::HoldEnded { session, acquire_id, name, delay_ms, .. } => {
                    // Make it likely that the delay is cleared and the acquire is retried.
                    if *delay_ms > 0 {
                        self.acquires.push((*session, *acquire_id, name.to_string()));
                    }
                    let acquire = self.history.iter().find(|command| match command {
                        OwnedCommand::Acquire(it) => (it.session, it.request_id) == (*session, *acquire_id),
                        _ => false,
                    });
                    self.history.extend(acquire.cloned());
                }
                Outcome::Opened { session, is_new: true, .. } => {
                    self.live.push(self.sessions.len());
                    self.sessions.push(*session);
                    self.used.push(0);
                }
                Outcome::Reply { session, request_id, response: Response::Granted(grant) } => {
                    self.tokens.push(grant.token);
                    // Make the acquire recent again, so that a late grant is likely to be released.
                    if let Some(at) =
                        self.acquires.iter().rposition(|(owner, id, _)| owner == session && id == request_id)
                    {
                        let granted = self.acquires[at].clone();
                        self.acquires.push(granted);
                    }
                }
                _ => {}
            }
        }
        self.live.retain(|at| table.session(self.sessions[*at]).is_ok());
        self.history.push(generated.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_commands_satisfy_entry_oracles() {
        for seed in lockstep_cases::seeds(400) {
            if let Err(violation) = search_without_model(seed, 300) {
                panic!("seed {seed}: {violation}");
            }
        }
    }

    #[test]
    fn table_matches_model_on_random_commands() {
        let mut reached = BTreeSet::new();
        for seed in lockstep_cases::seeds(400) {
            match search(seed, 300) {
                Ok(labels) => reached.extend(labels),
                Err(difference) => panic!("{difference}"),
            }
        }
        if !lockstep_cases::checks_coverage() {
            return;
        }
        // Guard against the generator losing coverage.
        let listed: Vec<&str> = reached.iter().map(String::as_str).collect();
        expect_test::expect![[r#"
            CANCELLED
            OK
            QUEUED
            SESSION_EXPIRED
            SESSION_UNKNOWN
            STALE_REQUEST
            STALE_TOKEN
            TIMED_OUT
            delay closed
            delay expired
            delay max-hold
            delay released
            delay revoked
            hold cancelled
            hold closed
            hold expired
            hold max-hold
            hold released
            hold revoked
            invalid acquire_id
            invalid client_id
            invalid nonce
            invalid request_id
            lease CONFLICT
            lease INVALID
            lease LIMIT
            lease LOST
            lease OK
            lease QUEUED
            lease STALE_TOKEN
            lease TIMED_OUT
            limit client_id_bytes
            limit locks
            limit locks_per_session
            limit name_bytes
            limit sessions
            limit value_bytes
            limit waiters_per_lock
            lost cancelled
            lost max-hold
            lost released
            lost revoked
            no such hold
            opened new false
            opened new true
            queued lease CANCELLED
            queued lease OK
            queued lease TIMED_OUT
            reap
            release requested
            restored
            restored in grace
            too many grace exceptions
            update INVALID
            update LIMIT
            update OK
            update SESSION_EXPIRED
            update SESSION_UNKNOWN
            update STALE_TOKEN
            value changed"#]]
        .assert_eq(&listed.join("\n"));
    }
}
