//! Status codes and their retry classes (`docs/reference/protocol.md`).
//!
//! Each code specifies whether the request was executed, was not executed, or has an unknown outcome.

use crate::cursor::{DecodeError, DecodeResult, Reader};
use crate::field::{Field, pick};
use crate::rng::Rng;

/// The retry class of a status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// The request was executed and needs no retry.
    Done,
    /// The request was not executed and may be retried on any node.
    Anywhere,
    /// The outcome is unknown. A retry must use the same request id.
    SameRequestId,
    /// The request was not executed, and retrying it unchanged will not help.
    Never,
}

macro_rules! statuses {
    ($($(#[$doc:meta])* $code:literal $name:ident $text:literal $retry:ident;)*) => {
        /// The status code of a reply.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum Status {
            $($(#[$doc])* $name = $code,)*
        }

        impl Status {
            /// All statuses, in code order.
            pub const ALL: &[Status] = &[$(Status::$name,)*];

            /// Returns the status with this code.
            ///
            /// # Errors
            /// Fails if the code is unknown.
            #[doc(hidden)]
            pub fn from_code(code: u8) -> DecodeResult<Status> {
                match code {
                    $($code => Ok(Status::$name),)*
                    _ => Err(DecodeError::Invalid("status")),
                }
            }

            /// Returns the name used by tools and documentation.
            pub fn name(self) -> &'static str {
                match self {
                    $(Status::$name => $text,)*
                }
            }

            /// Returns the retry class.
            #[doc(hidden)]
            pub fn retry(self) -> Retry {
                match self {
                    $(Status::$name => Retry::$retry,)*
                }
            }
        }
    };
}

statuses! {
    /// Executed.
    0 Ok "OK" Done;
    /// Executed: the acquire is queued, and a final reply follows.
    1 Queued "QUEUED" Done;
    /// Executed: the lock was not granted within `wait_ms`.
    2 TimedOut "TIMED_OUT" Done;
    /// Not executed: the request conflicts with the state of the lock or cell.
    3 Conflict "CONFLICT" Never;
    /// Executed earlier: the acquire was granted, but the hold has since ended.
    4 Lost "LOST" Done;
    /// Executed: the acquire was cancelled and holds nothing.
    5 Cancelled "CANCELLED" Done;
    /// Executed without effect: the token or acquire id does not match a live hold.
    6 StaleToken "STALE_TOKEN" Done;
    /// Not executed: the request id is below the session's window, so its outcome is no longer known.
    7 StaleRequest "STALE_REQUEST" Never;
    /// Not executed: the session has ended (its id is at or below the applied index).
    8 SessionExpired "SESSION_EXPIRED" Never;
    /// Not executed: no session of this epoch ever had this id.
    9 SessionUnknown "SESSION_UNKNOWN" Never;
    /// Not executed: the session is not attached to this connection; attach it first.
    10 NotAttached "NOT_ATTACHED" Anywhere;
    /// Not executed: this node is not the leader. The reply may include a leader hint.
    11 NotLeader "NOT_LEADER" Anywhere;
    /// Not executed: the name or frame belongs to the cell given in the reply.
    12 WrongCell "WRONG_CELL" Never;
    /// Not executed: the leader has no contact with a majority, or its commits stall.
    13 NoQuorum "NO_QUORUM" Anywhere;
    /// Leadership was lost while the request was being replicated.
    14 OutcomeUnknown "OUTCOME_UNKNOWN" SameRequestId;
    /// Not executed: a queue is full; try again after the delay in the reply.
    15 Overloaded "OVERLOADED" Anywhere;
    /// Not executed: the request exceeds the limit named in the reply.
    16 Limit "LIMIT" Never;
    /// Not executed: the field named in the reply is invalid.
    17 Invalid "INVALID" Never;
    /// Not executed: permission denied.
    18 Denied "DENIED" Never;
    /// Not executed: the disks are full, or the data directories are gone. Reads, keep-alives and releases
    /// still work.
    19 NoSpace "NO_SPACE" Anywhere;
    /// The requested changes or snapshot are no longer retained. Restart the watch or backup.
    20 Compacted "COMPACTED" Done;
    /// Not executed: this node is stopping. Retry on another member.
    21 ShuttingDown "SHUTTING_DOWN" Anywhere;
    /// Not executed: this build or feature level does not support the request.
    22 Unsupported "UNSUPPORTED" Never;
    /// Not executed: a quota of the policy is used up; try again after the delay in the reply.
    23 QuotaExceeded "QUOTA_EXCEEDED" Anywhere;
    /// The Hello's credentials are missing or invalid.
    24 Unauthenticated "UNAUTHENTICATED" Never;
    /// Not executed: the namespace is being moved; try again after the delay in the reply.
    25 Moving "MOVING" Anywhere;
    /// Not executed: a proxied session's namespace has left the session's cell. Open a new session.
    26 SessionMoved "SESSION_MOVED" Never;
    /// The node does not host the cell of a Hello. The reply lists the cell's last known members.
    27 NotHosted "NOT_HOSTED" Anywhere;
    /// The node that received a Hello has an empty data directory, and belongs to no cluster yet.
    28 NoData "NO_DATA" Anywhere;
}

impl Status {
    /// Returns whether a reply with this status is a rejection.
    pub(crate) fn is_rejection(self) -> bool {
        self.retry() != Retry::Done
    }

    pub(crate) fn arbitrary_rejection(rng: &mut Rng) -> Status {
        let rejections: Vec<Status> = Status::ALL.iter().copied().filter(|it| it.is_rejection()).collect();
        pick(rng, &rejections)
    }
}

impl<'a> Field<'a> for Status {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(*self as u8);
    }
    fn read(reader: &mut Reader<'a>, _: &'static str) -> DecodeResult<Self> {
        Status::from_code(reader.u8("status")?)
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        pick(rng, Status::ALL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_contiguous_and_round_trip() {
        for (code, status) in Status::ALL.iter().enumerate() {
            assert_eq!(*status as usize, code);
            assert_eq!(Status::from_code(*status as u8), Ok(*status));
        }
        let beyond = u8::try_from(Status::ALL.len()).unwrap();
        assert_eq!(Status::from_code(beyond), Err(DecodeError::Invalid("status")));
    }
}
