//! Reports cluster outages and recoveries while a command waits.
//!
//! An outage ends only when a linearizable read succeeds, which proves that a leader has a quorum. A
//! connection, a rejection or the end of a session does not prove that.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use lockstep_client::{Client, Error, LockInfo};
use tokio::time::{Instant, sleep, timeout};

use crate::exit;
use crate::output::print_stderr;

/// Time without contact after which the leader is probed. A watch receives a message every 5 s.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// How long a probe may take before an outage is reported.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Reports outages and recoveries on stderr, followed by `activity`. `name` is any lock name in the cell to
/// probe, and `on_probe` gets its state.
pub(crate) async fn report(
    client: &Client,
    name: &str,
    activity: &str,
    silence: impl Fn() -> Duration,
    on_probe: impl Fn(LockInfo),
) -> Infallible {
    let probe = async || {
        client.get(name).await.map(&on_probe).map_err(|error| match error {
            Error::Unavailable { last_error, .. } => format!("last error: {last_error}"),
            other => other.to_string(),
        })
    };
    report_with(activity, silence, probe, print_stderr).await
}

/// Reports a cell whose fences are lower than before, and returns the exit code.
pub(crate) fn report_reset(name: &str, before: u64, now: u64) -> u8 {
    print_stderr(&format!(
        "the fences of {name} went back from {before} to {now}; the cluster probably runs on older copies of \
         its data directories. Restore it with a new epoch, or reset any stored fences"
    ));
    exit::FAILED
}

async fn report_with(
    activity: &str,
    silence: impl Fn() -> Duration,
    probe: impl AsyncFn() -> Result<(), String>,
    notify: impl Fn(&str),
) -> Infallible {
    let mut last_reply = Instant::now();
    loop {
        let silent = silence().min(last_reply.elapsed());
        if silent < SILENCE_MAX {
            sleep(SILENCE_MAX - silent).await;
            continue;
        }
        if timeout(PROBE_TIMEOUT, probe()).await != Ok(Ok(())) {
            let since = SystemTime::now() - silence().min(last_reply.elapsed());
            let since = humantime::format_rfc3339_seconds(since);
            notify(&format!("no contact with the cluster since {since}; {activity}"));
            let mut is_explained = false;
            while let Err(reason) = probe().await {
                if !std::mem::replace(&mut is_explained, true) {
                    notify(&reason);
                }
                sleep(RETRY_INTERVAL).await;
            }
            notify(&format!("cluster is reachable again; {activity}"));
        }
        last_reply = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    /// The cluster is unresponsive from 10 s to 30 s, then refuses connections until 70 s.
    #[tokio::test(start_paused = true)]
    async fn outage_is_reported_until_a_probe_succeeds() {
        let start = Instant::now();
        let messages = RefCell::new(Vec::new());
        let at = || start.elapsed().as_secs();
        let last_contact = Cell::new(start);
        let silence = || {
            if !(10..70).contains(&at()) {
                last_contact.set(Instant::now());
            }
            last_contact.get().elapsed()
        };
        let probe = async || match at() {
            10..30 => std::future::pending().await,
            30..70 => Err("refused".to_owned()),
            _ => Ok(()),
        };
        // A probe without a reply eventually times out.
        let probe =
            async || timeout(Duration::from_secs(10), probe()).await.unwrap_or(Err("silence".to_owned()));
        let notify = |text: &str| {
            messages.borrow_mut().push((at(), text.split(" since ").next().unwrap_or(text).to_owned()))
        };
        let _ = timeout(Duration::from_secs(120), report_with("still waiting", silence, probe, notify)).await;
        let messages = messages.into_inner();
        let [(down_at, down), (_, reason), (back_at, back)] = &messages[..] else { panic!("{messages:?}") };
        assert_eq!(down, "no contact with the cluster");
        assert!((14..=20).contains(down_at), "{messages:?}");
        assert_eq!(reason, "silence");
        assert_eq!(back, "cluster is reachable again; still waiting");
        assert!((70..=71).contains(back_at), "{messages:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn no_outage_is_reported_while_probes_succeed() {
        let start = Instant::now();
        let notify = |text: &str| panic!("{text}");
        let _ =
            timeout(Duration::from_secs(60), report_with("", || start.elapsed(), async || Ok(()), notify))
                .await;
    }
}
