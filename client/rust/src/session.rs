//! Explicit sessions, the layer below [`Client::lock`](crate::Client::lock).
//!
//! The client normally manages sessions itself. Use [`Client::open_session`](crate::Client::open_session) to
//! choose a TTL per lock or to read local deadlines. Unlike a [`LockGuard`](crate::LockGuard), a [`Hold`]
//! becomes valid again if its session recovers from jeopardy.
//!
//! A session closes when its last clone and last [`Hold`] are dropped. Dropping an acquire's future cancels
//! the acquire.
//!
//! A session stays in its cell. If a namespace is moved, its acquires fail with
//! [`WrongCell`](crate::Error::WrongCell), and the caller must open a new session.

pub use lockstep_client_core::{ClaimInfo, Condition, SessionInfo};

pub use crate::api::hold::Hold;
pub use crate::api::session::{ClosedSessionInfo, Session};
