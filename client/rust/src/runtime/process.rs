//! Fork detection without a system call, through a `pthread_atfork` handler.

/// Identifies the process that created this value.
#[derive(Debug)]
pub(crate) struct Process(forkguard::Guard);

impl Process {
    pub(crate) fn current() -> Process {
        Process(forkguard::new())
    }

    /// Whether the caller is a forked descendant of this process.
    pub(crate) fn is_forked(&self) -> bool {
        // A guard reports each fork only once, so the original must stay unchanged.
        self.0.clone().detected_fork()
    }
}
