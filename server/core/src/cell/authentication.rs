//! Maps a connection's credentials to a principal (`docs/design/access.md`).
//!
//! The result is never cached, so a new policy applies to connections that are already open.

use std::str::FromStr;

use lockstep_wire::limit::PRINCIPAL_BYTES_MAX;
use lockstep_wire::policy::{ANONYMOUS, Delegation, Permission, Principal, PrincipalId, TokenHash};
use lockstep_wire::transport::{CertificateIdentity, CertificateRole, Transport};
use lockstep_wire::{Status, mutant};

use super::Cell;
use crate::effect::ConnectionId;
use crate::hello::HelloRejection;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Credential {
    None,
    Token(TokenHash),
    ClientCertificate,
    NodeCertificate,
}

/// The verified credentials of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    credential: Credential,
    /// For a token, its principal at the time of the Hello.
    name: String,
    id: PrincipalId,
}

impl Caller {
    fn new(credential: Credential, name: String) -> Caller {
        Caller { credential, id: PrincipalId::of(&name), name }
    }
}

/// An entry of `admins` in a node's configuration: `cert:NAME`, or a token's hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAdmin(Caller);

impl FromStr for NodeAdmin {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<NodeAdmin, &'static str> {
        if text.len() <= PRINCIPAL_BYTES_MAX && text.strip_prefix("cert:").is_some_and(|it| !it.is_empty()) {
            return Ok(NodeAdmin(Caller::new(Credential::ClientCertificate, text.to_owned())));
        }
        let hash = text.parse().map_err(|_| "expected cert:NAME or a token's hash (sha256:...)")?;
        Ok(NodeAdmin(Caller::new(Credential::Token(hash), text.to_owned())))
    }
}

/// The source of a caller's permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Authority {
    /// The credentials are no longer valid.
    None,
    /// The principal's entry in the policy.
    Policy,
    /// Unrestricted, as a node or one of the node's `admins`.
    NodeAdmin,
    /// Unrestricted, because there are no policy and no `admins`.
    Open,
}

/// A caller under the current policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Subject {
    pub(crate) id: PrincipalId,
    pub(crate) authority: Authority,
}

impl Cell {
    /// Checks the credentials of a client's Hello. Pass the result in [`crate::Input::Connected`].
    ///
    /// A token takes precedence over a certificate. A node's [`Delegation`] replaces its own credentials.
    ///
    /// # Errors
    /// Fails with `UNAUTHENTICATED`, or with `NO_QUORUM` if this replica may lack the latest policy.
    pub fn authenticate(&self, transport: &Transport, token: &[u8]) -> Result<Caller, HelloRejection> {
        if transport.certificate.as_ref().is_some_and(|it| it.role == CertificateRole::Node)
            && let Some(Delegation { certificate, token }) = Delegation::decode(token)
        {
            let client =
                |name: &str| CertificateIdentity { role: CertificateRole::Client, name: name.to_owned() };
            let delegated = Transport { certificate: certificate.map(client), ..transport.clone() };
            return self.authenticate(&delegated, token.as_bytes());
        }
        let reject =
            |detail: &str| Err(HelloRejection { status: Status::Unauthenticated, detail: detail.to_owned() });
        let is_remote = transport.remote.is_some_and(|remote| !remote.ip().to_canonical().is_loopback());
        let mut caller = match transport.certificate.as_ref().map(|it| (it.role, &it.name)) {
            Some((CertificateRole::Proxy, _)) => return reject("a proxy certificate cannot act as a client"),
            _ if !token.is_empty() && is_remote && !transport.is_encrypted => {
                return reject("a token was sent without TLS; replace the token and enable TLS");
            }
            _ if !token.is_empty() => {
                Caller::new(Credential::Token(TokenHash::of(token)), ANONYMOUS.to_owned())
            }
            Some((CertificateRole::Node, name)) => {
                Caller::new(Credential::NodeCertificate, format!("node:{name}"))
            }
            Some((CertificateRole::Client, name)) => {
                Caller::new(Credential::ClientCertificate, format!("cert:{name}"))
            }
            None => Caller::new(Credential::None, ANONYMOUS.to_owned()),
        };
        if caller.name.len() > PRINCIPAL_BYTES_MAX {
            return reject("the certificate's name is too long");
        }
        let (subject, name) = self.resolve(Some(&caller));
        let reason = match (subject.authority, caller.credential) {
            // Otherwise anyone who reaches a new TLS cluster could apply its first policy.
            (Authority::Open, _) if transport.is_encrypted && transport.certificate.is_none() => {
                "there is no policy yet, so a client certificate is required".to_owned()
            }
            (Authority::Open | Authority::NodeAdmin | Authority::Policy, _) => {
                (caller.name, caller.id) = (name.to_owned(), subject.id);
                return Ok(caller);
            }
            _ if self.table.policy().is_none() => {
                "there is no policy yet, so only the node's `admins` may connect".to_owned()
            }
            (_, Credential::None) => "a token or client certificate is required".to_owned(),
            (_, Credential::Token(_)) => "the token is not in the policy".to_owned(),
            (_, _) => format!("{name} is not in the policy"),
        };
        if self.is_policy_current() {
            return reject(&reason);
        }
        let detail = format!("{reason}, but this node may be out of date");
        Err(HelloRejection { status: Status::NoQuorum, detail })
    }

    pub(super) fn on_connected(&mut self, connection: ConnectionId, caller: &Caller) {
        if caller.credential != Credential::None {
            self.callers.insert(connection, caller.clone());
        }
    }

    /// The current principal of a connection, and its name.
    pub(super) fn identify(&self, connection: ConnectionId) -> (Subject, &str) {
        self.resolve(self.callers.get(&connection))
    }

    fn resolve<'a>(&'a self, caller: Option<&'a Caller>) -> (Subject, &'a str) {
        let anonymous = (Credential::None, PrincipalId::ANONYMOUS, ANONYMOUS);
        let (credential, id, name) = caller.map_or(anonymous, |it| (it.credential, it.id, &*it.name));
        let is_token = matches!(credential, Credential::Token(_));
        let mut admins = self.config.admins.iter().map(|admin| &admin.0);
        if let Some(admin) = admins.find(|it| it.credential == credential && (is_token || it.name == name)) {
            return (Subject { id: admin.id, authority: Authority::NodeAdmin }, &admin.name);
        }
        let authority = match (credential, self.table.policy()) {
            (Credential::NodeCertificate, _) => Authority::NodeAdmin,
            (_, None) if self.config.admins.is_empty() && !self.is_policy_pending() => Authority::Open,
            (_, None) => Authority::None,
            (Credential::Token(hash), Some(policy)) => {
                let owner = policy.tokens.get(&hash);
                mutant!(TokenCheckedOnlyAtHello, owner = owner.or(Some(&id).filter(|id| id.0 != 0)));
                match owner.and_then(|id| policy.principals.get_key_value(id)) {
                    Some((id, owner)) => {
                        return (Subject { id: *id, authority: Authority::Policy }, &owner.name);
                    }
                    None => Authority::None,
                }
            }
            (_, Some(policy)) if policy.principals.get(&id).is_some_and(|it| it.name == name) => {
                Authority::Policy
            }
            (_, Some(_)) => Authority::None,
        };
        (Subject { id, authority }, name)
    }

    /// The subject's entry in the policy, if its permissions come from there.
    pub(super) fn principal(&self, subject: Subject) -> Option<&Principal> {
        self.table.policy().filter(|_| subject.authority == Authority::Policy)?.principals.get(&subject.id)
    }

    /// Whether the subject is a cluster admin, or its entry in the policy passes `test`.
    pub(super) fn is_admin_or(&self, subject: Subject, test: impl FnOnce(&Principal) -> bool) -> bool {
        matches!(subject.authority, Authority::NodeAdmin | Authority::Open)
            || self.principal(subject).is_some_and(|it| it.is_cluster_admin || test(it))
    }

    /// Whether the owner of a session may lock in `namespace`.
    pub(super) fn may_owner_lock(&self, owner: PrincipalId, namespace: &str) -> bool {
        let Some(policy) = self.table.policy() else { return true };
        policy.principals.get(&owner).is_some_and(|it| it.may(Permission::Lock, namespace))
            || self.config.admins.iter().any(|admin| admin.0.id == owner)
    }
}
