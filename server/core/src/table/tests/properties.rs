//! Property tests over random sequences of entries.
//!
//! The tests use few sessions, names and request ids to force collisions, and small limits so that they are
//! reached.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_wire::entry::{AdminCommand, Command, SessionCommand, Silence, TimeCommand};
use lockstep_wire::lease::{AcquireLease, HoldId, HoldOptions, Lease, LeaseAction, LeaseKey};
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::{Acquire, Mode, Mutation};
use lockstep_wire::{Epoch, FencingToken, LogIndex, Nonce, RequestId, Rows, SessionId};
use proptest::prelude::*;

use super::invariants::assert_invariants;
use crate::table::{Durations, Limits, Outcome, Outcomes, Response, Table};

const NAMES: [&str; 3] = ["/ls/t/a", "/ls/t/a1", "/ls/t/a/1"];
const EPOCH: Epoch = Epoch(3);

/// One random entry. Indexes wrap around the existing sessions, names and claims.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Open { nonce: u8 },
    Acquire { client: u8, id: Id, name: u8, value: u8, permits: u16, wait_ms: u32, seen: Vec<u8> },
    SetValue { client: u8, id: Id, back: u8, value: u8 },
    Release { client: u8, id: Id, claim_index: u8, is_stale: bool },
    Cancel { client: u8, id: Id, back: u8 },
    Tick { elapsed_ms: u32 },
    Lease { name: usize, key: u8, action: LeaseAction<'static> },
    RequestRelease,
    ClearDelay,
    End { client: Vec<u8>, is_closed: bool },
    Silent { client: u8, ms: u32 },
    Returned { client: u8 },
    Reap,
    Noop,
    EndGracePeriod,
}

/// A request id relative to the session's next id.
#[derive(Clone, Copy, Debug)]
pub(super) enum Id {
    Ahead(u8),
    Back(u8),
}

fn id() -> impl Strategy<Value = Id> {
    prop_oneof![
        8 => (1u8..3).prop_map(Id::Ahead),
        1 => (0u8..6).prop_map(Id::Back),
        1 => (60u8..70).prop_map(Id::Ahead),
    ]
}

/// Selects no option for half of the values in `0..8`.
fn options(choice: u8) -> HoldOptions {
    let ms = |option: u8| if choice == option || choice == 7 { 30 * u32::from(option) } else { 0 };
    HoldOptions { lock_delay_ms: ms(4), max_hold_ms: ms(5), min_hold_ms: ms(6) }
}

fn lease_action() -> impl Strategy<Value = LeaseAction<'static>> {
    let acquire =
        (1u32..200, 0u16..3, 0u32..3, 0u8..8).prop_map(|(ttl_ms, permits, wait, choice)| AcquireLease {
            mode: Mode::from_permits(permits),
            wait_ms: 200 * wait,
            options: options(choice),
            ..AcquireLease::exclusive("owner", ttl_ms)
        });
    prop_oneof![
        3 => acquire.prop_map(LeaseAction::Acquire),
        1 => (0u32..200).prop_map(|ttl_ms| LeaseAction::Renew { ttl_ms }),
        1 => Just(LeaseAction::Release),
    ]
}

pub(super) fn step() -> impl Strategy<Value = Step> {
    let acquire = (
        any::<u8>(),
        id(),
        prop_oneof![3 => Just(0u8), 1 => 1u8..3],
        0u8..8,
        prop_oneof![6 => Just(0u16), 3 => Just(1u16), 5 => 2u16..5],
        prop_oneof![1 => Just(0u32), 4 => 1u32..900],
        prop::collection::vec(0u8..8, 0..6),
    );
    prop_oneof![
        2 => (0u8..8).prop_map(|nonce| Step::Open { nonce }),
        14 => acquire.prop_map(|(client, id, name, value, permits, wait_ms, seen)| Step::Acquire {
            client, id, name, value, permits, wait_ms, seen,
        }),
        5 => (any::<u8>(), id(), any::<u8>(), prop::bool::weighted(0.1))
            .prop_map(|(client, id, claim_index, is_stale)| Step::Release {
                client,
                id,
                claim_index,
                is_stale,
            }),
        2 => (any::<u8>(), id(), 0u8..6).prop_map(|(client, id, back)| Step::Cancel { client, id, back }),
        2 => (any::<u8>(), id(), 0u8..6, any::<u8>())
            .prop_map(|(client, id, back, value)| Step::SetValue { client, id, back, value }),
        3 => (0u32..120).prop_map(|elapsed_ms| Step::Tick { elapsed_ms }),
        8 => (0..NAMES.len(), 0u8..5, lease_action())
            .prop_map(|(name, key, action)| Step::Lease { name, key, action }),
        1 => prop_oneof![Just(Step::RequestRelease), Just(Step::ClearDelay)],
        1 => (prop::collection::vec(any::<u8>(), 1..4), any::<bool>())
            .prop_map(|(client, is_closed)| Step::End { client, is_closed }),
        1 => (any::<u8>(), 0u32..4_000).prop_map(|(client, ms)| Step::Silent { client, ms }),
        1 => any::<u8>().prop_map(|client| Step::Returned { client }),
        2 => Just(Step::Reap),
        1 => Just(Step::Noop),
        1 => Just(Step::EndGracePeriod),
    ]
}

pub(super) fn limits() -> impl Strategy<Value = Limits> {
    let counts = (4u32..7, 2u32..12, 2u32..12, 3u32..16);
    counts.prop_map(|(transitions, holders, waiters, locks)| Limits {
        sessions_max: 6,
        locks_max: 3,
        ended_keys_max: 4,
        holders_per_lock_max: holders,
        waiters_per_lock_max: waiters,
        locks_per_session_max: locks,
        transitions_per_entry_max: transitions,
        ..Limits::default()
    })
}

/// A table and the history observed through its outcomes.
pub(super) struct Harness {
    pub(super) table: Table,
    sessions: Vec<SessionId>,
    /// Highest token per lock.
    tokens: BTreeMap<&'static str, FencingToken>,
    /// Highest token of a non-shared grant per lock.
    exclusive: BTreeMap<&'static str, FencingToken>,
    /// Acquires whose cancel returned `OK`.
    cancelled: BTreeSet<(SessionId, RequestId)>,
    pub(super) log: Vec<Applied>,
}

/// An applied entry and its results.
pub(super) struct Applied {
    pub(super) payload: Vec<u8>,
    pub(super) outcomes: Outcomes,
    pub(super) digest: u64,
}

impl Harness {
    pub(super) fn new(limits: Limits) -> Harness {
        Harness {
            table: Table::new(EPOCH, limits),
            sessions: Vec::new(),
            tokens: BTreeMap::new(),
            exclusive: BTreeMap::new(),
            cancelled: BTreeSet::new(),
            log: Vec::new(),
        }
    }

    fn session(&self, client: u8) -> SessionId {
        match self.sessions.len() {
            0 => SessionId(0),
            len => self.sessions[usize::from(client) % len],
        }
    }

    fn next_id(&self, session: SessionId) -> u64 {
        self.table.session(session).map_or(1, |session| session.next_request_id().0)
    }

    fn request_id(&self, session: SessionId, id: Id) -> RequestId {
        let next = self.next_id(session);
        RequestId(match id {
            Id::Ahead(by) => next + u64::from(by) - 1,
            Id::Back(by) => next.saturating_sub(u64::from(by)),
        })
    }

    pub(super) fn step(&mut self, step: &Step) {
        let no_ids = Rows::Slice(&[]);
        match step {
            Step::Open { nonce } => {
                let client_id = "client";
                let nonce = Nonce([*nonce; 16]);
                self.apply(&Command::Session(SessionCommand::OpenSession {
                    client_id,
                    ttl_ms: 5_000,
                    nonce,
                    principal: Default::default(),
                    is_proxied: false,
                }));
            }
            Step::Acquire { client, id, name, value, permits, wait_ms, seen } => {
                let session = self.session(*client);
                let next = self.next_id(session);
                let seen: Vec<RequestId> =
                    seen.iter().map(|back| RequestId(next.saturating_sub(u64::from(*back)))).collect();
                self.request(&Command::Acquire(Acquire {
                    mutation: Mutation {
                        session,
                        request_id: self.request_id(session, *id),
                        seen: Rows::Slice(&seen),
                    },
                    mode: Mode::from_permits(*permits),
                    wait_ms: *wait_ms,
                    options: options(*value),
                    name: NAMES[usize::from(*name) % NAMES.len()],
                    value: &[*value],
                }));
            }
            Step::Release { client, id, claim_index, is_stale } => {
                let session = self.session(*client);
                let claims: Vec<_> =
                    self.table.session(session).into_iter().flat_map(|session| session.claims()).collect();
                if claims.is_empty() {
                    return;
                }
                let claim = claims[usize::from(*claim_index) % claims.len()];
                let acquire_id = claim.acquire_id;
                let name = claim.name.to_owned();
                let token = FencingToken(claim.token.0 + u64::from(*is_stale));
                let mutation = Mutation { session, request_id: self.request_id(session, *id), seen: no_ids };
                self.request(&Command::Release { mutation, acquire_id, name: &name, token });
            }
            Step::Cancel { client, id, back } => {
                let session = self.session(*client);
                let acquire_id = RequestId(self.next_id(session).saturating_sub(u64::from(*back)));
                let mutation = Mutation { session, request_id: self.request_id(session, *id), seen: no_ids };
                self.request(&Command::Cancel { mutation, acquire_id });
            }
            Step::SetValue { client, id, back, value } => {
                let session = self.session(*client);
                let acquire_id = RequestId(self.next_id(session).saturating_sub(u64::from(*back)));
                let mutation = Mutation { session, request_id: self.request_id(session, *id), seen: no_ids };
                self.request(&Command::SetValue { mutation, acquire_id, value: &[*value] });
            }
            Step::Tick { elapsed_ms } => {
                drop(self.apply(&Command::Time(TimeCommand::Tick { elapsed_ms: *elapsed_ms, wall_ms: 0 })))
            }
            Step::Lease { name, key, action } => {
                let key = [*key];
                let lease = Lease { name: NAMES[*name], key: LeaseKey(&key), action: *action };
                self.apply(&Command::Lease(lease.hashed()));
            }
            Step::RequestRelease => {
                if let Some(last) = self.table.lock(NAMES[0]).holders().last() {
                    let hold = HoldId { name: NAMES[0], session: last.session, acquire_id: last.acquire_id };
                    self.apply(&Command::Admin(AdminCommand::RequestRelease(hold)));
                }
            }
            Step::ClearDelay => {
                if let Some(last) = self.table.lock(NAMES[0]).delays().last() {
                    let hold = HoldId { name: NAMES[0], session: last.session, acquire_id: last.acquire_id };
                    self.apply(&Command::Admin(AdminCommand::ClearDelay(hold)));
                }
            }
            Step::End { client, is_closed } => {
                let reason = if *is_closed { EndReason::Closed } else { EndReason::Expired };
                let ids: Vec<SessionId> = client.iter().map(|client| self.session(*client)).collect();
                self.apply(&Command::Session(SessionCommand::EndSessions {
                    reason,
                    sessions: Rows::Slice(&ids),
                }));
            }
            Step::Silent { client, ms } => {
                let silences = [Silence { session: self.session(*client), ms: *ms }];
                self.apply(&Command::Session(SessionCommand::SessionsSilent {
                    silences: Rows::Slice(&silences),
                }));
            }
            Step::Returned { client } => {
                let sessions = [self.session(*client)];
                self.apply(&Command::Session(SessionCommand::SessionsReturned {
                    sessions: Rows::Slice(&sessions),
                }));
            }
            Step::Reap => drop(self.apply(&Command::Time(TimeCommand::Reap { budget: 4_096 }))),
            Step::Noop => drop(self.apply(&Command::Noop)),
            Step::EndGracePeriod => {
                drop(self.apply(&Command::Admin(AdminCommand::EndGracePeriod { namespace: "" })))
            }
        }
    }

    /// Restores the table under the next epoch. Later steps still use the old sessions too.
    pub(super) fn restore(&mut self) {
        let epoch = Epoch(self.table.epoch().0 + 1);
        self.table = self.table.restored(epoch, &Durations::uniform(300)).expect("the epoch is greater");
        assert_invariants(&self.table);
        self.cancelled.clear();
        self.log.clear();
    }

    /// Applies a request twice. Checks that `replay` predicts the response and that the retry has no effect.
    fn request(&mut self, command: &Command<'_>) {
        let predicted = self.table.replay(command);
        let response = self.apply_request(command);
        if let (Some(predicted), false) = (predicted, has_seen(command)) {
            assert_eq!(response, predicted, "replay and apply must agree");
        }
        let digest = self.table.digest();
        let predicted = self.table.replay(command);
        let retried = self.apply_request(command);
        let is_rejected = matches!(response, Response::Limit(_) | Response::Invalid(_));
        if !is_rejected {
            assert_eq!(predicted, Some(retried), "a consumed request id must be replayed");
            assert!(
                is_valid_retry_response(response, retried),
                "{response:?} became {retried:?} at {command:?}"
            );
        }
        assert_eq!(self.table.digest(), digest, "a retry changes nothing");
    }

    fn apply_request(&mut self, command: &Command<'_>) -> Response {
        let (own_session, own_id) = match command {
            Command::Acquire(acquire) => (acquire.mutation.session, acquire.mutation.request_id),
            Command::Cancel { mutation, .. }
            | Command::Release { mutation, .. }
            | Command::SetValue { mutation, .. } => (mutation.session, mutation.request_id),
            other => panic!("{other:?} is not a request"),
        };
        let out = self.apply(command);
        let own = out.iter().find_map(|outcome| match outcome {
            Outcome::Reply { session, request_id, response } => {
                (*session == own_session && *request_id == own_id).then_some(*response)
            }
            _ => None,
        });
        let response = own.expect("every request gets a response");
        if let (Command::Cancel { acquire_id, .. }, Response::Done) = (command, response) {
            self.cancelled.insert((own_session, *acquire_id));
        }
        response
    }

    fn apply(&mut self, command: &Command<'_>) -> Outcomes {
        let waiting: BTreeMap<&str, Vec<(SessionId, RequestId)>> =
            NAMES.iter().map(|name| (*name, self.waiting(name))).collect();
        let mut payload = Vec::new();
        command.encode(&mut payload);
        let command = Command::decode(&payload).expect("the command round-trips");
        // Production code prefetches only for large tables. Exercise it here, including on records that no
        // longer exist or do not exist yet.
        let before = self.log.iter().rev().map(|applied| &applied.payload[..]);
        self.table.prefetch(std::iter::once(&payload[..]).chain(before));
        let mut out = Vec::new();
        self.table.apply(self.table.applied().next(), &command, &mut out);
        assert_invariants(&self.table);
        let outcomes = out.clone();
        let digest = self.table.digest();
        for outcome in &out {
            match outcome {
                Outcome::Opened { session, is_new: true, .. } => self.sessions.push(*session),
                Outcome::Reply { session, request_id, response: Response::Granted(grant) }
                    if grant.token.0 == self.table.revision().0 =>
                {
                    assert!(!self.table.in_grace_period(), "lock granted during the grace period");
                    self.observe_grant(*session, *request_id, grant.token, grant.fence, &waiting);
                }
                _ => {}
            }
        }
        self.observe_tokens();
        for (session, acquire_id) in &self.cancelled {
            let mut claims = self.table.session(*session).into_iter().flat_map(|session| session.claims());
            assert!(
                claims.all(|claim| claim.acquire_id != *acquire_id),
                "cancelled acquire still has a claim"
            );
        }
        let is_needed = out.last() == Some(&Outcome::ReapNeeded);
        assert_eq!(is_needed, self.table.needs_reaping(), "ReapNeeded must match needs_reaping");
        self.log.push(Applied { payload, outcomes, digest });
        out
    }

    fn waiting(&self, name: &str) -> Vec<(SessionId, RequestId)> {
        self.table.lock(name).waiters().map(|waiter| (waiter.session, waiter.acquire_id)).collect()
    }

    /// Checks a new grant: its token is the highest so far, its fence exceeds all earlier non-shared tokens,
    /// and it overtook no waiter.
    fn observe_grant(
        &mut self,
        session: SessionId,
        acquire_id: RequestId,
        token: FencingToken,
        fence: FencingToken,
        waiting: &BTreeMap<&str, Vec<(SessionId, RequestId)>>,
    ) {
        let session_ref = self.table.session(session).expect("the granted session is live");
        let claim =
            session_ref.claims().find(|claim| claim.acquire_id == acquire_id).expect("a grant is a hold");
        let name = NAMES.into_iter().find(|name| *name == claim.name).expect("the name is in NAMES");
        assert_eq!((claim.token, claim.fence), (token, fence));
        let greatest = self.tokens.get(name).copied().unwrap_or_default();
        assert!(token > greatest, "{name} was granted {greatest} before {token}");
        let exclusive = self.exclusive.get(name).copied().unwrap_or_default();
        assert!(fence > exclusive, "{name}: fence {fence} is not above {exclusive}");
        let before = &waiting[name];
        let ahead = before.iter().take_while(|waiter| **waiter != (session, acquire_id));
        let still_waiting = self.waiting(name);
        for waiter in ahead {
            assert!(!still_waiting.contains(waiter), "{waiter:?} was overtaken by {session}.{acquire_id}");
        }
    }

    fn observe_tokens(&mut self) {
        for name in NAMES {
            for holder in self.table.lock(name).holders() {
                let greatest = self.tokens.entry(name).or_default();
                *greatest = holder.token.max(*greatest);
                if self.table.lock(name).mode().is_some_and(|mode| mode != Mode::Shared) {
                    self.exclusive.insert(name, holder.token);
                }
            }
        }
    }

    /// Expires and reaps all sessions, then checks that the table is empty.
    fn expire_and_reap_all(&mut self) {
        let sessions = self.sessions.clone();
        self.apply(&Command::Session(SessionCommand::EndSessions {
            reason: EndReason::Expired,
            sessions: Rows::Slice(&sessions),
        }));
        for name in NAMES {
            assert!(
                self.table.lock(name).holders().all(|holder| holder.acquire_id == RequestId::LEASE),
                "an ended session holds nothing"
            );
        }
        for _ in 0..1_000 {
            if self.table.needs_reaping() {
                self.apply(&Command::Time(TimeCommand::Reap { budget: 4_096 }));
            } else if self.table.next_deadline_ms().is_some() {
                self.step(&Step::Tick { elapsed_ms: 1_000 });
            }
        }
        assert!(!self.table.needs_reaping(), "reaping did not terminate");
        assert_eq!((self.table.sessions_len(), self.table.locks_len()), (0, 0), "nothing is left");
    }
}

fn has_seen(command: &Command<'_>) -> bool {
    matches!(command, Command::Acquire(acquire) if !acquire.mutation.seen.is_empty())
}

fn is_valid_retry_response(first: Response, retried: Response) -> bool {
    match (first, retried) {
        (Response::Done | Response::StaleToken, Response::StaleRequest) => true,
        _ => first == retried,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(lockstep_cases::count(400)))]

    #[test]
    fn random_histories_preserve_invariants(
        limits in limits(),
        steps in prop::collection::vec(step(), 1..150),
    ) {
        let mut harness = Harness::new(limits);
        for nonce in 0..3 {
            harness.step(&Step::Open { nonce });
        }
        steps.iter().for_each(|step| harness.step(step));
        harness.expire_and_reap_all();
    }

    #[test]
    fn invariants_hold_across_restore(
        limits in limits(),
        before in prop::collection::vec(step(), 1..80),
        after in prop::collection::vec(step(), 1..150),
    ) {
        let mut harness = Harness::new(limits);
        before.iter().for_each(|step| harness.step(step));
        harness.restore();
        for session in harness.sessions.clone() {
            prop_assert_eq!(harness.table.session(session).err(), Some(Response::SessionExpired));
        }
        for nonce in 0..3 {
            harness.step(&Step::Open { nonce });
        }
        after.iter().for_each(|step| harness.step(step));
        harness.step(&Step::EndGracePeriod);
        harness.expire_and_reap_all();
    }

    #[test]
    fn scan_visits_each_live_session_once(
        limits in limits(),
        steps in prop::collection::vec(step(), 1..80),
        slots_max in 1u32..4,
    ) {
        let mut harness = Harness::new(limits);
        steps.iter().for_each(|step| harness.step(step));
        let mut sessions = Vec::new();
        let mut cursor = Some(0);
        while let Some(from) = cursor {
            cursor = harness.table.scan_sessions(from, slots_max, |step| {
                sessions.push((step.session, step.slot));
            });
        }
        for (session, slot) in &sessions {
            prop_assert_eq!(harness.table.slot_of(*session), Some(*slot));
        }
        let mut live: Vec<SessionId> =
            harness.sessions.iter().copied().filter(|id| harness.table.session(*id).is_ok()).collect();
        let mut visited: Vec<SessionId> = sessions.into_iter().map(|(session, _)| session).collect();
        live.sort();
        visited.sort();
        prop_assert_eq!(visited, live);
    }
}

#[test]
#[should_panic(expected = "applied out of order")]
fn applying_an_entry_twice_panics() {
    let mut table = Table::new(EPOCH, Limits::default());
    table.apply(LogIndex(1), &Command::Noop, &mut Vec::new());
    table.apply(LogIndex(1), &Command::Noop, &mut Vec::new());
}
