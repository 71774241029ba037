//! Finds the next leader when the current member goes silent (`docs/design/client.md`).
//!
//! A link that awaits input and receives none sends a Hello to another member, on a second connection. It gives
//! up its own connection only for a leader of a later term, so a slow leader loses no client. A link that is still
//! connecting also gives up a node that has turned out to be no member.

use lockstep_wire::frame::{Assembler, Frame};
use lockstep_wire::hello::HelloReply;
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::request::kind;
use lockstep_wire::rng::Rng;
use lockstep_wire::{ClusterId, NodeId, Status, mutant};

use super::known_cell::Succession;
use super::{Link, Target};
use crate::core::outcome::{Action, ConnectionId};
use crate::core::time::Time;

/// Assumed until a member reports its minimum election timeout. Also the connection attempt delay of RFC 8305.
const ELECTION_MS_ASSUMED: u64 = 250;
/// The least interval between the starts of two probes begins at half an election timeout, and grows by this factor.
const PAUSE_FACTOR: u64 = 4;
const PAUSE_MS_MAX: u64 = 5_000;
/// A probe that is this late is skipped. The client itself is then paused or overloaded, so input may be waiting
/// unread, and a connection would add to the load.
const LATENESS_MS_MAX: u64 = 50;

/// When to probe, and the probe in flight.
#[derive(Debug)]
pub(super) struct Probes {
    /// The cell's minimum election timeout.
    election_ms: u64,
    /// The silence after which a probe starts.
    delay_ms: u64,
    /// Since when input is due.
    silent_since: Option<Time>,
    /// The latest pause. It outlasts a silence, so that a leader that is often slow causes few probes.
    pause_ms: u64,
    not_before: Time,
    in_flight: Option<Probe>,
    /// The address of the latest probe, until it answers.
    unanswered: Option<String>,
}

#[derive(Debug)]
struct Probe {
    connection: ConnectionId,
    timeout_at: Time,
    assembler: Assembler,
}

impl Probes {
    pub(super) fn new() -> Probes {
        Probes {
            election_ms: ELECTION_MS_ASSUMED,
            delay_ms: ELECTION_MS_ASSUMED,
            silent_since: None,
            pause_ms: 0,
            not_before: Time(0),
            in_flight: None,
            unanswered: None,
        }
    }

    /// Starts probes in the last fifth of the election timeout. The member holds a probe until the election ends.
    pub(super) fn set_election_timeout(&mut self, election_ms: u32, rng: &mut Rng) {
        if election_ms > 0 {
            self.election_ms = election_ms.into();
            self.delay_ms = self.election_ms - rng.below(self.election_ms / 5 + 1);
        }
    }

    /// Forgets the probes that the previous leader caused.
    pub(super) fn reset_pause(&mut self) {
        self.pause_ms = 0;
        self.not_before = Time(0);
    }

    /// Forgets which node ignored a probe, because the link has found its cell.
    pub(super) fn forget_unanswered(&mut self) {
        self.unanswered = None;
    }

    /// When the probe in flight times out, or the next one starts.
    pub(super) fn deadline(&self) -> Option<Time> {
        match &self.in_flight {
            Some(probe) => Some(probe.timeout_at),
            None => self.silent_since.map(|since| since.plus_ms(self.delay_ms).max(self.not_before)),
        }
    }

    pub(super) fn owns(&self, connection: ConnectionId) -> bool {
        self.in_flight.as_ref().is_some_and(|probe| probe.connection == connection)
    }

    fn pause(&mut self, now: Time, rng: &mut Rng) {
        if now.ms_since(self.not_before) > PAUSE_MS_MAX {
            self.pause_ms = 0;
        }
        let first_ms = self.election_ms.div_ceil(2);
        self.pause_ms = (self.pause_ms * PAUSE_FACTOR).max(first_ms).min(PAUSE_MS_MAX);
        self.not_before = now.plus_ms(self.pause_ms - rng.below(self.pause_ms / 2 + 1));
    }
}

impl<T> Link<T> {
    /// Starts measuring silence if a request has no reply yet. Call after every input, once requests are sent.
    pub fn expect_replies(&mut self, now: Time) {
        if self.unanswered > 0 {
            self.expect_input(now);
        }
    }

    /// Counts the time from `since` as silence, until the next frame arrives.
    pub(crate) fn expect_input(&mut self, since: Time) {
        if self.target != Target::Pinned {
            let earliest = self.probes.silent_since.map_or(since, |earlier| earlier.min(since));
            self.probes.silent_since = Some(earliest);
        }
    }

    /// The member has sent a frame, or the link has left it.
    pub(super) fn end_silence(&mut self) {
        self.probes.silent_since = None;
        self.close_probe();
    }

    /// Times out the probe in flight, or starts one that is due.
    pub(super) fn tick_probe(&mut self, now: Time) {
        let Some(due) = self.probes.deadline().filter(|at| *at <= now) else { return };
        if self.probes.in_flight.is_some() {
            return self.finish_probe(now);
        }
        self.probes.pause(now, &mut self.rng);
        mutant!(LinkNeverProbes, { return });
        if now.ms_since(due) > LATENESS_MS_MAX {
            return;
        }
        // A connected link receives each change of the members, so its list is current.
        let silent = self.probes.unanswered.take().filter(|_| !self.is_ready());
        let Some(endpoint) = self.endpoints.select_other(silent.as_deref(), now, &mut self.rng) else {
            return;
        };
        self.probes.unanswered = Some(endpoint.clone());
        let connection = self.next_connection();
        let timeout_at = now.plus_ms(self.attempt_timeout_ms);
        self.probes.in_flight = Some(Probe { connection, timeout_at, assembler: Assembler::default() });
        self.actions.push_back(Action::Connect { connection, endpoint });
    }

    pub(super) fn on_probe_connected(&mut self, connection: ConnectionId) {
        let token = self.token.as_ref().map(super::TokenSource::current);
        let bytes = self.encode_hello(token.as_ref(), true);
        self.actions.push_back(Action::Send { connection, bytes });
    }

    pub(super) fn on_probe_ended(&mut self, now: Time) {
        self.probes.in_flight = None;
        // The next probe may be due already, but it is not late.
        self.probes.not_before = self.probes.not_before.max(now);
    }

    /// Consumes the bytes of the probe's connection. Its first frame ends the probe.
    pub(super) fn on_probe_bytes(&mut self, mut bytes: &[u8], now: Time) {
        let Some(probe) = &mut self.probes.in_flight else { return };
        let mut assembler = std::mem::take(&mut probe.assembler);
        match assembler.next(&mut bytes, REPLY_FRAME_BYTES_MAX) {
            Ok(None) => probe.assembler = assembler,
            Ok(Some(frame)) => {
                self.finish_probe(now);
                self.on_probe_reply(&frame, now);
            }
            Err(_) => self.finish_probe(now),
        }
    }

    fn on_probe_reply(&mut self, frame: &Frame<'_>, now: Time) {
        let (Some(address), Ok(reply)) = (self.probes.unanswered.take(), HelloReply::decode(frame.body))
        else {
            return;
        };
        let is_own_cluster = frame.header.kind == kind::HELLO | kind::REPLY
            && (self.cluster == reply.cluster || self.cluster == ClusterId::default());
        let is_redirect = is_own_cluster && reply.status == Status::NotHosted;
        let is_own_cell =
            is_own_cluster && reply.status == Status::Ok && self.known.advance_lineage(reply.lineage).is_ok();
        if !self.is_ready() && (is_redirect || is_own_cell) {
            self.endpoints.on_probe_answer(&address);
            self.on_located(&reply);
            if is_redirect && self.endpoints.is_at_other_node() {
                return self.fail_over_unresponsive("no reply, and no longer listed as a member", now);
            }
        }
        mutant!(ProbeIgnoresTerm, { return self.leave_for(reply.leader_address, now) });
        if !is_own_cell || reply.leader == NodeId(0) || reply.term <= self.term {
            return;
        }
        self.term = reply.term;
        if reply.leader == self.member || reply.leader_address == self.endpoints.address {
            return;
        }
        if self.is_ready() {
            let leader_address = reply.leader_address.to_owned();
            self.known.record_succession(Succession {
                silent: self.member,
                term: reply.term,
                leader_address,
            });
        }
        self.leave_for(reply.leader_address, now);
    }

    /// Leaves a silent member for the leader of a later term.
    pub(super) fn leave_for(&mut self, leader_address: &str, now: Time) {
        self.probes.reset_pause();
        self.avoid_member(now);
        self.fail_over("stopped responding, and another member leads", leader_address, now);
    }

    fn finish_probe(&mut self, now: Time) {
        self.close_probe();
        self.on_probe_ended(now);
    }

    fn close_probe(&mut self) {
        if let Some(probe) = self.probes.in_flight.take() {
            self.actions.push_back(Action::Disconnect { connection: probe.connection });
        }
    }
}

#[cfg(test)]
mod tests;
