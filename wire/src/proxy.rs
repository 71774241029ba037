//! Requests that a proxy relays on behalf of its callers (`docs/reference/protocol.md`, section 4.8).

use std::fmt;

use crate::cursor::{DecodeError, DecodeResult, Reader};
use crate::field::{Field, Max, Variants};
use crate::limit::{CREDENTIALS_BYTES_MAX, PRINCIPAL_BYTES_MAX, VALUE_BYTES_MAX};
use crate::list::{List, ListTarget};
use crate::policy::PrincipalId;
use crate::request::{Kind, Need, Request, SessionProof};
use crate::rng::Rng;
use crate::transport::KeyPrefix;
use crate::{Class, FencingToken, Nonce, RequestId, SessionId, Status, secret};

impl Nonce {
    /// Like [`Nonce::hashed`], for a proxied session. The two never match, so such a session cannot be
    /// attached.
    #[must_use]
    pub fn hashed_for_proxy(self, owner: PrincipalId) -> Nonce {
        let mut input = [1; 25];
        input[..16].copy_from_slice(&self.0);
        input[16..24].copy_from_slice(&owner.0.to_le_bytes());
        Nonce(*secret::hash(&input).first_chunk().expect("a hash has 32 bytes"))
    }
}

variants! {
    /// The credentials that a caller presented to a proxy. The `Debug` output omits a token.
    #[derive(Clone, Copy, PartialEq, Eq)]
    pub enum Identity<'a>: u8 as "caller" {
        /// No credentials.
        Anonymous = 0,
        /// The text of a bearer token, and the key of the certificate that came with it, if any.
        Token(token: &'a [u8] as Max<CREDENTIALS_BYTES_MAX>, key: KeyPrefix) = 1,
        /// The name, without `cert:`, and the key of a client certificate that the proxy has verified.
        Certificate(caller: &'a str as Max<PRINCIPAL_BYTES_MAX>, key: KeyPrefix) = 2,
    }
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
    /// A kind and its validated body.
    Encoded(u16, &'a [u8]),
}

impl<'a> Proxied<'a> {
    /// Wraps a request, which should be of a [relayed kind](Kind::is_relayed).
    pub const fn new(caller: Identity<'a>, nonce: Nonce, request: &'a Request<'a>) -> Proxied<'a> {
        Proxied { caller, nonce, inner: Inner::Borrowed(request) }
    }

    /// Returns the inner request.
    pub fn request(&self) -> Request<'a> {
        match self.inner {
            Inner::Borrowed(request) => *request,
            Inner::Encoded(kind, body) => Request::read_fields(kind, &mut Reader::new(body))
                .expect("the body was validated during decoding"),
        }
    }
}

impl<'a> Field<'a> for Proxied<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        self.caller.put(out);
        self.nonce.put(out);
        self.request().put(out);
    }
    fn read(reader: &mut Reader<'a>, _: &'static str) -> DecodeResult<Self> {
        let caller = Identity::read(reader, "caller")?;
        let nonce = Nonce::read(reader, "nonce")?;
        let kind = reader.u16("kind")?;
        if !Kind::from_code(kind)?.is_relayed() {
            return Err(DecodeError::Invalid("kind"));
        }
        let mut probe = *reader;
        Request::read_fields(kind, &mut probe)?;
        let body = reader.take(reader.remaining() - probe.remaining(), "request")?;
        Ok(Proxied { caller, nonce, inner: Inner::Encoded(kind, body) })
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        let mut request = Request::arbitrary(rng);
        while !Kind::from_code(request.kind()).is_ok_and(Kind::is_relayed) {
            request = Request::arbitrary(rng);
        }
        Proxied::new(Identity::arbitrary(rng), Nonce::arbitrary(rng), Box::leak(Box::new(request)))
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
            | Request::ExpireSession { session }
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

structs! {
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
}

impl UpdateClaim<'_> {
    pub(crate) fn class(&self) -> Class {
        match self.action {
            ClaimAction::Release { .. } | ClaimAction::Cancel => Class::Release,
            ClaimAction::SetValue { .. } => Class::Acquire,
        }
    }

    pub(crate) fn need(&self) -> Need<'static> {
        match self.action {
            ClaimAction::Release { .. } | ClaimAction::Cancel => Need::Nothing,
            ClaimAction::SetValue { .. } => Need::LockAnywhere,
        }
    }
}

variants! {
    /// The changes of [`UpdateClaim`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum ClaimAction<'a>: u8 as "action" {
        /// Releases a hold.
        Release {
            /// The lock.
            name: &'a str,
            /// The hold's token.
            token: FencingToken,
        } = 1,
        /// Ends the acquire, whether it is queued, granted or not yet applied.
        Cancel = 2,
        /// Replaces the value, unless it already has this version or a later one.
        SetValue {
            /// At least 1. The acquire's own value has version 0.
            version: u64,
            /// The new value.
            value: &'a [u8] as Max<VALUE_BYTES_MAX>,
        } = 3,
    }
}

structs! {
    /// One caller's keep-alive in a proxy's batch.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct KeepAliveRow<'a> {
        /// The caller.
        pub caller: Identity<'a>,
        /// The session and its secret.
        pub proof: SessionProof,
    }
}

impl KeepAliveRow<'_> {
    /// Returns an upper bound of the encoded size.
    pub fn bytes_max(&self) -> usize {
        3 + self.caller.bytes().len() + size_of::<KeyPrefix>() + size_of::<SessionId>() + size_of::<Nonce>()
    }
}

structs! {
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
}
