//! Client errors. Each message states what failed, whether it may have executed, and what to do next.

use std::time::Duration;

use lockstep_client_core::{Failure, LockInfo, LossReason, NodeInfo, Outcome};
use lockstep_wire::limit::NAME_BYTES_MAX;
use lockstep_wire::reply::EndReason;
use lockstep_wire::route::Route;
use lockstep_wire::{ClusterId, FencingToken, Status};

/// An error from a client operation. Use [`Error::kind`] to decide how to handle it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The arguments are invalid.
    #[error("{}: {detail}; nothing was sent", abbreviate(operation))]
    Invalid {
        /// The attempted operation.
        operation: String,
        /// The validation error.
        detail: String,
    },
    /// An acquire without a wait time found the lock taken.
    #[error("{name} is busy{}", explain(*grace_left_ms, state.as_deref()))]
    Busy {
        /// The lock.
        name: String,
        /// Approximate time until the namespace's post-restore grace period ends, or 0 outside it.
        grace_left_ms: u32,
        /// The lock's state just after the attempt, unless it could not be read in time.
        state: Option<Box<LockInfo>>,
    },
    /// A reentrant acquire found its owner already in the wait queue.
    #[error("owner {owner:?} is already waiting for {name}; retry after that acquire completes")]
    OwnerWaiting {
        /// The lock.
        name: String,
        /// The owner.
        owner: String,
    },
    /// The lock was not granted within the wait time.
    #[error("{name} was not granted within {waited:?}{}", explain(*grace_left_ms, state.as_deref()))]
    TimedOut {
        /// The lock.
        name: String,
        /// The wait time.
        waited: Duration,
        /// Approximate time until the namespace's post-restore grace period ends, or 0 outside it.
        grace_left_ms: u32,
        /// The lock's state just after the attempt, unless it could not be read in time.
        state: Option<Box<LockInfo>>,
    },
    /// The lock was granted, but the hold ended before the client learned of it.
    #[error(
        "{name} was granted with token {token}, but the hold ended ({}) before the grant arrived; \
         acquire it again",
        reason.name()
    )]
    Lost {
        /// The lock.
        name: String,
        /// Token of the ended hold.
        token: FencingToken,
        /// Why it ended.
        reason: EndReason,
    },
    /// The hold ended or its lease expired.
    #[error(
        "{name} is no longer held: the hold ended or its lease expired; stop any work that depends on it"
    )]
    NotHeld {
        /// The lock.
        name: String,
    },
    /// The hold had already ended when it was released.
    #[error(
        "{name} was no longer held with token {token} at release; another client may have held it in \
         the meantime"
    )]
    Stale {
        /// The lock.
        name: String,
        /// Token of the ended hold.
        token: FencingToken,
    },
    /// The lease key has ended, and must not be used again.
    #[error(
        "this key's lease on {name} has ended ({}); stop any work that depends on it, and acquire the lock \
         with a new key",
        if token.0 == 0 { "never granted" } else { reason.name() }
    )]
    LeaseEnded {
        /// The lock.
        name: String,
        /// Token of the ended hold, or 0 if the lease was never granted.
        token: FencingToken,
        /// Why it ended.
        reason: EndReason,
    },
    /// The cell does not know the lease key. It forgets ended keys within 2 minutes, or in a move or restore.
    #[error(
        "{name} has no lease with this key: the key is wrong, or its lease ended some time ago; stop any \
         work that depends on it"
    )]
    LeaseUnknown {
        /// The lock.
        name: String,
    },
    /// The cell rejected the request. Retrying will not help, unless the status is `QuotaExceeded`.
    #[error("{operation} was rejected{} ({}); not executed", after_colon(detail), status.name())]
    Rejected {
        /// The attempted operation.
        operation: String,
        /// The status code.
        status: Status,
        /// The cell's explanation.
        detail: String,
    },
    /// The session has ended.
    #[error("{operation}: the session ended ({reason}) and its locks are lost; open a new session")]
    SessionEnded {
        /// The attempted operation.
        operation: String,
        /// Why the session ended.
        reason: LossReason,
    },
    /// The request timed out and was not executed.
    #[error("{operation}: cluster unavailable ({last_error}); not executed, safe to retry")]
    Unavailable {
        /// The attempted operation.
        operation: String,
        /// The latest underlying failure.
        last_error: String,
    },
    /// The request was not confirmed in time and may have executed.
    #[error("{operation}: outcome unknown, not confirmed in time (last error: {last_error}); {advice}")]
    OutcomeUnknown {
        /// The attempted operation.
        operation: String,
        /// The latest underlying failure.
        last_error: String,
        /// The next step, by the client or the caller.
        advice: &'static str,
    },
    /// The cell cannot store more, because its disks are full or its data directories are gone.
    #[error(
        "{operation}: the cluster's disks are full, or its data directories are gone; not executed. Existing \
         locks remain held and can be released. Retry after the repair (see `lockstep status`)"
    )]
    NoSpace {
        /// The attempted operation.
        operation: String,
    },
    /// An admin request went to a node that does not host its cell.
    #[error("{operation}: node {} does not host this cell; `lockstep cells` shows which nodes do", node.node)]
    #[doc(hidden)]
    NotHosted {
        /// The attempted operation.
        operation: String,
        /// The node, with the cell's last known members.
        node: Box<NodeInfo>,
    },
    /// Like [`Error::Unavailable`], for a status query that has found a node with an empty data directory.
    #[error("{operation}: cluster unavailable ({last_error}); not executed, safe to retry")]
    #[doc(hidden)]
    NoData {
        /// The attempted operation.
        operation: String,
        /// The latest failure at each endpoint.
        last_error: String,
    },
    /// Like [`Error::Unavailable`], for a status query whose reply cannot be decoded.
    #[error("{operation}: {last_error}")]
    #[doc(hidden)]
    Undecodable {
        /// The attempted operation.
        operation: String,
        /// The latest failure at each endpoint.
        last_error: String,
    },
    /// This client has too many pending calls.
    #[error("{operation}: too many pending calls in this client; not executed, retry after some complete")]
    Backlog {
        /// The attempted operation.
        operation: String,
    },
    /// A token was given without the session that is needed to identify its hold.
    #[error(
        "token {token} is ambiguous: shared and semaphore holders of {name} can have the same \
         token; specify the session"
    )]
    AmbiguousToken {
        /// The lock.
        name: String,
        /// The token.
        token: FencingToken,
    },
    /// The lock and the session belong to different cells, possibly because the namespace was moved.
    #[error("this session cannot acquire {name}; use a new session opened for that name")]
    WrongCell {
        /// The lock.
        name: String,
    },
    /// The request named a cell that does not own the namespace. Calls that choose the cell themselves follow
    /// the redirect instead of returning this.
    #[error("{operation}: the namespace is in cell {}; not executed, safe to retry", route.cell)]
    #[doc(hidden)]
    Moved {
        /// The attempted operation.
        operation: String,
        /// The newest route that the cell knows.
        route: Route,
    },
    /// The endpoints now belong to another cluster, for example after `lockstep dev` restarted without
    /// `--data`. The client never switches clusters, because fences of different clusters are not comparable.
    ///
    /// If both ids are equal, the cluster was reformatted under its old id, or restored with an old epoch.
    #[error("{operation}: {}", describe_cluster_change(*expected, *found))]
    ClusterChanged {
        /// The attempted operation.
        operation: String,
        /// The cluster that the client connected to.
        expected: ClusterId,
        /// The cluster that responds now.
        found: ClusterId,
    },
    /// The client was used in a forked child process.
    #[error("{operation}: a client cannot be used after fork; reconnect in the child process")]
    Forked {
        /// The attempted operation.
        operation: String,
    },
    /// The client, or one of its clones, was closed.
    #[error("{operation}: the client is closed; not executed, create a new client")]
    Closed {
        /// The attempted operation.
        operation: String,
    },
    /// The client's background thread has stopped or failed to start.
    #[error("{operation}: the client's background thread is not running; not executed")]
    Stopped {
        /// The attempted operation.
        operation: String,
    },
}

/// The category of an [`Error`](enum@Error).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The lock is taken. Corresponds to HTTP 409.
    Busy,
    /// The request was not executed and is safe to retry. Corresponds to HTTP 503.
    Unavailable,
    /// The request may have executed. The client releases any lock acquired this way, except a lease with a
    /// [key](crate::LeaseBuilder::key) of the caller.
    OutcomeUnknown,
    /// The lock was lost, possibly before its grant arrived.
    Lost,
    /// The request is invalid. Retrying will not help.
    Invalid,
}

/// Shortens text that is too long to be a lock name with some context, for use in a message.
pub fn abbreviate(text: &str) -> String {
    const KEPT_CHARS: usize = 80;
    if text.len() <= NAME_BYTES_MAX + KEPT_CHARS {
        return text.to_owned();
    }
    text.chars().take(KEPT_CHARS).chain("...".chars()).collect()
}

/// Quotes a label that a client chose, unless it is one plain word. The result is safe to print to a
/// terminal, and cannot imitate the text around it.
pub fn format_label(client_id: &str) -> String {
    let is_plain = client_id.bytes().all(|byte| byte.is_ascii() && byte != b' ');
    if is_plain { client_id.escape_debug().to_string() } else { format!("{client_id:?}") }
}

/// Describes why a lock is unavailable, such as `held by db1/77 (5m 3s left)`. Returns `None` if it is free.
pub fn describe_obstacle(lock: &LockInfo) -> Option<String> {
    if lock.grace_left_ms > 0 {
        return Some(describe_grace_period(lock.grace_left_ms));
    }
    let Some(holder) = lock.holders.first() else {
        return Some(format!(
            "blocked by a lock-delay or min-hold ({})",
            format_left(lock.delays.first()?.left_ms)
        ));
    };
    let mut text = format!("held by {}", format_label(&holder.client_id));
    if holder.left_ms > 0 {
        text += &format!(" ({})", format_left(holder.left_ms));
    }
    if lock.holders_total > 1 {
        text += &format!(" and {} more", lock.holders_total - 1);
    }
    if lock.is_held_by_caller {
        text += "; this client holds it";
    }
    Some(text)
}

/// Formats a remaining time, such as `5m 3s left`.
pub fn format_left(ms: u32) -> String {
    match ms.div_ceil(1_000) {
        seconds @ 0..60 => format!("{seconds}s left"),
        seconds @ 60..3_600 => format!("{}m {}s left", seconds / 60, seconds % 60),
        seconds => format!("{}h {}m left", seconds / 3_600, seconds / 60 % 60),
    }
}

fn describe_grace_period(left_ms: u32) -> String {
    format!("the namespace is in its post-restore grace period ({})", format_left(left_ms))
}

fn explain(grace_left_ms: u32, state: Option<&LockInfo>) -> String {
    if grace_left_ms > 0 {
        return after_colon(&describe_grace_period(grace_left_ms));
    }
    after_colon(&state.and_then(describe_obstacle).unwrap_or_default())
}

fn after_colon(detail: &str) -> String {
    if detail.is_empty() { String::new() } else { format!(": {detail}") }
}

const DEFAULT_ADVICE: &str = "check the current state before retrying";

fn describe_cluster_change(expected: ClusterId, found: ClusterId) -> String {
    if expected == found {
        return format!(
            "cluster {found} was reformatted under its old id, or restored with an old epoch; all locks are \
             lost and its fences went back. Restore it with a higher epoch, \
             or reset any stored fences and create a new client"
        );
    }
    format!(
        "the cluster was replaced (expected {expected}, found {found}); all locks are lost and fences start \
         over. If this is intended, reset any stored fences and create a new client"
    )
}

impl Error {
    pub(crate) fn from_failure(operation: &str, failure: Failure) -> Error {
        let operation = operation.to_owned();
        match failure {
            Failure::Invalid { detail } => Error::Invalid { operation, detail },
            Failure::Rejected { status, detail } => Error::Rejected { operation, status, detail },
            Failure::NotHosted(node) => Error::NotHosted { operation, node },
            Failure::Moved(route) => Error::Moved { operation, route },
            Failure::SessionEnded(reason) => Error::SessionEnded { operation, reason },
            Failure::NotExecuted { last_error } => Error::Unavailable { operation, last_error },
            Failure::OutcomeUnknown { last_error } => {
                Error::OutcomeUnknown { operation, last_error, advice: DEFAULT_ADVICE }
            }
            Failure::NoSpace => Error::NoSpace { operation },
            Failure::ClusterChanged { expected, found } => {
                Error::ClusterChanged { operation, expected, found }
            }
            Failure::Backlog => Error::Backlog { operation },
        }
    }

    pub(crate) fn from_acquire(name: &str, failure: Failure) -> Error {
        Error::from_failure(&format!("acquiring {name}"), failure)
            .with_advice("the acquire is being cancelled")
    }

    /// Sets the advice of an `OutcomeUnknown` error. Other errors are unchanged.
    pub(crate) fn with_advice(mut self, text: &'static str) -> Error {
        if let Error::OutcomeUnknown { advice, .. } = &mut self {
            *advice = text;
        }
        self
    }

    /// Whether a release that failed this way shows that the hold had already ended.
    pub(crate) fn is_loss(&self) -> bool {
        self.kind() == ErrorKind::Lost || matches!(self, Error::ClusterChanged { .. })
    }

    /// Returns the error's category.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::Busy { .. } | Error::OwnerWaiting { .. } | Error::TimedOut { .. } => ErrorKind::Busy,
            Error::Unavailable { .. }
            | Error::NoData { .. }
            | Error::Undecodable { .. }
            | Error::NoSpace { .. }
            | Error::Backlog { .. }
            | Error::Moved { .. } => ErrorKind::Unavailable,
            Error::Rejected { status: Status::QuotaExceeded, .. } => ErrorKind::Unavailable,
            Error::OutcomeUnknown { .. } => ErrorKind::OutcomeUnknown,
            Error::Lost { .. }
            | Error::NotHeld { .. }
            | Error::Stale { .. }
            | Error::SessionEnded { .. }
            | Error::LeaseEnded { .. }
            | Error::LeaseUnknown { .. } => ErrorKind::Lost,
            Error::Invalid { .. }
            | Error::Rejected { .. }
            | Error::AmbiguousToken { .. }
            | Error::WrongCell { .. }
            | Error::NotHosted { .. }
            | Error::ClusterChanged { .. }
            | Error::Forked { .. }
            | Error::Closed { .. }
            | Error::Stopped { .. } => ErrorKind::Invalid,
        }
    }
}

/// Builds the error for an outcome that does not match its call, which the core should never produce.
pub(crate) fn unexpected_outcome(operation: &str, outcome: &Outcome) -> Error {
    let last_error = format!("unexpected outcome: {outcome:?}");
    Error::from_failure(operation, Failure::OutcomeUnknown { last_error })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unknown() -> Failure {
        Failure::OutcomeUnknown { last_error: "connection reset".to_owned() }
    }

    #[test]
    fn unknown_outcome_advice_depends_on_the_operation() {
        let acquire = Error::from_acquire("/ls/a/b", unknown()).to_string();
        assert!(acquire.ends_with("; the acquire is being cancelled"), "{acquire}");
        let change = Error::from_failure("changing the members of cell 0", unknown());
        let text = "changing the members of cell 0: outcome unknown, not confirmed in time (last error: \
         connection reset); check the current state before retrying";
        assert_eq!(change.to_string(), text);
    }

    #[test]
    fn rejection_shows_detail_before_status() {
        let rejected = |detail: &str| {
            let failure = Failure::Rejected { status: Status::Conflict, detail: detail.to_owned() };
            Error::from_failure("changing the members of cell 0", failure).to_string()
        };
        assert_eq!(
            rejected("node 3 is unreachable"),
            "changing the members of cell 0 was rejected: node 3 is unreachable (CONFLICT); not executed"
        );
        assert_eq!(rejected(""), "changing the members of cell 0 was rejected (CONFLICT); not executed");
    }
}
