//! The client's environment: runtime, clock and network.
//!
//! In production, one background thread drives all clients in the process, so user code cannot stall
//! keep-alives and needs no timer support. A forked child starts its own thread. In application tests, the
//! test supplies the environment.

use std::any::Any;
use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, ThreadId};
use std::time::Duration;

use lockstep_client_core::Time;
use lockstep_client_core::link::AddressBook;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio::time::Sleep;

use crate::error::Error;
use crate::runtime::credentials::{Credentials, RELOAD_TIMEOUT};
use crate::runtime::process::Process;
use crate::runtime::resolver::Resolver;
use crate::runtime::tls::handshake;
use crate::runtime::{clock, log};

/// How often an unanswered TCP connect is repeated.
const CONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// A connection to a member.
pub trait Transport: Any + AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: Any + AsyncRead + AsyncWrite + Send + Unpin> Transport for S {}

/// A pending connection attempt.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Transport>>> + Send>>;

/// Provides a runtime, a clock and connections.
pub trait Host: Debug + Send + Sync {
    /// The runtime for the client's tasks and timers.
    fn runtime(&self) -> &Handle;

    /// Reads the clock used for local deadlines.
    fn now(&self) -> Time;

    /// Connects to `host:port`. The future must be polled on the host's runtime.
    fn connect(&self, endpoint: String, credentials: &Credentials) -> Connecting;

    /// Prepares for later connections to the addresses in `book`.
    fn prefetch(&self, _book: &AddressBook) {}

    /// Whether the client's tasks keep running while the calling thread blocks.
    fn runs_on_other_thread(&self) -> bool;

    /// Returns the time until `deadline`, or zero if it has passed.
    fn until(&self, deadline: Time) -> Duration {
        Duration::from_nanos(deadline.0.saturating_sub(self.now().0))
    }

    /// Returns `now + duration`.
    fn after(&self, duration: Duration) -> Time {
        self.now().plus_ns(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
    }

    /// A timer that any executor can await.
    fn sleep(&self, duration: Duration) -> Sleep {
        let _entered = self.runtime().enter();
        tokio::time::sleep(duration)
    }
}

/// The production host: the system clock, TCP and a background thread.
#[derive(Debug)]
struct SystemHost {
    process: Process,
    thread: ThreadId,
    runtime: Handle,
    resolver: Resolver,
}

/// Returns the process-wide host. Its thread starts on first use and runs until exit.
pub(crate) fn system() -> Result<Arc<dyn Host>, Error> {
    static SYSTEM: Mutex<Option<Arc<SystemHost>>> = Mutex::new(None);
    let mut current = SYSTEM.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(system) = current.clone().filter(|system| !system.process.is_forked()) {
        return Ok(system);
    }
    let system = start()?;
    // After a fork, dropping the parent's runtime would wait for threads that do not exist in the child.
    std::mem::forget(current.replace(Arc::clone(&system)));
    Ok(system)
}

/// Returns a host that runs on the calling thread's runtime, if it has one.
pub fn current_host() -> Option<Arc<dyn Host>> {
    let process = Process::current();
    let thread = thread::current().id();
    Some(Arc::new(SystemHost {
        process,
        thread,
        runtime: Handle::try_current().ok()?,
        resolver: Resolver::new(),
    }))
}

/// Returns a host with its own thread, which runs until exit.
pub(crate) fn dedicated() -> Result<Arc<dyn Host>, Error> {
    Ok(start()?)
}

fn start() -> Result<Arc<SystemHost>, Error> {
    let stopped = |error| Error::Stopped { operation: format!("starting the client ({error})") };
    SystemHost::start().map(Arc::new).map_err(stopped)
}

impl SystemHost {
    fn start() -> io::Result<SystemHost> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let run = move || runtime.block_on(std::future::pending::<()>());
        let thread = thread::Builder::new().name("lockstep-client".to_owned()).spawn(run)?;
        log::start();
        Ok(SystemHost {
            process: Process::current(),
            thread: thread.thread().id(),
            runtime: handle,
            resolver: Resolver::new(),
        })
    }
}

impl Host for SystemHost {
    fn runtime(&self) -> &Handle {
        &self.runtime
    }

    fn now(&self) -> Time {
        clock::now()
    }

    fn connect(&self, endpoint: String, credentials: &Credentials) -> Connecting {
        let credentials = credentials.clone();
        let resolver = self.resolver.clone();
        Box::pin(async move {
            let choice = getrandom::u32().unwrap_or_default() as usize;
            let connected = connect_tcp(|| resolver.resolve(&endpoint), choice).await;
            let stream = connected.map_err(|error| suggest_dev_cluster(&endpoint, error))?;
            stream.set_nodelay(true)?;
            credentials.check_destination(stream.peer_addr()?)?;
            if let Some(reload) = credentials.reload_token() {
                let _ = tokio::time::timeout(RELOAD_TIMEOUT, reload).await;
            }
            match credentials.tls {
                Some(tls) => handshake(tls, &endpoint, stream).await,
                None => Ok(Box::new(stream) as Box<dyn Transport>),
            }
        })
    }

    fn prefetch(&self, book: &AddressBook) {
        book.addresses().iter().for_each(|name| self.resolver.prefetch(name));
    }

    fn runs_on_other_thread(&self) -> bool {
        !self.process.is_forked() && self.thread != thread::current().id()
    }
}

/// Adds the next step for a new user, if nothing listens on the default address of `lockstep dev`.
fn suggest_dev_cluster(endpoint: &str, error: io::Error) -> io::Error {
    if endpoint != "127.0.0.1:7400" || error.kind() != io::ErrorKind::ConnectionRefused {
        return error;
    }
    let message = format!("{error}; for local development, start a cluster with `lockstep dev`");
    io::Error::new(error.kind(), message)
}

/// Connects, and repeats the lookup and the connect while they are unanswered.
///
/// The kernel doubles the interval between its SYNs, which would prolong a partition. A dropped SYN has no
/// place in any queue, so a new one loses nothing. The first connect continues, in case the resolver or the
/// network is only slow.
///
/// One dead address must not hide a name's others. `choice` picks the first among those of the preferred IP
/// version, and each repeat starts with the next.
async fn connect_tcp<F>(resolve: impl Fn() -> F + Copy, choice: usize) -> io::Result<TcpStream>
where
    F: Future<Output = io::Result<Vec<SocketAddr>>>,
{
    let connect_from = move |turn: usize| async move {
        let mut addresses = resolve().await?;
        let preferred = addresses.iter().take_while(|it| it.is_ipv4() == addresses[0].is_ipv4()).count();
        let first = (choice % preferred.max(1) + turn) % addresses.len().max(1);
        addresses.rotate_left(first);
        TcpStream::connect(addresses.as_slice()).await
    };
    let repeated = async {
        tokio::time::sleep(CONNECT_INTERVAL).await;
        let mut turn = 1;
        loop {
            if let Ok(result) = tokio::time::timeout(CONNECT_INTERVAL, connect_from(turn)).await {
                return result;
            }
            turn += 1;
        }
    };
    tokio::select! {
        biased;
        result = connect_from(0) => result,
        result = repeated => result,
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[test]
    fn only_a_refusal_at_the_default_address_suggests_a_dev_cluster() {
        let suggests = |endpoint, kind: io::ErrorKind| {
            suggest_dev_cluster(endpoint, kind.into()).to_string().contains("`lockstep dev`")
        };
        assert!(suggests("127.0.0.1:7400", io::ErrorKind::ConnectionRefused));
        assert!(!suggests("127.0.0.1:7400", io::ErrorKind::TimedOut));
        assert!(!suggests("db1:7400", io::ErrorKind::ConnectionRefused));
    }

    #[tokio::test]
    async fn address_that_drops_packets_does_not_hide_the_next() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listeners = [socket.listen(0).unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap()];
        let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
        // Linux drops SYNs while the backlog is full.
        let _queued = TcpStream::connect(addresses[0]).await.unwrap();
        let resolve = || std::future::ready(Ok(addresses.to_vec()));
        let stream = tokio::time::timeout(20 * CONNECT_INTERVAL, connect_tcp(resolve, 0)).await;
        assert_eq!(stream.unwrap().unwrap().peer_addr().unwrap(), addresses[1]);
    }
}
