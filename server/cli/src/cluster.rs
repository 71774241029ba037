//! Commands that inspect and change a cluster.

pub(crate) mod cells;
pub(crate) mod health;
pub(crate) mod init;
pub(crate) mod members;
pub(crate) mod namespace;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod transfer_leader;
pub(crate) mod upgrade;
