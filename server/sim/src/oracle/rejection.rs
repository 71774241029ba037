//! Checks that rejected requests are not executed (guarantee 6).
//!
//! Every committed client operation needs at least one send that is never rejected as "not executed", before
//! or after the commit. `durability` checks rejections produced by entries, such as limits and ended
//! sessions.
//!
//! A caller does not repeat an acquire that the policy refuses, so that refusal must also cover earlier
//! sends.

use std::collections::BTreeMap;

use lockstep_wire::lease::KeyHash;
use lockstep_wire::reply::Rejection;
use lockstep_wire::{LogIndex, Nonce, Retry, SessionId, Status};

use super::once::RequestKey;
use super::{Verdict, violated};

const RULE: &str = "a rejected request is not executed (guarantee 6)";

/// A client operation that becomes a log entry. `content` hashes the fields that stay the same across
/// retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Opens a session.
    Open {
        /// The nonce.
        nonce: Nonce,
        /// Hash of the request.
        content: u64,
    },
    /// Closes the client's own session.
    Close(SessionId),
    /// Revokes any session.
    End(SessionId),
    /// Revokes any hold.
    Revoke(RequestKey),
    /// Asks any holder to release.
    RequestRelease(RequestKey),
    /// Clears a delay.
    ClearDelay(RequestKey),
    /// A lease command, by key and entry kind.
    Lease(KeyHash, u16),
    /// A proxied release, cancel or value update, by its hash.
    Update(u64),
    /// A mutation in a session.
    Mutation {
        /// Session and request id.
        request: RequestKey,
        /// Hash of the remaining fields.
        content: u64,
    },
}

/// Tracks the sends, rejections and commits of one cell's operations.
#[derive(Debug, Default)]
pub struct Rejections {
    /// The number of sends that may have executed.
    unrejected: BTreeMap<Operation, u64>,
    /// The first entry that executed each operation.
    committed: BTreeMap<Operation, LogIndex>,
}

impl Rejections {
    /// Records a send or retry.
    pub fn on_sent(&mut self, operation: Operation) {
        *self.unrejected.entry(operation).or_default() += 1;
    }

    /// Records a rejection.
    ///
    /// # Errors
    ///
    /// Fails if the operation has committed and all its sends are now rejected.
    pub fn on_rejected(&mut self, operation: Operation, status: Status) -> Verdict {
        if !means_not_executed(status) {
            return Ok(());
        }
        let Some(unrejected) = self.unrejected.get_mut(&operation) else { return Ok(()) };
        *unrejected = unrejected.saturating_sub(1);
        match (*unrejected, self.committed.get(&operation)) {
            (0, Some(index)) => violated(
                RULE,
                format!(
                    "the last outstanding send of {operation:?} was rejected with {}, but entry \
                     {index} executed it",
                    status.name()
                ),
            ),
            (_, _) => Ok(()),
        }
    }

    /// Checks a committed operation.
    ///
    /// # Errors
    ///
    /// Fails if it was never sent or all its sends were rejected.
    pub fn on_entry(&mut self, index: LogIndex, operation: Operation) -> Verdict {
        self.committed.entry(operation).or_insert(index);
        match self.unrejected.get(&operation) {
            Some(0) => violated(
                RULE,
                format!("every send of {operation:?} was rejected, but entry {index} executed it"),
            ),
            Some(_) => Ok(()),
            None => violated(RULE, format!("{operation:?} was never sent, but entry {index} executed it")),
        }
    }
}

/// Checks the rejection of an acquire that has held or awaited its lock ever since it was sent.
///
/// # Errors
///
/// Fails if the policy refused it.
pub fn on_live_acquire_rejected(operation: Operation, rejection: &Rejection<'_>) -> Verdict {
    if rejection.status == Status::Denied || rejection.detail.starts_with("max_lease") {
        let rule = "a refusal never hides a hold or wait (guarantee 6)";
        return violated(rule, format!("{operation:?} holds or waits, but got {rejection:?}"));
    }
    Ok(())
}

/// Whether `status` guarantees that a send never commits. Other rejections may come from applying an entry.
fn means_not_executed(status: Status) -> bool {
    match status.retry() {
        Retry::Anywhere => status != Status::Moving,
        Retry::Never => matches!(status, Status::Denied | Status::Unsupported),
        Retry::Done | Retry::SameRequestId => false,
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::RequestId;

    use super::*;

    const OPERATION: Operation = Operation::Mutation { request: (SessionId(1), RequestId(4)), content: 9 };
    const AT: LogIndex = LogIndex(7);

    #[test]
    fn rejected_operation_must_never_commit() {
        for status in [Status::NotLeader, Status::NoQuorum, Status::Overloaded, Status::Unsupported] {
            let mut rejections = Rejections::default();
            rejections.on_sent(OPERATION);
            assert!(rejections.on_rejected(OPERATION, status).is_ok());
            assert!(rejections.on_entry(AT, OPERATION).is_err(), "{status:?}, then the entry");

            let mut rejections = Rejections::default();
            rejections.on_sent(OPERATION);
            assert!(rejections.on_entry(AT, OPERATION).is_ok());
            assert!(rejections.on_rejected(OPERATION, status).is_err(), "the entry, then {status:?}");
        }
    }

    #[test]
    fn operation_with_unrejected_send_may_commit() {
        let mut rejections = Rejections::default();
        rejections.on_sent(OPERATION);
        rejections.on_sent(OPERATION);
        assert!(rejections.on_rejected(OPERATION, Status::NotLeader).is_ok());
        assert!(rejections.on_entry(AT, OPERATION).is_ok());

        let mut rejections = Rejections::default();
        rejections.on_sent(OPERATION);
        assert!(rejections.on_rejected(OPERATION, Status::OutcomeUnknown).is_ok());
        assert!(rejections.on_rejected(OPERATION, Status::Limit).is_ok());
        assert!(rejections.on_entry(AT, OPERATION).is_ok());

        let mut rejections = Rejections::default();
        rejections.on_sent(OPERATION);
        assert!(rejections.on_rejected(OPERATION, Status::NotLeader).is_ok());
        rejections.on_sent(OPERATION);
        assert!(rejections.on_entry(AT, OPERATION).is_ok());
    }

    #[test]
    fn unsent_operation_must_not_commit() {
        let mut rejections = Rejections::default();
        rejections.on_sent(OPERATION);
        let other = Operation::Mutation { request: (SessionId(1), RequestId(4)), content: 8 };
        assert!(rejections.on_entry(AT, other).is_err());
        assert!(rejections.on_entry(AT, Operation::Close(SessionId(1))).is_err());
    }
}
