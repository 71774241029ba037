//! Checks that a full disk rejects only requests that add state (`docs/design/wal.md`).
//!
//! Scenario tests check that the cell still makes progress.

use std::collections::BTreeMap;

use lockstep_wire::{NodeId, Status};

use super::{Verdict, violated};

const RULE: &str = "a full disk rejects only requests that add state (guarantee 6)";

/// Tracks which members have a full disk.
#[derive(Debug, Default)]
pub struct Space {
    /// When each member found that it has no space for another segment, in ns.
    full: BTreeMap<NodeId, u64>,
}

impl Space {
    /// Records that a member ran out of space or recovered.
    pub fn on_space(&mut self, node: NodeId, is_low: bool, now: u64) {
        if is_low {
            self.full.insert(node, now);
        } else {
            self.full.remove(&node);
        }
    }

    /// Records that a member's process exited.
    pub fn on_ended(&mut self, node: NodeId) {
        self.full.remove(&node);
    }

    /// Whether any running member has a full disk.
    pub fn is_any_full(&self) -> bool {
        !self.full.is_empty()
    }

    /// Whether exactly one running member has a full disk, and has had it for at least `span`.
    pub fn is_one_full(&self, now: u64, span: u64) -> bool {
        self.full.len() == 1 && self.full.values().all(|since| now - since >= span)
    }

    /// Checks a rejection. `allocates` is true for requests that add state.
    ///
    /// # Errors
    ///
    /// Fails if a request that can use reserved space got `NO_SPACE`.
    pub fn on_rejected(allocates: bool, status: Status, describe: impl FnOnce() -> String) -> Verdict {
        if status == Status::NoSpace && !allocates {
            return violated(RULE, format!("NO_SPACE returned for {}", describe()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allocating_requests_may_get_no_space() {
        let rejected = |allocates, status| Space::on_rejected(allocates, status, || "a release".to_owned());
        assert!(rejected(true, Status::NoSpace).is_ok());
        assert!(rejected(false, Status::NoSpace).is_err());
        assert!(rejected(false, Status::Overloaded).is_ok());
    }

    #[test]
    fn detects_exactly_one_full_disk() {
        let mut space = Space::default();
        assert!(!space.is_one_full(9, 0));
        space.on_space(NodeId(1), true, 10);
        assert_eq!((space.is_one_full(14, 5), space.is_one_full(15, 5)), (false, true));
        space.on_space(NodeId(2), true, 15);
        assert!(!space.is_one_full(20, 5));
        space.on_ended(NodeId(1));
        space.on_space(NodeId(2), false, 21);
        assert!(!space.is_one_full(30, 5));
    }
}
