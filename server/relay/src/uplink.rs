//! One connection to a cell's leader, shared by all callers.
//!
//! The unanswered requests stay within a window that the leader never closes a connection for. The other
//! calls wait here, and flows take turns, so a flood delays mostly its own sender.

use lockstep_client_core::link::{KnownCell, Link, ReadBuffer, Target};
use lockstep_client_core::{CallId, ClientConfig, Time};
use lockstep_flow::{FairQueue, Flow};
use lockstep_wire::Correlation;
use lockstep_wire::request::Request;
use smallvec::SmallVec;

/// The total cost of an uplink's unanswered requests. This many acquires of up to 1 KiB fit in a flow's share
/// of the leader's write backlog.
const WINDOW: usize = 1_024;
/// The cost that a flow may send in one turn.
const QUANTUM: usize = 1;

/// A request in flight.
#[derive(Debug)]
pub(crate) struct Sent {
    /// One call, or those of a keep-alive batch in row order.
    pub(crate) calls: SmallVec<[CallId; 1]>,
    /// Its share of the window, or 0 after its first reply.
    pub(crate) cost: usize,
}

#[derive(Debug)]
pub(crate) struct Uplink {
    pub(crate) link: Link<Sent>,
    pub(crate) buffer: ReadBuffer,
    /// The calls to send. May contain calls that have ended.
    backlog: FairQueue<CallId>,
    load: usize,
}

impl Uplink {
    pub(crate) fn new(config: &ClientConfig, known: &KnownCell, number: u16) -> Uplink {
        Uplink {
            link: Link::new(config, known, Target::Leader, number),
            buffer: ReadBuffer::default(),
            backlog: FairQueue::new(QUANTUM),
            load: 0,
        }
    }

    pub(crate) fn push(&mut self, flow: Flow, id: CallId) {
        self.backlog.push(flow, id);
    }

    /// Drops the calls that have ended, once they outnumber the proxy's `pending` calls.
    pub(crate) fn prune(&mut self, pending: usize, is_pending: impl Fn(CallId) -> bool) {
        if self.backlog.len() > 2 * pending + WINDOW {
            self.backlog.retain(|id| is_pending(*id));
        }
    }

    pub(crate) fn can_send(&self) -> bool {
        !self.backlog.is_empty() && self.link.is_ready() && self.load < WINDOW
    }

    pub(crate) fn pop(&mut self) -> Option<CallId> {
        self.backlog.pop().map(|(_, id)| id)
    }

    /// Records the cost of the call that [`Uplink::pop`] last returned.
    pub(crate) fn charge(&mut self, flow: Flow, cost: usize) {
        self.backlog.charge(flow, cost);
    }

    pub(crate) fn send(&mut self, request: &Request<'_>, sent: Sent, now: Time) -> Correlation {
        self.load += sent.cost;
        let correlation = self.link.send(request, sent);
        self.link.expect_replies(now);
        correlation
    }

    /// Frees the request's share of the window, and returns its calls.
    pub(crate) fn on_reply(&mut self, correlation: Correlation, is_last: bool) -> SmallVec<[CallId; 1]> {
        let Some(sent) = self.link.tag_mut(correlation) else { return SmallVec::new() };
        self.load -= std::mem::take(&mut sent.cost);
        if is_last {
            self.link.finish(correlation).map(|sent| sent.calls).unwrap_or_default()
        } else {
            sent.calls.clone()
        }
    }

    /// Frees the whole window.
    pub(crate) fn on_lost(&mut self) {
        self.load = 0;
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::CellId;

    use super::*;

    #[test]
    fn flood_from_one_host_takes_one_turn_per_round() {
        let config = ClientConfig::new(CellId(0), vec!["node:7400".to_owned()], "", 0);
        let mut uplink = Uplink::new(&config, &KnownCell::default(), 0);
        (0..10_000).for_each(|id| uplink.push(Flow::host([10, 0, 0, 1].into()), CallId(id)));
        (10_000..10_010).for_each(|id| uplink.push(Flow::Credential(1), CallId(id)));
        assert_eq!(std::iter::from_fn(|| uplink.pop()).position(|id| id == CallId(10_009)), Some(19));
    }
}
