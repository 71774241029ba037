//! The invariants of one node's state. The simulator's oracles check the properties that span several nodes.

use super::{Raft, Role};

impl Raft {
    /// Stops the node if its state is impossible, before it sends or stores this iteration's output.
    pub(super) fn assert_invariants(&self) {
        // A mutant must be found by its effects, or it would say nothing about the oracles.
        if !lockstep_wire::mutant::ENABLED
            && let Err(invariant) = self.check_invariants()
        {
            panic!(
                "cell {}: Raft's state violates the invariant \"{invariant}\", so this node stops. Report this \
                 bug with the node's log. A restart rebuilds the state from the data directory",
                self.config.cell
            );
        }
    }

    /// Checks the invariants that hold between any two inputs. The simulator and Raft's tests call this after
    /// each step, and a server once per iteration.
    ///
    /// # Errors
    ///
    /// Returns the first invariant that does not hold.
    pub fn check_invariants(&self) -> Result<(), &'static str> {
        let node = self.config.node;
        let last = self.log.last_index();
        require(self.applied <= self.committed, "only committed entries are applied")?;
        require(self.committed <= last, "the commit index is within the log")?;
        require(self.durability.durable_index() <= last, "the durable index is within the log")?;
        require(self.verified <= last, "the verified index is within the log")?;
        require(self.log.last_term() <= self.term, "no entry is from a future term")?;
        if !self.lacks_state() {
            require(self.log.cache_first() <= self.applied.next(), "unapplied entries are in memory")?;
        }
        if let Some(snapshot) = self.snapshots.newest() {
            require(snapshot.index <= self.applied, "a snapshot contains only applied entries")?;
        }
        require(self.peers.is_sorted_by(|a, b| a.node < b.node), "peers are sorted and unique")?;
        require(self.find_peer(node).is_none(), "a node is not its own peer")?;
        require(self.is_leader() == (self.leader == Some(node)), "only a leader names itself as the leader")?;

        if !matches!(self.role, Role::Follower) {
            require(self.is_bootstrapped(), "no node campaigns before the bootstrap")?;
            require(!self.is_removed, "a removed replica is a follower")?;
            require(self.quarantine.is_none(), "a quarantined replica is a follower")?;
            require(!self.lacks_state(), "a replica without state is a follower")?;
        }
        match &self.role {
            Role::Follower => {}
            Role::PreCandidate => require(self.leader.is_none(), "a pre-candidate follows no leader")?,
            Role::Candidate { .. } => {
                require(self.leader.is_none(), "a candidate follows no leader")?;
                require(self.vote == Some(node), "a candidate has voted for itself")?;
            }
            Role::Leader(leadership) => {
                require(self.vote == Some(node), "a leader has voted for itself")?;
                require(self.is_voter(node), "a leader is a voter")?;
                require(self.log.last_term() == self.term, "a leader's log ends in its own term")?;
                let is_noop_applied = self.applied >= leadership.noop_index;
                require(
                    leadership.is_serving == is_noop_applied,
                    "a leader serves once its no-op is applied",
                )?;
                let rounds = &leadership.rounds;
                require(rounds.confirmed() <= rounds.started(), "only a started round is confirmed")?;
                for peer in &self.peers {
                    require(peer.progress.matched <= last, "a match index is within the leader's log")?;
                }
            }
        }
        Ok(())
    }
}

fn require(holds: bool, invariant: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(invariant) }
}
