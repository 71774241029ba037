//! `lockstep._native`, the private extension module behind the Python package. `_native.pyi` has its types.
//!
//! Each call returns a [`task::Task`] for Python to poll, and the client's background thread wakes Python
//! through [`task::Wakeups`]. That thread never takes the GIL, so Python code cannot delay keep-alives, and
//! the interpreter can exit at any time. For the same reason, tasks call no Python functions: the exit ends
//! daemon threads with `pthread_exit`, which aborts the process if it unwinds through Rust.

mod client;
mod error;
mod listener;
mod local;
mod lock;
mod log;
mod partition;
mod record;
mod scope;
mod task;
mod watch;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::client::{Client, escape_segment};
    #[pymodule_export]
    use crate::lock::{Hold, Lease, Lock};
    #[pymodule_export]
    use crate::log::take_logs;
    #[pymodule_export]
    use crate::partition::{Assignment, Worker, partition_of};
    #[pymodule_export]
    use crate::scope::{Enter, Exit, Scope};
    #[pymodule_export]
    use crate::task::{Task, Wakeups};
    #[pymodule_export]
    use crate::watch::Watch;

    #[pymodule_init]
    fn init(_module: &pyo3::Bound<'_, pyo3::types::PyModule>) -> pyo3::PyResult<()> {
        crate::log::install();
        Ok(())
    }
}
