//! Operations on locks: acquiring, promoting waiters, releasing, values and leases.

pub(super) mod acquire;
pub(super) mod contention;
pub(super) mod cost;
pub(super) mod lease;
pub(super) mod promotion;
pub(super) mod release;
pub(super) mod terms;
pub(super) mod value;
