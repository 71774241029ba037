//! Checks that a member is only a network path (`docs/design/streams.md`).

use lockstep_flow::Flow;
use lockstep_wire::{Correlation, Term};

use super::{Verdict, violated};

const RESET: &str = "no request crosses a reset";
const IDENTITY: &str = "a forwarded caller keeps its own identity (guarantee 9)";

/// What one client connection has seen of its streams.
#[derive(Debug, Default)]
pub struct StreamOracle {
    /// The open stream, and its leader's term.
    open: Option<(Correlation, Term)>,
    last_request: Correlation,
    /// The last request that was sent before a reset reached the client.
    reset_through: Option<Correlation>,
}

impl StreamOracle {
    /// The term of the leader that serves the connection.
    pub fn term(&self) -> Option<Term> {
        self.open.map(|(_, term)| term)
    }

    /// Records a request. A client's correlation ids increase.
    pub fn on_request(&mut self, correlation: Correlation) {
        self.last_request = correlation;
    }

    /// Records a reset.
    pub fn on_reset(&mut self) {
        self.open = None;
        self.reset_through = Some(self.last_request);
    }

    /// Checks a reply to `OpenStream`.
    ///
    /// # Errors
    /// Fails if leaders of two terms have answered on one stream.
    pub fn on_opened(&mut self, number: Correlation, term: Term) -> Verdict {
        match self.open.replace((number, term)) {
            Some((earlier, first)) if earlier == number && first != term => {
                violated(RESET, format!("stream {} was answered in terms {first} and {term}", number.0))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks any other reply.
    ///
    /// # Errors
    /// Fails if its request was sent on a stream that has been reset.
    pub fn on_reply(&self, correlation: Correlation) -> Verdict {
        if Some(correlation) <= self.reset_through {
            return violated(
                RESET,
                format!("request {} was answered after its stream's reset", correlation.0),
            );
        }
        Ok(())
    }
}

/// Checks the flow that a leader has given to a forwarded client, which names its principal or host.
///
/// # Errors
/// Fails unless the client would have got the same on a direct connection.
pub fn on_admitted(found: Flow, direct: Flow) -> Verdict {
    if found == direct { Ok(()) } else { violated(IDENTITY, format!("{direct:?} was admitted as {found:?}")) }
}
