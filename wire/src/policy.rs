//! The access policy: principals, their permissions, and quotas (`docs/ops/security.md`).
//!
//! The encoding is canonical, so equal policies have equal checksums.

mod message;
mod token;

use std::collections::BTreeMap;

pub(crate) use self::message::codes;
pub use self::message::{PolicyId, PolicyPart, PolicyReply, PolicyRequest};
pub use self::token::{BearerToken, Delegation, TokenHash};
use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::limit::{NAME_BYTES_MAX, POLICY_BYTES_MAX, PRINCIPAL_BYTES_MAX};
use crate::{Nonce, secret};

/// The principal of connections without credentials.
pub const ANONYMOUS: &str = "anonymous";
/// In a grant, every namespace. For quotas, the namespaces that are not listed.
pub const ANY_NAMESPACE: &str = "*";
/// A quota that is not set.
pub const UNLIMITED: u32 = u32::MAX;

/// A hash of a principal's name. Ids are unique within a policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PrincipalId(pub u64);

impl PrincipalId {
    /// The id of [`ANONYMOUS`].
    pub const ANONYMOUS: PrincipalId = PrincipalId(0);

    /// Returns the id for a name such as `cert:web`. An empty name stands for [`ANONYMOUS`].
    pub fn of(name: &str) -> PrincipalId {
        if matches!(name, "" | ANONYMOUS) {
            PrincipalId::ANONYMOUS
        } else {
            PrincipalId(checksum(name.as_bytes()))
        }
    }
}

impl Nonce {
    /// Returns the form that a cell logs and stores. It depends on the session's owner, so a stolen nonce is
    /// useless to another principal.
    #[must_use]
    pub fn hashed(self, owner: PrincipalId) -> Nonce {
        let mut input = [0; 24];
        input[..16].copy_from_slice(&self.0);
        input[16..].copy_from_slice(&owner.0.to_le_bytes());
        Nonce(*secret::hash(&input).first_chunk().expect("a hash has 32 bytes"))
    }
}

/// Returns the first 8 bytes of the SHA-256 hash, as a little-endian integer.
pub fn checksum(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*secret::hash(bytes).first_chunk().expect("a hash has 32 bytes"))
}

/// Returns the namespace of a lock name or path, or an empty string if it has none.
#[inline]
pub fn namespace_of(path: &str) -> &str {
    let rest = path.strip_prefix("/ls/").unwrap_or_default();
    &rest[..rest.bytes().position(|byte| byte == b'/').unwrap_or(rest.len())]
}

/// A level of access to a namespace. Each level includes the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Permission {
    /// Get, list and watch locks, and check fencing tokens.
    Read,
    /// Acquire locks and set their values.
    Lock,
    /// Revoke any hold.
    Admin,
}

impl Permission {
    /// All permissions, in code order.
    pub const ALL: [Permission; 3] = [Permission::Read, Permission::Lock, Permission::Admin];

    /// Returns the key in a policy file.
    pub fn name(self) -> &'static str {
        match self {
            Permission::Read => "read",
            Permission::Lock => "lock",
            Permission::Admin => "admin",
        }
    }
}

/// An identity with its permissions and quotas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// `cert:NAME`, `token:NAME` or [`ANONYMOUS`].
    pub name: String,
    /// Whether it administers the cluster and every namespace.
    pub is_cluster_admin: bool,
    /// Maximum number of live sessions per cell.
    pub sessions_max: u32,
    /// Maximum number of watches per cell and node.
    pub watches_max: u32,
    /// Maximum number of connections per shard and node.
    pub connections_max: u32,
    /// Permissions by namespace or [`ANY_NAMESPACE`].
    pub grants: BTreeMap<String, Permission>,
}

impl Principal {
    /// Creates a principal without permissions or quotas.
    pub fn new(name: &str) -> Principal {
        Principal {
            name: name.to_owned(),
            is_cluster_admin: false,
            sessions_max: UNLIMITED,
            watches_max: UNLIMITED,
            connections_max: UNLIMITED,
            grants: BTreeMap::new(),
        }
    }

    /// Returns whether it has `permission` in `namespace`.
    pub fn may(&self, permission: Permission, namespace: &str) -> bool {
        self.is_cluster_admin || self.is_granted(permission, namespace)
    }

    /// Like [`Principal::may`], but ignores `cluster_admin`.
    pub fn is_granted(&self, permission: Permission, namespace: &str) -> bool {
        let is_granted = |key| self.grants.get(key).is_some_and(|granted| *granted >= permission);
        is_granted(namespace) || is_granted(ANY_NAMESPACE)
    }

    /// Iterates over the namespaces in which it is granted `lock` or `admin`.
    pub fn lockable(&self) -> impl Iterator<Item = &str> {
        self.grants.iter().filter(|(_, it)| **it >= Permission::Lock).map(|(namespace, _)| &**namespace)
    }
}

/// The quotas of a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quotas {
    /// Maximum number of holds and waits.
    pub locks_max: u32,
    /// Maximum number of waits.
    pub waiters_max: u32,
    /// Maximum rate of charged log entries. At least 1.
    pub writes_per_second_max: u32,
    /// Maximum TTL of a lease.
    pub lease_ms_max: u32,
}

impl Quotas {
    /// No quotas.
    pub const NONE: Quotas = Quotas {
        locks_max: UNLIMITED,
        waiters_max: UNLIMITED,
        writes_per_second_max: UNLIMITED,
        lease_ms_max: UNLIMITED,
    };
}

/// An access policy. Anything that it does not grant is denied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// The principals that may connect.
    pub principals: BTreeMap<PrincipalId, Principal>,
    /// The owner of each bearer token.
    pub tokens: BTreeMap<TokenHash, PrincipalId>,
    /// Quotas by namespace or [`ANY_NAMESPACE`].
    pub namespaces: BTreeMap<String, Quotas>,
}

fn encode_parts<'a>(
    principals: impl ExactSizeIterator<Item = &'a Principal>,
    tokens: &BTreeMap<TokenHash, PrincipalId>,
    namespaces: impl Iterator<Item = (&'a String, &'a Quotas)>,
) -> Vec<u8> {
    let count = |len: usize| u32::try_from(len).expect("counts fit in u32");
    let mut out = Vec::new();
    out.put_u32(count(principals.len()));
    for principal in principals {
        out.put_bytes(principal.name.as_bytes());
        out.put_bool(principal.is_cluster_admin);
        out.put_u32(principal.sessions_max);
        out.put_u32(principal.watches_max);
        out.put_u32(principal.connections_max);
        out.put_u32(count(principal.grants.len()));
        for (namespace, permission) in &principal.grants {
            out.put_bytes(namespace.as_bytes());
            out.put_u8(*permission as u8);
        }
    }
    out.put_u32(count(tokens.len()));
    for (hash, owner) in tokens {
        out.put(&hash.0);
        out.put_u64(owner.0);
    }
    let count_at = out.len();
    let mut len = 0;
    out.put_u32(0);
    for (namespace, quotas) in namespaces {
        len += 1;
        out.put_bytes(namespace.as_bytes());
        out.put_u32(quotas.locks_max);
        out.put_u32(quotas.waiters_max);
        out.put_u32(quotas.writes_per_second_max);
        out.put_u32(quotas.lease_ms_max);
    }
    out[count_at..count_at + 4].copy_from_slice(&count(len).to_le_bytes());
    out
}

impl Policy {
    /// Returns the named principal, adding it if necessary.
    pub fn declare(&mut self, name: &str) -> &mut Principal {
        self.principals.entry(PrincipalId::of(name)).or_insert_with(|| Principal::new(name))
    }

    /// Returns the quotas that apply to `namespace`, and their key in [`Policy::namespaces`].
    pub fn quotas(&self, namespace: &str) -> (&str, Quotas) {
        let listed = |key| self.namespaces.get_key_value(key).map(|(key, quotas)| (&**key, *quotas));
        listed(namespace).or_else(|| listed(ANY_NAMESPACE)).unwrap_or((ANY_NAMESPACE, Quotas::NONE))
    }

    /// Encodes a policy with only `principal` and the namespaces that it may read, and without tokens.
    pub fn encode_excerpt(&self, principal: &Principal) -> Vec<u8> {
        let principals = [principal].into_iter();
        let tokens = &BTreeMap::new();
        if principal.may(Permission::Read, ANY_NAMESPACE) {
            return encode_parts(principals, tokens, self.namespaces.iter());
        }
        encode_parts(
            principals,
            tokens,
            principal.grants.keys().filter_map(|it| self.namespaces.get_key_value(it)),
        )
    }

    /// Returns the number of grants and namespaces that [`Policy::encode_excerpt`] visits.
    pub fn excerpt_rows(&self, principal: &Principal) -> usize {
        let grants = principal.grants.len();
        let reads_all = principal.may(Permission::Read, ANY_NAMESPACE);
        grants + if reads_all { self.namespaces.len() } else { grants }
    }

    /// Returns the encoding. A cell accepts at most [`POLICY_BYTES_MAX`] bytes.
    pub fn encode(&self) -> Vec<u8> {
        encode_parts(self.principals.values(), &self.tokens, self.namespaces.iter())
    }

    /// Decodes a policy. Unlike a message decoder, this allocates in proportion to its input.
    ///
    /// # Errors
    /// Fails if the input is too large, malformed or not canonical.
    pub fn decode(bytes: &[u8]) -> DecodeResult<Policy> {
        if bytes.len() > POLICY_BYTES_MAX {
            return Err(DecodeError::TooLarge("policy"));
        }
        let check = |is_valid: bool, field| is_valid.then_some(()).ok_or(DecodeError::Invalid(field));
        let mut policy = Policy::default();
        let mut reader = Reader::new(bytes);
        for _ in 0..reader.u32("principals")? {
            let principal = policy.declare(reader.text(PRINCIPAL_BYTES_MAX, "principal")?);
            principal.is_cluster_admin = reader.bool("cluster_admin")?;
            principal.sessions_max = reader.u32("max_sessions")?;
            principal.watches_max = reader.u32("max_watches")?;
            principal.connections_max = reader.u32("max_connections")?;
            for _ in 0..reader.u32("grants")? {
                let namespace = reader.text(NAME_BYTES_MAX, "namespace")?;
                check(!namespace.is_empty() && !namespace.contains('/'), "namespace")?;
                let permission = Permission::ALL.get(usize::from(reader.u8("permission")?));
                principal
                    .grants
                    .insert(namespace.to_owned(), *permission.ok_or(DecodeError::Invalid("permission"))?);
            }
        }
        for _ in 0..reader.u32("tokens")? {
            let hash = TokenHash(reader.take(32, "token")?.try_into().expect("32 bytes were taken"));
            let owner = PrincipalId(reader.u64("owner")?);
            check(policy.principals.get(&owner).is_some_and(|it| it.name.starts_with("token:")), "owner")?;
            policy.tokens.insert(hash, owner);
        }
        for _ in 0..reader.u32("namespaces")? {
            let namespace = reader.text(NAME_BYTES_MAX, "namespace")?;
            let quotas = Quotas {
                locks_max: reader.u32("max_locks")?,
                waiters_max: reader.u32("max_waiters")?,
                writes_per_second_max: reader.u32("max_writes_per_second")?,
                lease_ms_max: reader.u32("max_lease")?,
            };
            check(quotas.writes_per_second_max > 0, "max_writes_per_second")?;
            policy.namespaces.insert(namespace.to_owned(), quotas);
        }
        reader.finish()?;
        check(policy.encode() == bytes, "order")?;
        Ok(policy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_has_only_the_readable_namespaces() {
        let namespaces = ["*", "b", "d", "f"].map(|it| (it.to_owned(), Quotas::NONE)).into();
        let policy = Policy { namespaces, ..Policy::default() };
        for (grants, expected) in [("a b c e f g", "bf"), ("c", ""), ("* b", "*bdf")] {
            let grants = grants.split(' ').map(|it| (it.to_owned(), Permission::Read)).collect();
            let principal = Principal { grants, ..Principal::new("token:a") };
            let excerpt = Policy::decode(&policy.encode_excerpt(&principal)).unwrap();
            assert_eq!(excerpt.namespaces.into_keys().collect::<String>(), expected);
            assert!(excerpt.principals.into_values().eq([principal]));
        }
    }

    #[test]
    fn only_canonical_encodings_decode() {
        let mut policy = Policy::default();
        policy.declare("token:a").grants.insert("shop".to_owned(), Permission::Lock);
        policy.declare("cert:a").is_cluster_admin = true;
        policy.tokens.insert(TokenHash::of(b"a"), PrincipalId::of("token:a"));
        policy.namespaces.insert("shop".to_owned(), Quotas { locks_max: 3, ..Quotas::NONE });
        let bytes = policy.encode();
        assert_eq!(Policy::decode(&bytes).as_ref(), Ok(&policy));
        for at in 0..bytes.len() {
            assert!(Policy::decode(&bytes[..at]).is_err());
            let mut changed = bytes.clone();
            changed[at] ^= 0x41;
            assert_ne!(Policy::decode(&changed).as_ref(), Ok(&policy));
        }
        policy.tokens.insert(TokenHash::of(b"b"), PrincipalId::of("cert:a"));
        assert_eq!(Policy::decode(&policy.encode()), Err(DecodeError::Invalid("owner")));
    }

    #[test]
    fn tokens_parse_and_are_never_printed() {
        let token = BearerToken::from_random([0xab; 32]);
        assert_eq!(format!("{}\n", token.expose()).parse(), Ok(token.clone()));
        assert_eq!(format!("{token:?}"), "BearerToken(..)");
        assert_eq!(token.hash().to_string().parse(), Ok(token.hash()));
        assert!(token.expose().parse::<TokenHash>().is_err());
        for text in ["", "lst_abc", &token.hash().to_string(), &format!("lst_{}", "é".repeat(32))] {
            assert!(text.parse::<BearerToken>().is_err(), "{text}");
        }
    }
}
