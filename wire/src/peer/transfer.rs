//! The messages with which a member relays an operator's leadership transfer to the leader.

use crate::cursor::{DecodeError, DecodeResult, Reader};
use crate::field::{Field, Flagged, Max, arbitrary_text, put_detail};
use crate::limit::PRINCIPAL_BYTES_MAX;
use crate::policy::TokenHash;
use crate::reply::DETAIL_BYTES_MAX;
use crate::rng::Rng;
use crate::transport::KeyPrefix;
use crate::{NodeId, Status, Term};

structs! {
    /// A client's `TransferLeader` request, with the credentials that the sender has verified.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct TransferRequest<'a> {
        /// Matches the [`TransferReply`] to this request.
        pub id: u64,
        /// The sender's term. The leader of another term refuses the request.
        pub term: Term,
        /// The target, or 0 for any voter.
        pub to: NodeId,
        /// The caller's principal. A token takes precedence over it.
        pub principal: &'a str as Max<PRINCIPAL_BYTES_MAX>,
        /// The key of the caller's certificate.
        pub key: KeyPrefix,
        /// The hash of the caller's token, if any.
        pub token: Option<TokenHash> as Flagged,
    }
}

/// How a transfer ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferOutcome<'a> {
    /// Leadership was transferred.
    Transferred {
        /// The new leader.
        leader: NodeId,
        /// Its term.
        term: Term,
    },
    /// The transfer failed, or its outcome is unknown.
    Rejected {
        /// The status of a rejection.
        status: Status,
        /// Human-readable detail.
        detail: &'a str,
    },
}

impl<'a> Field<'a> for TransferOutcome<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            TransferOutcome::Transferred { leader, term } => {
                Status::Ok.put(out);
                leader.put(out);
                term.put(out);
            }
            TransferOutcome::Rejected { status, detail } => {
                status.put(out);
                put_detail(detail, out);
            }
        }
    }
    fn read(reader: &mut Reader<'a>, _: &'static str) -> DecodeResult<Self> {
        Ok(match Status::read(reader, "status")? {
            Status::Ok => TransferOutcome::Transferred {
                leader: NodeId::read(reader, "leader")?,
                term: Term::read(reader, "term")?,
            },
            status if !status.is_rejection() => return Err(DecodeError::Invalid("status")),
            status => TransferOutcome::Rejected { status, detail: reader.text(DETAIL_BYTES_MAX, "detail")? },
        })
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        if rng.percent(50) {
            return TransferOutcome::Transferred {
                leader: NodeId::arbitrary(rng),
                term: Term::arbitrary(rng),
            };
        }
        let status = Status::arbitrary_rejection(rng);
        TransferOutcome::Rejected { status, detail: arbitrary_text(rng, DETAIL_BYTES_MAX) }
    }
}

structs! {
    /// The answer to a [`TransferRequest`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct TransferReply<'a> {
        /// The id of the request.
        pub id: u64,
        /// The outcome to report to the client.
        pub outcome: TransferOutcome<'a>,
    }
}
