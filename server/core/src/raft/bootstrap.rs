//! One-time cell bootstrap, which runs before Raft (`docs/design/membership.md`).
//!
//! The coordinator, the initial member with the lowest id, creates a manifest of the members and their
//! incarnations. Invariants:
//!
//! - A node stores at most one manifest, ever.
//! - No node votes until every initial member has stored the manifest.
//! - Only the incarnation named in the manifest is accepted for a member.
//! - The coordinator announces completion only once that is durable on its own disk. Until then, no write has
//!   been acknowledged.
//!
//! A node that joins later is not in the manifest. It stores the manifest to bind itself to the cell, and
//! becomes a member through the log.

use lockstep_wire::peer::{CellHello, Manifest, MemberIncarnation, PeerMessage, PeerRejection};
use lockstep_wire::{BootstrapId, CellId, Incarnation, LogIndex, NodeId, Rows, Term};
use lockstep_wire::{Field, mutant};

use super::durability::Deferred;
use super::origin::hash;
use super::restore::{Restored, StoredManifest};
use super::{Raft, RaftConfig, RaftEvent};
use crate::members::Membership;
use crate::{Effect, Effects, Lane, RecordHead, RecordKind, Report, Span, Time};

/// Pre-bootstrap hellos tolerated per link before warning. A healed partition can deliver several at once.
const STALE_HELLOS_MAX: u8 = 8;
/// How often a blocked node logs what it is waiting for.
const WAITING_REPORT_INTERVAL: Span = Span::from_ms(10_000);

/// This node's bootstrap progress.
#[derive(Debug)]
pub(super) struct Bootstrap {
    manifest: Option<StoredManifest>,
    /// [`Origin::half_hash`](super::origin::Origin::half_hash). Unused once there is a manifest.
    origin: u32,
    is_manifest_durable: bool,
    /// The `Bootstrapped` record was appended, but may not be durable yet.
    is_completion_appended: bool,
    is_bootstrapped: bool,
    hello_at: Time,
    report_at: Time,
    /// When a joining node logs that it is waiting to be added. Fires once per process.
    report_joined_at: Time,
}

impl Bootstrap {
    pub(super) fn new(restored: &Restored, now: Time) -> Bootstrap {
        let manifest = restored.manifest.clone();
        let is_bootstrapped = restored.is_bootstrapped;
        Bootstrap {
            origin: restored.origin.half_hash(),
            is_manifest_durable: manifest.is_some(),
            manifest,
            is_completion_appended: is_bootstrapped,
            is_bootstrapped,
            hello_at: now,
            report_at: now + WAITING_REPORT_INTERVAL,
            report_joined_at: if is_bootstrapped { now + WAITING_REPORT_INTERVAL } else { Time::NEVER },
        }
    }

    pub(super) fn is_bootstrapped(&self) -> bool {
        self.is_bootstrapped
    }

    pub(super) fn id(&self) -> Option<BootstrapId> {
        self.manifest.as_ref().map(|manifest| manifest.bootstrap_id)
    }

    pub(super) fn has_manifest(&self) -> bool {
        self.manifest.is_some()
    }

    /// Returns an error message if the stored manifest names another incarnation of this node.
    pub(super) fn incarnation_error(&self, config: &RaftConfig) -> Option<String> {
        let manifest = self.manifest.as_ref()?;
        let cell = config.cell;
        let node = config.node;
        (manifest.contains(node) && !manifest.contains_incarnation(node, config.incarnation)).then(|| {
            format!(
                "cell {cell}: the log of node {node} belongs to a different incarnation of its data \
                 directory; restore the matching superblock, or this replica cannot be recovered"
            )
        })
    }
}

impl StoredManifest {
    fn contains(&self, node: NodeId) -> bool {
        self.members.iter().any(|member| member.node == node)
    }

    fn contains_incarnation(&self, node: NodeId, incarnation: lockstep_wire::Incarnation) -> bool {
        mutant!(WipedNodeVotes, { return self.contains(node) });
        self.members.contains(&MemberIncarnation { node, incarnation })
    }
}

pub(super) fn members_hash(members: &[NodeId]) -> u64 {
    hash(members.iter().flat_map(|node| node.0.to_le_bytes()))
}

/// Explains to the operator why `cell` rejects `node`.
pub(crate) fn rejection_message(cell: CellId, node: NodeId, reason: PeerRejection) -> String {
    match reason {
        PeerRejection::IncarnationMismatch => format!(
            "cell {cell}: node {node} is running with a different data directory than the member with \
             that id and may not vote. Run `lockstep health`, and see docs/ops/runbook.md"
        ),
        PeerRejection::MembersMismatch => format!(
            "cell {cell}: node {node} is configured with a different member list; \
             give all initial members the same `cluster.members`"
        ),
        PeerRejection::BootstrapMismatch => format!(
            "cell {cell}: node {node} does not have this cell's bootstrap manifest: its data directory \
             belongs to another cluster or was rolled back; start it with the correct directory"
        ),
        PeerRejection::NotBootstrapped => format!(
            "cell {cell} is not bootstrapped: node {node} was reformatted during bootstrap. No write was \
             acknowledged. If no other cell on these nodes is bootstrapped, \
             empty all members and rerun `lockstep init`"
        ),
        PeerRejection::NotMember => {
            format!(
                "cell {cell}: node {node} is not a member; check its id and member list. To add a new \
                 node, start it with an empty directory and run `lockstep members add`"
            )
        }
        PeerRejection::InitialStateMismatch => format!(
            "cell {cell} is not bootstrapped: node {node} has a different initial state. Either all \
             members or none must be restored, from the same backup and with the same epoch and grace \
             period; see docs/ops/restore.md"
        ),
        PeerRejection::UnsupportedLevel => format!(
            "cell {cell}: node {node} runs a version that does not support the cell's feature level; \
             upgrade it. `lockstep upgrade` shows the levels"
        ),
    }
}

impl Raft {
    /// The id of the cell's bootstrap, once this replica knows that it is complete.
    pub fn bootstrap_id(&self) -> Option<BootstrapId> {
        self.bootstrap.id().filter(|_| self.bootstrap.is_bootstrapped)
    }

    /// The initial member with the lowest id.
    fn coordinator(&self) -> NodeId {
        self.bootstrap.manifest.as_ref().map_or(self.config.members[0], |manifest| manifest.members[0].node)
    }

    fn is_coordinator(&self) -> bool {
        !self.is_waiting_to_join() && self.coordinator() == self.config.node
    }

    pub(super) fn send_hello(&mut self, peer_index: usize, now: Time, fx: &mut Effects) {
        if let Some(incarnation) = self.peers[peer_index].removed {
            // The peer's hello arrived before the link was up. Notify it now.
            return self.notify_removed(peer_index, incarnation, fx);
        }
        let stored = self.bootstrap.manifest.as_ref().filter(|_| self.bootstrap.is_manifest_durable);
        let hello = CellHello {
            incarnation: self.config.incarnation,
            members_hash: match stored {
                Some(_) => members_hash(&self.config.members),
                None => members_hash(&self.config.members) ^ u64::from(self.bootstrap.origin),
            },
            bootstrap_id: stored.map(|manifest| manifest.bootstrap_id),
            is_bootstrapped: self.bootstrap.is_bootstrapped,
            levels: self.config.levels,
        };
        self.peers[peer_index].hello_sent_at = Some(now);
        fx.send(self.peers[peer_index].node, Lane::Control, self.config.cell, &PeerMessage::CellHello(hello));
    }

    pub(super) fn on_hello(&mut self, from: NodeId, hello: &CellHello, now: Time, fx: &mut Effects) {
        let known =
            self.find_peer(from).or_else(|| if self.is_bootstrapped() { self.add_guest(from) } else { None });
        let Some(peer_index) = known else {
            return self.reject(from, PeerRejection::NotMember, fx);
        };
        self.peers[peer_index].levels = Some(hello.levels);
        if self.is_waiting_to_join() && hello.bootstrap_id.is_none() {
            // Neither side has a manifest. Wait for the peer to bootstrap.
            return;
        }
        let previous = self.peers[peer_index].hello;
        if hello.bootstrap_id.is_none() && previous.is_some_and(|previous| previous.bootstrap_id.is_some()) {
            // A reordered hello that predates the manifest.
            return;
        }
        if self.is_removal_committed(from)
            && hello.bootstrap_id.is_some_and(|id| Some(id) == self.bootstrap.id())
        {
            return self.notify_removed(peer_index, hello.incarnation, fx);
        }
        if let Some(reason) = self.check_hello(from, hello) {
            self.peers[peer_index].hello = None;
            self.peers[peer_index].rejection = Some(reason);
            return self.reject(from, reason, fx);
        }
        let predates_bootstrap = hello.bootstrap_id.is_none() && self.is_bootstrapped();
        mutant!(WipedNodeVotes, predates_bootstrap = false);
        if predates_bootstrap {
            return if self.bootstrap.manifest.as_ref().is_some_and(|manifest| manifest.contains(from)) {
                self.on_stale_hello(peer_index, fx)
            } else {
                // A joining node needs the manifest, and accepts it only after a post-bootstrap hello.
                self.peers[peer_index].hello = None;
                self.peers[peer_index].rejection = None;
                self.send_hello(peer_index, now, fx);
                self.send_manifest_to(from, fx);
            };
        }
        // A repeated hello means that the peer missed ours.
        let sent_at = self.peers[peer_index].hello_sent_at;
        let is_repeat = self.peers[peer_index].hello.is_some();
        if is_repeat && sent_at.is_none_or(|sent| now.since(sent) >= self.config.election_min) {
            self.send_hello(peer_index, now, fx);
        }
        self.peers[peer_index].hello = Some(*hello);
        self.peers[peer_index].rejection = None;
        self.bootstrap_on_hello(peer_index, hello, now, fx);
        if !is_repeat {
            self.on_accepted(peer_index, now);
        }
    }

    /// Returns the rejection if the hello conflicts with the local manifest or configuration.
    fn check_hello(&self, from: NodeId, hello: &CellHello) -> Option<PeerRejection> {
        let Some(manifest) = &self.bootstrap.manifest else {
            if hello.bootstrap_id.is_some() {
                return None;
            }
            let is_known = self.config.members.contains(&from);
            return if is_known { self.check_members_hash(hello) } else { Some(PeerRejection::NotMember) };
        };
        if hello.bootstrap_id.is_some_and(|bootstrap_id| bootstrap_id != manifest.bootstrap_id) {
            return Some(PeerRejection::BootstrapMismatch);
        }
        if self.is_removal_committed(from) {
            // A fresh node reuses the id of a former member.
            return Some(PeerRejection::NotMember);
        }
        let is_unsupported = !hello.levels.contains(self.level);
        self.incarnation_conflict(from, hello.incarnation)
            .or(is_unsupported.then_some(PeerRejection::UnsupportedLevel))
    }

    /// Checks that both nodes have the same member list and initial state.
    fn check_members_hash(&self, hello: &CellHello) -> Option<PeerRejection> {
        let difference = hello.members_hash ^ members_hash(&self.config.members);
        if difference >> 32 != 0 {
            return Some(PeerRejection::MembersMismatch);
        }
        (difference != u64::from(self.bootstrap.origin)).then_some(PeerRejection::InitialStateMismatch)
    }

    /// Handles a hello without a manifest after bootstrap: it was delayed, or the peer's directory was rolled
    /// back.
    ///
    /// It is ignored if the peer is already accepted on this link. Otherwise the handshake is retried, and a
    /// peer that keeps sending such hellos is reported.
    fn on_stale_hello(&mut self, peer_index: usize, fx: &mut Effects) {
        let peer = &mut self.peers[peer_index];
        if peer.hello.is_some() {
            return;
        }
        peer.stale_hellos = peer.stale_hellos.saturating_add(1);
        if peer.stale_hellos > STALE_HELLOS_MAX {
            let node = peer.node;
            let reason = rejection_message(self.config.cell, node, PeerRejection::BootstrapMismatch);
            fx.push(Effect::Report(Report::Rejected { peer: node, reason }));
        }
    }

    /// Returns a rejection if `node` is known to have a different incarnation.
    ///
    /// Followers ignore uncommitted learners, whose entries may be truncated. A leader enforces its current
    /// membership, so that it never credits a member with another incarnation's responses.
    pub fn incarnation_conflict(&self, node: NodeId, incarnation: Incarnation) -> Option<PeerRejection> {
        // Until there is a manifest, the membership holds placeholder incarnations.
        let known = self.known_incarnation(node).filter(|_| self.bootstrap.has_manifest());
        mutant!(WipedNodeVotes, known = None);
        if known.is_none_or(|known| known == incarnation) {
            return None;
        }
        let never_bootstrapped = self.is_coordinator() && !self.bootstrap.is_completion_appended;
        Some(if never_bootstrapped {
            PeerRejection::NotBootstrapped
        } else {
            PeerRejection::IncarnationMismatch
        })
    }

    pub(super) fn reject(&mut self, peer: NodeId, reason: PeerRejection, fx: &mut Effects) {
        fx.send(peer, Lane::Control, self.config.cell, &PeerMessage::Rejected { reason });
        let reason = rejection_message(self.config.cell, peer, reason);
        fx.push(Effect::Report(Report::Rejected { peer, reason }));
    }

    pub(super) fn on_rejected(&mut self, from: NodeId, reason: PeerRejection, fx: &mut Effects) {
        let Some(peer_index) = self.find_peer(from) else { return };
        // A joining node retries, because the cell may not be bootstrapped yet.
        self.peers[peer_index].has_rejected_us = !self.is_waiting_to_join();
        let message = rejection_message(self.config.cell, self.config.node, reason);
        let reason = format!("rejected by node {from}: {message}");
        fx.push(Effect::Report(Report::Rejected { peer: from, reason }));
    }

    fn bootstrap_on_hello(&mut self, peer_index: usize, hello: &CellHello, now: Time, fx: &mut Effects) {
        let Some(manifest) = &self.bootstrap.manifest else {
            return self.maybe_create_manifest(now, fx);
        };
        let bootstrap_id = manifest.bootstrap_id;
        match hello.bootstrap_id {
            None => self.send_manifest(peer_index, fx),
            Some(_) if self.bootstrap.is_bootstrapped && !hello.is_bootstrapped => {
                fx.send(
                    self.peers[peer_index].node,
                    Lane::Control,
                    self.config.cell,
                    &PeerMessage::Bootstrapped { bootstrap_id },
                );
            }
            Some(_) if hello.is_bootstrapped && !self.is_coordinator() => {
                self.set_bootstrapped(bootstrap_id, now, fx)
            }
            Some(_) => {
                self.peers[peer_index].has_stored_manifest = true;
                self.maybe_finish_bootstrap(now, fx);
            }
        }
    }

    /// Creates the manifest once the coordinator knows every member's incarnation.
    fn maybe_create_manifest(&mut self, now: Time, fx: &mut Effects) {
        // Peers can only have a manifest here if the coordinator was wiped. They will reject it.
        let has_no_manifest =
            |peer: &super::Peer| peer.hello.is_some_and(|hello| hello.bootstrap_id.is_none());
        if !self.is_coordinator()
            || self.bootstrap.manifest.is_some()
            || !self.initial_peers().all(has_no_manifest)
        {
            return;
        }
        let own = MemberIncarnation { node: self.config.node, incarnation: self.config.incarnation };
        let others = self.initial_peers().filter_map(|peer| {
            peer.hello.map(|hello| MemberIncarnation { node: peer.node, incarnation: hello.incarnation })
        });
        let members = std::iter::once(own).chain(others).collect();
        self.store_manifest(StoredManifest { bootstrap_id: self.config.bootstrap_id, members }, now, fx);
    }

    fn store_manifest(&mut self, manifest: StoredManifest, now: Time, fx: &mut Effects) {
        assert!(self.bootstrap.manifest.is_none(), "the manifest is stored only once");
        let append = self.durability.append(now);
        let head = RecordHead { kind: RecordKind::Manifest, term: Term(0), index: LogIndex(0) };
        let body = Manifest { bootstrap_id: manifest.bootstrap_id, members: Rows::Slice(&manifest.members) };
        fx.append(append, head, |out| body.put(out));
        self.durability.defer(append, Deferred::Manifest);
        self.memberships.set_initial(Membership::from_manifest(&manifest.members));
        self.bootstrap.manifest = Some(manifest);
        self.on_members_changed(now);
    }

    /// The other initial members.
    fn initial_peers(&self) -> impl Iterator<Item = &super::Peer> {
        let manifest = self.bootstrap.manifest.as_ref();
        self.peers.iter().filter(move |peer| match manifest {
            Some(manifest) => manifest.contains(peer.node),
            None => self.config.members.contains(&peer.node),
        })
    }

    /// Whether this node is joining and has no manifest yet.
    fn is_waiting_to_join(&self) -> bool {
        self.config.is_joining && self.bootstrap.manifest.is_none()
    }

    /// Whether this node is joining and is not in the membership yet.
    fn is_waiting_to_be_added(&self) -> bool {
        let list = self.memberships.current();
        let node = self.config.node;
        self.config.is_joining && !self.is_removed && list.get(node).is_none() && !list.has_removed(node)
    }

    /// Sends the manifest to initial members only. A joining node would take it as proof that bootstrap is
    /// complete.
    fn send_manifest(&mut self, peer_index: usize, fx: &mut Effects) {
        let node = self.peers[peer_index].node;
        let is_initial_member =
            self.bootstrap.manifest.as_ref().is_some_and(|manifest| manifest.contains(node));
        mutant!(ManifestBeforeBootstrap, is_initial_member = true);
        if is_initial_member
            && self.is_coordinator()
            && self.bootstrap.is_manifest_durable
            && self.peers[peer_index].hello.is_some()
        {
            self.send_manifest_to(node, fx);
        }
    }

    fn send_manifest_to(&self, to: NodeId, fx: &mut Effects) {
        let manifest = self.bootstrap.manifest.as_ref().expect("the manifest exists");
        let message =
            Manifest { bootstrap_id: manifest.bootstrap_id, members: Rows::Slice(&manifest.members) };
        fx.send(to, Lane::Control, self.config.cell, &PeerMessage::Manifest(message));
    }

    pub(super) fn on_manifest(&mut self, from: NodeId, manifest: &Manifest<'_>, now: Time, fx: &mut Effects) {
        let Some(peer_index) = self.find_peer(from) else { return };
        let Some(hello) = self.peers[peer_index].hello else { return };
        if self.is_waiting_to_join() {
            let offered = StoredManifest::from_wire(manifest);
            let node = self.config.node;
            let incarnation = self.config.incarnation;
            if !offered.contains(node) {
                self.store_manifest(offered, now, fx);
            } else if !offered.contains_incarnation(node, incarnation) {
                // This node was an initial member and has since been wiped.
                self.reject(from, PeerRejection::IncarnationMismatch, fx);
            }
            // An initial member that was told to join must not bootstrap.
            return;
        }
        if from != self.coordinator() {
            return;
        }
        if let Some(known) = &self.bootstrap.manifest {
            if known.bootstrap_id != manifest.bootstrap_id {
                self.reject(from, PeerRejection::BootstrapMismatch, fx);
            } else if self.bootstrap.is_manifest_durable {
                self.send_manifest_stored(fx);
            }
            return;
        }
        let offered = StoredManifest::from_wire(manifest);
        let members_match =
            offered.members.iter().map(|member| member.node).eq(self.config.members.iter().copied());
        if !members_match {
            self.reject(from, PeerRejection::MembersMismatch, fx);
        } else if !offered.contains_incarnation(self.config.node, self.config.incarnation)
            || !offered.contains_incarnation(from, hello.incarnation)
        {
            self.reject(from, PeerRejection::IncarnationMismatch, fx);
        } else {
            self.store_manifest(offered, now, fx);
        }
    }

    pub(super) fn on_manifest_durable(&mut self, now: Time, fx: &mut Effects) {
        self.bootstrap.is_manifest_durable = true;
        if self.bootstrap.manifest.as_ref().is_some_and(|manifest| !manifest.contains(self.config.node)) {
            return self.join(now, fx);
        }
        if !self.is_coordinator() {
            return self.send_manifest_stored(fx);
        }
        for peer_index in 0..self.peers.len() {
            self.send_manifest(peer_index, fx);
        }
        self.maybe_finish_bootstrap(now, fx);
    }

    fn send_manifest_stored(&mut self, fx: &mut Effects) {
        let bootstrap_id = self.bootstrap.manifest.as_ref().expect("the manifest is stored").bootstrap_id;
        let message = PeerMessage::ManifestStored { bootstrap_id };
        fx.send(self.coordinator(), Lane::Control, self.config.cell, &message);
    }

    pub(super) fn on_manifest_stored(
        &mut self,
        from: NodeId,
        bootstrap_id: BootstrapId,
        now: Time,
        fx: &mut Effects,
    ) {
        let Some(peer_index) = self.find_peer(from) else { return };
        let is_ours =
            self.bootstrap.manifest.as_ref().is_some_and(|manifest| manifest.bootstrap_id == bootstrap_id);
        if !is_ours || self.peers[peer_index].hello.is_none() {
            return;
        }
        self.peers[peer_index].has_stored_manifest = true;
        if self.bootstrap.is_bootstrapped {
            fx.send(from, Lane::Control, self.config.cell, &PeerMessage::Bootstrapped { bootstrap_id });
        } else {
            self.maybe_finish_bootstrap(now, fx);
        }
    }

    /// On the coordinator, records completion once all initial members have stored the manifest.
    fn maybe_finish_bootstrap(&mut self, now: Time, fx: &mut Effects) {
        if self.bootstrap.is_completion_appended
            || !self.is_coordinator()
            || !self.bootstrap.is_manifest_durable
        {
            return;
        }
        if self.initial_peers().all(|peer| peer.has_stored_manifest) {
            let append = self.append_bootstrapped(now, fx);
            self.durability.defer(append, Deferred::Bootstrapped);
        }
    }

    /// Completes the handshake of a joining node once its manifest is durable.
    fn join(&mut self, now: Time, fx: &mut Effects) {
        let bootstrap_id = self.bootstrap.manifest.as_ref().expect("the manifest is durable").bootstrap_id;
        self.set_bootstrapped(bootstrap_id, now, fx);
        for peer_index in
            (0..self.peers.len()).filter(|peer_index| self.peers[*peer_index].is_linked).collect::<Vec<_>>()
        {
            self.send_hello(peer_index, now, fx);
        }
    }

    fn append_bootstrapped(&mut self, now: Time, fx: &mut Effects) -> crate::AppendId {
        self.bootstrap.is_completion_appended = true;
        let append = self.durability.append(now);
        let head = RecordHead { kind: RecordKind::Bootstrapped, term: Term(0), index: LogIndex(0) };
        fx.append(append, head, |_| {});
        append
    }

    pub(super) fn on_bootstrapped_durable(&mut self, now: Time, fx: &mut Effects) {
        let bootstrap_id =
            self.bootstrap.manifest.as_ref().expect("a bootstrapped cell has a manifest").bootstrap_id;
        if self.bootstrap.is_bootstrapped {
            return;
        }
        self.bootstrap.is_bootstrapped = true;
        self.events.push_back(RaftEvent::Bootstrapped);
        for peer in self.peers.iter().filter(|peer| peer.is_linked && peer.hello.is_some()) {
            fx.send(peer.node, Lane::Control, self.config.cell, &PeerMessage::Bootstrapped { bootstrap_id });
        }
        // All links are up, so start the first election immediately.
        self.start_pre_vote(now, fx);
    }

    pub(super) fn on_bootstrapped(
        &mut self,
        from: NodeId,
        bootstrap_id: BootstrapId,
        now: Time,
        fx: &mut Effects,
    ) {
        if self.find_peer(from).is_some_and(|peer_index| self.peers[peer_index].hello.is_some()) {
            self.set_bootstrapped(bootstrap_id, now, fx);
        }
    }

    /// Accepts a peer's report that bootstrap is complete. The coordinator trusts only its own disk.
    fn set_bootstrapped(&mut self, bootstrap_id: BootstrapId, now: Time, fx: &mut Effects) {
        let is_ours =
            self.bootstrap.manifest.as_ref().is_some_and(|manifest| manifest.bootstrap_id == bootstrap_id);
        if !is_ours
            || !self.bootstrap.is_manifest_durable
            || self.bootstrap.is_bootstrapped
            || self.is_coordinator()
        {
            return;
        }
        if !self.bootstrap.is_completion_appended {
            self.append_bootstrapped(now, fx);
        }
        self.bootstrap.is_bootstrapped = true;
        self.bootstrap.report_joined_at = now;
        self.events.push_back(RaftEvent::Bootstrapped);
        self.arm_election(now);
    }

    /// Retries hellos and reports what this node is waiting for.
    pub(super) fn tick_bootstrap(&mut self, now: Time, fx: &mut Effects) {
        self.maybe_create_manifest(now, fx);
        self.maybe_finish_bootstrap(now, fx);
        if now >= self.bootstrap.hello_at {
            self.bootstrap.hello_at = now + self.config.election_min;
            for peer_index in 0..self.peers.len() {
                let sent_at = self.peers[peer_index].hello_sent_at;
                let waited = sent_at.is_none_or(|sent| now.since(sent) >= self.config.election_min);
                if self.needs_hello(peer_index) && waited {
                    self.send_hello(peer_index, now, fx);
                }
            }
        }
        if self.is_waiting_for_others() && now >= self.bootstrap.report_at {
            self.bootstrap.report_at = now + WAITING_REPORT_INTERVAL;
            if self.bootstrap.is_bootstrapped {
                self.report_missing_snapshot(fx)
            } else {
                self.report_not_bootstrapped(fx)
            }
        }
        if now >= self.bootstrap.report_joined_at {
            self.bootstrap.report_joined_at = Time::NEVER;
            if self.is_waiting_to_be_added() {
                self.events.push_back(RaftEvent::WaitingToBeAdded);
            }
        }
    }

    /// Whether this node is waiting for bootstrap, or for a leader to replace its lost state.
    fn is_waiting_for_others(&self) -> bool {
        !self.bootstrap.is_bootstrapped || (self.lacks_state() && self.leader.is_none() && !self.is_removed)
    }

    fn needs_hello(&self, peer_index: usize) -> bool {
        let peer = &self.peers[peer_index];
        let is_incomplete = peer.hello.is_none() || !self.bootstrap.is_bootstrapped;
        // A hello with an old range may have been a delayed one from before the peer's upgrade.
        let may_retry = peer.rejection.is_none_or(|reason| reason == PeerRejection::UnsupportedLevel);
        peer.is_linked && may_retry && peer.removed.is_none() && !peer.has_rejected_us && is_incomplete
    }

    fn report_not_bootstrapped(&mut self, fx: &mut Effects) {
        let coordinator = self.coordinator();
        if self.is_waiting_to_join() {
            return self.report_joining(coordinator, fx);
        }
        let is_missing = |peer: &&super::Peer| match &self.bootstrap.manifest {
            Some(_) if self.is_coordinator() => !peer.has_stored_manifest,
            _ => peer.hello.is_none(),
        };
        let mut missing: Vec<NodeId> =
            self.initial_peers().filter(is_missing).map(|peer| peer.node).collect();
        if missing.is_empty() && !self.is_coordinator() {
            // All members are connected, but the coordinator has not announced completion.
            missing.push(coordinator);
        }
        if let Some((peer, reason)) = self.initial_peers().find_map(|peer| Some((peer.node, peer.rejection?)))
        {
            let reason = rejection_message(self.config.cell, peer, reason);
            return fx.push(Effect::Report(Report::Rejected { peer, reason }));
        }
        let Some(first) = missing.first() else { return };
        let contains_incarnation: Vec<String> = missing.iter().map(NodeId::to_string).collect();
        let reason = format!(
            "cell {} is not bootstrapped on this node: waiting for node {} to connect and store the \
             manifest. If it is running, check its log; it may be rejecting this node for having a \
             different data directory",
            self.config.cell,
            contains_incarnation.join(", ")
        );
        fx.push(Effect::Report(Report::Rejected { peer: *first, reason }));
    }

    fn report_joining(&self, first: NodeId, fx: &mut Effects) {
        let reason = format!(
            "cell {}: this node is joining, but has not reached a bootstrapped member; \
             check that the members are running, and that it can reach their peer ports",
            self.config.cell
        );
        fx.push(Effect::Report(Report::Rejected { peer: first, reason }));
    }

    pub(super) fn bootstrap_deadline(&self) -> Time {
        let hello = (0..self.peers.len()).any(|peer_index| self.needs_hello(peer_index));
        let hello_at =
            if hello || self.bootstrap.manifest.is_none() { self.bootstrap.hello_at } else { Time::NEVER };
        let report_at = if self.is_waiting_for_others() { self.bootstrap.report_at } else { Time::NEVER };
        let joined_at = if self.config.is_joining { self.bootstrap.report_joined_at } else { Time::NEVER };
        hello_at.min(report_at).min(joined_at)
    }
}
