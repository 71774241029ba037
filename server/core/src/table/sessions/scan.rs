//! A resumable scan over all sessions, which lets a new leader arm its timers without stalling
//! (`docs/design/sessions.md`).
//!
//! A record that exists for the whole scan is visited exactly once. Records created during the scan may be
//! missed, but are reported through outcomes.

use lockstep_wire::SessionId;
use lockstep_wire::policy::PrincipalId;

use crate::table::collections::slab::Slot;
use crate::table::record::{Session, SessionSlot};
use crate::table::state::Table;

/// A live session visited by a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScannedSession {
    /// The session.
    pub session: SessionId,
    /// The session's slot.
    pub slot: SessionSlot,
    /// The session's owner.
    pub principal: PrincipalId,
    /// The session's TTL.
    pub ttl_ms: u32,
    /// Logged time without keep-alives.
    pub silence_ms: u32,
}

impl Table {
    /// Visits the live sessions in up to `slots_max` slots, starting at `cursor` (initially 0). Returns the
    /// next cursor, or `None` at the end.
    pub fn scan_sessions(
        &self,
        cursor: u32,
        slots_max: u32,
        mut visit: impl FnMut(ScannedSession),
    ) -> Option<u32> {
        let end = self.sessions.slots_end();
        let stop = cursor.saturating_add(slots_max).min(end);
        for slot in (cursor..stop).map(SessionSlot::new) {
            if let Some(session) = self.sessions.get(slot).filter(|session| session.is_live()) {
                let Session { id, principal, ttl_ms, silence_ms, .. } = *session;
                visit(ScannedSession { session: id, slot, principal, ttl_ms, silence_ms });
            }
        }
        (stop < end).then_some(stop)
    }
}
