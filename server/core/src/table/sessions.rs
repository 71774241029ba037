//! Operations on sessions: deduplicating their requests, ending them, and reaping their records.

pub(super) mod proxied;
pub(super) mod reaping;
pub(super) mod scan;
pub(super) mod window;
