//! A node's last known members of every cell (`docs/design/groups.md`).
//!
//! The directory is soft state. It locates cells, and never decides a vote or ownership. Locations are
//! ordered by epoch and then by the log index of their membership, so directories converge in any order of
//! exchanges.

use std::collections::BTreeMap;

use lockstep_wire::directory::{DirectoryView, ExchangeMessage, LocationRow};
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::PEER_FRAME_BYTES_MAX;
use lockstep_wire::provision::Contact;
use lockstep_wire::{CellId, CellSet, Epoch, LogIndex, Rows};

use crate::members::Member;

/// The members of a cell.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Location {
    /// A log index at which these members were committed.
    pub index: LogIndex,
    /// The voters and learners, sorted by id. An unknown address is empty.
    pub members: Vec<Member>,
}

/// The locations that a node knows. Its shards share one directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Directory {
    /// The cells that this node was formatted with and has not retired.
    hosted: CellSet,
    epoch: Epoch,
    locations: BTreeMap<CellId, Location>,
}

impl Directory {
    /// Creates an empty directory for a node that was formatted with the cells `hosted`.
    pub fn new(hosted: CellSet) -> Directory {
        Directory { hosted, ..Directory::default() }
    }

    /// Decodes the output of [`Directory::encode`]. Returns `None` if it is damaged.
    pub fn decode(hosted: CellSet, mut bytes: &[u8]) -> Option<Directory> {
        let mut assembler = Assembler::default();
        let frame = assembler.next(&mut bytes, PEER_FRAME_BYTES_MAX).ok()??;
        let ExchangeMessage::Directory(view) = ExchangeMessage::decode(&frame).ok()? else { return None };
        let mut directory = Directory::new(hosted);
        directory.merge(&view);
        Some(directory)
    }

    /// Appends the directory to `out`, as a frame with a checksum.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let contacts: Vec<Vec<Contact<'_>>> =
            self.locations.values().map(|location| location.members.iter().map(contact).collect()).collect();
        let rows = self.locations.iter().zip(&contacts).map(|((cell, location), members)| LocationRow {
            cell: *cell,
            index: location.index,
            members: Rows::Slice(members),
        });
        let rows: Vec<LocationRow<'_>> = rows.collect();
        let view = DirectoryView { epoch: self.epoch, hosted: self.hosted, locations: Rows::Slice(&rows) };
        ExchangeMessage::Directory(view).encode(CellId(0), out);
    }

    /// The cells that this node hosts.
    pub fn hosted(&self) -> CellSet {
        self.hosted
    }

    /// Records that this node has retired `cells`.
    pub fn on_retired(&mut self, cells: CellSet) {
        self.hosted = self.hosted.without(cells);
    }

    /// The highest epoch in which a cell is known to have been bootstrapped.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The last known members of `cell`, if any.
    pub fn members(&self, cell: CellId) -> &[Member] {
        self.locations.get(&cell).map_or(&[], |location| &location.members)
    }

    /// The last known members of all cells. A node appears once for each of its cells.
    pub fn all_members(&self) -> impl Iterator<Item = &Member> {
        self.locations.values().flat_map(|location| &location.members)
    }

    /// Records the location that a local replica reports. Returns whether the directory changed.
    pub fn publish(&mut self, cell: CellId, epoch: Epoch, location: Location) -> bool {
        let is_new_epoch = self.advance(epoch);
        epoch == self.epoch && (self.learn(cell, location, true) || is_new_epoch)
    }

    /// Adopts whatever is newer in another node's directory. Returns whether this one changed.
    pub fn merge(&mut self, other: &DirectoryView<'_>) -> bool {
        let mut has_changed = self.advance(other.epoch);
        if other.epoch < self.epoch {
            return false;
        }
        for row in other.locations.iter().filter(|row| CellSet::ALL.contains(row.cell)) {
            let location = Location { index: row.index, members: row.members.iter().map(member).collect() };
            let is_from_replica = other.hosted.without(self.hosted).contains(row.cell);
            has_changed |= self.learn(row.cell, location, is_from_replica);
        }
        has_changed
    }

    /// Forgets the locations of earlier epochs. Returns whether `epoch` is new.
    fn advance(&mut self, epoch: Epoch) -> bool {
        let is_new = epoch > self.epoch;
        if is_new {
            self.epoch = epoch;
            self.locations.clear();
        }
        is_new
    }

    /// A replica also wins a tie, because the addresses of initial members are configured and not logged.
    fn learn(&mut self, cell: CellId, mut location: Location, is_from_replica: bool) -> bool {
        if let Some(known) = self.locations.get(&cell) {
            if location.index < known.index || (location.index == known.index && !is_from_replica) {
                return false;
            }
            for member in location.members.iter_mut().filter(|member| member.peer_address.is_empty()) {
                if let Some(known) = known.members.iter().find(|known| known.node == member.node) {
                    member.clone_from(known);
                }
            }
            if location == *known {
                return false;
            }
        }
        self.locations.insert(cell, location);
        true
    }
}

fn contact(member: &Member) -> Contact<'_> {
    Contact { node: member.node, peer_address: &member.peer_address, client_address: &member.client_address }
}

fn member(contact: Contact<'_>) -> Member {
    Member {
        node: contact.node,
        client_address: contact.client_address.to_owned(),
        peer_address: contact.peer_address.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::NodeId;

    use super::*;

    const CELL: CellId = CellId(1);

    fn location(index: u64, address: &str) -> Location {
        let client_address = address.to_owned();
        let peer_address = address.to_owned();
        Location {
            index: LogIndex(index),
            members: vec![Member { node: NodeId(7), client_address, peer_address }],
        }
    }

    fn directory(hosted: u16, epoch: u16, index: u64, address: &str) -> Directory {
        let mut directory = Directory::new(CellSet::all(hosted));
        assert!(directory.publish(CELL, Epoch(epoch), location(index, address)));
        directory
    }

    fn merge(into: &mut Directory, from: &Directory) -> bool {
        let mut bytes = Vec::new();
        let mut assembler = Assembler::default();
        from.encode(&mut bytes);
        let frame = assembler.next(&mut &bytes[..], PEER_FRAME_BYTES_MAX).unwrap().unwrap();
        let Ok(ExchangeMessage::Directory(view)) = ExchangeMessage::decode(&frame) else { panic!() };
        into.merge(&view)
    }

    #[test]
    fn newer_location_wins_and_a_replica_breaks_ties() {
        for (hosted, epoch, index, address, expected) in [
            (0, 1, 6, "new", "new"),
            (2, 1, 4, "new", "old"),
            (0, 2, 0, "new", "new"),
            (2, 0, 9, "new", "old"),
            (0, 1, 5, "new", "old"),
            (2, 1, 5, "new", "new"),
            (2, 1, 5, "", "old"),
        ] {
            let mut own = directory(1, 1, 5, "old");
            let other = directory(hosted, epoch, index, address);
            assert_eq!(merge(&mut own, &other), expected == "new", "{other:?}");
            assert_eq!(own.members(CELL)[0].peer_address, expected, "{other:?}");
            assert!(!merge(&mut own, &other), "merging is idempotent");
        }
    }

    #[test]
    fn higher_epoch_drops_all_older_locations() {
        let mut own = directory(2, 0, 5, "old");
        assert!(own.publish(CellId(0), Epoch(1), location(0, "new")));
        assert!(!own.publish(CELL, Epoch(0), location(6, "old")));
        assert_eq!((own.epoch(), own.members(CELL)), (Epoch(1), &[][..]));
    }

    #[test]
    fn stored_directory_is_checksummed() {
        let stored = directory(1, 3, 5, "a:1");
        let mut bytes = Vec::new();
        stored.encode(&mut bytes);
        assert_eq!(Directory::decode(stored.hosted(), &bytes).as_ref(), Some(&stored));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(Directory::decode(stored.hosted(), &damaged), None);
            assert_eq!(Directory::decode(stored.hosted(), &bytes[..at]), None);
        }
    }
}
