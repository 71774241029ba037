//! The progress of a storm. A connection or a client adds at most one entry to each list, which bounds them.

use lockstep_client_core::Time;

/// When clients came back, and what they lost.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recovery {
    pub(crate) admissions: Vec<Admission>,
    /// When each client had a session and its locks again.
    pub(crate) returns: Vec<Time>,
    /// When each client first lost a lock, or could not use it because its local deadline had passed.
    pub(crate) losses: Vec<Time>,
    /// How many of those clients had already returned, or lost it before the fault was complete.
    pub(crate) losses_while_connected: usize,
    /// How many of them had kept their connection through a node's fault.
    pub(crate) losses_on_kept_connections: usize,
    /// How many clients passed their local deadline, whether or not their session ended.
    pub(crate) clients_past_deadline: usize,
}

/// A leader's first reply on a connection after the outage or fault, even if it reports an expired session.
#[derive(Clone, Debug)]
pub(crate) struct Admission {
    pub(crate) at: Time,
    /// The endpoint that the client is connected to, or `None` for a proxy.
    pub(crate) node: Option<String>,
}
