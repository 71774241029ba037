//! Checks of the arguments that session holds and leases have in common.

use lockstep_wire::lease::HoldOptions;
use lockstep_wire::limit::{LEASE_MS_MAX, LOCK_DELAY_MS_MAX, VALUE_BYTES_MAX, WAIT_MS_MAX};

pub(super) fn validate_acquire(wait_ms: u32, value: &[u8], timing: HoldOptions) -> Result<(), String> {
    for (option, ms, ms_max) in [
        ("wait", wait_ms, WAIT_MS_MAX),
        ("lock-delay", timing.lock_delay_ms, LOCK_DELAY_MS_MAX),
        ("min-hold", timing.min_hold_ms, LEASE_MS_MAX),
    ] {
        if ms > ms_max {
            return Err(format!("{option} must be at most {ms_max} ms, got {}", describe_ms(ms)));
        }
    }
    validate_value(value)
}

pub(super) fn validate_value(value: &[u8]) -> Result<(), String> {
    let bytes = value.len();
    if bytes > VALUE_BYTES_MAX {
        return Err(format!("value must be at most {VALUE_BYTES_MAX} bytes, got {bytes} bytes"));
    }
    Ok(())
}

/// Formats a rejected duration, whose conversion to milliseconds may have saturated.
pub fn describe_ms(ms: u32) -> String {
    if ms == u32::MAX { "more than 49 days".to_owned() } else { format!("{ms} ms") }
}
