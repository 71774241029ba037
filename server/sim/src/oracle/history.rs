//! Checks the client history of a real cluster against its final log.
//!
//! Events must be totally ordered: a request is recorded before it is sent, a reply after it arrives, and a
//! lease check when it is made. The checker relies only on this order.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::table::{Limits, Outcome, Response};
use lockstep_wire::entry::Command;
use lockstep_wire::reply::Grant;
use lockstep_wire::request::{Acquire, Mode};
use lockstep_wire::{CellId, Epoch, FencingToken, LogIndex, NodeId, RequestId, SessionId, Term};

use super::committed_log::CommittedLog;
use super::durability::Acknowledgements;
use super::exclusion::{ClientHold, Holder, Resources, Write, check_client_holds};
use super::expiry::{self, Lease};
use super::queue::Queues;
use super::reads::Reads;
use super::token::{ObservedGrant, Tokens};
use super::{Verdict, Violation, violated};
use crate::reference::compare::lock_of;
use crate::reference::differential::Differential;

const ONCE: &str = "a request executes once and matches its reply (guarantees 5 and 6)";

/// The session, acquire id and token of each holder.
pub type Holders = Vec<(SessionId, RequestId, FencingToken)>;

/// A replica's log. Element `i` is the term and payload of entry `i + 1`.
pub type ReplicaLog = Vec<(Term, Vec<u8>)>;

/// A unique id for an acquire, sent as its value so that it can be found in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tag(pub u64);

impl Tag {
    /// Encodes the tag as the value of an acquire.
    pub fn value(self) -> [u8; 8] {
        self.0.to_le_bytes()
    }

    fn from_acquire(acquire: &Acquire<'_>) -> Option<Tag> {
        acquire.value.try_into().ok().map(u64::from_le_bytes).map(Tag)
    }
}

/// An action or observation of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A session was opened.
    Opened {
        /// The session.
        session: SessionId,
    },
    /// An acquire is about to be sent.
    Requested {
        /// The index of the client.
        client: usize,
        /// The session.
        session: SessionId,
        /// The acquire.
        tag: Tag,
        /// The lock name.
        name: String,
        /// The requested mode.
        mode: Mode,
    },
    /// An acquire was granted.
    Granted {
        /// The acquire.
        tag: Tag,
        /// The token.
        token: FencingToken,
        /// The fence.
        fence: FencingToken,
    },
    /// An acquire definitely failed.
    Denied {
        /// The acquire.
        tag: Tag,
    },
    /// The holder wrote to the protected resource.
    Wrote {
        /// The acquire.
        tag: Tag,
        /// The client's local deadline in ns, or 0 without a valid lease.
        safe_until: u64,
        /// The current time on the same clock.
        now: u64,
    },
    /// A release was acknowledged.
    Released {
        /// The acquire.
        tag: Tag,
    },
    /// The cell reported the end of a session.
    Ended {
        /// The session.
        session: SessionId,
    },
    /// A read is about to be sent.
    ReadStarted {
        /// A unique id for the read.
        read: u64,
        /// The lock name.
        name: String,
    },
    /// A read returned.
    ReadFinished {
        /// The id of the read.
        read: u64,
        /// The revision of the result.
        revision: LogIndex,
        /// The reported holders.
        holders: Holders,
    },
}

/// Counts that show how much a history exercised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Log entries.
    pub entries: usize,
    /// Expired sessions.
    pub expired: usize,
    /// Grants received by clients.
    pub grants: usize,
    /// Denials received by clients.
    pub denials: usize,
    /// Acknowledged releases.
    pub releases: usize,
    /// Writes accepted by the resources.
    pub writes: u64,
    /// Writes rejected for a stale fence.
    pub stale_writes: u64,
    /// Completed reads.
    pub reads: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct LoggedAcquire {
    session: SessionId,
    requests: BTreeSet<RequestId>,
    name: String,
    mode: Mode,
    grants: BTreeSet<(FencingToken, FencingToken)>,
}

/// The result of replaying the whole log.
#[derive(Debug)]
struct LogState {
    acknowledgements: Acknowledgements,
    reads: Reads,
    acquires: BTreeMap<Tag, LoggedAcquire>,
    tags: BTreeMap<(SessionId, RequestId), Tag>,
    ended: BTreeMap<SessionId, LogIndex>,
    hold_ends: BTreeMap<Tag, LogIndex>,
    expired: usize,
}

/// Checks a history against the logs of all replicas, truncated to the index that all have applied.
///
/// # Errors
///
/// Fails if any rule is violated, and returns the first violation.
pub fn check(events: &[Event], logs: &[ReplicaLog]) -> Result<Tally, Violation> {
    let log = agreed_log(logs)?;
    let mut state = LogState::from_log(log)?;
    check_overlapping_holds(events)?;
    let mut replay = Replay::default();
    for event in events {
        replay.on_event(event, &mut state)?;
    }
    Ok(Tally {
        entries: log.len(),
        expired: state.expired,
        writes: replay.resources.accepted,
        stale_writes: replay.resources.rejected,
        ..replay.tally
    })
}

/// Checks that the logs agree and returns the longest.
fn agreed_log(logs: &[ReplicaLog]) -> Result<&ReplicaLog, Violation> {
    let mut committed_log = CommittedLog::default();
    for (at, log) in logs.iter().enumerate() {
        let node = NodeId(u16::try_from(at + 1).expect("node id fits in u16"));
        for (position, (term, payload)) in log.iter().enumerate() {
            committed_log.on_applied(node, LogIndex(position as u64 + 1), *term, payload, *term)?;
        }
    }
    Ok(logs.iter().max_by_key(|log| log.len()).expect("a cell has a replica"))
}

impl LogState {
    fn from_log(log: &ReplicaLog) -> Result<LogState, Violation> {
        let mut state = LogState {
            acknowledgements: Acknowledgements::default(),
            reads: Reads::default(),
            acquires: BTreeMap::new(),
            tags: BTreeMap::new(),
            ended: BTreeMap::new(),
            hold_ends: BTreeMap::new(),
            expired: 0,
        };
        let mut tables = Differential::new(Epoch(0), Limits::default(), true);
        let mut lines = Queues::new(Limits::default().holders_per_lock_max);
        let mut names = BTreeSet::new();
        for (index, (_, payload)) in (1..).map(LogIndex).zip(log) {
            let command = match Command::decode(payload) {
                Ok(command) => command,
                Err(error) => {
                    return violated(
                        "committed entries can be decoded (guarantee 8)",
                        format!("entry {index}: {error}"),
                    );
                }
            };
            if let Command::Acquire(acquire) = &command {
                names.insert(acquire.name.to_owned());
                state.on_acquire(acquire);
            }
            let outcomes = match tables.apply(index, &command) {
                Ok(outcomes) => outcomes,
                Err(difference) => {
                    return violated(
                        "the table conforms to docs/reference/semantics.md",
                        difference.to_string(),
                    );
                }
            };
            // Clients see the index plus the token offset.
            let position = FencingToken(tables.table().revision().0).index();
            lines.on_entry(position, &command, &outcomes)?;
            state.on_outcomes(position, &outcomes);
            state.reads.on_entry(position);
            for name in &names {
                state.reads.on_lock(name, lock_of(tables.table(), name).to_observation());
            }
        }
        Ok(state)
    }

    fn on_acquire(&mut self, acquire: &Acquire<'_>) {
        let Some(tag) = Tag::from_acquire(acquire) else { return };
        let session = acquire.mutation.session;
        let request = acquire.mutation.request_id;
        let logged = self.acquires.entry(tag).or_insert_with(|| LoggedAcquire {
            session,
            requests: BTreeSet::new(),
            name: acquire.name.to_owned(),
            mode: acquire.mode,
            grants: BTreeSet::new(),
        });
        logged.requests.insert(request);
        self.tags.insert((session, request), tag);
    }

    fn on_outcomes(&mut self, index: LogIndex, outcomes: &[Outcome]) {
        self.acknowledgements.on_entry(index, outcomes);
        for outcome in outcomes {
            if let Outcome::Reply { session, request_id, response: Response::Granted(grant) } = outcome
                && let Some(tag) = self.tags.get(&(*session, *request_id))
                && let Some(logged) = self.acquires.get_mut(tag)
            {
                logged.grants.insert((grant.token, grant.fence));
            }
            if let Outcome::HoldEnded { session, acquire_id, .. } = outcome
                && let Some(tag) = self.tags.get(&(*session, *acquire_id))
            {
                self.hold_ends.insert(*tag, index);
            }
            if let Outcome::SessionEnded { session, reason, .. } = outcome {
                self.ended.insert(*session, index);
                self.expired += usize::from(*reason == lockstep_wire::reply::EndReason::Expired);
            }
        }
    }
}

#[derive(Clone, Debug)]
struct ClientAcquire {
    holder: Holder,
    session: SessionId,
    name: String,
    mode: Mode,
    floor: FencingToken,
    grant: Option<(FencingToken, FencingToken)>,
}

impl ClientAcquire {
    fn resource(&self) -> (CellId, String) {
        (CellId(0), self.name.clone())
    }
}

/// The state of one pass over the events.
#[derive(Debug, Default)]
struct Replay {
    resources: Resources,
    tokens: Tokens,
    acquires: BTreeMap<Tag, ClientAcquire>,
    pending_reads: BTreeMap<u64, (String, LogIndex)>,
    /// The highest index that any client has observed. All entries up to it had committed by then.
    known: LogIndex,
    tally: Tally,
}

impl Replay {
    fn on_event(&mut self, event: &Event, state: &mut LogState) -> Verdict {
        match event {
            Event::Opened { session } => {
                self.acknowledge(Some(session_index(*session)), state);
                state.acknowledgements.on_opened(*session).map(|_| ())
            }
            Event::Requested { client, session, tag, name, mode } => {
                let floor = self.tokens.floor(&(CellId(0), name.clone()));
                let holder = (*client, session.0, tag.0);
                let session = *session;
                let requested =
                    ClientAcquire { holder, session, name: name.clone(), mode: *mode, floor, grant: None };
                self.acquires.insert(*tag, requested);
                Ok(())
            }
            Event::Granted { tag, token, fence } => self.on_granted(*tag, *token, *fence, state),
            Event::Denied { tag } => {
                self.tally.denials += 1;
                match state.acquires.get(tag).filter(|logged| !logged.grants.is_empty()) {
                    Some(logged) => violated(ONCE, format!("{tag:?} was denied, but the log has {logged:?}")),
                    None => Ok(()),
                }
            }
            Event::Wrote { tag, safe_until, now } => self.on_write(*tag, *safe_until, *now, state),
            Event::Released { tag } => {
                let requested = self.acquires[tag].clone();
                self.tally.releases += 1;
                let Some(end) = state.hold_ends.get(tag).copied() else {
                    return violated(
                        "nothing acknowledged is lost (guarantee 8)",
                        format!("the release of {requested:?} was acknowledged but never committed"),
                    );
                };
                self.acknowledge(Some(end), state);
                Ok(())
            }
            Event::Ended { session } => {
                self.acknowledge(state.ended.get(session).copied(), state);
                state.acknowledgements.on_session_ended(*session, None).map(|_| ())
            }
            Event::ReadStarted { read, name } => {
                self.pending_reads.insert(*read, (name.clone(), state.reads.floor()));
                Ok(())
            }
            Event::ReadFinished { read, revision, holders } => {
                let (name, floor) = &self.pending_reads[read];
                self.tally.reads += 1;
                let verdict = state.reads.on_holders_read(name, *revision, holders, *floor);
                self.acknowledge(Some(*revision), state);
                verdict
            }
        }
    }

    /// Records that a client observed the effect of an entry.
    fn acknowledge(&mut self, index: Option<LogIndex>, state: &mut LogState) {
        if let Some(index) = index {
            self.known = self.known.max(index);
            state.reads.on_acknowledged(index);
        }
    }

    fn on_granted(
        &mut self,
        tag: Tag,
        token: FencingToken,
        fence: FencingToken,
        state: &mut LogState,
    ) -> Verdict {
        let requested = self.acquires.get_mut(&tag).expect("a grant follows its request");
        requested.grant = Some((token, fence));
        let requested = requested.clone();
        self.tally.grants += 1;
        self.acknowledge(Some(token.index()), state);
        let resource = requested.resource();
        let grantee = (requested.session, RequestId(tag.0));
        let mode = requested.mode;
        self.tokens.on_granted(&ObservedGrant {
            resource,
            grantee,
            mode,
            token,
            fence,
            slot: 0,
            floor: requested.floor,
        })?;
        let logged = state.acquires.get(&tag);
        let request = logged.and_then(|logged| logged.requests.first().copied()).unwrap_or_default();
        let grant = Grant { token, fence, slot: 0, hold_left_ms: 0, holders: 0, is_release_requested: false };
        state.acknowledgements.on_reply((requested.session, request), &Response::Granted(grant))?;
        let is_valid = logged.is_some_and(|logged| {
            let same =
                (&logged.name, logged.mode, logged.session) == (&requested.name, mode, requested.session);
            same && logged.requests.len() == 1 && logged.grants.len() == 1
        });
        if is_valid {
            return Ok(());
        }
        violated(
            ONCE,
            format!("{requested:?} received token {token} and fence {fence}, but the log has {logged:?}"),
        )
    }

    fn on_write(&mut self, tag: Tag, safe_until: u64, now: u64, state: &LogState) -> Verdict {
        let requested = self.acquires[&tag].clone();
        let (_, fence) = requested.grant.expect("a write follows its grant");
        let ends = [state.ended.get(&requested.session), state.hold_ends.get(&tag)];
        let has_ended = ends.into_iter().flatten().any(|index| *index <= self.known);
        if has_ended {
            let lease = Lease { session: requested.session, client: requested.holder.0, safe_until, now };
            expiry::on_ended(lease, 0, "lost its hold")?;
        }
        let write = Write {
            resource: requested.resource(),
            holder: requested.holder,
            mode: requested.mode,
            fence,
            slot: 0,
        };
        self.resources.on_write(&write, now < safe_until).map(|_| ())
    }
}

/// Checks that conflicting holds do not overlap. A hold spans from its grant to its last write under a valid
/// lease.
fn check_overlapping_holds(events: &[Event]) -> Verdict {
    let mut last_valid_write = BTreeMap::new();
    for (at, event) in events.iter().enumerate() {
        if let Event::Wrote { tag, safe_until, now } = event
            && now < safe_until
        {
            last_valid_write.insert(*tag, at);
        }
    }
    let mut requested = BTreeMap::new();
    let mut active: BTreeMap<Tag, ClientHold> = BTreeMap::new();
    for (at, event) in events.iter().enumerate() {
        active.retain(|tag, _| at <= last_valid_write[tag]);
        if let Event::Requested { client, session, tag, name, mode } = event {
            requested.insert(*tag, ((*client, session.0, tag.0), name.clone(), *mode));
        }
        if let Event::Granted { tag, token, fence } = event
            && last_valid_write.contains_key(tag)
        {
            let (holder, name, mode) = requested[tag].clone();
            let token = *token;
            let fence = *fence;
            let client_hold = ClientHold { resource: (CellId(0), name), holder, mode, token, fence, slot: 0 };
            active.insert(*tag, client_hold);
            check_client_holds(&active.values().cloned().collect::<Vec<_>>())?;
        }
    }
    Ok(())
}

/// Returns the index of the entry that opened `session`.
fn session_index(session: SessionId) -> LogIndex {
    LogIndex(session.0 & ((1 << 48) - 1))
}

#[cfg(test)]
mod tests {
    use lockstep_wire::entry::{SessionCommand, TimeCommand};
    use lockstep_wire::reply::EndReason;
    use lockstep_wire::request::Mutation;
    use lockstep_wire::{Nonce, Rows};

    use super::*;
    use crate::reference::FLOOR_FROM_MS;

    const ONE: SessionId = SessionId(1);
    const TWO: SessionId = SessionId(2);
    const NAME: &str = "/ls/test/n";

    fn open(nonce: u8) -> Command<'static> {
        Command::Session(SessionCommand::OpenSession {
            client_id: "c",
            ttl_ms: 1_000,
            nonce: Nonce([nonce; 16]),
            principal: Default::default(),
            is_proxied: false,
        })
    }

    fn acquire(session: SessionId, value: &[u8]) -> Command<'_> {
        let mutation = Mutation { session, request_id: RequestId(1), seen: Rows::Slice(&[]) };
        Command::Acquire(Acquire { wait_ms: 60_000, value, ..Acquire::exclusive(mutation, NAME) })
    }

    fn log(commands: &[Command<'_>]) -> ReplicaLog {
        let bytes = |command: &Command<'_>| {
            let mut out = Vec::new();
            command.encode(&mut out);
            (Term(1), out)
        };
        commands.iter().map(bytes).collect()
    }

    /// Session one acquires (entry 3), session two waits (4), and the expiry of one promotes two (5).
    fn handoff_log() -> ReplicaLog {
        let end = Command::Session(SessionCommand::EndSessions {
            reason: EndReason::Expired,
            sessions: Rows::Slice(&[ONE]),
        });
        let reap = Command::Time(TimeCommand::Reap { budget: 4_096 });
        log(&[open(1), open(2), acquire(ONE, &Tag(11).value()), acquire(TWO, &Tag(12).value()), end, reap])
    }

    fn requested(session: SessionId, tag: u64) -> Event {
        let client = usize::from(session == TWO);
        let name = NAME.to_owned();
        Event::Requested { client, session, tag: Tag(tag), name, mode: Mode::Exclusive }
    }

    fn granted(tag: u64, token: u64) -> Event {
        let token = FencingToken(token);
        Event::Granted { tag: Tag(tag), token, fence: token }
    }

    fn wrote(tag: u64, safe_until: u64, now: u64) -> Event {
        Event::Wrote { tag: Tag(tag), safe_until, now }
    }

    /// The history of [`handoff_log`] before the second grant.
    fn initial_events() -> Vec<Event> {
        vec![
            Event::Opened { session: ONE },
            Event::Opened { session: TWO },
            requested(ONE, 11),
            granted(11, 3),
            requested(TWO, 12),
            wrote(11, 20, 10),
        ]
    }

    fn rule(events: &[Event], logs: &[ReplicaLog]) -> Option<&'static str> {
        check(events, logs).err().map(|violation| violation.rule)
    }

    #[test]
    fn handoff_after_deadline_is_valid() {
        let mut events = initial_events();
        events.extend([granted(12, 5), wrote(11, 20, 21), wrote(12, 40, 22), wrote(11, 20, 23)]);
        let tally = check(&events, &[handoff_log(), handoff_log()]).unwrap();
        assert_eq!((tally.grants, tally.expired, tally.writes, tally.stale_writes), (2, 1, 3, 1));
    }

    #[test]
    fn tokens_and_revisions_follow_the_floor() {
        let tick = Command::Time(TimeCommand::Tick { elapsed_ms: 0, wall_ms: FLOOR_FROM_MS + 1_000 });
        let logs = [log(&[open(1), tick, acquire(ONE, &Tag(11).value())])];
        let holders = vec![(ONE, RequestId(1), FencingToken(64_001))];
        let events = [
            requested(ONE, 11),
            granted(11, 64_001),
            Event::ReadStarted { read: 1, name: NAME.to_owned() },
            Event::ReadFinished { read: 1, revision: LogIndex(64_001), holders },
        ];
        assert_eq!(rule(&events, &logs), None);
    }

    #[test]
    fn detects_lease_outliving_session() {
        let mut events = initial_events();
        events.extend([Event::Ended { session: ONE }, wrote(11, 20, 15)]);
        assert_eq!(rule(&events, &[handoff_log()]), Some("expiry is never early (guarantee 2)"));
    }

    #[test]
    fn detects_overlapping_holds() {
        let mut events = initial_events();
        events.extend([granted(12, 5), wrote(12, 40, 14), wrote(11, 20, 15)]);
        assert_eq!(rule(&events, &[handoff_log()]), Some("mutual exclusion (guarantee 1)"));
    }

    #[test]
    fn detects_lost_acknowledgement() {
        let mut short = handoff_log();
        short.truncate(2);
        assert_eq!(rule(&initial_events(), &[short]), Some("nothing acknowledged is lost (guarantee 8)"));
    }

    #[test]
    fn detects_diverged_replicas() {
        let mut other = handoff_log();
        other[3] = (Term(2), other[3].1.clone());
        assert_eq!(rule(&[], &[handoff_log(), other]), Some("one log for all replicas (guarantee 8)"));
    }

    #[test]
    fn detects_grant_of_denied_request() {
        let mut events = initial_events();
        events.push(Event::Denied { tag: Tag(12) });
        assert_eq!(rule(&events, &[handoff_log()]), Some(ONCE));
    }

    #[test]
    fn detects_duplicate_execution() {
        let mut entries = handoff_log();
        let mut again = Vec::new();
        let value = Tag(12).value();
        let Command::Acquire(acquire) = acquire(TWO, &value) else { unreachable!("expected an acquire") };
        let mutation = Mutation { request_id: RequestId(2), ..acquire.mutation };
        Command::Acquire(Acquire { mutation, ..acquire }).encode(&mut again);
        entries.push((Term(1), again));
        let mut events = initial_events();
        events.push(granted(12, 5));
        assert_eq!(rule(&events, &[entries]), Some(ONCE));
    }

    #[test]
    fn detects_stale_read() {
        let mut events = initial_events();
        events.push(Event::ReadStarted { read: 1, name: NAME.to_owned() });
        events.push(Event::ReadFinished { read: 1, revision: LogIndex(2), holders: Vec::new() });
        assert_eq!(rule(&events, &[handoff_log()]), Some("reads are linearizable (guarantee 4)"));
    }
}
