//! A machine's monotonic clock, with its own origin and a variable drift. It can be stopped but never goes
//! backwards.

use super::schedule::SimTime;

#[derive(Clone, Debug)]
pub(super) struct Clock {
    /// The reading at `since`.
    reading: u64,
    since: SimTime,
    /// Positive if the clock runs fast.
    drift_ppm: i64,
    is_stopped: bool,
}

impl Clock {
    /// Creates a clock that reads `origin` at the start of the run.
    pub(super) fn new(origin: u64, drift_ppm: i64) -> Clock {
        Clock { reading: origin, since: 0, drift_ppm, is_stopped: false }
    }

    /// Returns the local time in ns.
    pub(super) fn read(&self, now: SimTime) -> u64 {
        if self.is_stopped {
            return self.reading;
        }
        let elapsed = i128::from(now - self.since);
        let local = elapsed + elapsed * i128::from(self.drift_ppm) / 1_000_000;
        self.reading + u64::try_from(local).expect("elapsed time is not negative")
    }

    /// The earliest time at which the clock reaches `reading`, or `None` if it never will.
    pub(super) fn time_of(&self, reading: u64) -> Option<SimTime> {
        if reading <= self.reading {
            return Some(self.since);
        }
        if self.is_stopped || reading == u64::MAX {
            return None;
        }
        let local = i128::from(reading - self.reading);
        let elapsed = local * 1_000_000 / (1_000_000 + i128::from(self.drift_ppm)) + 1;
        let mut at = self.since.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX));
        while at > self.since && self.read(at - 1) >= reading {
            at -= 1;
        }
        Some(at)
    }

    pub(super) fn set_drift(&mut self, now: SimTime, drift_ppm: i64) {
        self.reading = self.read(now);
        self.since = now;
        self.drift_ppm = drift_ppm;
    }

    /// Stops the clock, as when the machine is suspended.
    pub(super) fn stop(&mut self, now: SimTime) {
        self.reading = self.read(now);
        self.since = now;
        self.is_stopped = true;
    }

    pub(super) fn resume(&mut self, now: SimTime) {
        self.reading = self.read(now);
        self.since = now;
        self.is_stopped = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_of_inverts_read_at_any_drift() {
        for drift_ppm in [-500, -3, 0, 1, 500] {
            let clock = Clock::new(77, drift_ppm);
            for reading in [77, 78, 1_000, 123_456_789, 100_000_000_007] {
                let at = clock.time_of(reading).unwrap();
                assert!(clock.read(at) >= reading, "{drift_ppm} {reading}");
                assert!(at == 0 || clock.read(at - 1) < reading, "{drift_ppm} {reading}");
            }
        }
    }

    #[test]
    fn drift_change_is_continuous() {
        let mut clock = Clock::new(0, 500);
        clock.set_drift(1_000_000, -500);
        assert_eq!((clock.read(1_000_000), clock.read(2_000_000)), (1_000_500, 2_000_000));
    }

    #[test]
    fn stopped_clock_resumes_without_jump() {
        let mut clock = Clock::new(0, 0);
        clock.stop(10);
        assert_eq!((clock.read(50), clock.time_of(11)), (10, None));
        clock.resume(50);
        assert_eq!((clock.read(55), clock.time_of(15)), (15, Some(55)));
    }
}
