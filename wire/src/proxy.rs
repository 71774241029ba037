//! Requests that a proxy relays on behalf of its callers (`docs/reference/protocol.md`, section 4.8).

use std::fmt;

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::limit::{CREDENTIALS_BYTES_MAX, PRINCIPAL_BYTES_MAX, VALUE_BYTES_MAX};
use crate::list::{List, ListTarget};
use crate::policy::PrincipalId;
use crate::request::{Kind, Request, SessionProof};
use crate::rows::Row;
use crate::transport::KeyPrefix;
use crate::{FencingToken, Nonce, RequestId, SessionId, Status, secret};

/// The kinds that a proxy may relay. None of them is administrative.
pub const RELAYED_KINDS: [Kind; 12] = [
    Kind::OpenSession,
    Kind::CloseSession,
    Kind::GetSession,
    Kind::Acquire,
    Kind::UpdateClaim,
    Kind::AcquireLease,
    Kind::RenewLease,
    Kind::ReleaseLease,
    Kind::CheckToken,
    Kind::GetLock,
    Kind::List,
    Kind::Watch,
];

impl Nonce {
    /// Like [`Nonce::hashed`], for a proxied session. The two never match, so such a session cannot be attached.
    #[must_use]
    pub fn hashed_for_proxy(self, owner: PrincipalId) -> Nonce {
        let mut input = [1; 25];
        input[..16].copy_from_slice(&self.0);
        input[16..24].copy_from_slice(&owner.0.to_le_bytes());
        Nonce(*secret::hash(&input).first_chunk().expect("a hash has 32 bytes"))
    }
}

/// The credentials that a caller presented to a proxy. The `Debug` output omits a token.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Identity<'a> {
    /// No credentials.
    Anonymous,
    /// The text of a bearer token, and the key of the certificate that came with it, if any.
    Token(&'a [u8], KeyPrefix),
    /// The name, without `cert:`, and the key of a client certificate that the proxy has verified.
    Certificate(&'a str, KeyPrefix),
}

impl Identity<'_> {
    /// Returns the token or name.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Identity::Anonymous => b"",
            Identity::Token(token, _) => token,
            Identity::Certificate(name, _) => name.as_bytes(),
        }
    }

    /// Returns the key of the caller's certificate.
    pub fn key(&self) -> KeyPrefix {
        match self {
            Identity::Anonymous => KeyPrefix::NONE,
            Identity::Token(_, key) | Identity::Certificate(_, key) => *key,
        }
    }
}

impl fmt::Debug for Identity<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Identity::Anonymous => f.write_str("Anonymous"),
            Identity::Token(..) => f.write_str("Token(..)"),
            Identity::Certificate(name, _) => write!(f, "Certificate({name:?})"),
        }
    }
}

impl<'a> Row<'a> for Identity<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u8(match self {
            Identity::Anonymous => return out.put_u8(0),
            Identity::Token(..) => 1,
            Identity::Certificate(..) => 2,
        });
        out.put_bytes(self.bytes());
        out.put_u64(self.key().0);
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<Identity<'a>> {
        let key = |reader: &mut Reader<'a>| reader.u64("caller").map(KeyPrefix);
        match reader.u8("caller")? {
            0 => Ok(Identity::Anonymous),
            1 => Ok(Identity::Token(reader.bytes(CREDENTIALS_BYTES_MAX, "caller")?, key(reader)?)),
            2 => Ok(Identity::Certificate(reader.text(PRINCIPAL_BYTES_MAX, "caller")?, key(reader)?)),
            _ => Err(DecodeError::Invalid("caller")),
        }
    }
}

/// A request with its caller. The reply has the kind of the inner request.
#[derive(Clone, Copy)]
pub struct Proxied<'a> {
    /// The caller, whose permissions and quotas apply.
    pub caller: Identity<'a>,
    /// The secret of [`Request::session`], or zeros if the request has none.
    pub nonce: Nonce,
    inner: Inner<'a>,
}

#[derive(Clone, Copy)]
enum Inner<'a> {
    Borrowed(&'a Request<'a>),
    /// A validated body.
    Encoded(Kind, &'a [u8]),
}

impl<'a> Proxied<'a> {
    /// Wraps a request, which should be one of the [`RELAYED_KINDS`].
    pub const fn new(caller: Identity<'a>, nonce: Nonce, request: &'a Request<'a>) -> Proxied<'a> {
        Proxied { caller, nonce, inner: Inner::Borrowed(request) }
    }

    /// Returns the inner request.
    pub fn request(&self) -> Request<'a> {
        match self.inner {
            Inner::Borrowed(request) => *request,
            Inner::Encoded(kind, body) => {
                Request::read(kind, &mut Reader::new(body)).expect("the body was validated during decoding")
            }
        }
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        let request = self.request();
        self.caller.put(out);
        out.put(&self.nonce.0);
        out.put_u16(request.kind());
        request.put(out);
    }

    pub(crate) fn read(reader: &mut Reader<'a>) -> DecodeResult<Proxied<'a>> {
        let (caller, nonce) = (Identity::read(reader)?, Nonce(reader.bytes16("nonce")?));
        let code = reader.u16("kind")?;
        let kind = RELAYED_KINDS.into_iter().find(|kind| *kind as u16 == code);
        let (kind, mut probe) = (kind.ok_or(DecodeError::Invalid("kind"))?, *reader);
        Request::read(kind, &mut probe)?;
        let body = reader.take(reader.remaining() - probe.remaining(), "request")?;
        Ok(Proxied { caller, nonce, inner: Inner::Encoded(kind, body) })
    }
}

impl PartialEq for Proxied<'_> {
    fn eq(&self, other: &Self) -> bool {
        (self.caller, self.nonce, self.request()) == (other.caller, other.nonce, other.request())
    }
}

impl fmt::Debug for Proxied<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Proxied").field(&self.caller).field(&self.request()).finish()
    }
}

impl Request<'_> {
    /// Returns the session whose secret a proxy must send with this request.
    pub fn session(&self) -> Option<SessionId> {
        match *self {
            Request::Acquire(acquire) => Some(acquire.mutation.session),
            Request::UpdateClaim(UpdateClaim { session, .. })
            | Request::CloseSession { session }
            | Request::GetSession { session }
            | Request::List(List { target: ListTarget::Claims { session }, .. }) => Some(session),
            _ => None,
        }
    }

    /// Returns the kind that the reply has, without the reply bit.
    pub fn reply_kind(&self) -> u16 {
        if let Request::Proxied(proxied) = self { proxied.request().kind() } else { self.kind() }
    }
}

/// Changes a hold or wait of a proxied session. It is idempotent, and so has no request id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpdateClaim<'a> {
    /// The session.
    pub session: SessionId,
    /// The request id of the acquire. In a release, 0 selects the session's only hold with that token.
    pub acquire_id: RequestId,
    /// The change.
    pub action: ClaimAction<'a>,
}

/// The changes of [`UpdateClaim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimAction<'a> {
    /// Releases a hold.
    Release {
        /// The lock.
        name: &'a str,
        /// The hold's token.
        token: FencingToken,
    },
    /// Ends the acquire, whether it is queued, granted or not yet applied.
    Cancel,
    /// Replaces the value, unless it already has this version or a later one.
    SetValue {
        /// At least 1. The acquire's own value has version 0.
        version: u64,
        /// The new value.
        value: &'a [u8],
    },
}

impl<'a> Row<'a> for UpdateClaim<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        self.session.put(out);
        self.acquire_id.put(out);
        match self.action {
            ClaimAction::Release { name, token } => {
                out.put_u8(1);
                name.put(out);
                out.put_u64(token.0);
            }
            ClaimAction::Cancel => out.put_u8(2),
            ClaimAction::SetValue { version, value } => {
                out.put_u8(3);
                out.put_u64(version);
                out.put_bytes(value);
            }
        }
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<UpdateClaim<'a>> {
        let (session, acquire_id) = (SessionId::read(reader)?, RequestId(reader.u64("acquire_id")?));
        let action = match reader.u8("action")? {
            1 => ClaimAction::Release { name: Row::read(reader)?, token: FencingToken(reader.u64("token")?) },
            2 => ClaimAction::Cancel,
            3 => ClaimAction::SetValue {
                version: reader.u64("version")?,
                value: reader.bytes(VALUE_BYTES_MAX, "value")?,
            },
            _ => return Err(DecodeError::Invalid("action")),
        };
        Ok(UpdateClaim { session, acquire_id, action })
    }
}

/// One caller's keep-alive in a proxy's batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeepAliveRow<'a> {
    /// The caller.
    pub caller: Identity<'a>,
    /// The session and its secret.
    pub proof: SessionProof,
}

impl KeepAliveRow<'_> {
    /// Returns an upper bound of the encoded size.
    pub fn bytes_max(&self) -> usize {
        3 + self.caller.bytes().len() + size_of::<KeyPrefix>() + size_of::<SessionId>() + size_of::<Nonce>()
    }
}

impl<'a> Row<'a> for KeepAliveRow<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        self.caller.put(out);
        self.proof.put(out);
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<KeepAliveRow<'a>> {
        Ok(KeepAliveRow { caller: Identity::read(reader)?, proof: SessionProof::read(reader)? })
    }
}

/// The result of one [`KeepAliveRow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RenewedRow {
    /// The position of the row in the request. Several callers can name the same session.
    pub index: u16,
    /// The session.
    pub session: SessionId,
    /// `OK`, `SESSION_EXPIRED`, `SESSION_UNKNOWN`, `DENIED` or `UNAUTHENTICATED`.
    pub status: Status,
    /// Lease duration, measured from when the request was sent. Valid with `OK`.
    pub ttl_ms: u32,
    /// Wrapping count of the session's release requests and involuntarily ended holds. Valid with `OK`.
    pub changes: u32,
}

impl Row<'_> for RenewedRow {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.index);
        self.session.put(out);
        out.put_u8(self.status as u8);
        out.put_u32(self.ttl_ms);
        out.put_u32(self.changes);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<RenewedRow> {
        Ok(RenewedRow {
            index: reader.u16("index")?,
            session: SessionId::read(reader)?,
            status: Status::from_code(reader.u8("status")?)?,
            ttl_ms: reader.u32("ttl_ms")?,
            changes: reader.u32("changes")?,
        })
    }
}
