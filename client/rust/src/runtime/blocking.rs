//! Runs calls that may block, which the thread that sends keep-alives must not make itself.

use std::{io, thread};

use tokio::sync::oneshot;

/// Runs `call` on a new thread, which continues if the receiver is dropped.
///
/// Unlike tokio's `spawn_blocking`, this does not panic if the host is short of threads.
pub(crate) fn spawn<T: Send + 'static>(
    call: impl FnOnce() -> T + Send + 'static,
) -> io::Result<oneshot::Receiver<T>> {
    let (sender, result) = oneshot::channel();
    thread::Builder::new().name("lockstep-io".to_owned()).spawn(move || drop(sender.send(call())))?;
    Ok(result)
}
