//! What a client has around it: a runtime, a clock and a network.
//!
//! In a program the runtime is one thread that drives all clients of the process, so user code can neither stall the
//! heartbeats nor needs timers of its own. In a test of an application all three belong to the test. Invariant: after a fork
//! the child has a thread of its own. Deliberately absent: what is driven.

use std::fmt::Debug;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, ThreadId};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio::time::Sleep;

use crate::clock;
use crate::core::Time;
use crate::error::Error;

/// A connection to a member.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A connection that is being made.
pub(crate) type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Stream>>> + Send>>;

/// See the module.
pub(crate) trait Host: Debug + Send + Sync {
    /// Where the client's tasks and timers run.
    fn runtime(&self) -> &Handle;

    /// The clock that deadlines are counted on.
    fn now(&self) -> Time;

    /// Connects to `host:port`; to be awaited on the runtime.
    fn connect(&self, endpoint: String) -> Connecting;

    /// Whether the client's tasks go on while the calling thread blocks.
    fn runs_elsewhere(&self) -> bool;

    /// How long it is until a moment; zero when the moment has passed.
    fn until(&self, moment: Time) -> Duration {
        Duration::from_nanos(moment.0.saturating_sub(self.now().0))
    }

    /// The moment that is so far ahead.
    fn after(&self, duration: Duration) -> Time {
        self.now().plus_ns(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
    }

    /// A timer that any executor can await.
    fn sleep(&self, duration: Duration) -> Sleep {
        let _entered = self.runtime().enter();
        tokio::time::sleep(duration)
    }
}

/// The real clock, TCP, and the thread that drives the clients of one process.
#[derive(Debug)]
struct System {
    pid: u32,
    thread: ThreadId,
    runtime: Handle,
}

/// The host of this process. Its thread starts with the first call, and ends with the process.
pub(crate) fn system() -> Result<Arc<dyn Host>, Error> {
    static SYSTEM: Mutex<Option<Arc<System>>> = Mutex::new(None);
    let mut known = SYSTEM.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(system) = known.clone().filter(|system| system.pid == std::process::id()) {
        return Ok(system);
    }
    let stopped = |error| Error::Stopped { what: format!("starting the client ({error})") };
    let system = Arc::new(System::start().map_err(stopped)?);
    // After a fork, the end of the parent's runtime would wait for threads that were not copied.
    std::mem::forget(known.replace(Arc::clone(&system)));
    Ok(system)
}

impl System {
    fn start() -> io::Result<System> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let run = move || runtime.block_on(std::future::pending::<()>());
        let thread = thread::Builder::new().name("lockstep-client".to_owned()).spawn(run)?;
        Ok(System { pid: std::process::id(), thread: thread.thread().id(), runtime: handle })
    }
}

impl Host for System {
    fn runtime(&self) -> &Handle {
        &self.runtime
    }

    fn now(&self) -> Time {
        clock::now()
    }

    fn connect(&self, endpoint: String) -> Connecting {
        Box::pin(async move {
            let stream = TcpStream::connect(endpoint).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn runs_elsewhere(&self) -> bool {
        self.pid == std::process::id() && self.thread != thread::current().id()
    }
}
