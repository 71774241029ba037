//! Options and messages shared by `lock`, `elect` and `lease acquire`.

use std::num::NonZeroU16;
use std::time::Duration;

use clap::Args;
use lockstep_client::internal::describe_obstacle;
use lockstep_client::{Client, Lock};

use crate::output::print_stderr;

/// Delay before reporting that an acquire is waiting, and before campaigning again.
pub(crate) const NOTICE_DELAY: Duration = Duration::from_millis(700);

#[derive(Args, Debug)]
pub(crate) struct AcquireArgs {
    /// Acquire the lock in shared mode.
    #[arg(long)]
    pub(crate) shared: bool,
    /// Acquire a semaphore with N permits; waits while there are N or more holders.
    #[arg(long, value_name = "N", conflicts_with = "shared")]
    pub(crate) permits: Option<NonZeroU16>,
    /// Exit with 75 instead of waiting if the lock is unavailable.
    #[arg(long = "try", conflicts_with = "wait")]
    is_try: bool,
    /// Maximum time to wait before exiting with 75 (default: 24h).
    ///
    /// Once the request is queued, an explicit value also outlasts an outage of the cluster.
    #[arg(long, value_parser = humantime::parse_duration, value_name = "DURATION")]
    wait: Option<Duration>,
    /// Value to publish with the lock, such as an address (up to 1 KiB).
    #[arg(long, value_name = "TEXT")]
    value: Option<String>,
    /// Keep the lock unavailable this long if it is lost instead of released (up to 60s).
    #[arg(long, value_parser = humantime::parse_duration, value_name = "DURATION")]
    pub(crate) lock_delay: Option<Duration>,
    /// End the hold this long after the grant, even if it is still being renewed (1s to 30days).
    #[arg(long, value_parser = humantime::parse_duration, value_name = "DURATION")]
    pub(crate) max_hold: Option<Duration>,
    /// Keep the lock unavailable this long after the grant, even if it is released earlier (up to 24h).
    ///
    /// With --try, a cron job that starts on many hosts runs only once.
    #[arg(long, value_parser = humantime::parse_duration, value_name = "DURATION")]
    pub(crate) min_hold: Option<Duration>,
}

impl AcquireArgs {
    /// Returns the wait limit that the user chose.
    pub(crate) fn wait(&self) -> Option<Duration> {
        self.wait.or(self.is_try.then_some(Duration::ZERO))
    }

    /// Returns a builder with these options.
    pub(crate) fn lock(&self, client: &Client, name: &str) -> Lock {
        let lock = client
            .lock(name)
            .wait(self.wait().unwrap_or(Duration::MAX))
            .value(self.value.as_deref().unwrap_or_default())
            .lock_delay(self.lock_delay.unwrap_or_default())
            .max_hold(self.max_hold.unwrap_or_default())
            .min_hold(self.min_hold.unwrap_or_default());
        if self.shared { lock.shared() } else { lock.permits(self.permits.map_or(1, |it| it.get().into())) }
    }
}

/// Reports the reason for the wait, once an acquire has waited noticeably.
pub(crate) async fn report_wait(client: &Client, name: &str) {
    tokio::time::sleep(NOTICE_DELAY).await;
    if let Ok(lock) = client.get(name).await {
        print_stderr(&wait_notice(
            name,
            describe_obstacle(&lock).as_deref(),
            lock.waiters_total.saturating_sub(1),
        ));
    }
    report_nesting(name);
}

/// Reports if this process was started under the lock that it cannot get.
pub(crate) fn report_nesting(name: &str) {
    let numbered = (1..).map_while(|number| std::env::var(format!("LOCKSTEP_LOCK_{number}")).ok());
    if std::env::var("LOCKSTEP_LOCK").into_iter().chain(numbered).any(|outer| outer == name) {
        print_stderr(&format!(
            "this process was started under {name}, so it may be blocked by its own parent; locks are not \
             reentrant"
        ));
    }
}

fn wait_notice(name: &str, obstacle: Option<&str>, other_waiters: u32) -> String {
    let state = obstacle.unwrap_or("it has no holder, but has not been granted yet");
    let waiters =
        if other_waiters == 0 { String::new() } else { format!(", other waiters: {other_waiters}") };
    format!("waiting for {name}; {state}{waiters}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_notice_names_only_an_actual_holder() {
        assert_eq!(wait_notice("x", Some("held by a"), 2), "waiting for x; held by a, other waiters: 2");
        assert!(wait_notice("x", None, 0).starts_with("waiting for x; it has no holder"));
    }
}
