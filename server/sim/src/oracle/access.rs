//! Checks entries and replies against the policy at their log position (guarantee 9).
//!
//! The oracle has its own model of the permissions, and counts usage by scanning a table.

use std::collections::BTreeMap;

use lockstep_core::table::Table;
use lockstep_wire::SessionId;
use lockstep_wire::entry::{Command, SessionCommand};

use super::{Verdict, violated};

/// The namespace that the tenants share.
pub const NAMESPACE: &str = "tenants";
/// The tenants' names. Each is also the text of its token and the client id of its sessions.
pub const TENANTS: [&str; 3] = ["token:a", "token:b", "token:c"];

const PERMITTED: &str = "only permitted requests are served (guarantee 9)";
const QUOTAS: &str = "no entry exceeds a quota (guarantee 9)";

/// What a policy allows one tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rights {
    /// Whether its token is valid.
    pub has_token: bool,
    /// Whether it may read.
    pub reads: bool,
    /// Whether it may lock. This implies `reads`.
    pub locks: bool,
}

/// The model of one policy.
#[derive(Clone, Debug)]
pub struct Rules {
    /// By tenant.
    pub rights: BTreeMap<&'static str, Rights>,
    /// The limits on sessions per tenant, on holds and waits, and on waits.
    pub quotas: [u32; 3],
}

/// A reply that depends on the policy.
#[derive(Clone, Copy, Debug)]
pub enum Observation {
    /// A tenant received the state of a lock.
    Read(&'static str),
    /// The operator received the surviving holds.
    Survivors,
}

impl Rules {
    /// Checks an entry, given the table before and after it.
    ///
    /// # Errors
    ///
    /// Fails if a tenant lacked the permission, or its usage grew beyond a quota.
    pub fn on_entry(&self, command: &Command<'_>, before: &Table, after: &Table) -> Verdict {
        let tenant = match command {
            Command::Session(SessionCommand::OpenSession { client_id, .. }) => client_id,
            Command::Acquire(acquire) => client_of(before, acquire.mutation.session),
            _ => "",
        };
        let (Some(rights), index) = (self.rights.get(tenant), after.applied()) else { return Ok(()) };
        if !(rights.has_token && rights.locks) {
            return violated(PERMITTED, format!("entry {index} is {command:?}, but {tenant} has {rights:?}"));
        }
        let old = usage(before, tenant);
        let new = usage(after, tenant);
        if (0..3).any(|at| new[at] > old[at].max(self.quotas[at])) {
            return violated(
                QUOTAS,
                format!("entry {index} raises {old:?} to {new:?}, over {:?}", self.quotas),
            );
        }
        Ok(())
    }

    /// Checks a reply that reflects `table`.
    ///
    /// # Errors
    ///
    /// Fails if the reader lacked the permission, or a lock-out was reported complete despite a wait.
    pub fn on_reply(&self, observation: Observation, table: &Table) -> Verdict {
        let is_valid = match observation {
            Observation::Read(tenant) => self.rights[tenant].has_token && self.rights[tenant].reads,
            Observation::Survivors => {
                let mut waiters = table.locks_from("").flat_map(|(_, lock)| lock.waiters());
                waiters.all(|waiter| self.rights.get(waiter.client_id).is_none_or(|rights| rights.locks))
            }
        };
        if is_valid {
            return Ok(());
        }
        violated(PERMITTED, format!("{observation:?} at entry {} contradicts {self:?}", table.applied()))
    }
}

fn client_of(table: &Table, session: SessionId) -> &str {
    table.session(session).map_or("", |session| session.client_id())
}

/// Returns the usage in the order of [`Rules::quotas`].
fn usage(table: &Table, tenant: &str) -> [u32; 3] {
    let sessions =
        table.sessions_after(SessionId(0)).map(|(id, _)| u32::from(client_of(table, id) == tenant));
    let prefix = format!("/ls/{NAMESPACE}/");
    let locks = || table.locks_from(&prefix).take_while(|(name, _)| name.starts_with(&prefix));
    let waits = locks().map(|(_, lock)| lock.waiters_total()).sum();
    [sessions.sum(), locks().map(|(_, lock)| lock.holders_total()).sum::<u32>() + waits, waits]
}
