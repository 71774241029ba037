//! Cross-thread wake-ups. Messages travel through a separate queue and must be enqueued *before* the wake-up.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::event::{EventfdFlags, eventfd};

/// Wakes a driver from any thread by writing to an eventfd. Async-signal-safe, and does not block in
/// practice.
#[derive(Debug, Clone)]
pub struct Waker {
    pub(crate) event: Arc<OwnedFd>,
}

impl Waker {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { event: Arc::new(eventfd(0, EventfdFlags::CLOEXEC)?) })
    }

    /// Makes the driver return from its wait and yield [`Completion::Woken`](crate::Completion::Woken).
    ///
    /// # Errors
    ///
    /// Fails if the write to the eventfd fails.
    pub fn wake(&self) -> io::Result<()> {
        loop {
            match rustix::io::write(&self.event, &1_u64.to_ne_bytes()) {
                Ok(_) => return Ok(()),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}
