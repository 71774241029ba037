//! Checks tokens and fences as clients observe them, in real-time order (guarantee 1;
//! `docs/design/lock-table.md`).
//!
//! - An acquire sent after any client saw a token or floor gets a greater token.
//! - An exclusive token, or a semaphore's token and slot, is granted only once.
//! - A shared phase has one fence. The fence and all its tokens lie between the surrounding exclusive tokens.
//! - A floor is at least as high as every token observed before the read was sent.

use std::collections::BTreeMap;
use std::mem::discriminant;

use lockstep_wire::request::Mode;
use lockstep_wire::{CellId, FencingToken, RequestId, SessionId};

use super::{Verdict, violated};

const RULE: &str = "every later grant has a greater token (guarantee 1)";
const FENCE: &str = "each phase has one fence, above all earlier ones (guarantee 1)";

/// Cell and name of a lock.
pub type Resource = (CellId, String);

/// The session and acquire that received a grant.
pub type Grantee = (SessionId, RequestId);

/// A grant that a client received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedGrant {
    /// The lock.
    pub resource: Resource,
    /// The recipient.
    pub grantee: Grantee,
    /// The lock mode.
    pub mode: Mode,
    /// The token.
    pub token: FencingToken,
    /// The fence.
    pub fence: FencingToken,
    /// The semaphore slot.
    pub slot: u16,
    /// [`Tokens::floor`] when the acquire was first sent.
    pub floor: FencingToken,
}

/// All grants with the same fence.
#[derive(Clone, Copy, Debug)]
struct Phase {
    mode: Mode,
    greatest: FencingToken,
}

#[derive(Debug, Default)]
struct LockState {
    greatest: FencingToken,
    grantees: BTreeMap<(FencingToken, u16), (Grantee, Mode)>,
    phases: BTreeMap<FencingToken, Phase>,
}

/// The tokens and fences observed for each lock.
#[derive(Debug, Default)]
pub struct Tokens {
    names: BTreeMap<Resource, LockState>,
}

impl Tokens {
    /// The highest token or floor of a lock that any client has observed.
    pub fn floor(&self, resource: &Resource) -> FencingToken {
        self.names.get(resource).map_or(FencingToken(0), |name| name.greatest)
    }

    /// Checks a grant.
    ///
    /// # Errors
    ///
    /// Fails if the token is too low or duplicated, or the fence does not fit its phase.
    pub fn on_granted(&mut self, grant: &ObservedGrant) -> Verdict {
        let name = self.names.entry(grant.resource.clone()).or_default();
        let (first, mode) =
            *name.grantees.entry((grant.token, grant.slot)).or_insert((grant.grantee, grant.mode));
        if grant.token <= grant.floor {
            return violated(
                RULE,
                format!(
                    "{:?} requested {:?} after {} was observed, but got {}",
                    grant.grantee, grant.resource, grant.floor, grant.token
                ),
            );
        }
        if first != grant.grantee && (mode, grant.mode) != (Mode::Shared, Mode::Shared) {
            return violated(
                RULE,
                format!(
                    "{first:?} and {:?} were both given token {} of {:?}",
                    grant.grantee, grant.token, grant.resource
                ),
            );
        }
        name.greatest = name.greatest.max(grant.token);
        name.check_fence(grant)
    }

    /// Checks the floor returned by a read. `before` is [`Tokens::floor`] at send time.
    ///
    /// # Errors
    ///
    /// Fails if `floor` is below `before`.
    pub fn on_floor(&mut self, resource: &Resource, floor: FencingToken, before: FencingToken) -> Verdict {
        if floor < before {
            return violated(
                RULE,
                format!("read of {resource:?} returned floor {floor}, but {before} was already observed"),
            );
        }
        let name = self.names.entry(resource.clone()).or_default();
        name.greatest = name.greatest.max(floor);
        Ok(())
    }
}

impl LockState {
    fn check_fence(&mut self, grant: &ObservedGrant) -> Verdict {
        let fresh = Phase { mode: grant.mode, greatest: grant.token };
        let phase = self.phases.entry(grant.fence).or_insert(fresh);
        phase.greatest = phase.greatest.max(grant.token);
        let greatest = phase.greatest;
        let matches_token = match grant.mode {
            Mode::Exclusive | Mode::Permits(_) => grant.fence == grant.token,
            Mode::Shared => grant.fence <= grant.token,
        };
        // One entry can grant several semaphore slots.
        let is_same_mode = discriminant(&phase.mode) == discriminant(&grant.mode);
        let before = self.phases.range(..grant.fence).next_back();
        let after = self.phases.range(FencingToken(grant.fence.0 + 1)..).next();
        let is_above = before.is_none_or(|(_, before)| before.greatest < grant.fence);
        let is_below = after.is_none_or(|(fence, _)| greatest < *fence);
        if matches_token && is_same_mode && is_above && is_below {
            return Ok(());
        }
        violated(
            FENCE,
            format!(
                "{:?} has {:?} {:?} with token {} and fence {}; adjacent phases are {before:?} and {after:?}",
                grant.grantee, grant.resource, grant.mode, grant.token, grant.fence
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resource() -> Resource {
        (CellId(0), "n".to_owned())
    }

    fn grant(session: u64, token: u64, floor: u64) -> ObservedGrant {
        ObservedGrant {
            resource: resource(),
            grantee: (SessionId(session), RequestId(1)),
            mode: Mode::Exclusive,
            token: FencingToken(token),
            fence: FencingToken(token),
            slot: 0,
            floor: FencingToken(floor),
        }
    }

    fn shared(session: u64, token: u64, fence: u64) -> ObservedGrant {
        ObservedGrant { mode: Mode::Shared, fence: FencingToken(fence), ..grant(session, token, 0) }
    }

    #[test]
    fn detects_token_regression() {
        let mut tokens = Tokens::default();
        assert!(tokens.on_granted(&grant(1, 5, 0)).is_ok());
        assert!(tokens.on_granted(&grant(2, 4, 0)).is_ok(), "requested earlier, received later");
        assert!(tokens.on_granted(&grant(3, 3, 5)).is_err());
        assert!(tokens.on_granted(&grant(1, 5, 0)).is_ok(), "granted its own hold again");
    }

    #[test]
    fn detects_duplicate_token() {
        let mut tokens = Tokens::default();
        assert!(tokens.on_granted(&grant(1, 5, 0)).is_ok());
        assert!(tokens.on_granted(&grant(2, 5, 0)).is_err());
    }

    #[test]
    fn floor_separates_earlier_and_later_tokens() {
        let mut tokens = Tokens::default();
        assert!(tokens.on_granted(&grant(1, 5, 0)).is_ok());
        assert!(tokens.on_floor(&resource(), FencingToken(4), FencingToken(5)).is_err());
        assert!(tokens.on_floor(&resource(), FencingToken(9), FencingToken(5)).is_ok());
        let floor = tokens.floor(&resource());
        assert!(tokens.on_granted(&grant(2, 8, floor.0)).is_err());
    }

    #[test]
    fn floor_constrains_first_grant() {
        let mut tokens = Tokens::default();
        assert!(tokens.on_floor(&resource(), FencingToken(9), FencingToken(0)).is_ok());
        assert_eq!(tokens.floor(&resource()), FencingToken(9));
        assert!(tokens.on_granted(&grant(1, 9, 9)).is_err());
        assert!(tokens.on_granted(&grant(1, 10, 9)).is_ok());
    }

    #[test]
    fn detects_exclusive_token_in_shared_phase() {
        let mut tokens = Tokens::default();
        assert!(tokens.on_granted(&shared(1, 5, 5)).is_ok());
        assert!(tokens.on_granted(&shared(2, 7, 5)).is_ok());
        assert!(tokens.on_granted(&grant(3, 6, 0)).is_err());
    }

    #[test]
    fn detects_two_fences_in_one_phase() {
        let mut tokens = Tokens::default();
        assert!(tokens.on_granted(&shared(1, 5, 5)).is_ok());
        assert!(tokens.on_granted(&shared(2, 8, 7)).is_ok());
        assert!(tokens.on_granted(&shared(3, 9, 5)).is_err());
    }

    #[test]
    fn detects_exclusive_fence_differing_from_token() {
        let mut tokens = Tokens::default();
        assert!(tokens.on_granted(&ObservedGrant { fence: FencingToken(4), ..grant(1, 5, 0) }).is_err());
    }
}
