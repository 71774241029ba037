//! Cross-thread wake-ups: a doorbell for threads that own a ring, and a waker for other threads.
//!
//! Both keep their descriptor open, so they can never signal a reused descriptor number. Messages travel
//! through a separate queue and must be enqueued *before* the wake-up.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// Lets other rings wake this ring. Each of them calls [`connect_doorbell`](crate::Ring::connect_doorbell)
/// once, and then [`ring_doorbell`](crate::Ring::ring_doorbell) as needed.
#[derive(Debug, Clone)]
pub struct Doorbell {
    pub(crate) ring_fd: Arc<OwnedFd>,
}

/// Identifies a doorbell connected to a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct DoorbellId(pub(crate) u32);

/// Wakes a ring from any thread by writing to an eventfd. Async-signal-safe, and does not block in practice.
#[derive(Debug, Clone)]
pub struct Waker {
    pub(crate) event: Arc<OwnedFd>,
}

impl Waker {
    /// Makes the ring return from its wait and yield [`Completion::Woken`](crate::Completion::Woken).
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

impl AsFd for Waker {
    /// Returns the eventfd. Writing `1u64` to it is equivalent to [`Waker::wake`].
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }
}
