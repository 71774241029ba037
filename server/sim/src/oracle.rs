//! Oracles that check the guarantees of `docs/guarantees.md`.
//!
//! Oracles use only observable behavior: replies, log records, messages, leadership and time. A request
//! without a reply has an unknown outcome and is not treated as failed.

pub mod access;
pub mod bootstrap;
pub mod cell_time;
pub mod committed_log;
pub mod durability;
pub mod election;
pub mod exclusion;
pub mod expiry;
pub mod history;
pub mod hosting;
pub mod keep_alive;
pub mod lateness;
pub mod leadership;
pub mod lease;
pub mod level;
pub mod majority;
pub mod matching;
pub mod membership;
pub mod nonce;
pub mod once;
pub mod orphan;
pub mod ownership;
pub(crate) mod partition;
pub mod promise;
pub mod proxy;
pub mod queue;
pub mod reads;
pub mod rejection;
pub mod routing;
pub mod space;
pub mod staleness;
pub mod stream;
pub mod timer;
pub mod token;
pub mod value;
pub mod wait;
pub mod watch;

use std::any::Any;
use std::fmt;

/// A violated rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The rule, with the guarantee that it belongs to.
    pub rule: &'static str,
    /// The evidence.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}

/// The result of a check.
pub type Verdict = Result<(), Violation>;

pub(crate) fn violated<T>(rule: &'static str, detail: String) -> Result<T, Violation> {
    Err(Violation { rule, detail })
}

/// The rule reported for a panic.
pub(crate) const NO_PANIC: &str = "no assertion fails";

pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("panic without a message").to_owned()
}
