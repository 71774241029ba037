//! Access control: who a caller is, and what it may do (`docs/design/access.md`).

pub(super) mod authentication;
pub(super) mod authorization;
