//! Checks that a request has one effect and one outcome (guarantees 5 and 6).
//!
//! Across committed entries and the replies on all connections:
//!
//! - A grant is followed only by the same grant or its loss, and any other final reply only by itself.
//!   `STALE_REQUEST` may follow either.
//! - A request is granted at most once and has no effect after its final reply.
//! - Only one request body executes under each id.
//!
//! Replies to concurrent sends may arrive in either order. `durability` and the reference model check that a
//! reply is correct.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::table::{Outcome, Response};
use lockstep_wire::entry::Command;
use lockstep_wire::{LogIndex, RequestId, SessionId};

use super::{Verdict, violated};

/// The rule that this oracle checks.
pub const RULE: &str = "a request has one effect and one outcome (guarantee 5)";

/// Identifies a request within a cell.
pub type RequestKey = (SessionId, RequestId);

/// A reply that a client received.
#[derive(Clone, Copy, Debug)]
pub struct ObservedReply {
    /// The request.
    pub request: RequestKey,
    /// A hash of the request's content.
    pub content: u64,
    /// Logical send time, from [`ExactlyOnce::tick`].
    pub sent_at: u64,
    /// The reply.
    pub response: Response,
}

#[derive(Clone, Copy, Debug)]
struct LastReply {
    content: u64,
    response: Response,
    at: u64,
}

/// Tracks the outcome of each request of one cell.
#[derive(Debug, Default)]
pub struct ExactlyOnce {
    granted: BTreeSet<RequestKey>,
    committed: BTreeMap<RequestKey, Response>,
    last_replies: BTreeMap<RequestKey, LastReply>,
    used: BTreeMap<SessionId, RequestId>,
    clock: u64,
}

impl ExactlyOnce {
    /// Advances and returns the logical clock that orders sends and replies.
    pub fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// The highest request id of `session` that a client knows to be consumed.
    pub fn used(&self, session: SessionId) -> RequestId {
        self.used.get(&session).copied().unwrap_or_default()
    }

    /// Whether the request in `command` already has a final outcome.
    pub fn is_completed(&self, command: &Command<'_>) -> bool {
        request_key(command).is_some_and(|key| self.committed.get(&key).is_some_and(is_final))
    }

    /// Checks a committed entry and its outcomes.
    ///
    /// # Errors
    ///
    /// Fails if the entry repeats an effect or contradicts an earlier outcome.
    pub fn on_entry(&mut self, index: LogIndex, command: &Command<'_>, outcomes: &[Outcome]) -> Verdict {
        let key = request_key(command);
        let known = key.and_then(|key| self.committed.get(&key).copied());
        if let (Some(key), Some(known)) = (key, known.filter(is_final)) {
            let effect = outcomes.iter().find(|outcome| is_effect(outcome));
            if let Some(effect) = effect {
                return violated(
                    RULE,
                    format!("{key:?} completed with {known:?}, but entry {index} caused {effect:?}"),
                );
            }
        }
        for outcome in outcomes {
            let Outcome::Reply { session, request_id, response } = outcome else { continue };
            self.on_committed(index, (*session, *request_id), *response)?;
        }
        Ok(())
    }

    fn on_committed(&mut self, index: LogIndex, request: RequestKey, response: Response) -> Verdict {
        if !consumes_request_id(&response) {
            return Ok(());
        }
        if let Response::Granted(grant) = response
            && grant.token.index() == index
            && !self.granted.insert(request)
        {
            return violated(RULE, format!("{request:?} is granted a second time by entry {index}"));
        }
        match self.committed.insert(request, response) {
            Some(before) if !may_follow(&before, &response) => {
                violated(RULE, format!("{request:?} had {before:?}, but entry {index} returned {response:?}"))
            }
            _ => Ok(()),
        }
    }

    /// Checks a reply that a client received.
    ///
    /// # Errors
    ///
    /// Fails if it contradicts an earlier reply.
    pub fn on_reply(&mut self, observed: ObservedReply) -> Verdict {
        if !consumes_request_id(&observed.response) {
            return Ok(());
        }
        let at = self.tick();
        let is_stale = observed.response == Response::StaleRequest;
        if !is_stale {
            let used = self.used.entry(observed.request.0).or_default();
            *used = observed.request.1.max(*used);
        }
        let Some(before) = self.last_replies.get(&observed.request).copied() else {
            self.last_replies.insert(
                observed.request,
                LastReply { content: observed.content, response: observed.response, at },
            );
            return Ok(());
        };
        if before.content != observed.content && !is_stale && before.response != Response::StaleRequest {
            return violated(
                RULE,
                format!(
                    "two different requests executed as {:?}: {:?} and {:?}",
                    observed.request, before.response, observed.response
                ),
            );
        }
        let follows = may_follow(&before.response, &observed.response);
        let is_later = observed.sent_at > before.at;
        if !follows && (is_later || !may_follow(&observed.response, &before.response)) {
            return violated(
                RULE,
                format!(
                    "a client received {:?} for {:?} and then {:?}",
                    before.response, observed.request, observed.response
                ),
            );
        }
        if follows {
            let content = if is_stale { before.content } else { observed.content };
            self.last_replies
                .insert(observed.request, LastReply { content, response: observed.response, at });
        }
        Ok(())
    }

    /// Checks the next request id given to a client. `used` is [`ExactlyOnce::used`] at send time.
    ///
    /// # Errors
    ///
    /// Fails if `next` is not above `used`.
    pub fn on_next_id(&self, session: SessionId, next: RequestId, used: RequestId) -> Verdict {
        if next > used {
            return Ok(());
        }
        violated(RULE, format!("session {session} received next id {next}, but {used} is already used"))
    }
}

fn request_key(command: &Command<'_>) -> Option<RequestKey> {
    match command {
        Command::Acquire(acquire) => Some((acquire.mutation.session, acquire.mutation.request_id)),
        Command::Cancel { mutation, .. }
        | Command::Release { mutation, .. }
        | Command::SetValue { mutation, .. } => Some((mutation.session, mutation.request_id)),
        _ => None,
    }
}

fn is_effect(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::HoldEnded { .. } | Outcome::WaitEnded { .. } | Outcome::Opened { .. })
}

/// False for rejections that leave the request id unused.
fn consumes_request_id(response: &Response) -> bool {
    match response {
        Response::Granted(_)
        | Response::Queued { .. }
        | Response::TimedOut
        | Response::Cancelled
        | Response::Lost { .. }
        | Response::Done
        | Response::StaleToken
        | Response::Moved(_)
        | Response::StaleRequest => true,
        Response::Limit(_)
        | Response::Invalid(_)
        | Response::StillQueued
        | Response::Moving
        | Response::SessionExpired
        | Response::SessionUnknown => false,
    }
}

fn is_final(response: &Response) -> bool {
    consumes_request_id(response) && !matches!(response, Response::Queued { .. })
}

/// Compares two replies, ignoring grant fields that can change between retries, like the holder count.
pub fn is_equivalent(one: &Response, other: &Response) -> bool {
    match (one, other) {
        (Response::Granted(one), Response::Granted(other)) => {
            (one.token, one.fence, one.slot) == (other.token, other.fence, other.slot)
        }
        (one, other) => one == other,
    }
}

fn may_follow(before: &Response, after: &Response) -> bool {
    match (before, after) {
        (Response::Queued { position }, Response::Queued { position: again }) => position == again,
        (Response::Queued { .. }, Response::Done | Response::StaleToken) => false,
        (Response::Queued { .. }, _) => true,
        (Response::Granted(grant), Response::Lost { token, .. }) => grant.token == *token,
        (Response::StaleRequest, after) => *after == Response::StaleRequest,
        (_, Response::StaleRequest) => true,
        (before, after) => is_equivalent(before, after),
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::FencingToken;
    use lockstep_wire::reply::{EndReason, Grant};

    use super::*;

    const REQUEST: RequestKey = (SessionId(1), RequestId(4));

    fn granted(token: u64) -> Response {
        let token = FencingToken(token);
        Response::Granted(Grant {
            token,
            fence: token,
            slot: 0,
            hold_left_ms: 0,
            holders: 1,
            is_release_requested: false,
        })
    }

    fn lost(token: u64) -> Response {
        Response::Lost { token: FencingToken(token), reason: EndReason::Released }
    }

    fn observe(once: &mut ExactlyOnce, sent_at: u64, response: Response) -> Verdict {
        once.on_reply(ObservedReply { request: REQUEST, content: 1, sent_at, response })
    }

    fn reply(response: Response) -> [Outcome; 1] {
        [Outcome::Reply { session: REQUEST.0, request_id: REQUEST.1, response }]
    }

    #[test]
    fn detects_conflicting_outcomes() {
        for (first, second, is_valid) in [
            (granted(5), granted(5), true),
            (granted(5), lost(5), true),
            (granted(5), granted(6), false),
            (granted(5), lost(6), false),
            (granted(5), Response::TimedOut, false),
            (lost(5), granted(5), false),
            (Response::TimedOut, granted(5), false),
            (Response::Done, Response::StaleToken, false),
            (Response::Done, Response::StaleRequest, true),
            (Response::StaleRequest, Response::Done, false),
            (Response::Queued { position: 1 }, granted(5), true),
            (granted(5), Response::Queued { position: 1 }, false),
        ] {
            let mut once = ExactlyOnce::default();
            assert!(observe(&mut once, 0, first).is_ok());
            let sent_at = once.tick();
            assert_eq!(observe(&mut once, sent_at, second).is_ok(), is_valid, "{first:?}, then {second:?}");
        }
    }

    #[test]
    fn concurrent_replies_may_be_reordered() {
        let mut once = ExactlyOnce::default();
        let sent_at = once.tick();
        assert!(observe(&mut once, sent_at, lost(5)).is_ok());
        assert!(observe(&mut once, sent_at, granted(5)).is_ok());
        assert!(observe(&mut once, sent_at, granted(6)).is_err());
    }

    #[test]
    fn detects_two_requests_with_one_id() {
        let mut once = ExactlyOnce::default();
        assert!(observe(&mut once, 0, Response::Done).is_ok());
        let observed = ObservedReply { request: REQUEST, content: 2, sent_at: 0, response: Response::Done };
        assert!(once.on_reply(observed).is_err());
        assert!(once.on_reply(ObservedReply { response: Response::StaleRequest, ..observed }).is_ok());
    }

    #[test]
    fn detects_repeated_grant_or_effect() {
        let mut once = ExactlyOnce::default();
        assert!(once.on_entry(LogIndex(5), &Command::Noop, &reply(granted(5))).is_ok());
        assert!(once.on_entry(LogIndex(6), &Command::Noop, &reply(granted(5))).is_ok());
        assert!(once.on_entry(LogIndex(7), &Command::Noop, &reply(granted(7))).is_err());

        let mut once = ExactlyOnce::default();
        let mutation = lockstep_wire::request::Mutation {
            session: REQUEST.0,
            request_id: REQUEST.1,
            seen: lockstep_wire::Rows::Slice(&[]),
        };
        let release =
            Command::Release { mutation, acquire_id: RequestId(1), name: "n", token: FencingToken(2) };
        let [done] = reply(Response::Done);
        let ended = Outcome::HoldEnded {
            session: REQUEST.0,
            acquire_id: RequestId(1),
            name: "n".into(),
            token: FencingToken(2),
            since_ms: 0,
            delay_ms: 0,
            reason: EndReason::Released,
        };
        let outcomes = [ended, done.clone()];
        assert!(once.on_entry(LogIndex(5), &release, &outcomes).is_ok());
        assert!(once.on_entry(LogIndex(6), &release, &[done]).is_ok());
        assert!(once.on_entry(LogIndex(7), &release, &outcomes).is_err());
    }

    #[test]
    fn next_id_must_be_unused() {
        let mut once = ExactlyOnce::default();
        assert!(observe(&mut once, 0, Response::Done).is_ok());
        let used = once.used(REQUEST.0);
        assert!(once.on_next_id(REQUEST.0, RequestId(4), used).is_err());
        assert!(once.on_next_id(REQUEST.0, RequestId(5), used).is_ok());
    }
}
