//! What the declaration of a request states besides its fields.

use std::fmt;

use super::Request;
use crate::cursor::{DecodeError, DecodeResult};
use crate::diagnosis::Topic;
use crate::field::Variants;
use crate::list::ListTarget;
use crate::policy::Permission;
use crate::reply::Layout;
use crate::{Class, SessionId};

/// The rules of an enum of requests. The `requests!` macro implements this.
pub(crate) trait Rules<'a> {
    fn kind_of(code: u16) -> Option<Kind>;
    fn class(&self) -> Class;
    fn need(&self) -> Need<'a>;
}

/// Whether a proxy may relay a request for its callers. No administrative request is relayed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relay {
    Allowed,
    Never,
}

/// The kind of a request: its code, and the rules that do not depend on its fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Kind {
    code: u16,
    relay: Relay,
    pub(crate) replies: &'static [Layout],
}

impl Kind {
    pub(crate) const fn new(code: u16, relay: Relay, replies: &'static [Layout]) -> Kind {
        Kind { code, relay, replies }
    }

    /// Returns the kind with this code.
    ///
    /// # Errors
    /// Fails if this build does not know the code.
    #[inline]
    pub fn from_code(code: u16) -> DecodeResult<Kind> {
        Request::kind_of(code).ok_or(DecodeError::UnknownKind(code))
    }

    /// Iterates over all kinds, in code order.
    pub fn all() -> impl Iterator<Item = Kind> {
        (0x0100..0x0200).filter_map(Request::kind_of)
    }

    /// Returns the code, which is one of the constants in [`kind`](super::kind).
    pub fn code(self) -> u16 {
        self.code
    }

    /// Returns the label for metrics and audit events, such as `open_session`.
    pub fn name(self) -> String {
        Request::name_of(self.code).expect("every kind is declared").to_ascii_lowercase()
    }

    /// Returns whether a proxy may relay such a request.
    pub fn is_relayed(self) -> bool {
        self.relay == Relay::Allowed
    }
}

impl fmt::Debug for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())
    }
}

/// A condition for executing a request (`docs/design/access.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// The request only frees the caller's own resources.
    Nothing,
    /// Credentials that the policy accepts.
    ValidCredentials,
    /// `lock` in at least one namespace.
    LockAnywhere,
    /// A permission in the namespace of this lock name or path.
    On(Permission, &'a str),
    /// `cluster_admin`, if the session is visible and belongs to another principal.
    EndSession(SessionId),
    /// The secret of a proxied session, which no permission replaces.
    SessionSecret,
    /// `cluster_admin`.
    ClusterAdmin,
}

impl<'a> Need<'a> {
    /// Returns the condition for listing `target`.
    pub fn for_list(target: ListTarget<'a>) -> Need<'a> {
        match target {
            // The rows are filtered.
            ListTarget::Locks { path: "" } | ListTarget::Sessions | ListTarget::Claims { .. } => {
                Need::ValidCredentials
            }
            ListTarget::Locks { path: name }
            | ListTarget::Holders { name }
            | ListTarget::Waiters { name } => Need::On(Permission::Read, name),
            ListTarget::Diagnosis(
                Topic::Blocked { path: "" }
                | Topic::Overview { path: "" }
                | Topic::Registrations { path: "" },
            ) => Need::ValidCredentials,
            ListTarget::Diagnosis(
                Topic::Blocked { path }
                | Topic::Overview { path }
                | Topic::Registrations { path }
                | Topic::History { name: path },
            ) => Need::On(Permission::Read, path),
        }
    }
}
