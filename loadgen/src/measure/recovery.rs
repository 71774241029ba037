//! The progress of a storm. A connection or a client adds at most one entry to each list, which bounds them.

use lockstep_client::core::Time;

/// The failure of a node, from which the clients of its cells must recover.
#[derive(Debug)]
pub(crate) struct LeaderFault {
    pub(crate) at: Time,
    /// The cells that the node led.
    pub(crate) cells: Vec<u16>,
}

/// When clients came back, and what they lost.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recovery {
    pub(crate) admissions: Vec<Admission>,
    /// When each client had a session and its locks again.
    pub(crate) returns: Vec<Time>,
    /// When each client first lost a lock, or could not use it because its local deadline had passed.
    pub(crate) losses: Vec<Time>,
    /// How many of those clients had already returned, or were not affected by the fault.
    pub(crate) losses_while_connected: usize,
}

/// A leader's first reply on a new connection, even if it reports an expired session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Admission {
    pub(crate) at: Time,
    pub(crate) cell: u16,
}
