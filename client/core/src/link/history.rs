//! What a link has found at each address. It explains a timeout, and reveals that the cluster was replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use lockstep_wire::{ClusterId, NodeId};

/// Maximum length of the error description.
const ERROR_BYTES_MAX: usize = 600;

/// Why a running node cannot serve a link. It tells such a node from one that is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The node has rejected the Hello with [`Status::NoData`](lockstep_wire::Status::NoData).
    NoData,
    /// The node has sent an intact frame that this build cannot decode.
    Undecodable,
}

/// A failure at one address.
#[derive(Debug)]
struct AddressError {
    address: String,
    reason: String,
    obstacle: Option<Obstacle>,
}

#[derive(Debug, Default)]
pub(super) struct History {
    /// Each address's latest failure since the last progress, newest first.
    errors: Vec<AddressError>,
    /// Addresses at which the expected cluster has ever responded.
    reached: BTreeSet<String>,
    /// Addresses that have failed since the expected cluster last responded, with the foreign node there, if
    /// any.
    missed: BTreeMap<String, Option<(ClusterId, NodeId)>>,
}

impl History {
    pub(super) fn record_error(&mut self, address: &str, reason: &str) {
        self.errors.retain(|error| error.address != address);
        let error = AddressError { address: address.to_owned(), reason: reason.to_owned(), obstacle: None };
        self.errors.insert(0, error);
    }

    /// Classifies the latest error at `address`.
    pub(super) fn record_obstacle(&mut self, address: &str, obstacle: Obstacle) {
        if let Some(error) = self.errors.iter_mut().find(|error| error.address == address) {
            error.obstacle = Some(obstacle);
        }
    }

    pub(super) fn has_found(&self, obstacle: Obstacle) -> bool {
        self.errors.iter().any(|error| error.obstacle == Some(obstacle))
    }

    pub(super) fn clear_errors(&mut self) {
        self.errors.clear();
    }

    /// Lists the errors, and the states of the `open` connections that have none. The link's `home` comes
    /// first.
    pub(super) fn describe<'a>(
        &'a self,
        home: Option<&str>,
        open: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> String {
        let mut errors: Vec<_> = self.errors.iter().map(|error| (&*error.address, &*error.reason)).collect();
        for (address, state) in open {
            if errors.iter().all(|(other, _)| *other != address) {
                errors.insert(0, (address, state));
            }
        }
        if errors.is_empty() {
            return "no connection attempted yet".to_owned();
        }
        errors.sort_by_key(|(address, _)| Some(*address) != home);
        let lines: Vec<_> = errors.iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
        let mut text = lines.join("; ");
        truncate_utf8(&mut text, ERROR_BYTES_MAX);
        text
    }

    /// Records that `address` belongs to the expected cluster, and forgets the addresses that are no longer
    /// `known`.
    pub(super) fn on_own_node(&mut self, address: &str, known: &[String]) {
        self.missed.clear();
        self.errors.truncate(known.len());
        self.reached.retain(|address| known.contains(address));
        self.reached.insert(address.to_owned());
    }

    /// Records that the expected cluster was not found at `address`. A `foreign` node belongs to another
    /// cluster, or to a lineage with lower tokens.
    pub(super) fn on_miss(&mut self, address: &str, foreign: Option<(ClusterId, NodeId)>) {
        self.missed.insert(address.to_owned(), foreign);
    }

    /// Records a miss at the connected member's address, unless a new connection has found a foreign node
    /// there.
    pub(super) fn on_silent_member(&mut self, address: &str) {
        self.missed.entry(address.to_owned()).or_default();
    }

    /// Returns the cluster that has replaced the expected one, and starts over.
    ///
    /// No `known` address may lead to the expected cluster, and foreign nodes must have replaced a majority
    /// of its `members`. One reused address during an outage is therefore not enough.
    pub(super) fn take_replacement(&mut self, members: &[String], known: &[String]) -> Option<ClusterId> {
        if !known.iter().all(|address| self.missed.contains_key(address)) {
            return None;
        }
        let foreign_at = |address: &String| *self.missed.get(address)?;
        let (foreign, total): (Vec<_>, _) = if members.is_empty() {
            (known.iter().filter_map(foreign_at).collect(), known.len())
        } else {
            // A member may also be reachable at an address that it does not advertise. Count it once.
            let addresses = members.iter().chain(&self.reached);
            (Vec::from_iter(addresses.filter_map(foreign_at).collect::<BTreeSet<_>>()), members.len())
        };
        (foreign.len() > total / 2).then(|| {
            self.missed.clear();
            foreign[0].0
        })
    }
}

/// Describes an [`Obstacle::Undecodable`].
pub(super) fn describe_undecodable(error: &dyn Display) -> String {
    format!("cannot decode the reply, which may come from another version of Lockstep ({error})")
}

/// Truncates `text` to at most `bytes_max` bytes at a character boundary.
pub fn truncate_utf8(text: &mut String, bytes_max: usize) {
    let boundary = (0..=bytes_max.min(text.len())).rev().find(|at| text.is_char_boundary(*at));
    text.truncate(boundary.unwrap_or(0));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_starts_with_the_failure_of_the_home() {
        let mut history = History::default();
        history.record_error("b:1", "unknown host");
        history.record_error("a:1", "refused");
        let open = || [("a:1", "no reply")].into_iter();
        assert_eq!(history.describe(Some("b:1"), open()), "b:1: unknown host; a:1: refused");
        history.clear_errors();
        assert_eq!(history.describe(Some("b:1"), open()), "a:1: no reply");
    }

    /// The first letter of an address is its state: own, foreign or down.
    #[test]
    fn cluster_is_replaced_only_by_a_foreign_majority() {
        for (members, others, expected) in [
            ("f1", "", true),
            ("f1 f2 d3", "", true),
            ("", "f1 f2 f3", true),
            ("f1 o2 o3", "", false),
            ("f1 f2 o3", "", false),
            ("f1 d2 d3", "", false),
            ("d1", "f2 f3", false),
            ("", "f1 d2", false),
        ] {
            let list = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
            let known = [list(members), list(others)].concat();
            let mut history = History::default();
            let is_replaced = known.iter().cycle().take(20).any(|address| {
                match *address.as_bytes() {
                    [b'o', _] => history.on_own_node(address, &known),
                    [b'f', node] => history.on_miss(address, Some((ClusterId([7; 16]), NodeId(node.into())))),
                    _ => history.on_miss(address, None),
                }
                history.take_replacement(&list(members), &known).is_some()
            });
            assert_eq!(is_replaced, expected, "members {members}, others {others}");
        }
    }
}
