//! Rebuilds a cell's Raft state from verified WAL records at startup (`docs/design/wal.md`).
//!
//! All restored state is durable, and only truncation records remove entries. A compacted prefix is covered
//! by a snapshot that has a snapshot record.

use lockstep_wire::peer::{Manifest, MemberIncarnation};
use lockstep_wire::{
    BootstrapId, Epoch, FeatureLevel, HardStatePayload, LogIndex, Members, NodeId, Quarantine, SnapshotId,
    Term,
};

use super::RaftConfig;
use super::log::Log;
use super::origin::Origin;
use crate::members::{Membership, MembershipHistory};
use crate::{RecordHead, RecordKind};

/// The bootstrap manifest, as stored on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoredManifest {
    pub(super) bootstrap_id: BootstrapId,
    pub(super) members: Vec<MemberIncarnation>,
}

impl StoredManifest {
    pub(super) fn from_wire(manifest: &Manifest<'_>) -> StoredManifest {
        StoredManifest { bootstrap_id: manifest.bootstrap_id, members: manifest.members.iter().collect() }
    }
}

/// A cell's Raft state, built by replaying its records in order.
#[derive(Debug, Default)]
pub struct Restored {
    pub(super) term: Term,
    pub(super) vote: Option<NodeId>,
    pub(super) quarantine: Option<Quarantine>,
    /// A lower bound on the commit index.
    pub(super) stored_commit: LogIndex,
    pub(super) log: Log,
    /// Whether any entry was replayed. After compaction, the first may have any index.
    has_entries: bool,
    /// Payloads through this index are dropped, because the expected snapshot covers them.
    covered: LogIndex,
    /// The snapshot named by the latest snapshot record.
    pub(super) recorded_snapshot: Option<SnapshotId>,
    /// The snapshot that the state machine was loaded from.
    pub(super) loaded: Option<SnapshotId>,
    /// The loaded snapshot and its epoch: the initial state if the cell is not bootstrapped.
    pub(super) origin: Origin,
    /// The loaded snapshot's feature level.
    pub(crate) level: Option<FeatureLevel>,
    pub(super) manifest: Option<StoredManifest>,
    pub(super) is_bootstrapped: bool,
    membership_entries: Vec<(LogIndex, Membership)>,
    /// The loaded snapshot's membership, or `None` if it is the initial one.
    loaded_membership: Option<Membership>,
}

impl Restored {
    /// Creates an empty state.
    pub fn new() -> Restored {
        Restored::default()
    }

    /// Creates an empty state that drops payloads up to `through`, expecting a snapshot to cover them.
    pub fn after_snapshot(through: LogIndex) -> Restored {
        Restored { covered: through, ..Restored::default() }
    }

    /// Replays the next record.
    ///
    /// # Panics
    ///
    /// Panics on an impossible record sequence. The WAL has verified the bytes, so this indicates a bug.
    pub fn on_record(&mut self, head: RecordHead, payload: &[u8]) {
        match head.kind {
            RecordKind::Entry => self.on_entry(head, payload),
            RecordKind::HardState => {
                let stored = HardStatePayload::decode(payload).expect("a stored hard state decodes");
                assert!(head.term >= self.term, "term decreased from {} to {}", self.term, head.term);
                self.term = head.term;
                self.vote = stored.vote;
                self.quarantine = stored.quarantine;
                self.stored_commit = head.index;
            }
            RecordKind::Truncate => self.on_truncate(head.index),
            RecordKind::Snapshot => {
                self.on_snapshot_record(SnapshotId { index: head.index, term: head.term })
            }
            RecordKind::Manifest => {
                let manifest = Manifest::decode(payload).expect("a stored manifest decodes");
                let manifest = StoredManifest::from_wire(&manifest);
                assert!(
                    self.manifest.as_ref().is_none_or(|known| *known == manifest),
                    "conflicting manifests in the log"
                );
                self.manifest = Some(manifest);
            }
            // The manifest may follow: the WAL carries each record forward when its own segment is recycled.
            RecordKind::Bootstrapped => self.is_bootstrapped = true,
            RecordKind::Retired => panic!("a retired replica is never recovered"),
        }
    }

    fn on_entry(&mut self, head: RecordHead, payload: &[u8]) {
        if !self.has_entries && head.index > LogIndex(1) {
            let before = head.index.prev();
            let snapshot = self.recorded_snapshot.filter(|snapshot| snapshot.index == before);
            let base_term = snapshot.map_or(Term(0), |snapshot| snapshot.term);
            self.log = Log::with_base(before, base_term);
        }
        self.has_entries = true;
        let expected = self.log.last_index().next();
        assert!(head.index == expected, "found entry {}, expected entry {expected}", head.index);
        if head.index <= self.covered {
            // The cache is empty: any later entries have been truncated.
            self.log.append_without_payload(head.term);
        } else {
            self.log.append(head.term, |out| out.extend_from_slice(payload));
        }
        if let Some(members) = Members::in_entry(payload) {
            let members = members.expect("a stored membership decodes");
            self.membership_entries.push((head.index, Membership::from_wire(&members)));
        }
    }

    /// Some or all of the truncated entries may have been compacted since.
    fn on_truncate(&mut self, first: LogIndex) {
        self.membership_entries.retain(|(index, _)| *index < first);
        if first <= self.log.base() {
            self.log.restart_at(first.prev(), Term(0));
        } else if first <= self.log.last_index() {
            self.log.truncate_from(first);
        }
    }

    /// Replays a snapshot record. The snapshot's last entry is in the log or was compacted, or the log was
    /// just truncated for an install. In a cell restored from a backup, this is the only record and supplies
    /// the term.
    fn on_snapshot_record(&mut self, snapshot: SnapshotId) {
        let log = &mut self.log;
        let is_empty = log.last_index() == log.base();
        match log.term_at(snapshot.index) {
            Some(term) => {
                assert!(
                    term == snapshot.term,
                    "entry {} has term {term}, but its snapshot record has term {}",
                    snapshot.index,
                    snapshot.term
                );
            }
            None if snapshot.index == log.base() => log.set_base_term(snapshot.term),
            None if snapshot.index > log.last_index() => {
                assert!(is_empty, "snapshot index {} is past the end of the log", snapshot.index);
                log.restart_at(snapshot.index, snapshot.term);
            }
            None => {}
        }
        self.recorded_snapshot = Some(snapshot);
        self.term = self.term.max(snapshot.term);
    }

    /// Records the snapshot that the state machine was loaded from.
    pub fn on_loaded(
        &mut self,
        snapshot: SnapshotId,
        epoch: Epoch,
        digest: u64,
        members: Option<Membership>,
    ) {
        assert!(snapshot.index >= self.log.base(), "gap between snapshot {snapshot} and the log");
        if snapshot.index == self.log.base() {
            self.log.set_base_term(snapshot.term);
        }
        self.log.drop_payloads_through(snapshot.index);
        self.loaded = Some(snapshot);
        self.origin = Origin { epoch, snapshot, digest };
        self.loaded_membership = members;
    }

    /// Builds the membership history from the manifest, the snapshot and later entries.
    pub(super) fn memberships(&self, config: &RaftConfig) -> MembershipHistory {
        let initial = match &self.manifest {
            Some(manifest) => Membership::from_manifest(&manifest.members),
            None if config.is_joining => Membership::empty(),
            None => {
                let unknown =
                    |node: &NodeId| MemberIncarnation { node: *node, ..MemberIncarnation::default() };
                Membership::from_manifest(&config.members.iter().map(unknown).collect::<Vec<_>>())
            }
        };
        let mut history = MembershipHistory::new(initial);
        self.membership_entries
            .iter()
            .for_each(|(index, membership)| history.push(*index, membership.clone()));
        if let Some(snapshot) = self.loaded {
            history.install(snapshot.index, self.loaded_membership.clone(), true);
        }
        history
    }

    /// Whether the log is compacted and no snapshot was loaded, so that local recovery is impossible.
    pub(crate) fn lacks_state(&self) -> bool {
        self.log.base() > LogIndex(0) && self.loaded.is_none()
    }

    /// Whether the replica recovers locally from a state older than `snapshot`.
    pub(crate) fn recovers_without(&self, snapshot: SnapshotId) -> bool {
        !self.lacks_state() && self.loaded.is_none_or(|loaded| loaded.index < snapshot.index)
    }

    /// Whether all payloads after the loaded snapshot are in memory. False if the expected snapshot was not
    /// loaded.
    pub(super) fn has_payloads(&self) -> bool {
        let through = self.loaded.map_or(LogIndex(0), |snapshot| snapshot.index);
        self.lacks_state() || self.log.cache_first() <= through.next()
    }

    pub(crate) fn bootstrap_id(&self) -> Option<BootstrapId> {
        self.manifest.as_ref().map(|manifest| manifest.bootstrap_id)
    }

    /// The payload of a recovered entry after the loaded snapshot.
    pub(crate) fn payload(&self, index: LogIndex) -> Option<&[u8]> {
        self.log.payload(index)
    }

    /// The last recovered entry, which may be the snapshot's last.
    pub(crate) fn last_entry(&self) -> Option<SnapshotId> {
        let index = self.log.last_index();
        self.log.term_at(index).filter(|_| index > LogIndex(0)).map(|term| SnapshotId { index, term })
    }

    /// The index of the last recovered entry.
    pub fn last_index(&self) -> LogIndex {
        self.log.last_index()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(restored: &mut Restored, kind: RecordKind, term: u64, index: u64, payload: &[u8]) {
        restored.on_record(RecordHead { kind, term: Term(term), index: LogIndex(index) }, payload);
    }

    #[test]
    fn only_truncation_records_remove_entries() {
        let mut restored = Restored::new();
        record(&mut restored, RecordKind::HardState, 1, 0, &2u16.to_le_bytes());
        record(&mut restored, RecordKind::Entry, 1, 1, b"a");
        record(&mut restored, RecordKind::Entry, 1, 2, b"b");
        record(&mut restored, RecordKind::HardState, 3, 0, &0u16.to_le_bytes());
        record(&mut restored, RecordKind::Truncate, 3, 2, b"");
        record(&mut restored, RecordKind::Entry, 3, 2, b"c");
        assert_eq!((restored.term, restored.vote), (Term(3), None));
        assert_eq!(restored.log.payload(LogIndex(2)), Some(&b"c"[..]));
        assert_eq!(restored.log.term_at(LogIndex(1)), Some(Term(1)));
    }

    #[test]
    fn manifest_may_be_carried_past_the_bootstrapped_record() {
        let mut restored = Restored::new();
        // A bootstrap id and an empty member list.
        let payload = [&[1; 16][..], &[0; 2]].concat();
        record(&mut restored, RecordKind::Bootstrapped, 0, 0, &[]);
        record(&mut restored, RecordKind::Manifest, 0, 0, &payload);
        assert!(restored.is_bootstrapped && restored.bootstrap_id() == Some(BootstrapId([1; 16])));
    }

    #[test]
    fn covered_entries_keep_only_their_terms() {
        let mut restored = Restored::after_snapshot(LogIndex(3));
        for index in 1..=5 {
            record(&mut restored, RecordKind::Entry, 1, index, b"old");
        }
        record(&mut restored, RecordKind::Truncate, 2, 2, b"");
        for index in 2..=5 {
            record(&mut restored, RecordKind::Entry, 2, index, b"new");
        }
        record(&mut restored, RecordKind::Snapshot, 2, 3, b"");
        let payload = |index| restored.log.payload(LogIndex(index));
        assert_eq!([1, 2, 3, 4, 5].map(payload), [None, None, None, Some(&b"new"[..]), Some(&b"new"[..])]);
        assert_eq!([1, 2, 3].map(|index| restored.log.term_at(LogIndex(index)).unwrap().0), [1, 2, 2]);
        assert!(!restored.has_payloads(), "nothing is loaded");
        restored.on_loaded(snapshot_id(3, 2), Epoch(0), 0, None);
        assert!(restored.has_payloads());
    }

    #[test]
    fn older_snapshot_needs_the_dropped_payloads() {
        let mut restored = Restored::after_snapshot(LogIndex(3));
        for index in 1..=4 {
            record(&mut restored, RecordKind::Entry, 1, index, b"");
        }
        restored.on_loaded(snapshot_id(1, 1), Epoch(0), 0, None);
        assert!(!restored.has_payloads());
    }

    fn snapshot_id(index: u64, term: u64) -> SnapshotId {
        SnapshotId { index: LogIndex(index), term: Term(term) }
    }

    #[test]
    fn compacted_log_recovers_from_snapshot() {
        let mut restored = Restored::new();
        // A record that was carried forward. The entries that followed it were compacted too.
        record(&mut restored, RecordKind::Snapshot, 1, 50, b"");
        record(&mut restored, RecordKind::Entry, 2, 81, b"old");
        record(&mut restored, RecordKind::Entry, 3, 82, b"new");
        assert_eq!(restored.log.term_at(LogIndex(80)), None);
        record(&mut restored, RecordKind::Snapshot, 2, 80, b"");
        assert_eq!(restored.log.term_at(LogIndex(80)), Some(Term(2)));
        record(&mut restored, RecordKind::Snapshot, 2, 81, b"");
        assert_eq!(restored.recorded_snapshot, Some(snapshot_id(81, 2)));
        assert!(restored.lacks_state());
        assert!(!restored.recovers_without(snapshot_id(81, 2)), "no state is loaded");
        restored.on_loaded(snapshot_id(80, 2), Epoch(0), 0, None);
        assert!(
            restored.recovers_without(snapshot_id(81, 2)) && !restored.recovers_without(snapshot_id(80, 2))
        );
        restored.on_loaded(snapshot_id(81, 2), Epoch(0), 0, None);
        assert!(!restored.lacks_state());
        assert_eq!(restored.last_index(), LogIndex(82));
    }

    #[test]
    #[should_panic(expected = "gap between snapshot")]
    fn gap_after_snapshot_panics() {
        let mut restored = Restored::new();
        record(&mut restored, RecordKind::Entry, 2, 71, b"");
        restored.on_loaded(snapshot_id(50, 1), Epoch(0), 0, None);
    }

    #[test]
    fn installed_snapshot_replaces_conflicting_log() {
        for recycled in [0, 3, 5] {
            let mut restored = Restored::new();
            for index in recycled + 1..=5 {
                record(&mut restored, RecordKind::Entry, 1, index, b"");
            }
            record(&mut restored, RecordKind::Truncate, 4, 1, b"");
            record(&mut restored, RecordKind::Snapshot, 3, 20, b"");
            record(&mut restored, RecordKind::Entry, 4, 21, b"next");
            assert_eq!(restored.log.term_at(LogIndex(20)), Some(Term(3)), "{recycled} recycled");
            assert_eq!(restored.recorded_snapshot, Some(snapshot_id(20, 3)));
        }
    }

    #[test]
    fn snapshot_installs_on_empty_log() {
        let mut restored = Restored::new();
        record(&mut restored, RecordKind::Truncate, 4, 1, b"");
        record(&mut restored, RecordKind::Snapshot, 3, 20, b"");
        record(&mut restored, RecordKind::Entry, 4, 21, b"next");
        assert_eq!(restored.log.term_at(LogIndex(20)), Some(Term(3)));
    }

    #[test]
    fn truncation_below_base_restarts_log() {
        let mut restored = Restored::new();
        record(&mut restored, RecordKind::Entry, 1, 8, b"");
        record(&mut restored, RecordKind::Truncate, 2, 6, b"");
        record(&mut restored, RecordKind::Entry, 2, 6, b"");
        assert_eq!(restored.log.base(), LogIndex(5));
        assert_eq!(restored.log.term_at(LogIndex(6)), Some(Term(2)));
    }

    #[test]
    #[should_panic(expected = "expected entry 2")]
    fn gap_between_entries_panics() {
        let mut restored = Restored::new();
        record(&mut restored, RecordKind::Entry, 1, 1, b"");
        record(&mut restored, RecordKind::Entry, 1, 3, b"");
    }

    #[test]
    #[should_panic(expected = "past the end of the log")]
    fn snapshot_past_end_of_log_panics() {
        let mut restored = Restored::new();
        record(&mut restored, RecordKind::Entry, 1, 1, b"");
        record(&mut restored, RecordKind::Snapshot, 1, 7, b"");
    }
}
