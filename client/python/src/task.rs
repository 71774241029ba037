//! Futures that Python polls, and the queue that tells it when to poll again.

use std::future::poll_fn;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::pin::{Pin, pin};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use std::{panic, thread};

use pyo3::IntoPyObjectExt;
use pyo3::exceptions::{PyOSError, PyRuntimeError};
use pyo3::prelude::*;
use tokio::runtime::{Builder, Handle};

use crate::error::Result;
use crate::local::{Local, Slot};

type Running = Pin<Box<dyn Future<Output = PyResult<Py<PyAny>>> + Send>>;

/// A call in progress. It makes progress only when polled.
#[pyclass(frozen, generic, module = "lockstep._native")]
pub(crate) struct Task(Local<Slot<Running>>);

impl Task {
    pub(crate) fn new<T>(future: impl Future<Output = Result<T>> + Send + 'static) -> Task
    where
        T: for<'py> IntoPyObject<'py> + Send,
    {
        Task(Local::new(Slot::new(Box::pin(async {
            let mut future = pin!(future);
            let output = poll_fn(|context| poll_with_thread_locals(future.as_mut(), context)).await?;
            Python::attach(|py| output.into_py_any(py))
        }))))
    }
}

/// Polls on a temporary thread if this one has lost its thread-locals, without which tokio panics.
///
/// uWSGI runs Python's exit handlers from C's `exit`, which destroys the thread-locals first.
fn poll_with_thread_locals<T: Send>(
    future: Pin<&mut (impl Future<Output = T> + Send)>,
    context: &mut Context<'_>,
) -> Poll<T> {
    if !Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) {
        return future.poll(context);
    }
    let waker = context.waker();
    thread::scope(|scope| scope.spawn(|| future.poll(&mut Context::from_waker(waker))).join())
        .unwrap_or_else(|payload| panic::resume_unwind(payload))
}

/// Runs a rare cleanup that no Python code will poll.
pub(crate) fn run_in_background(future: impl Future<Output = ()> + Send + 'static) {
    let started = Builder::new_current_thread()
        .build()
        .and_then(|runtime| thread::Builder::new().spawn(move || runtime.block_on(future)));
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start a thread to clean up after an interruption");
    }
}

#[pymethods]
impl Task {
    /// Returns `(result,)`, or `None` after arranging for `wakeups` to report `key`.
    fn poll(&self, wakeups: &Wakeups, key: u64) -> PyResult<Option<(Py<PyAny>,)>> {
        let waker = Waker::from(Arc::new(TaskWaker { queue: Arc::clone(wakeups.0.get()?), key }));
        // Converting the output can run the garbage collector, so no mutex may be held.
        let mut future = self.0.get()?.take().ok_or_else(|| PyRuntimeError::new_err("the task has ended"))?;
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Ok(Some((output?,)));
        }
        self.0.get()?.replace(Some(future));
        Ok(None)
    }

    /// Drops the future, which leaves any wait queue.
    fn cancel(&self) {
        drop(self.0.get().map(Slot::take));
    }
}

/// The keys of the tasks to poll again.
#[pyclass(frozen, module = "lockstep._native")]
pub(crate) struct Wakeups(Local<Arc<Queue>>);

#[derive(Default)]
struct Queue {
    keys: Mutex<Vec<u64>>,
    has_keys: Condvar,
    /// Set and used only while `keys` is locked.
    socket: OnceLock<Socket>,
}

/// Holds one byte exactly when there are keys, so neither end ever blocks.
struct Socket {
    reader: UnixStream,
    writer: UnixStream,
}

impl Queue {
    fn keys(&self) -> MutexGuard<'_, Vec<u64>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> Wakeups {
        Wakeups(Local::new(Arc::default()))
    }

    /// Returns a socket that is readable while there are keys. The first call opens it.
    fn fileno(&self) -> PyResult<RawFd> {
        let queue = self.0.get()?;
        let keys = queue.keys();
        if let Some(socket) = queue.socket.get() {
            return Ok(socket.reader.as_raw_fd());
        }
        // PyO3's own conversion would omit `errno`.
        let (reader, mut writer) = UnixStream::pair()
            .map_err(|error| PyOSError::new_err((error.raw_os_error(), error.to_string())))?;
        if !keys.is_empty() {
            writer.write_all(&[0])?;
        }
        Ok(queue.socket.get_or_init(|| Socket { reader, writer }).reader.as_raw_fd())
    }

    /// Blocks until there are keys, for at most `seconds`. This needs no descriptor, but signals do not
    /// interrupt it.
    fn wait(&self, py: Python<'_>, seconds: f64) -> Result<()> {
        let queue = self.0.get()?;
        let timeout = Duration::from_secs_f64(seconds);
        // If the interpreter exits meanwhile, PyO3 parks this thread instead of letting it unwind.
        py.detach(|| drop(queue.has_keys.wait_timeout_while(queue.keys(), timeout, |keys| keys.is_empty())));
        Ok(())
    }

    fn take(&self) -> PyResult<Vec<u64>> {
        let queue = self.0.get()?;
        let mut keys = queue.keys();
        if !keys.is_empty()
            && let Some(socket) = queue.socket.get()
        {
            (&socket.reader).read_exact(&mut [0])?;
        }
        Ok(std::mem::take(&mut keys))
    }
}

struct TaskWaker {
    queue: Arc<Queue>,
    key: u64,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let mut keys = self.queue.keys();
        if keys.is_empty()
            && let Some(socket) = self.queue.socket.get()
            && (&socket.writer).write_all(&[0]).is_err()
        {
            return;
        }
        keys.push(self.key);
        self.queue.has_keys.notify_one();
    }
}
