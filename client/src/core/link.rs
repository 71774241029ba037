//! Endpoint selection and reconnect backoff.
//!
//! There is at most one connection, to the presumed leader. Backoff grows with each failover and resets only
//! when a session or a sessionless call is confirmed. This avoids hammering a member that accepts connections
//! but makes no progress.

use lockstep_wire::rng::Rng;

use super::outcome::ConnectionId;
use super::time::Time;

/// Maximum consecutive leader hints to follow. Breaks redirect loops.
const HOPS_MAX: u32 = 3;
/// Initial backoff; doubles with each failover.
const BACKOFF_MS_MIN: u64 = 10;
const BACKOFF_MS_MAX: u64 = 1_000;
/// Addresses to remember in addition to the configured endpoints and current members.
const FORMER_MEMBERS_MAX: usize = 32;
/// Maximum length of `last_error`.
const ERROR_BYTES_MAX: usize = 600;

/// Connection state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// No connection is needed.
    Idle,
    /// Waiting until the given time to try the next member.
    Backoff(Time),
    /// The driver is connecting, with a deadline.
    Connecting(ConnectionId, Time),
    /// Waiting for the Hello reply, with a deadline.
    Handshaking(ConnectionId, Time),
    /// The handshake succeeded.
    Ready(ConnectionId),
}

#[derive(Debug)]
pub(super) struct Link {
    /// In connection order: current members first, then other known addresses.
    endpoints: Vec<String>,
    /// Number of current members at the front of `endpoints`.
    members: usize,
    /// The initial endpoints, which are never evicted.
    configured: Vec<String>,
    /// Endpoints tried in the current pass. Each is tried once before any is repeated; otherwise two removed
    /// members with different member lists could trap the client.
    tried: Vec<String>,
    hint: Option<String>,
    hops: u32,
    /// A member that timed out, and until when to avoid it.
    unresponsive: Option<(String, Time)>,
    /// Failovers since the last confirmation.
    failures: u32,
    connections: u64,
    pub(super) phase: Phase,
    /// The current or most recent endpoint.
    pub(super) address: String,
    /// Human-readable description of the latest failure.
    pub(super) last_error: String,
}

impl Link {
    /// Starts at the endpoint with index `first`, or at a random one.
    pub(super) fn new(mut endpoints: Vec<String>, first: Option<usize>, rng: &mut Rng) -> Link {
        assert!(!endpoints.is_empty(), "a client needs at least one endpoint");
        let random = usize::try_from(rng.below(endpoints.len() as u64));
        let first = first.unwrap_or(random.expect("index fits in usize")) % endpoints.len();
        endpoints.rotate_left(first);
        Link {
            tried: Vec::new(),
            configured: endpoints.clone(),
            endpoints,
            members: 0,
            hint: None,
            hops: 0,
            unresponsive: None,
            failures: 0,
            connections: 0,
            phase: Phase::Idle,
            address: String::new(),
            last_error: "no connection attempted yet".to_owned(),
        }
    }

    /// Updates the member list and returns whether it changed. The list is rotated randomly to spread
    /// reconnects after a leader failure.
    pub(super) fn learn<'m>(&mut self, members: impl Iterator<Item = &'m str>, rng: &mut Rng) -> bool {
        let mut members: Vec<String> = members.map(str::to_owned).collect();
        members.sort_unstable();
        members.dedup();
        let known = &self.endpoints[..self.members];
        if members.is_empty() || members.len() == known.len() && members.iter().all(|it| known.contains(it)) {
            return false;
        }
        let first = usize::try_from(rng.below(members.len() as u64)).expect("index fits in usize");
        members.rotate_left(first);
        self.members = members.len();
        for address in self.configured.iter().chain(&self.endpoints) {
            let is_kept = members.len() < self.members + self.configured.len() + FORMER_MEMBERS_MAX;
            if is_kept && !members.contains(address) {
                members.push(address.clone());
            }
        }
        self.endpoints = members;
        true
    }

    pub(super) fn connection(&self) -> Option<ConnectionId> {
        match self.phase {
            Phase::Idle | Phase::Backoff(_) => None,
            Phase::Connecting(connection, _)
            | Phase::Handshaking(connection, _)
            | Phase::Ready(connection) => Some(connection),
        }
    }

    pub(super) fn ready(&self) -> Option<ConnectionId> {
        match self.phase {
            Phase::Ready(connection) => Some(connection),
            Phase::Idle | Phase::Backoff(_) | Phase::Connecting(..) | Phase::Handshaking(..) => None,
        }
    }

    /// Returns when the current phase times out.
    pub(super) fn deadline(&self) -> Time {
        match self.phase {
            Phase::Backoff(at) | Phase::Connecting(_, at) | Phase::Handshaking(_, at) => at,
            Phase::Idle | Phase::Ready(_) => Time::NEVER,
        }
    }

    /// Avoids the current member until `until`. Other members keep hinting at a dead leader until they detect
    /// the failure, and each attempt would cost a full timeout.
    pub(super) fn mark_unresponsive(&mut self, until: Time) {
        self.unresponsive = Some((self.address.clone(), until));
    }

    fn is_unresponsive(&self, address: &str, now: Time) -> bool {
        self.unresponsive
            .as_ref()
            .is_some_and(|(unresponsive, until)| unresponsive == address && now < *until)
    }

    /// Abandons the current member. Follows a usable `hint` immediately, and otherwise backs off.
    pub(super) fn fail_over(&mut self, now: Time, reason: &str, hint: &str, rng: &mut Rng) {
        self.last_error = format!("{}: {reason}", self.address);
        truncate_utf8(&mut self.last_error, ERROR_BYTES_MAX);
        let is_usable = !hint.is_empty()
            && hint != self.address
            && self.hops < HOPS_MAX
            && !self.is_unresponsive(hint, now);
        if is_usable {
            self.hops += 1;
            self.hint = Some(hint.to_owned());
            self.phase = Phase::Backoff(now);
            return;
        }
        self.hops = 0;
        self.hint = None;
        self.phase = Phase::Backoff(now.plus_ns(self.backoff_ns(rng)));
        self.failures = self.failures.saturating_add(1);
    }

    /// Zero after the first failure, then exponential with 50% jitter.
    fn backoff_ns(&self, rng: &mut Rng) -> u64 {
        let Some(doublings) = self.failures.checked_sub(1) else { return 0 };
        let ms = BACKOFF_MS_MAX.min(BACKOFF_MS_MIN << doublings.min(10));
        let half = ms * 500_000;
        half + rng.below(half)
    }

    /// Starts connecting to the hinted member or the next endpoint.
    pub(super) fn connect(&mut self, now: Time, until: Time) -> (ConnectionId, String) {
        self.address = self.hint.take().unwrap_or_else(|| self.next_endpoint(now));
        if !self.tried.contains(&self.address) {
            self.tried.push(self.address.clone());
        }
        self.connections += 1;
        let connection = ConnectionId(self.connections);
        self.phase = Phase::Connecting(connection, until);
        (connection, self.address.clone())
    }

    /// Picks the next untried endpoint, avoiding the previous and unresponsive members if possible.
    fn next_endpoint(&mut self, now: Time) -> String {
        let is_eligible =
            |endpoint: &&String| **endpoint != self.address && !self.is_unresponsive(endpoint, now);
        let next = self.endpoints.iter().filter(is_eligible).find(|endpoint| !self.tried.contains(endpoint));
        if let Some(next) = next {
            return next.clone();
        }
        let next = self.endpoints.iter().find(is_eligible).unwrap_or(&self.endpoints[0]).clone();
        self.tried.clear();
        next
    }

    pub(super) fn reset_backoff(&mut self) {
        self.failures = 0;
        self.tried.clear();
        self.hops = 0;
    }
}

/// Truncates `text` to at most `bytes_max` bytes at a character boundary.
pub(crate) fn truncate_utf8(text: &mut String, bytes_max: usize) {
    let boundary = (0..=bytes_max.min(text.len())).rev().find(|at| text.is_char_boundary(*at));
    text.truncate(boundary.unwrap_or(0));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_member_is_skipped_despite_hints() {
        let endpoints: Vec<String> = ["a:1", "b:1", "c:1"].map(str::to_owned).into();
        let (now, until) = (Time(0), Time(2_000));
        for (seed, hint) in (0..20).flat_map(|seed| endpoints.iter().map(move |hint| (seed, hint))) {
            let mut rng = Rng::new(seed);
            let mut link = Link::new(endpoints.clone(), None, &mut rng);
            link.connect(now, Time::NEVER);
            link.fail_over(now, "not the leader", hint, &mut rng);
            let (_, unresponsive) = link.connect(now, Time::NEVER);
            link.mark_unresponsive(until);
            link.fail_over(now, "request timed out", "", &mut rng);
            for _ in 0..6 {
                let (_, next) = link.connect(now, Time::NEVER);
                assert_ne!(next, unresponsive);
                link.fail_over(now, "not the leader", &unresponsive, &mut rng);
            }
            link.fail_over(until, "not the leader", &unresponsive, &mut rng);
            assert_eq!(link.connect(until, Time::NEVER).1, unresponsive, "the hint is followed again");
        }
    }

    #[test]
    fn preferred_endpoint_is_tried_first() {
        let endpoints: Vec<String> = ["a:1", "b:1", "c:1"].map(str::to_owned).into();
        for seed in 0..20 {
            let mut rng = Rng::new(seed);
            let mut link = Link::new(endpoints.clone(), Some(2), &mut rng);
            assert_eq!(link.connect(Time(0), Time::NEVER).1, "c:1");
            link.fail_over(Time(0), "not the leader", "", &mut rng);
            assert_eq!(link.connect(Time(0), Time::NEVER).1, "a:1");
        }
    }

    /// Two removed members each advertise a different list that contains the other.
    #[test]
    fn stale_member_lists_do_not_trap_the_client() {
        let endpoints: Vec<String> = ["a:1", "b:1", "c:1", "d:1"].map(str::to_owned).into();
        for seed in 0..20 {
            let mut rng = Rng::new(seed);
            let mut link = Link::new(endpoints.clone(), None, &mut rng);
            let mut tried = Vec::new();
            for _ in 0..6 {
                let (_, next) = link.connect(Time(0), Time::NEVER);
                match next.as_str() {
                    "a:1" => drop(link.learn(["a:1", "b:1", "x:1"].into_iter(), &mut rng)),
                    "b:1" => drop(link.learn(["a:1", "b:1"].into_iter(), &mut rng)),
                    _ => {}
                }
                tried.push(next);
                link.fail_over(Time(0), "no known leader", "", &mut rng);
            }
            assert!(endpoints.iter().all(|endpoint| tried.contains(endpoint)), "seed {seed}: {tried:?}");
        }
    }

    #[test]
    fn sole_member_is_retried_even_if_unresponsive() {
        let mut rng = Rng::new(1);
        let mut link = Link::new(vec!["a:1".to_owned()], None, &mut rng);
        link.connect(Time(0), Time::NEVER);
        link.mark_unresponsive(Time(2_000));
        link.fail_over(Time(0), "request timed out", "", &mut rng);
        assert_eq!(link.connect(Time(0), Time::NEVER).1, "a:1");
    }
}
