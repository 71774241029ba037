//! Timestamp and duration formatting. Always UTC, since a cluster's operators may be in different time zones.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Formats Unix milliseconds as `2026-12-23T08:11:02Z`, or `-` for 0 (unknown).
pub fn rfc3339(ms: u64) -> String {
    // RFC 3339 and the formatter end at year 9999.
    const END_MS: u64 = 253_402_300_800_000;
    match ms {
        0 => "-".to_owned(),
        ms => {
            let time = UNIX_EPOCH + Duration::from_millis(ms.min(END_MS - 1));
            humantime::format_rfc3339_seconds(time).to_string()
        }
    }
}

/// Formats the time since `ms` by the local clock, such as `3m 20s`. Returns `None` if `ms` is unknown or in
/// the future.
pub fn ago(ms: u64) -> Option<String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
    let elapsed = now.checked_sub(Duration::from_millis(ms)).filter(|_| ms != 0)?;
    Some(format_duration(elapsed))
}

/// Formats a remaining time, such as `3m 20s left`.
pub fn left(ms: u32) -> String {
    format!("{} left", format_duration(Duration::from_secs(ms.div_ceil(1_000).into())))
}

/// Formats a duration, truncated to at most two units.
pub fn format_duration(duration: Duration) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    let seconds = duration.as_secs();
    let unit = match seconds {
        0..HOUR => 1,
        HOUR..DAY => MINUTE,
        _ => HOUR,
    };
    humantime::format_duration(Duration::from_secs(seconds / unit * unit)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_format_as_rfc3339() {
        assert_eq!(rfc3339(1_790_000_000_000), "2026-09-21T14:13:20Z");
        assert_eq!(rfc3339(0), "-");
        assert!(rfc3339(u64::MAX).starts_with("9999-12-31T23:59:59"));
        assert_eq!((ago(0), ago(u64::MAX)), (None, None));
        assert!(ago(1_000).is_some_and(|ago| ago.contains("year")));
    }

    #[test]
    fn durations_use_at_most_two_units() {
        let all =
            [0, 59, 61, 3_599, 3_661, 90_061].map(|seconds| format_duration(Duration::from_secs(seconds)));
        assert_eq!(all, ["0s", "59s", "1m 1s", "59m 59s", "1h 1m", "1day 1h"]);
    }
}
