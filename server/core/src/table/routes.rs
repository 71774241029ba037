//! Which cell owns each namespace, and the moves that change it.

pub(super) mod moves;
pub(super) mod rows;
