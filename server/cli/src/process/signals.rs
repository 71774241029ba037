//! The signals that are forwarded to a command.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use rustix::process::Signal;
use tokio::signal::unix::{Signal as Signals, SignalKind, signal};

/// Signals that cancel a pending acquire and are forwarded to a running command.
const FORWARDED_SIGNALS: [Signal; 7] =
    [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2, Signal::ALARM];

/// Listeners for [`FORWARDED_SIGNALS`].
pub(crate) struct ForwardedSignals {
    listeners: Vec<(Signal, Signals)>,
    /// SIGINT, SIGTERM or SIGQUIT was received, so no further command may start.
    pub(crate) is_terminating: bool,
}

impl ForwardedSignals {
    /// Installs the handlers. Signals that were ignored at startup (under `nohup`, or in a background job)
    /// stay ignored, both here and in the command.
    pub(crate) fn new() -> io::Result<ForwardedSignals> {
        let ignored = ignored_signals();
        let active =
            FORWARDED_SIGNALS.iter().filter(|forwarded| ignored & (1 << (forwarded.as_raw() - 1)) == 0);
        let listeners =
            active.map(|forwarded| Ok((*forwarded, signal(SignalKind::from_raw(forwarded.as_raw()))?)));
        Ok(ForwardedSignals { listeners: listeners.collect::<io::Result<_>>()?, is_terminating: false })
    }

    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let received = self.listeners.iter_mut().find_map(|(signal, signals)| {
                matches!(signals.poll_recv(cx), Poll::Ready(Some(()))).then_some(*signal)
            });
            self.is_terminating |= matches!(received, Some(Signal::INT | Signal::TERM | Signal::QUIT));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Returns the mask of ignored signals, or 0 if `/proc` does not report it.
fn ignored_signals() -> u64 {
    procfs::process::Process::myself().and_then(|own| own.status()).map_or(0, |status| status.sigign)
}
