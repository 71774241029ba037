//! The threads that compute a port's TLS handshakes.

use std::io;

use tokio::runtime::{Builder, Runtime};

/// One thread for each CPU that the process may use, limited by its cgroup's quota.
pub fn count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Starts [`count`] threads.
///
/// They keep the process's priority. A lower one would also yield to every other process, so that a busy host
/// admitted no clients. The pacer protects the established connections instead.
///
/// # Errors
///
/// Fails if the runtime cannot be created.
pub fn start() -> io::Result<Runtime> {
    Builder::new_multi_thread().worker_threads(count()).thread_name("handshakes").enable_all().build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshakes_do_not_yield_to_other_processes() {
        let priority = || rustix::process::getpriority_process(None).unwrap();
        let workers = start().unwrap();
        assert_eq!(workers.block_on(workers.spawn(async move { priority() })).unwrap(), priority());
    }
}
