//! Checks the owners of a pool's partitions (`docs/design/partitions.md`). Each cell has one pool.
//!
//! Work counts as an owner until it returns, its session's lease ends, or an operator revokes its slot by
//! force.

use std::collections::BTreeMap;

use lockstep_wire::{CellId, FencingToken, SessionName};

use super::{Verdict, violated};

pub(crate) const ONE_OWNER: &str = "a partition has one valid owner, and its fences increase";
pub(crate) const ONE_COUNT: &str = "workers with different counts never own partitions at the same time";
pub(crate) const BALANCED: &str = "without faults, every partition is owned and shares differ by at most one";
pub(crate) const MINIMAL: &str = "a join or departure moves no more partitions than necessary";

/// Work that relies on its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) session: SessionName,
    pub(crate) index: u16,
    pub(crate) fence: FencingToken,
    /// `None` if an operator has revoked the worker's membership by force.
    pub(crate) count: Option<u16>,
}

/// The latest owner of each partition.
#[derive(Debug, Default)]
pub(crate) struct Owners(BTreeMap<(CellId, u16), Owner>);

impl Owners {
    /// Checks all owners at one instant.
    pub(crate) fn check(&mut self, owners: &[Owner]) -> Verdict {
        for (at, one) in owners.iter().enumerate() {
            let cell = one.session.cell;
            for other in owners[..at].iter().filter(|other| other.session.cell == cell) {
                if one.index == other.index {
                    return violated(ONE_OWNER, format!("{one:?} and {other:?}"));
                }
                if counts_differ(one, other) {
                    return violated(ONE_COUNT, format!("{one:?} and {other:?}"));
                }
            }
            // After a change of the count, a key can come from any partition.
            for (_, earlier) in self.0.range((cell, 0)..=(cell, u16::MAX)) {
                let is_same = (one.session, one.fence) == (earlier.session, earlier.fence);
                let shares_keys = one.index == earlier.index || counts_differ(one, earlier);
                if shares_keys && !is_same && one.fence <= earlier.fence {
                    return violated(ONE_OWNER, format!("{one:?} follows {earlier:?}"));
                }
            }
            self.0.insert((cell, one.index), *one);
        }
        Ok(())
    }
}

fn counts_differ(one: &Owner, other: &Owner) -> bool {
    one.count.zip(other.count).is_some_and(|(one, other)| one != other)
}

/// Checks the number of partitions that each active worker owns.
pub(crate) fn check_shares(shares: &[usize], count: usize) -> Verdict {
    let is_even = shares.iter().all(|one| shares.iter().all(|other| one.abs_diff(*other) <= 1));
    if is_even && shares.iter().sum::<usize>() == count {
        return Ok(());
    }
    violated(BALANCED, format!("{count} partitions are divided into {shares:?}"))
}

#[cfg(test)]
mod tests {
    use lockstep_wire::SessionId;

    use super::*;

    #[test]
    fn fences_must_increase_within_a_partition_and_across_counts() {
        let session = |id| SessionName { cell: CellId(0), id: SessionId(id) };
        let first = Owner { session: session(1), index: 0, fence: FencingToken(5), count: Some(4) };
        for (index, fence, count, is_valid) in
            [(0, 6, 4, true), (0, 5, 4, false), (1, 4, 4, true), (1, 4, 8, false)]
        {
            let mut owners = Owners::default();
            owners.check(&[first]).unwrap();
            let next = Owner { session: session(2), index, fence: FencingToken(fence), count: Some(count) };
            assert_eq!(owners.check(&[next]).is_ok(), is_valid, "{next:?}");
        }
    }
}
