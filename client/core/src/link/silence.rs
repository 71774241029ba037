//! Measures how long a link has waited for input, and decides when to ping and when to doubt the member.
//!
//! A ping has two parts. The member answers a Hello, and the leader answers a repeated `OpenStream`. Neither
//! needs a disk or a quorum, so a cell that is only slow loses no client.

use super::pacing::Pacing;
use crate::time::Time;

/// The parts of a ping that must be sent. A part is not repeated while it awaits its reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ping {
    pub(super) to_member: bool,
    pub(super) to_leader: bool,
}

/// Why a link looks for another connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    MemberSilent,
    LeaderSilent,
    /// Only a leader of a later term is better.
    LeaderCutOff,
    /// The reserve has begun. Only a renewal ends this doubt, because a path can answer pings and still be
    /// too slow.
    RenewalLate,
}

#[derive(Debug)]
pub(super) struct Silence {
    /// Since when input is due. The replies to pings do not count.
    pub(super) since: Time,
    pub(super) next_ping: Time,
    /// When the unanswered parts of a ping were sent.
    member_pinged_at: Option<Time>,
    leader_pinged_at: Option<Time>,
    /// The leader has replied that it may have been deposed.
    is_leader_cut_off: bool,
    /// A ping has had no reply within the silence timeout.
    pub(super) is_overdue: bool,
}

impl Silence {
    pub(super) fn new(since: Time, pacing: &Pacing, now: Time) -> Silence {
        Silence {
            since,
            next_ping: pacing.ping_time(since, now),
            member_pinged_at: None,
            leader_pinged_at: None,
            is_leader_cut_off: false,
            is_overdue: false,
        }
    }

    pub(super) fn ping(&mut self, has_stream: bool, pacing: &Pacing, now: Time) -> Ping {
        self.next_ping = pacing.ping_time(self.since, now);
        let to_member = self.member_pinged_at.is_none();
        let to_leader = has_stream && self.leader_pinged_at.is_none();
        self.member_pinged_at.get_or_insert(now);
        if has_stream {
            self.leader_pinged_at.get_or_insert(now);
        }
        Ping { to_member, to_leader }
    }

    pub(super) fn on_member_reply(&mut self) {
        self.member_pinged_at = None;
        self.is_overdue &= self.leader_pinged_at.is_some();
    }

    /// The reply has passed through the member, so it answers both parts.
    pub(super) fn on_leader_reply(&mut self, is_cut_off: bool) {
        self.leader_pinged_at = None;
        self.is_leader_cut_off = is_cut_off;
        self.on_member_reply();
    }

    /// Whether the latest ping has shown that the path works.
    pub(super) fn is_path_confirmed(&self) -> bool {
        self.member_pinged_at.is_none() && self.leader_pinged_at.is_none() && !self.is_leader_cut_off
    }

    /// Whether the path is in doubt even if the member answers.
    pub(super) fn has_failed(&self) -> bool {
        self.is_overdue || self.is_leader_cut_off
    }

    /// Whether the member has had its time to answer a ping, and has not.
    pub(super) fn has_member_failed(&self, pacing: &Pacing, now: Time) -> bool {
        self.member_pinged_at.is_some_and(|at| pacing.doubt_time(at) <= now)
    }

    pub(super) fn doubt(&self) -> Doubt {
        if self.is_leader_cut_off && !self.is_overdue {
            Doubt::LeaderCutOff
        } else if self.member_pinged_at.is_some() {
            Doubt::MemberSilent
        } else {
            Doubt::LeaderSilent
        }
    }

    /// When the oldest unanswered ping becomes overdue.
    pub(super) fn overdue_time(&self, pacing: &Pacing) -> Option<Time> {
        self.member_pinged_at.into_iter().chain(self.leader_pinged_at).min().map(|at| pacing.overdue_time(at))
    }

    /// From when the link should look for another connection. Without `has_other_members`, only a new path
    /// can help.
    pub(super) fn doubt_time(&self, has_other_members: bool, pacing: &Pacing) -> Option<Time> {
        let pinged_at = if self.is_leader_cut_off { Some(self.since) } else { self.member_pinged_at };
        let early = pinged_at.filter(|_| has_other_members).map(|at| pacing.doubt_time(at));
        early.into_iter().chain(self.overdue_time(pacing)).min()
    }
}
