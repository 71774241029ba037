//! Coverage marks: evidence that a search reached the rare cases.
//!
//! Marks are derived from observable behavior (committed entries, their outcomes, log events), so production
//! code is not instrumented. A search of at least [`SEARCH_RUNS_MIN`] runs fails if it misses a mark.

mod timed;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use lockstep_core::table::{Outcome, Response};
use lockstep_wire::entry::{AdminCommand, Command, SessionCommand, TimeCommand};
use lockstep_wire::reply::EndReason;
use lockstep_wire::{LogIndex, RequestId, SessionId, Term};

/// A search with at least this many runs must hit every mark.
pub const SEARCH_RUNS_MIN: u64 = 600;

macro_rules! marks {
    ($($(#[doc = $doc:literal])+ $name:ident => $label:literal,)+) => {
        /// A rare event that a search should cover.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mark {
            $($(#[doc = $doc])+ $name,)+
        }

        impl Mark {
            /// All marks.
            pub const ALL: &'static [Mark] = &[$(Mark::$name,)+];

            /// A description for reports.
            pub fn label(self) -> &'static str {
                match self {
                    $(Mark::$name => $label,)+
                }
            }
        }
    };
}

marks! {
    /// Upgrades: a raise of the feature level was committed.
    LevelRaised => "the feature level was raised",
    /// Upgrades: a follower that was downgraded after the leader's check refused the raise.
    RaiseNotAcknowledged => "a downgraded follower refused a raise",
    /// Upgrades: the old version refused a data directory with a newer level.
    OldVersionRefused => "an old version refused its data directory",
    /// Proxies: a lock was granted to a caller that had waited through several proxies.
    GrantedAfterPolls => "a caller was granted a lock after a long poll",
    /// Proxies: a proxy crashed with calls in flight.
    ProxyCrashed => "a proxy crashed with calls in flight",
    /// Proxies: a watch resumed from a cursor without a gap.
    WatchResumedByProxy => "a watch resumed through a proxy",
    /// Watches: a watcher received the initial state.
    StateWatched => "a watcher received the initial state",
    /// Watches: a watcher received changes.
    ChangesWatched => "a watcher received changes",
    /// Watches: an initial state took several frames.
    StateSliced => "an initial state took several frames",
    /// Watches: the changes of one entry took several frames.
    RevisionSliced => "the changes of one entry took several frames",
    /// Watches: a hold ended while an initial state was being sent.
    HoldEndedDuringState => "a hold ended while an initial state was being sent",
    /// Raft: a conflicting suffix was truncated.
    SuffixTruncated => "a conflicting suffix was truncated",
    /// Raft: an entry of an older term was committed in a newer one.
    OlderTermCommitted => "an entry of an older term was committed in a newer one",
    /// Raft: a leader stepped down.
    LeaderSteppedDown => "a leader stepped down",
    /// Raft: two nodes led a cell at once.
    TwoLeaders => "two nodes led a cell at once",
    /// Raft: a node recovered its term and vote.
    HardStateRead => "a node recovered its term and vote",
    /// Raft: a leader transferred leadership on shutdown.
    TransferredOnShutdown => "a leader transferred leadership on shutdown",
    /// Raft: a requested leadership transfer succeeded.
    TransferSucceeded => "a requested leadership transfer succeeded",
    /// Raft: a leadership transfer was aborted.
    TransferAborted => "a leadership transfer was aborted",
    /// Raft: leadership moved to the preferred member.
    LeaderRebalanced => "leadership moved to the preferred member",
    /// Raft: entries were read back from disk for a follower.
    EntriesReadBack => "entries were read back from disk for a follower",
    /// Shards: a node started next to one with another shard count.
    ShardCountsDiffer => "nodes with different shard counts ran together",
    /// Log: recovery truncated a torn batch.
    TornBatchCut => "recovery truncated a torn batch",
    /// Log: recovery found several segments.
    SegmentsRotated => "recovery found several segments",
    /// Log: recovery found the first segments recycled.
    SegmentsRecycled => "recovery found the first segments recycled",
    /// Snapshots: a snapshot was taken.
    SnapshotTaken => "a snapshot was taken",
    /// Snapshots: entries were applied while a snapshot chunk was being built.
    AppliedDuringSnapshot => "entries were applied while a snapshot chunk was being built",
    /// Snapshots: a snapshot failed on a full disk.
    SnapshotNotStored => "a snapshot failed on a full disk",
    /// Snapshots: a node started from a snapshot.
    StartedFromSnapshot => "a node started from a snapshot",
    /// Snapshots: recovery skipped a corrupt snapshot.
    CorruptSnapshotSkipped => "recovery skipped a corrupt snapshot",
    /// Snapshots: a leader's snapshot was installed.
    SnapshotInstalled => "a leader's snapshot was installed",
    /// Log: recovery rejected a corrupt log.
    CorruptLogRejected => "recovery rejected a corrupt log",
    /// Log: a disk error stopped a log.
    DiskFailed => "a disk error stopped a log",
    /// Log: appends waited for free space.
    SpaceWaitedFor => "appends waited for free space",
    /// Log: a request was rejected for lack of space.
    NoSpaceReturned => "a request was rejected for lack of space",
    /// Log: a cell with one full disk kept granting locks.
    GrantedWithOneFullDisk => "a cell with one full disk kept granting locks",
    /// Log: a node started with a full disk.
    StartedFull => "a node started with a full disk",
    /// Restore: a cell was restored from a backup.
    CellRestored => "a cell was restored from a backup",
    /// Restore: a restored cell granted a lock after its grace period.
    GrantedAfterGracePeriod => "a restored cell granted a lock after its grace period",
    /// Restore: a lock was granted during another namespace's grace period.
    GrantedInPartialGrace => "a lock was granted during another namespace's grace period",
    /// Bootstrap: a reformatted member was rejected.
    MemberReplaced => "a reformatted member was rejected",
    /// Bootstrap: a cell could no longer bootstrap.
    BootstrapImpossible => "a cell could no longer bootstrap",
    /// Bootstrap: a joining node started before bootstrap.
    JoinerBeforeBootstrap => "a joining node started before bootstrap",
    /// Members: a learner was added.
    LearnerAdded => "a learner was added",
    /// Members: a node id was skipped.
    IdSkipped => "a node id was skipped",
    /// Members: a replica with a skipped id retired.
    SkippedReplicaRetired => "a replica with a skipped id retired",
    /// Members: a learner was promoted.
    LearnerPromoted => "a learner was promoted",
    /// Members: a voter was removed.
    VoterRemoved => "a voter was removed",
    /// Members: a removed replica retired.
    RemovedReplicaRetired => "a removed replica retired",
    /// Members: a dead node was replaced by a new one.
    DeadNodeReplaced => "a dead node was replaced by a new one",
    /// Members: an uncommitted membership change was truncated.
    MembershipChangeTruncated => "an uncommitted membership change was truncated",
    /// Members: an installed snapshot had a newer membership.
    SnapshotChangedMembership => "an installed snapshot had a newer membership",
    /// Members: a client was notified of a membership change.
    MembersNotified => "a client was notified of a membership change",
    /// Members: a membership change was rejected for lack of a majority.
    ChangeLacksMajority => "a membership change was rejected for lack of a majority",
    /// Streams: a leader admitted another member's client.
    ClientForwarded => "a leader admitted another member's client",
    /// Backpressure: a send waited for room.
    SendWaited => "a send waited for room",
    /// Backpressure: a shard stopped reading a socket.
    ReadStopped => "a shard stopped reading a socket",
    /// Backpressure: a slow client was evicted.
    ClientEvicted => "a slow client was evicted",
    /// Backpressure: a barrier skipped unread input.
    SocketSkipped => "a barrier skipped unread input",
    /// Backpressure: an expiry waited for a skipped stream.
    StreamAwaited => "an expiry waited for a skipped stream",
    /// Hold options: an application gave up a lost hold with a lock-delay.
    LostHoldGivenUp => "an application gave up a lost hold with a lock-delay",
    /// Streams: a reset left a write in doubt.
    WriteReset => "a reset left a write in doubt",
    /// Streams: a stopping member asked a client to move.
    ClientDismissed => "a stopping member asked a client to move",
    /// Groups: cells moved to a new group.
    CellsMoved => "cells moved to a new group",
    /// Groups: a move of cells was aborted.
    CellMoveAborted => "a move of cells was aborted",
    /// Groups: a dead target was dropped from a move.
    TargetReplaced => "a dead target was dropped from a move",
    /// Groups: a crash interrupted a retirement.
    RetirementInterrupted => "a crash interrupted a retirement",
    /// Groups: a node started with a retired cell.
    StartedWithRetiredCell => "a node started with a retired cell",
    /// Groups: a client dialed a node without its cell.
    NotHostedReturned => "a client dialed a node without its cell",
    /// Groups: a namespace moved to another group.
    AdoptedByOtherGroup => "a namespace moved to another group",
    /// Groups: a node that outlived a restore halted.
    SurvivorHalted => "a node that outlived a restore halted",
    /// Network: a connection was half open.
    HalfOpen => "a connection was half open",
    /// Liveness: a run finished with a minority down.
    ProgressWithoutMinority => "a run finished with a minority down",
    /// Sessions: a retried open found its session.
    OpenFoundItsSession => "a retried open found its session",
    /// Sessions: one entry ended several sessions.
    SeveralSessionsEnded => "one entry ended several sessions",
    /// Sessions: a cancel committed after its session ended.
    CancelAfterSessionEnd => "a cancel committed after its session ended",
    /// Sessions: an acquire committed after its session ended.
    AcquireAfterSessionEnd => "an acquire committed after its session ended",
    /// Sessions: a release committed after its session ended.
    ReleaseAfterSessionEnd => "a release committed after its session ended",
    /// Sessions: reaping continued under a new leader.
    ReapedByAnotherLeader => "reaping continued under a new leader",
    /// Sessions: reaping took several slices.
    ReapedInSlices => "reaping took several slices",
    /// Sessions: an expiry promoted a waiter.
    PromotedByExpiry => "an expiry promoted a waiter",
    /// Sessions: a session's silence was logged.
    SilenceLogged => "a session's silence was logged",
    /// Sessions: logged silence accumulated across leaders.
    SilenceContinued => "logged silence accumulated across leaders",
    /// Sessions: a silent session returned.
    SilentReturned => "a silent session returned",
    /// Sessions: a pending expiry or silence entry blocked a confirmation.
    ConfirmationWithheld => "a pending expiry or silence entry blocked a confirmation",
    /// Waits: a timer promoted a waiter.
    PromotedByTimer => "a timer promoted a waiter",
    /// Waits: a cancel promoted a waiter.
    PromotedByCancel => "a cancel promoted a waiter",
    /// Waits: a run of shared requests was promoted together.
    SharedRunPromoted => "a run of shared requests was promoted together",
    /// Requests: a cancel ended a hold.
    CancelEndedHold => "a cancel ended a hold",
    /// Requests: a cancel found no acquire.
    CancelBeforeAcquire => "a cancel found no acquire",
    /// Requests: an acquire was rejected as stale.
    AcquireWasStale => "an acquire was rejected as stale",
    /// Requests: a completed acquire was committed again.
    DuplicateAcquire => "a completed acquire was committed again",
    /// Requests: a completed release was committed again.
    DuplicateRelease => "a completed release was committed again",
    /// Requests: a retried acquire found its hold ended.
    RetryAfterHoldEnd => "a retried acquire found its hold ended",
    /// Requests: a queued acquire was retried.
    QueuedAcquireRetried => "a queued acquire was retried",
    /// Requests: a semaphore had several holders.
    SemaphoreShared => "a semaphore had several holders",
    /// Requests: the value of an acquire was changed.
    ValueChanged => "the value of an acquire was changed",
    /// Leases: a lease was granted for 24 hours.
    DayLongLease => "a lease was granted for 24 hours",
    /// Leases: a lease was granted from the queue.
    QueuedLeaseGranted => "a lease was granted from the queue",
    /// Leases: a lease was renewed under a new leader.
    LeaseRenewedByNextLeader => "a lease was renewed under a new leader",
    /// Leases: a lease expired under a new leader.
    LeaseExpiredByNextLeader => "a lease expired under a new leader",
    /// Leases: a restarted client resumed a lease.
    LeaseResumed => "a restarted client resumed a lease",
    /// Leases: a duplicate found its key ended.
    EndedKeyReused => "a duplicate found its key ended",
    /// Leases: a release overtook its lease's acquire.
    ReleaseOvertookLease => "a release overtook its lease's acquire",
    /// Leases: a renewal reported a release request.
    LeaseAskedToRelease => "a renewal reported a release request",
    /// Timers: a tick left work for another slice.
    TickLeftWork => "a tick left work for another slice",
    /// Options: a hold reached its max-hold.
    MaxHoldReached => "a hold reached its max-hold",
    /// Options: a release before the min-hold left a delay.
    MinHoldDelayed => "a release before the min-hold left a delay",
    /// Options: an expiry left a delay.
    ExpiryDelayed => "an expiry left a delay",
    /// Operators: a delay was cleared.
    DelayCleared => "a delay was cleared",
    /// Operators: a session received a release request.
    SessionAskedToRelease => "a session received a release request",
    /// Partitions: a worker waited for those with another count.
    WorkerAwaitedCount => "a worker waited for a count change",
    /// Partitions: a worker lost its membership.
    WorkerLost => "a worker lost its membership",
    /// Partitions: a worker left because it could not watch or acquire.
    StalledWorkerLeft => "a stalled worker left its pool",
    /// Partitions: one join or departure was checked in a settled pool.
    PartitionMovesCounted => "a settled pool gained or lost one worker",
    /// Operators: a revocation promoted a waiter.
    HoldRevoked => "a revocation promoted a waiter",
    /// Operators: a session was ended by an operator.
    SessionRevoked => "a session was ended by an operator",
    /// Requests: a request exceeded a limit.
    LimitReached => "a request exceeded a limit",
    /// Clients: a client was redirected to the owning cell.
    WrongCellReturned => "a client was redirected to the owning cell",
    /// Clients: a session recovered from jeopardy.
    JeopardyPassed => "a session recovered from jeopardy",
    /// Clients: a client abandoned a session.
    SessionAbandoned => "a client abandoned a session",
    /// Clients: a client learned that its grant was lost.
    GrantWasLost => "a client learned that its grant was lost",
}

/// Hit counts per mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marks([u64; Mark::ALL.len()]);

impl Default for Marks {
    fn default() -> Marks {
        Marks([0; Mark::ALL.len()])
    }
}

impl Marks {
    /// Records a hit.
    pub fn set(&mut self, mark: Mark) {
        self.0[mark as usize] += 1;
    }

    /// Returns the number of hits.
    pub fn count(&self, mark: Mark) -> u64 {
        self.0[mark as usize]
    }

    /// Adds the counts of `others`.
    pub fn add(&mut self, others: &Marks) {
        for (count, more) in self.0.iter_mut().zip(others.0) {
            *count += more;
        }
    }

    /// Returns the number of marks with at least one hit.
    pub fn reached(&self) -> usize {
        self.0.iter().filter(|count| **count > 0).count()
    }

    /// Returns the marks without a hit.
    pub fn missed(&self) -> impl Iterator<Item = Mark> {
        Mark::ALL.iter().copied().filter(|mark| self.0[*mark as usize] == 0)
    }
}

impl fmt::Display for Marks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for mark in Mark::ALL {
            writeln!(f, "{:>12}  {}", self.0[*mark as usize], mark.label())?;
        }
        Ok(())
    }
}

/// Derives marks from the committed entries of one cell.
#[derive(Debug, Default)]
pub struct EntryCoverage {
    marks: Marks,
    waiting: BTreeSet<(SessionId, RequestId)>,
    /// Term of the last entry that left reaping unfinished.
    unreaped: Option<Term>,
    /// The term in which each session's silence was last logged.
    silent: BTreeMap<SessionId, Term>,
    /// The cell was restored and has granted nothing since.
    is_restored: bool,
    term_start: LogIndex,
}

impl EntryCoverage {
    /// The marks hit so far.
    pub fn marks(&self) -> &Marks {
        &self.marks
    }

    /// Resets everything but the marks after a restore from backup.
    pub fn on_restored(&mut self) {
        *self = EntryCoverage { marks: self.marks, is_restored: true, ..EntryCoverage::default() };
    }

    /// Records the index of a committed no-op entry.
    pub fn on_term_started(&mut self, index: LogIndex) {
        self.term_start = index;
    }

    /// Records a committed entry of `term`. `newest` is the latest term with a leader.
    pub fn on_entry(&mut self, term: Term, newest: Term, command: &Command<'_>, outcomes: &[Outcome]) {
        if term < newest {
            self.marks.set(Mark::OlderTermCommitted);
        }
        let grants = count_grants(outcomes);
        let grants_lease = outcomes.iter().any(|outcome| {
            matches!(
                outcome,
                Outcome::LeaseReply { response: Response::Granted(_), .. }
                    | Outcome::QueuedLeaseReply { response: Response::Granted(_), .. }
            )
        });
        if (grants > 0 || grants_lease) && std::mem::take(&mut self.is_restored) {
            self.marks.set(Mark::GrantedAfterGracePeriod);
        }
        for outcome in outcomes {
            if let Some(mark) = timed::mark_of(command, outcome, self.term_start.0) {
                self.marks.set(mark);
            }
            if let Outcome::WaitEnded { session, acquire_id } = outcome {
                self.waiting.remove(&(*session, *acquire_id));
            }
        }
        match command {
            Command::Admin(AdminCommand::EndHold { .. }) => self.set_if(grants > 0, Mark::HoldRevoked),
            Command::Session(SessionCommand::OpenSession { .. }) => self.on_open(outcomes),
            Command::Acquire(acquire) => {
                let session = acquire.mutation.session;
                let request_id = acquire.mutation.request_id;
                // No mark for an acquire that first reaps the holds of ended sessions: full runs rarely reach
                // that. The command-level search covers it and detects the `dead-holds-linger` mutant.
                if let Some(response) = response_to(outcomes, session, request_id) {
                    self.on_acquire(session, request_id, &response);
                }
            }
            Command::Cancel { mutation, acquire_id } => {
                let response = response_to(outcomes, mutation.session, mutation.request_id);
                self.on_cancel(mutation.session, *acquire_id, response, outcomes);
            }
            Command::Release { mutation, .. } => {
                let response = response_to(outcomes, mutation.session, mutation.request_id);
                if response == Some(Response::SessionExpired) {
                    self.marks.set(Mark::ReleaseAfterSessionEnd);
                }
                self.set_if(grants > 1, Mark::SharedRunPromoted);
            }
            Command::SetValue { mutation, .. } => {
                let response = response_to(outcomes, mutation.session, mutation.request_id);
                self.set_if(response == Some(Response::Done), Mark::ValueChanged);
            }
            Command::Time(TimeCommand::Tick { .. }) => self.set_if(grants > 0, Mark::PromotedByTimer),
            Command::Session(SessionCommand::EndSessions { reason, .. }) => {
                self.set_if(*reason == EndReason::Revoked && !outcomes.is_empty(), Mark::SessionRevoked);
                self.on_end(term, *reason, outcomes);
            }
            Command::Time(TimeCommand::Reap { .. }) => self.on_reap(term, outcomes),
            Command::Session(SessionCommand::SessionsSilent { silences }) => {
                for silence in silences.iter() {
                    self.marks.set(Mark::SilenceLogged);
                    let before = self.silent.insert(silence.session, term);
                    self.set_if(before.is_some_and(|before| before != term), Mark::SilenceContinued);
                }
            }
            Command::Session(SessionCommand::SessionsReturned { sessions }) => {
                for session in sessions.iter() {
                    let was_silent = self.silent.remove(&session).is_some();
                    self.set_if(was_silent, Mark::SilentReturned);
                }
            }
            Command::Noop
            | Command::Members(_)
            | Command::UpdateClaim(_)
            | Command::Move(_)
            | Command::Lease(_)
            | Command::Admin(_) => {}
        }
    }

    /// Records that a completed request was committed again.
    pub fn on_duplicate_request(&mut self, command: &Command<'_>) {
        match command {
            Command::Acquire(_) => self.marks.set(Mark::DuplicateAcquire),
            Command::Release { .. } => self.marks.set(Mark::DuplicateRelease),
            _ => {}
        }
    }

    fn set_if(&mut self, condition: bool, mark: Mark) {
        if condition {
            self.marks.set(mark);
        }
    }

    fn on_open(&mut self, outcomes: &[Outcome]) {
        for outcome in outcomes {
            match outcome {
                Outcome::Opened { is_new: false, .. } => self.marks.set(Mark::OpenFoundItsSession),
                Outcome::OpenRejected { response: Response::Limit(_) } => self.marks.set(Mark::LimitReached),
                _ => {}
            }
        }
    }

    fn on_acquire(&mut self, session: SessionId, request_id: RequestId, response: &Response) {
        match response {
            Response::SessionExpired => self.marks.set(Mark::AcquireAfterSessionEnd),
            Response::StaleRequest => self.marks.set(Mark::AcquireWasStale),
            Response::Lost { .. } => self.marks.set(Mark::RetryAfterHoldEnd),
            Response::Limit(_) => self.marks.set(Mark::LimitReached),
            Response::Granted(grant) if grant.slot > 0 => self.marks.set(Mark::SemaphoreShared),
            Response::Queued { .. } => {
                let is_new = self.waiting.insert((session, request_id));
                self.set_if(!is_new, Mark::QueuedAcquireRetried);
            }
            _ => {}
        }
    }

    fn on_cancel(
        &mut self,
        session: SessionId,
        acquire_id: RequestId,
        response: Option<Response>,
        outcomes: &[Outcome],
    ) {
        if response == Some(Response::SessionExpired) {
            return self.marks.set(Mark::CancelAfterSessionEnd);
        }
        let has_waited = response_to(outcomes, session, acquire_id) == Some(Response::Cancelled);
        let has_held = outcomes
            .iter()
            .any(|outcome| matches!(outcome, Outcome::HoldEnded { reason: EndReason::Cancelled, .. }));
        self.set_if(has_held, Mark::CancelEndedHold);
        self.set_if(response == Some(Response::Done) && outcomes.len() == 1, Mark::CancelBeforeAcquire);
        self.set_if(has_waited && count_grants(outcomes) > 0, Mark::PromotedByCancel);
    }

    fn on_end(&mut self, term: Term, reason: EndReason, outcomes: &[Outcome]) {
        let is_end = |outcome: &&Outcome| matches!(outcome, Outcome::SessionEnded { .. });
        let ended = outcomes.iter().filter(is_end).count();
        self.set_if(ended > 1, Mark::SeveralSessionsEnded);
        self.set_if(reason == EndReason::Expired && count_grants(outcomes) > 0, Mark::PromotedByExpiry);
        self.unreaped = is_unfinished(outcomes).then_some(term);
    }

    fn on_reap(&mut self, term: Term, outcomes: &[Outcome]) {
        self.set_if(self.unreaped.is_some_and(|left| left != term), Mark::ReapedByAnotherLeader);
        self.set_if(is_unfinished(outcomes), Mark::ReapedInSlices);
        self.unreaped = is_unfinished(outcomes).then_some(term);
    }
}

fn response_to(outcomes: &[Outcome], requester: SessionId, request: RequestId) -> Option<Response> {
    outcomes.iter().find_map(|outcome| match outcome {
        Outcome::Reply { session, request_id, response }
            if (*session, *request_id) == (requester, request) =>
        {
            Some(*response)
        }
        _ => None,
    })
}

fn count_grants(outcomes: &[Outcome]) -> usize {
    let grants = outcomes
        .iter()
        .filter(|outcome| matches!(outcome, Outcome::Reply { response: Response::Granted(_), .. }));
    grants.count()
}

fn is_unfinished(outcomes: &[Outcome]) -> bool {
    outcomes.contains(&Outcome::ReapNeeded)
}

#[cfg(test)]
mod tests {
    use lockstep_wire::reply::Grant;
    use lockstep_wire::{FencingToken, Rows};

    use super::*;

    const WAITER: SessionId = SessionId(7);

    fn granted(request_id: u64) -> Outcome {
        let token = FencingToken(9);
        let grant =
            Grant { token, fence: token, slot: 0, hold_left_ms: 0, holders: 1, is_release_requested: false };
        let response = Response::Granted(grant);
        Outcome::Reply { session: WAITER, request_id: RequestId(request_id), response }
    }

    #[test]
    fn detects_promotion_by_timer() {
        let timeout = Command::Time(TimeCommand::Tick { elapsed_ms: 100, wall_ms: 0 });
        let mut coverage = EntryCoverage::default();
        coverage.on_entry(Term(1), Term(1), &timeout, &[]);
        assert_eq!(coverage.marks().count(Mark::PromotedByTimer), 0);
        coverage.on_entry(Term(1), Term(1), &timeout, &[granted(1)]);
        assert_eq!(coverage.marks().count(Mark::PromotedByTimer), 1);
        assert_eq!(coverage.marks().count(Mark::OlderTermCommitted), 0);
        assert!(coverage.marks().missed().any(|mark| mark == Mark::OlderTermCommitted));
    }

    #[test]
    fn detects_reaping_across_leaders() {
        let ended = Command::Session(SessionCommand::EndSessions {
            reason: EndReason::Expired,
            sessions: Rows::Slice(&[SessionId(5)]),
        });
        for (term, expected) in [(1, 0), (2, 1)] {
            let mut coverage = EntryCoverage::default();
            coverage.on_entry(Term(1), Term(1), &ended, &[Outcome::ReapNeeded]);
            coverage.on_entry(
                Term(term),
                Term(term),
                &Command::Time(TimeCommand::Reap { budget: 4_096 }),
                &[],
            );
            assert_eq!(coverage.marks().count(Mark::ReapedByAnotherLeader), expected);
        }
    }
}
