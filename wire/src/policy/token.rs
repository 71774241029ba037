//! Bearer tokens and their hashes.

use std::fmt;
use std::str::FromStr;

use crate::secret;
use crate::transport::{CertificateIdentity, KeyPrefix, Transport};

/// Lets secret scanners recognize a token.
const TOKEN_PREFIX: &str = "lst_";
const DELEGATION_PREFIX: &str = "for ";
const HASH_PREFIX: &str = "sha256:";

/// A secret that authenticates a `token:` principal: `lst_` and 256 random bits in hex.
///
/// It has no `Display` implementation, and its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct BearerToken(String);

impl BearerToken {
    /// Creates a token from the output of a secure RNG.
    pub fn from_random(bytes: [u8; 32]) -> BearerToken {
        BearerToken(format!("{TOKEN_PREFIX}{}", to_hex(&bytes)))
    }

    /// Returns the secret text, as sent in a Hello.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns the hash to list in a policy.
    #[doc(hidden)]
    pub fn hash(&self) -> TokenHash {
        TokenHash::of(self.0.as_bytes())
    }
}

impl FromStr for BearerToken {
    type Err = &'static str;

    /// Ignores surrounding whitespace.
    fn from_str(text: &str) -> Result<BearerToken, &'static str> {
        let bytes = text.trim().strip_prefix(TOKEN_PREFIX).and_then(from_hex);
        bytes.map(BearerToken::from_random).ok_or("expected a token from `lockstep token create`")
    }
}

impl fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BearerToken(..)")
    }
}

/// The credentials that a node's own caller presented. A Hello that carries them with a node certificate has
/// the permissions of that caller instead of the node's.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Delegation<'a> {
    /// The name in a client certificate that the node has verified. It contains no spaces.
    pub certificate: Option<&'a str>,
    /// The text of a bearer token, or empty.
    pub token: &'a str,
    /// The certificate's key. The cell checks it, because the node's deny-list may be out of date.
    pub key: KeyPrefix,
}

impl<'a> Delegation<'a> {
    /// Returns the credentials of the Hello: `for NAME TOKEN KEY`, where the name and the token may be empty.
    pub fn encode(&self) -> BearerToken {
        let name = self.certificate.unwrap_or_default();
        BearerToken(format!("{DELEGATION_PREFIX}{name} {} {:x}", self.token, self.key.0))
    }

    /// Returns `None` if the credentials are not a delegation.
    pub fn decode(credentials: &'a [u8]) -> Option<Delegation<'a>> {
        let text = std::str::from_utf8(credentials).ok()?.strip_prefix(DELEGATION_PREFIX)?;
        let (name, rest) = text.split_once(' ')?;
        // A delegation without a key must not pass for the node's own credentials.
        let (token, key) = rest.split_once(' ').unwrap_or((rest, "0"));
        let key = KeyPrefix(u64::from_str_radix(key, 16).ok()?);
        Some(Delegation { certificate: Some(name).filter(|name| !name.is_empty()), token, key })
    }

    /// Returns the node's connection as if the caller had made it.
    pub fn transport(&self, node: &Transport) -> Transport {
        let identity = |name| CertificateIdentity { key: self.key, ..CertificateIdentity::client(name) };
        Transport { certificate: self.certificate.map(identity), ..node.clone() }
    }
}

/// The SHA-256 hash of a token's text, written `sha256:HEX`. It is not secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenHash(pub [u8; 32]);

newtypes!(TokenHash);

impl TokenHash {
    /// Hashes the credentials of a Hello.
    pub fn of(credentials: &[u8]) -> TokenHash {
        TokenHash(secret::hash(credentials))
    }
}

impl FromStr for TokenHash {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<TokenHash, &'static str> {
        let bytes = text.strip_prefix(HASH_PREFIX).and_then(from_hex);
        bytes
            .map(TokenHash)
            .ok_or("expected a token's hash (sha256:...), as printed by `lockstep token hash`")
    }
}

impl fmt::Display for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{HASH_PREFIX}{}", to_hex(&self.0))
    }
}

fn to_hex(bytes: &[u8; 32]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Accepts only lowercase digits, so that a token has one spelling and one hash.
fn from_hex(text: &str) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(text.get(2 * at..2 * at + 2)?, 16).ok()?;
    }
    (to_hex(&bytes) == text).then_some(bytes)
}
