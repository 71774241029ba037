//! Nothing that the client sends may cancel the lock-delay of a lost hold.

use super::*;

const TTL_MS: u32 = 3_000;
const DELAY_MS: u32 = 20_000;

impl Harness {
    fn hold_with_lock_delay(&mut self, key: SessionKey) -> CallId {
        let options = AcquireOptions {
            name: NAME.to_owned(),
            mode: Mode::Exclusive,
            wait_ms: 0,
            value: Vec::new(),
            timing: HoldOptions { lock_delay_ms: DELAY_MS, ..HoldOptions::NONE },
        };
        let call = self.core.acquire(key, options, self.now);
        self.settle();
        assert!(self.is_held(call));
        call
    }

    fn assert_released_after_delay(&mut self) {
        self.advance_ms(u64::from(DELAY_MS) - 1);
        assert_eq!(self.cell.count("Release"), 0);
        self.advance_ms(1);
        assert_eq!(self.cell.count("Release"), 1);
    }
}

#[test]
fn reconnect_does_not_shorten_a_lock_delay() {
    let mut harness = Harness::new();
    let key = harness.open(TTL_MS);
    let hold = harness.hold_with_lock_delay(key);
    harness.core.abandon(hold, harness.now);
    harness.disconnect();
    harness.assert_released_after_delay();
}

#[test]
fn release_after_the_local_deadline_is_deferred() {
    let mut harness = Harness::new();
    let key = harness.open(TTL_MS);
    let hold = harness.hold_with_lock_delay(key);
    harness.now = harness.now.plus_ms(TTL_MS.into());
    let release = harness.core.release(hold, harness.now);
    harness.assert_released_after_delay();
    assert_eq!(harness.outcome(release), Some(Outcome::StaleToken));
}

#[test]
fn close_is_sent_only_before_the_local_deadline() {
    for (pause_ms, closes) in [(0, 1), (TTL_MS, 0)] {
        let mut harness = Harness::new();
        let key = harness.open(TTL_MS);
        harness.hold_with_lock_delay(key);
        harness.now = harness.now.plus_ms(pause_ms.into());
        harness.core.close_session(key, harness.now);
        harness.advance_ms(1_000);
        assert_eq!(harness.cell.count("Close"), closes);
    }
}
