//! Exit codes. As in a shell, `128 + N` means that signal N killed the command.

use lockstep_client::{Error, LossReason};
use lockstep_wire::Status;

/// `health`: usage error, since 2 means that the cluster is unavailable.
pub const HEALTH_UNKNOWN: u8 = 3;
/// `check-host`: a requirement is missing.
pub const HOST_UNSUITABLE: u8 = 1;
/// `top` and `partitions`: something needs attention.
pub const NEEDS_ATTENTION: u8 = 1;
/// The token is not current.
pub const STALE: u8 = 1;
/// The arguments are invalid.
pub const USAGE: u8 = 2;
/// A WAL or snapshot is corrupt.
pub const CORRUPT: u8 = 65;
/// No member was reachable, or no leader was found in time.
pub const NO_CLUSTER: u8 = 69;
/// A request was rejected or its outcome is unknown, or the server failed and may be restarted.
pub const FAILED: u8 = 70;
/// The cluster is out of disk space.
pub const NO_SPACE: u8 = 74;
/// The lock was not acquired within the allowed wait.
pub const NOT_ACQUIRED: u8 = 75;
/// The lock was lost or revoked and the command was terminated, or a lease has ended.
pub const LOST: u8 = 76;
/// The credentials are invalid, or a permission is missing.
pub const DENIED: u8 = 77;
/// The server failed, and restarting will not help until an operator fixes the cause.
pub const PERMANENT: u8 = 78;
/// The command could not be run.
pub const CANNOT_RUN: u8 = 126;
/// The command was not found.
pub const NOT_FOUND: u8 = 127;
/// SIGINT ended the operation.
pub const INTERRUPTED: u8 = 130;

/// Returns the exit code for a client error.
pub fn exit_code(error: &Error) -> u8 {
    match error {
        Error::Invalid { .. } | Error::AmbiguousToken { .. } | Error::WrongCell { .. } => USAGE,
        Error::Busy { .. } | Error::TimedOut { .. } => NOT_ACQUIRED,
        Error::NoSpace { .. } => NO_SPACE,
        Error::Rejected { status: Status::Denied | Status::Unauthenticated, .. } => DENIED,
        Error::Unavailable { .. }
        | Error::NoData { .. }
        | Error::Undecodable { .. }
        | Error::SessionEnded { reason: LossReason::Unconfirmed, .. } => NO_CLUSTER,
        // Never `LOST`: a waiter holds no lock, and no command ran.
        _ => FAILED,
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::reply::EndReason;

    use super::*;

    #[test]
    fn failed_wait_does_not_exit_as_lost() {
        let ended = |reason| Error::SessionEnded { operation: "acquiring a".to_owned(), reason };
        assert_eq!(exit_code(&ended(LossReason::Unconfirmed)), NO_CLUSTER, "the cluster was unreachable");
        assert_eq!(exit_code(&ended(LossReason::Ended(EndReason::Expired))), FAILED);
        let unreachable =
            Error::Unavailable { operation: "acquiring a".to_owned(), last_error: "refused".to_owned() };
        assert_eq!(exit_code(&unreachable), NO_CLUSTER);
        assert_eq!(exit_code(&Error::NoSpace { operation: "acquiring a".to_owned() }), NO_SPACE);
    }
}
