//! Leader election (Raft, sections 5.2 and 5.4.1), with check-quorum and pre-vote (dissertation, sections 6.2
//! and 9.6).
//!
//! A node votes once per term, only for a log at least as up to date as its own, and persists the vote before
//! sending it. A node in contact with its leader rejects other candidates, except during a leadership
//! transfer.

use lockstep_wire::mutant;
use lockstep_wire::peer::{PeerMessage, VoteKind};
use lockstep_wire::{LogIndex, NodeId, Term};

use super::durability::Deferred;
use super::role::Leadership;
use super::{Raft, RaftEvent, Role};
use crate::{Effect, Effects, Halt, Lane, Span, Time};

/// Delay between the campaigns of members that detect the same failure. Covers several round trips and a disk
/// write.
const STAGGER: Span = Span::from_ms(4);
/// Delay before the first campaign, so that the other members detect the failure too.
const STAGGER_FIRST: Span = Span::from_ms(1);

#[derive(Clone, Copy, Debug)]
pub(super) struct VoteRequest {
    pub(super) vote_kind: VoteKind,
    pub(super) term: Term,
    /// Term and index of the candidate's last entry, compared lexicographically.
    pub(super) last: (Term, LogIndex),
}

/// Maximum term increase per message, far above any real number of elections.
const TERM_JUMP_MAX: u64 = 1 << 32;

impl Raft {
    /// Resets the election timer. The followers of a leader time out in rank order, from the minimum timeout.
    /// Later rounds are random.
    pub(super) fn arm_election(&mut self, now: Time) {
        if !self.is_bootstrapped() || self.stop.is_some() || self.is_removed {
            self.election_timer.disarm();
        } else if matches!(self.role, Role::Follower) && self.leader.is_some() {
            self.election_timer.arm_at(now + self.config.election_min + self.stagger());
        } else {
            self.election_timer.arm_randomly(now);
        }
    }

    /// This node's campaign delay, based on its rank among the voters other than the leader.
    fn stagger(&self) -> Span {
        let rank = self.rank(self.config.node);
        let is_behind_leader = self.leader.is_some_and(|leader| self.rank(leader) < rank);
        let voters_ahead = rank - usize::from(is_behind_leader);
        Span(STAGGER_FIRST.0 + voters_ahead as u64 * STAGGER.0)
    }

    /// Shortens the first election timeout after startup once a majority is reachable. An existing leader
    /// still has time to send a heartbeat.
    pub(super) fn expedite_first_election(&mut self, now: Time) {
        let is_reachable_voter =
            |peer_index: &usize| self.peers[*peer_index].is_voter && self.is_active(*peer_index);
        let reachable = (0..self.peers.len()).filter(is_reachable_voter).count();
        if self.election_timer.is_fresh() && self.stop.is_none() && reachable + 1 >= self.majority() {
            let delay = Span(2 * self.config.heartbeat.0 + self.stagger().0);
            self.election_timer.expedite(now + delay);
        }
    }

    /// Campaigns early on "connection refused", which means that the leader's process is down.
    pub(super) fn on_leader_link_broken(&mut self, is_refused: bool, now: Time) {
        self.election_timer.on_leader_link_broken();
        if is_refused && self.stop.is_none() {
            self.election_timer.expedite(now + self.stagger());
            self.election_timer.on_leader_failed(now);
        }
    }

    /// Leader stickiness: whether to reject `candidate` in favour of the current leader.
    fn has_live_leader(&self, candidate: NodeId, now: Time) -> bool {
        match self.leader {
            Some(leader) if leader == self.config.node => true,
            Some(leader) if leader == candidate => false,
            Some(_) => self.election_timer.is_leader_live(now),
            None => false,
        }
    }

    fn is_disk_hung(&self, now: Time) -> bool {
        self.durability.is_hung(now, self.config.election_max)
    }

    pub(super) fn start_pre_vote(&mut self, now: Time, fx: &mut Effects) {
        let lacks_state = self.lacks_state();
        mutant!(CampaignWithoutState, lacks_state = false);
        let is_ineligible = !self.is_bootstrapped() || self.stop.is_some() || !self.may_campaign();
        if is_ineligible || self.is_disk_hung(now) || lacks_state {
            return self.arm_election(now);
        }
        if self.leader.take().is_some() {
            self.election_timer.on_leader_failed(now);
        }
        self.arm_election(now);
        let retry_delay = Span(STAGGER.0 * self.membership().voters().count() as u64);
        self.election_timer.on_pre_vote(retry_delay, now);
        self.abandon_campaign(now);
        self.role = Role::PreCandidate;
        self.clear_votes();
        self.send_vote_requests(VoteKind::PreVote, Term(self.term.0 + 1), fx);
        self.count_votes(now, fx);
    }

    /// Starts a new term and votes for itself. Vote requests are sent once that is durable.
    fn campaign(&mut self, vote_kind: VoteKind, now: Time, fx: &mut Effects) {
        self.leader = None;
        self.arm_election(now);
        self.role = Role::Candidate { is_transfer: vote_kind == VoteKind::Transfer };
        self.clear_votes();
        self.set_term(Term(self.term.0 + 1), Some(self.config.node), now, fx);
        self.durability.defer(self.durability.hard_state(), Deferred::Campaign { term: self.term });
    }

    pub(super) fn request_votes(&mut self, term: Term, now: Time, fx: &mut Effects) {
        let Role::Candidate { is_transfer } = self.role else { return };
        if self.term != term {
            return;
        }
        let vote_kind = if is_transfer { VoteKind::Transfer } else { VoteKind::Vote };
        self.send_vote_requests(vote_kind, term, fx);
        self.count_votes(now, fx);
    }

    fn send_vote_requests(&mut self, vote_kind: VoteKind, term: Term, fx: &mut Effects) {
        let last_index = self.log.last_index();
        let last_term = self.log.last_term();
        let message = PeerMessage::Vote { vote_kind, term, last_index, last_term };
        let is_reachable_voter =
            |peer_index: &usize| self.peers[*peer_index].is_voter && self.is_active(*peer_index);
        for peer_index in (0..self.peers.len()).filter(is_reachable_voter) {
            fx.send(self.peers[peer_index].node, Lane::Control, self.config.cell, &message);
        }
    }

    fn clear_votes(&mut self) {
        self.peers.iter_mut().for_each(|peer| peer.has_voted = false);
    }

    fn count_votes(&mut self, now: Time, fx: &mut Effects) {
        if self.voters().filter(|peer| peer.has_voted).count() + 1 < self.majority() {
            return;
        }
        match self.role {
            Role::PreCandidate => self.campaign(VoteKind::Vote, now, fx),
            // The node's own vote was durable before it requested any others.
            Role::Candidate { is_transfer } => self.become_leader(is_transfer, now, fx),
            Role::Follower | Role::Leader(_) => {}
        }
    }

    fn become_leader(&mut self, is_transfer: bool, now: Time, fx: &mut Effects) {
        let noop_index = self.log.last_index().next();
        self.role = Role::Leader(Leadership::new(&self.config, noop_index, now));
        self.leader = Some(self.config.node);
        self.is_ack_due = false;
        self.events.push_back(RaftEvent::Elected { term: self.term, is_transfer });
        if self.is_membership_changing() {
            // A leader also enforces the incarnations of an uncommitted membership.
            self.on_members_changed(now);
        }
        self.start_leading(now, fx);
    }

    /// Becomes a follower in the current term.
    pub(super) fn step_down(&mut self, reason: &'static str, now: Time) {
        if self.is_leader() {
            let is_planned = self.stop.is_some() || self.has_sent_timeout_now();
            self.events.push_back(RaftEvent::SteppedDown { term: self.term, reason, is_planned });
            if !is_planned {
                self.on_failure_to_lead(now);
            }
            self.leader = None;
            self.forget_incarnation_mismatches();
        }
        self.become_follower(now);
    }

    /// Records a failure if this node was campaigning to complete a transfer.
    fn abandon_campaign(&mut self, now: Time) {
        if matches!(self.role, Role::Candidate { is_transfer: true }) {
            self.on_failure_to_lead(now);
        }
    }

    fn become_follower(&mut self, now: Time) {
        self.abandon_campaign(now);
        self.role = Role::Follower;
        self.clear_votes();
        self.arm_election(now);
    }

    /// Returns whether `term` is within [`TERM_JUMP_MAX`]. If not, advances by that limit, and the caller
    /// must drop the message. Otherwise one bad message could exhaust the term space and prevent all future
    /// elections.
    pub(super) fn check_term_jump(&mut self, term: Term, now: Time, fx: &mut Effects) -> bool {
        let term_max = Term(self.term.0.saturating_add(TERM_JUMP_MAX));
        if term > term_max {
            self.on_newer_term(term_max, now, fx);
        }
        term <= term_max
    }

    /// Steps down and adopts `term` if it is higher.
    pub(super) fn on_newer_term(&mut self, term: Term, now: Time, fx: &mut Effects) {
        if term > self.term {
            self.leader = None;
            self.step_down("another member has a higher term", now);
            self.set_term(term, None, now, fx);
        }
    }

    /// Sets the term and vote, appending the hard state before anything depends on it.
    fn set_term(&mut self, term: Term, vote: Option<NodeId>, now: Time, fx: &mut Effects) {
        assert!(term > self.term || self.vote.is_none(), "already voted in this term");
        if term > self.term {
            self.verified = LogIndex(0);
            self.is_ack_due = false;
        }
        self.term = term;
        self.vote = vote;
        self.append_hard_state(now, fx);
    }

    /// Records contact with the leader of `term`, which must not be stale. Halts and returns `false` if the
    /// term already has another leader. A quarantined replica follows no leader, and also returns `false`.
    pub(super) fn on_leader_contact(
        &mut self,
        from: NodeId,
        term: Term,
        now: Time,
        fx: &mut Effects,
    ) -> bool {
        if self.quarantine.is_some() {
            return false;
        }
        self.on_newer_term(term, now, fx);
        let is_other = self.leader.is_some_and(|leader| leader != from);
        if is_other || self.is_leader() {
            let cell = self.config.cell;
            let node = self.config.node;
            let reason = format!(
                "cell {cell}: node {node} has seen two leaders in term {term}, including node {from}"
            );
            fx.push(Effect::Halt(Halt { reason }));
            return false;
        }
        if self.leader.is_none() {
            self.become_follower(now);
            self.leader = Some(from);
            self.events.push_back(RaftEvent::LeaderChanged { leader: from });
        }
        self.heartbeat_gap.on_message(term, now);
        self.election_timer.on_leader_contact(now);
        self.arm_election(now);
        true
    }

    pub(super) fn on_vote(&mut self, from: NodeId, request: VoteRequest, now: Time, fx: &mut Effects) {
        let is_log_up_to_date = request.last >= (self.log.last_term(), self.log.last_index());
        let has_live_leader = request.vote_kind != VoteKind::Transfer && self.has_live_leader(from, now);
        if request.vote_kind == VoteKind::PreVote {
            let is_newer = request.term > self.term;
            let is_granted = is_newer && is_log_up_to_date && !has_live_leader && !self.is_disk_hung(now);
            if is_granted {
                // Let the candidate go first, so that slow disks do not cause split votes.
                self.election_timer.postpone(now + self.config.heartbeat);
                // Of two simultaneous pre-candidates, the later in rank order withdraws, or they would split
                // the vote.
                if matches!(self.role, Role::PreCandidate) && self.rank(from) < self.rank(self.config.node) {
                    self.role = Role::Follower;
                    self.clear_votes();
                }
            }
            let term = if is_granted { request.term } else { self.term };
            return self.send_vote_reply(from, request.vote_kind, term, is_granted, fx);
        }
        if request.term < self.term || has_live_leader {
            return self.send_vote_reply(from, request.vote_kind, self.term, false, fx);
        }
        let is_granted = if request.term > self.term {
            self.leader = None;
            self.step_down("another member is campaigning in a higher term", now);
            self.set_term(request.term, is_log_up_to_date.then_some(from), now, fx);
            is_log_up_to_date
        } else if self.vote == Some(from) {
            is_log_up_to_date
        } else if self.vote.is_none() && self.leader.is_none() && is_log_up_to_date {
            self.become_follower(now);
            self.set_term(request.term, Some(from), now, fx);
            true
        } else {
            false
        };
        if !is_granted {
            return self.send_vote_reply(from, request.vote_kind, self.term, false, fx);
        }
        self.arm_election(now);
        let reply = Deferred::VoteReply { to: from, vote_kind: request.vote_kind, term: self.term };
        mutant!(VoteBeforeDurable, { return self.grant_vote(from, request.vote_kind, self.term, fx) });
        if self.durability.is_hard_state_durable() {
            self.grant_vote(from, request.vote_kind, self.term, fx);
        } else {
            self.durability.defer(self.durability.hard_state(), reply);
        }
    }

    /// Sends a durable vote, unless the term has changed since.
    pub(super) fn grant_vote(&mut self, to: NodeId, vote_kind: VoteKind, term: Term, fx: &mut Effects) {
        if self.term == term && self.vote == Some(to) && self.quarantine.is_none() {
            self.send_vote_reply(to, vote_kind, term, true, fx);
        }
    }

    fn send_vote_reply(
        &self,
        to: NodeId,
        vote_kind: VoteKind,
        term: Term,
        is_granted: bool,
        fx: &mut Effects,
    ) {
        let message = PeerMessage::VoteReply { vote_kind, term, is_granted };
        fx.send(to, Lane::Control, self.config.cell, &message);
    }

    pub(super) fn on_vote_reply(
        &mut self,
        from: NodeId,
        vote_kind: VoteKind,
        term: Term,
        is_granted: bool,
        now: Time,
        fx: &mut Effects,
    ) {
        if !is_granted {
            return self.on_newer_term(term, now, fx);
        }
        let is_current = match vote_kind {
            VoteKind::PreVote => matches!(self.role, Role::PreCandidate) && term.0 == self.term.0 + 1,
            VoteKind::Vote | VoteKind::Transfer => {
                matches!(self.role, Role::Candidate { .. }) && term == self.term
            }
        };
        if let (true, Some(peer_index)) = (is_current, self.find_peer(from)) {
            self.peers[peer_index].has_voted = true;
            self.count_votes(now, fx);
        }
    }

    /// Campaigns immediately, without pre-vote, to complete a leadership transfer.
    pub(super) fn on_timeout_now(&mut self, from: NodeId, term: Term, now: Time, fx: &mut Effects) {
        let is_from_leader =
            term == self.term && self.leader == Some(from) && matches!(self.role, Role::Follower);
        let is_eligible = self.stop.is_none() && self.may_campaign() && !self.lacks_state();
        if is_from_leader && is_eligible && !self.is_disk_hung(now) {
            self.campaign(VoteKind::Transfer, now, fx);
        }
    }

    /// Steps down if the leader has lost quorum, reaches it too slowly, or its disk is hung.
    pub(super) fn step_down_if_unhealthy(&mut self, now: Time, fx: &mut Effects) {
        let Role::Leader(leadership) = &self.role else { return };
        if !self.has_quorum_contact(now) {
            self.step_down("no contact with a majority for an election timeout", now);
        } else if leadership.rounds.pending_for(now) > self.config.election_max {
            // Behind a deep queue, responses keep arriving, but too late for keep-alives.
            self.step_down_with_successor(
                "a round trip to a majority took longer than an election timeout",
                now,
                fx,
            );
        } else if self.majority() > 1 && self.is_disk_hung(now) {
            self.step_down_with_successor(
                "its disk has not completed a write for an election timeout",
                now,
                fx,
            );
        }
    }
}
