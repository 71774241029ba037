//! Timeouts of queued acquires.
//!
//! Timers live in the leader's memory and restart after a failover. Each identifies a specific wait, so
//! firing late is harmless (`docs/design/lock-table.md`).

use std::collections::{BTreeMap, BTreeSet};

use lockstep_wire::{RequestId, SessionId};

use crate::time::Time;

type Wait = (SessionId, RequestId);

#[derive(Debug, Default)]
pub(crate) struct WaitTimers {
    deadlines: BTreeMap<Wait, Time>,
    queue: BTreeSet<(Time, Wait)>,
}

impl WaitTimers {
    /// Starts a timer. If it is already running, the earlier deadline wins.
    pub(crate) fn start(&mut self, session: SessionId, acquire_id: RequestId, deadline: Time) {
        let wait = (session, acquire_id);
        if self.deadlines.get(&wait).is_some_and(|running| *running <= deadline) {
            return;
        }
        self.stop(session, acquire_id);
        self.deadlines.insert(wait, deadline);
        self.queue.insert((deadline, wait));
    }

    pub(crate) fn stop(&mut self, session: SessionId, acquire_id: RequestId) {
        let wait = (session, acquire_id);
        if let Some(deadline) = self.deadlines.remove(&wait) {
            self.queue.remove(&(deadline, wait));
        }
    }

    /// Returns the earliest timed-out wait without removing it.
    pub(crate) fn first_due(&self, now: Time) -> Option<Wait> {
        let (deadline, wait) = *self.queue.first()?;
        (deadline <= now).then_some(wait)
    }

    /// The earliest deadline.
    pub(crate) fn deadline(&self) -> Time {
        self.queue.first().map_or(Time::NEVER, |(deadline, _)| *deadline)
    }

    pub(crate) fn clear(&mut self) {
        *self = WaitTimers::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_timer_keeps_earlier_deadline() {
        let mut timers = WaitTimers::default();
        let (session, acquire) = (SessionId(1), RequestId(2));
        timers.start(session, acquire, Time(50));
        timers.start(session, acquire, Time(70));
        assert_eq!(timers.deadline(), Time(50));
        timers.start(session, acquire, Time(40));
        assert_eq!(timers.first_due(Time(39)), None);
        assert_eq!(timers.first_due(Time(40)), Some((session, acquire)));
        timers.stop(session, acquire);
        assert_eq!(timers.first_due(Time(100)), None);
        assert_eq!(timers.deadline(), Time::NEVER);
    }
}
