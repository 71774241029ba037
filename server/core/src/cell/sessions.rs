//! The leader's view of sessions: their timers, keep-alives and expiry (`docs/design/sessions.md`).

pub(super) mod laggards;
pub(super) mod timers;
