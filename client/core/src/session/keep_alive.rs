//! Session attachment and keep-alives.
//!
//! Each session has at most one attach or keep-alive in flight. A detached session sends an attach instead of
//! its next keep-alive, so a new leader learns of every session immediately.

use lockstep_wire::limit::SESSIONS_PER_BATCH_MAX;
use lockstep_wire::reply::{Attached, EndReason, KeptAlive};
use lockstep_wire::request::{Request, SessionProof};
use lockstep_wire::{Rows, SessionId, Status};

use super::ClientCore;
use super::call::Body;
use crate::outcome::{Condition, Event, LossReason, SessionKey};
use crate::time::Time;

/// Keep-alives due within this window are sent in one batch.
const COALESCE_MS: u64 = 50;
/// Initial retry delay for an unconfirmed keep-alive. It doubles up to `DOUBLINGS_MAX` times.
const RETRY_MS: u64 = 50;
const DOUBLINGS_MAX: u32 = 3;

impl ClientCore {
    /// Sends the attaches and keep-alives that are due, along with those due soon.
    pub(super) fn send_keep_alives(&mut self) {
        if self.keep_alives.first().is_none_or(|at| at > self.now) {
            return;
        }
        let mut attach = Vec::new();
        let mut keep = Vec::new();
        while let Some(key) = self.keep_alives.take_due(self.now.plus_ms(COALESCE_MS)) {
            let Some(session) = self.sessions.get_mut(&key) else { continue };
            let Some(id) = session.id else { continue };
            if session.is_attached && session.is_closing {
                continue;
            }
            session.is_keep_alive_pending = true;
            if session.is_attached {
                keep.push((key, id));
            } else {
                attach.push((key, SessionProof { session: id, nonce: session.nonce }));
            }
        }
        attach.sort_unstable_by_key(|(key, _)| *key);
        keep.sort_unstable();
        for batch in attach.chunks(SESSIONS_PER_BATCH_MAX) {
            let (keys, proofs): (Vec<SessionKey>, Vec<SessionProof>) = batch.iter().copied().unzip();
            self.send_batch(&Request::AttachSessions(Rows::Slice(&proofs)), keys);
        }
        for batch in keep.chunks(SESSIONS_PER_BATCH_MAX) {
            let (keys, ids): (Vec<SessionKey>, Vec<SessionId>) = batch.iter().copied().unzip();
            self.send_batch(&Request::KeepAlive(Rows::Slice(&ids)), keys);
        }
    }

    pub(super) fn on_attached(&mut self, rows: Rows<'_, Attached>, keys: &[SessionKey], sent_at: Time) {
        let mut confirmed = 0;
        for (position, row) in rows.iter().enumerate() {
            let Some(key) = self.key_in_batch(row.session, keys, position) else { continue };
            let Some(session) = self.sessions.get_mut(&key) else { continue };
            session.is_keep_alive_pending = false;
            match row.status {
                Status::Ok => {
                    confirmed += 1;
                    session.is_attached = true;
                    session.skip_to(row.next_request_id);
                    let must_reconcile = !session.holds.is_empty();
                    self.dirty.insert(key);
                    self.confirm(key, sent_at, row.ttl_ms);
                    self.schedule_keep_alive(key, sent_at, row.ttl_ms);
                    if must_reconcile {
                        self.reconcile(key);
                    }
                }
                status => self.on_keep_alive_rejected(key, status),
            }
        }
        self.on_confirmed(confirmed, sent_at);
        self.retry_unconfirmed(keys);
    }

    pub(super) fn on_kept_alive(&mut self, rows: Rows<'_, KeptAlive>, keys: &[SessionKey], sent_at: Time) {
        let mut confirmed = 0;
        for (position, row) in rows.iter().enumerate() {
            let Some(key) = self.key_in_batch(row.session, keys, position) else { continue };
            let Some(session) = self.sessions.get_mut(&key) else { continue };
            session.is_keep_alive_pending = false;
            match row.status {
                Status::Ok => {
                    confirmed += 1;
                    self.confirm(key, sent_at, row.ttl_ms);
                    self.schedule_keep_alive(key, sent_at, row.ttl_ms);
                }
                status => self.on_keep_alive_rejected(key, status),
            }
        }
        self.on_confirmed(confirmed, sent_at);
        self.retry_unconfirmed(keys);
    }

    fn on_confirmed(&mut self, sessions: u32, sent_at: Time) {
        if sessions > 0 {
            self.events.push_back(Event::Confirmed { sessions, sent_at });
        }
    }

    /// Returns the key of session `id` if it is in the sorted batch `keys`. A reply that omits no session
    /// has it at the same `position` as the request, which saves two searches.
    fn key_in_batch(&self, id: SessionId, keys: &[SessionKey], position: usize) -> Option<SessionKey> {
        if let Some(key) = keys.get(position).filter(|key| self.session_id(**key) == Some(id)) {
            return Some(*key);
        }
        let key = *self.by_id.get(&id)?;
        keys.binary_search(&key).is_ok().then_some(key)
    }

    fn on_keep_alive_rejected(&mut self, key: SessionKey, status: Status) {
        match status {
            Status::SessionExpired => self.end_session(key, LossReason::Ended(EndReason::Expired)),
            Status::SessionUnknown | Status::Denied => self.end_session(key, LossReason::Unknown),
            Status::NotAttached => self.detach(key),
            _ => self.back_off_keep_alive(key),
        }
    }

    /// Retries an unconfirmed session with backoff. An entry that expires or revives it may still be
    /// uncommitted.
    fn back_off_keep_alive(&mut self, key: SessionKey) {
        if let Some(session) = self.sessions.get_mut(&key) {
            let delay_ms = RETRY_MS << session.unconfirmed.min(DOUBLINGS_MAX);
            session.unconfirmed += 1;
            self.keep_alives.set(key, self.now.plus_ms(delay_ms));
        }
    }

    /// Handles `NotAttached`. Reattaches after a random delay, because another process with the same nonce
    /// may be competing for the session.
    pub(super) fn detach(&mut self, key: SessionKey) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        session.is_attached = false;
        // If a keep-alive is in flight, its reply schedules the next one.
        if !session.is_keep_alive_pending {
            let delay_ms = RETRY_MS + self.link.rng().below(RETRY_MS);
            self.keep_alives.set(key, self.now.plus_ms(delay_ms));
        }
    }

    /// Retries the sessions that a batch reply omitted.
    pub(super) fn retry_unconfirmed(&mut self, keys: &[SessionKey]) {
        for key in keys {
            if self
                .sessions
                .get_mut(key)
                .is_some_and(|session| std::mem::take(&mut session.is_keep_alive_pending))
            {
                self.back_off_keep_alive(*key);
            }
        }
    }

    pub(super) fn retry_keep_alives(&mut self, keys: &[SessionKey], ms: u64) {
        for key in keys {
            if let Some(session) = self.sessions.get_mut(key)
                && std::mem::take(&mut session.is_keep_alive_pending)
            {
                self.keep_alives.set(*key, self.now.plus_ms(ms));
            }
        }
    }

    /// Schedules the next keep-alive at `sent_at + ttl / 3`, up to 10% early for jitter.
    pub(super) fn schedule_keep_alive(&mut self, key: SessionKey, sent_at: Time, ttl_ms: u32) {
        if self.sessions.get(&key).is_some_and(|session| !session.is_attached) {
            self.keep_alives.set(key, self.now.plus_ms(RETRY_MS));
            return;
        }
        let third_ns = u64::from(ttl_ms) * 1_000_000 / 3;
        let jitter_ns = self.link.rng().below(third_ns / 10);
        self.keep_alives.set(key, sent_at.plus_ns(third_ns - jitter_ns));
    }

    /// Queries the session's holds, because events may have been missed while detached.
    fn reconcile(&mut self, key: SessionKey) {
        let is_live = self
            .sessions
            .get(&key)
            .is_some_and(|session| !session.is_closing && session.condition != Condition::Opening);
        if is_live {
            let call = self.new_call(Some(key), Body::Reconcile { granted_max: self.grants });
            self.move_to_background(call);
            self.requeue(call);
        }
    }
}
