//! The messages with which a member relays an operator's leadership transfer to the leader.

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::limit::PRINCIPAL_BYTES_MAX;
use crate::policy::TokenHash;
use crate::reply::{DETAIL_BYTES_MAX, put_detail};
use crate::transport::KeyPrefix;
use crate::{NodeId, Retry, Status, Term};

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
    pub principal: &'a str,
    /// The hash of the caller's token, if any.
    pub token: Option<TokenHash>,
    /// The key of the caller's certificate.
    pub key: KeyPrefix,
}

impl<'a> TransferRequest<'a> {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.id);
        out.put_u64(self.term.0);
        out.put_u16(self.to.0);
        out.put_bytes(self.principal.as_bytes());
        out.put_u64(self.key.0);
        out.put_bool(self.token.is_some());
        if let Some(hash) = self.token {
            out.put(&hash.0);
        }
    }

    pub(super) fn read(reader: &mut Reader<'a>) -> DecodeResult<TransferRequest<'a>> {
        Ok(TransferRequest {
            id: reader.u64("id")?,
            term: Term(reader.u64("term")?),
            to: NodeId(reader.u16("to")?),
            principal: reader.text(PRINCIPAL_BYTES_MAX, "principal")?,
            key: KeyPrefix(reader.u64("key")?),
            token: if reader.bool("has_token")? {
                Some(TokenHash(reader.take(32, "token")?.try_into().expect("32 bytes were taken")))
            } else {
                None
            },
        })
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

/// The answer to a [`TransferRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferReply<'a> {
    /// The id of the request.
    pub id: u64,
    /// The outcome to report to the client.
    pub outcome: TransferOutcome<'a>,
}

impl<'a> TransferReply<'a> {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.id);
        match self.outcome {
            TransferOutcome::Transferred { leader, term } => {
                out.put_u8(Status::Ok as u8);
                out.put_u16(leader.0);
                out.put_u64(term.0);
            }
            TransferOutcome::Rejected { status, detail } => {
                out.put_u8(status as u8);
                put_detail(detail, out);
            }
        }
    }

    pub(super) fn read(reader: &mut Reader<'a>) -> DecodeResult<TransferReply<'a>> {
        let id = reader.u64("id")?;
        let outcome = match Status::from_code(reader.u8("status")?)? {
            Status::Ok => TransferOutcome::Transferred {
                leader: NodeId(reader.u16("leader")?),
                term: Term(reader.u64("term")?),
            },
            status if status.retry() == Retry::Done => return Err(DecodeError::Invalid("status")),
            status => TransferOutcome::Rejected { status, detail: reader.text(DETAIL_BYTES_MAX, "detail")? },
        };
        Ok(TransferReply { id, outcome })
    }
}
