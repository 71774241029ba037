//! What a caller presents to a proxy: credentials, session handles, watch cursors and page tokens.
//!
//! Any proxy of the cluster accepts them, because they refer to no state of the proxy that issued them.

use std::fmt::{self, Write};
use std::str::FromStr;
use std::sync::Arc;

use lockstep_client_core::ProxiedCaller;
use lockstep_flow::Flow;
use lockstep_wire::limit::NAME_BYTES_MAX;
use lockstep_wire::policy::BearerToken;
use lockstep_wire::proxy::Identity;
use lockstep_wire::request::SessionProof;
use lockstep_wire::transport::KeyPrefix;
use lockstep_wire::{CellId, ClusterId, Nonce, Revision, SessionId};

use crate::Error;

/// Lets secret scanners recognize a handle.
const HANDLE_PREFIX: &str = "lss_";

/// The sender of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The flow whose turns the call uses. It must not depend on credentials that no cell has accepted.
    pub flow: Flow,
    /// What is relayed to the cell.
    pub credentials: Credentials,
}

/// The credentials of a call. The cell decides what they permit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// No credentials.
    Anonymous,
    /// A bearer token, and the key of the certificate that came with it, if any.
    Token(Arc<BearerToken>, KeyPrefix),
    /// The name, without `cert:`, and the key of a verified certificate with the client role.
    Certificate(Arc<str>, KeyPrefix),
}

impl Caller {
    /// A caller with neither credentials nor an address, such as the proxy itself.
    pub const UNKNOWN: Caller = Caller { flow: Flow::Unknown, credentials: Credentials::Anonymous };
}

impl ProxiedCaller for Caller {
    fn identity(&self) -> Identity<'_> {
        match &self.credentials {
            Credentials::Anonymous => Identity::Anonymous,
            Credentials::Token(token, key) => Identity::Token(token.expose().as_bytes(), *key),
            Credentials::Certificate(name, key) => Identity::Certificate(name, *key),
        }
    }
}

/// A proxied session and its secret, valid for one namespace. Its `Debug` output omits the secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionHandle {
    pub(crate) proof: SessionProof,
    pub(crate) cell: CellId,
    pub(crate) namespace: Arc<str>,
}

impl SessionHandle {
    /// Returns the secret, URL-safe text, which [`str::parse`] accepts. Do not log it.
    pub fn expose(&self) -> String {
        let SessionProof { session, nonce } = self.proof;
        let bytes = to_hex(&[
            &session.0.to_be_bytes(),
            &nonce.0,
            &self.cell.0.to_be_bytes(),
            self.namespace.as_bytes(),
        ]);
        format!("{HANDLE_PREFIX}{bytes}")
    }

    pub(crate) fn invalid() -> Error {
        Error::invalid("session: not a handle returned by OpenSession")
    }

    /// Returns the namespace in which the session can lock.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns the session's public id within its cell.
    pub fn id(&self) -> SessionId {
        self.proof.session
    }
}

impl FromStr for SessionHandle {
    type Err = Error;

    fn from_str(text: &str) -> Result<SessionHandle, Error> {
        let parse = || {
            let bytes = from_hex(text.strip_prefix(HANDLE_PREFIX)?, 26 + NAME_BYTES_MAX)?;
            let (session, rest) = bytes.split_first_chunk()?;
            let (nonce, rest) = rest.split_first_chunk()?;
            let (cell, namespace) = rest.split_first_chunk()?;
            let namespace = str::from_utf8(namespace).ok().filter(|it| validate_namespace(it).is_ok())?;
            let proof =
                SessionProof { session: SessionId(u64::from_be_bytes(*session)), nonce: Nonce(*nonce) };
            Some(SessionHandle {
                proof,
                cell: CellId(u16::from_be_bytes(*cell)),
                namespace: namespace.into(),
            })
        };
        parse().ok_or_else(SessionHandle::invalid)
    }
}

pub(crate) fn validate_namespace(namespace: &str) -> Result<(), Error> {
    lockstep_wire::validate_namespace(namespace).map_err(Error::invalid)
}

/// Where a watch resumes. Its text form is URL-safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// A prefix of the cluster id. Revisions from elsewhere mean nothing to a cell.
    cluster: [u8; 4],
    cell: CellId,
    pub(crate) revision: Revision,
}

impl Cursor {
    pub(crate) fn new(cluster: ClusterId, cell: CellId, revision: Revision) -> Cursor {
        Cursor { cluster: *cluster.0.first_chunk().expect("a cluster id has 16 bytes"), cell, revision }
    }

    /// Whether a cell whose current position is `latest` can have issued this cursor.
    pub(crate) fn precedes(self, latest: Cursor) -> bool {
        (self.cluster, self.cell) == (latest.cluster, latest.cell) && self.revision <= latest.revision
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&to_hex(&[&self.cluster, &self.cell.0.to_be_bytes(), &self.revision.0.to_be_bytes()]))
    }
}

impl FromStr for Cursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Cursor, Error> {
        let parse = || {
            let bytes = from_hex(text, size_of::<Cursor>())?;
            let (cluster, rest) = bytes.split_first_chunk()?;
            let (cell, revision) = rest.split_first_chunk()?;
            let revision = Revision(u64::from_be_bytes(revision.try_into().ok()?));
            Some(Cursor { cluster: *cluster, cell: CellId(u16::from_be_bytes(*cell)), revision })
        };
        parse().ok_or_else(|| Error::invalid("cursor: not a cursor returned by Watch"))
    }
}

/// Where a listing continues. The default is its start, which is the empty text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageToken {
    /// Used only when listing all cells.
    pub(crate) cell: CellId,
    pub(crate) after: Vec<u8>,
}

impl fmt::Display for PageToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&to_hex(&[&self.cell.0.to_be_bytes(), &self.after]))
    }
}

impl FromStr for PageToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<PageToken, Error> {
        let parse = || {
            let bytes = from_hex(text, 2 + NAME_BYTES_MAX)?;
            let (cell, after) = bytes.split_first_chunk()?;
            Some(PageToken { cell: CellId(u16::from_be_bytes(*cell)), after: after.to_vec() })
        };
        parse().or(text.is_empty().then(PageToken::default)).ok_or_else(PageToken::invalid)
    }
}

impl PageToken {
    pub(crate) fn invalid() -> Error {
        Error::invalid("page_token: not a token returned by ListLocks")
    }
}

fn to_hex(parts: &[&[u8]]) -> String {
    parts.iter().copied().flatten().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("writing to a string succeeds");
        text
    })
}

fn from_hex(text: &str, bytes_max: usize) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let byte = |pair: &[u8]| u8::try_from(digit(&pair[0])? << 4 | digit(pair.get(1)?)?).ok();
    (text.len() <= 2 * bytes_max).then(|| text.as_bytes().chunks(2).map(byte).collect())?
}
