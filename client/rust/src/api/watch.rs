//! Watches on lock holders, served by any member.
//!
//! Changes are delivered once and in order, even across failovers. After a gap, the full state is delivered
//! again and flagged as such. Waiters are not reported; use [`Client::get`] for those.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use lockstep_client_core::{Batch, Change, HoldInfo, HoldSet, Time, WatchId};
use lockstep_wire::route::Route;
use lockstep_wire::{Name, routing_name};
use tokio::sync::{mpsc, watch};

use crate::api::backoff::Redirects;
use crate::api::client::{Client, Router};
use crate::api::name::parse_name;
use crate::api::shutdown::unless;
use crate::driver::handle::Command;
use crate::driver::publisher::{Publisher, WatchCommand};
use crate::error::Error;
use crate::runtime::host::Host;

impl Client {
    /// Watches a lock's holders: the initial state, then every change. Any member can serve a watch, so
    /// watches scale to thousands of clients.
    pub fn watch(&self, name: &str) -> Watch {
        self.watch_path(name, false)
    }

    /// Watches the lock at `path` and all locks below it. For example, `/ls/shop/workers` matches
    /// `/ls/shop/workers/1`.
    pub fn watch_prefix(&self, path: &str) -> Watch {
        self.watch_path(path.strip_suffix('/').unwrap_or(path), true)
    }

    /// Observes the holder of an exclusive lock, such as an elected leader.
    #[doc(alias = "holder", alias = "leader")]
    pub fn observe(&self, name: &str) -> Observer {
        Observer::new(self.watch(name))
    }

    fn watch_path(&self, path: &str, is_prefix: bool) -> Watch {
        let routing_name = routing_name(path);
        let name = if is_prefix {
            parse_name(&routing_name).map_err(|_| Error::Invalid {
                operation: format!("watching prefix {path:?}"),
                detail: "the prefix must be a namespace such as /ls/shop, or a valid path within one"
                    .to_owned(),
            })
        } else {
            parse_name(path)
        };
        Watch::start(self, name, path, is_prefix)
    }
}

/// A stream of lock changes. Dropping it cancels the watch.
///
/// A client's watches share one connection per cell. A watch that is not polled buffers about 1 MiB, then
/// pauses and catches up later.
///
/// As a [`Stream`], it ends after yielding an error, or without one when the client is closed.
#[derive(Debug)]
pub struct Watch {
    id: WatchId,
    /// Keeps the driver running. It is not a `Handle`, because dropping the last handle flushes releases.
    driver: Option<mpsc::UnboundedSender<Command>>,
    batches: mpsc::UnboundedReceiver<Result<Batch, Error>>,
    last_contact: LastContact,
    /// The error that ended the watch.
    error: Option<Error>,
    /// `None` once the watch has ended.
    resume: Option<Resume>,
}

/// Follows the last message that a [`Watch`] received from a member, or its start.
#[derive(Clone, Debug)]
pub struct LastContact {
    host: Arc<dyn Host>,
    pub(crate) at: watch::Receiver<Time>,
}

impl LastContact {
    /// Returns the time since then. Later changes may not have arrived yet. A healthy watch has contact every
    /// 5 s.
    pub fn elapsed(&self) -> Duration {
        Duration::from_nanos(self.host.now().0.saturating_sub(self.at.borrow().0))
    }
}

/// What a watch needs to start again in another cell.
#[derive(Debug)]
struct Resume {
    host: Arc<dyn Host>,
    router: Router,
    path: String,
    is_prefix: bool,
    last_contact: watch::Sender<Time>,
    redirects: Redirects,
}

impl Watch {
    pub(crate) fn start(
        client: &Client,
        name: Result<Name<'_>, Error>,
        path: &str,
        is_prefix: bool,
    ) -> Watch {
        let id = next_id();
        let (sender, batches) = mpsc::unbounded_channel();
        let (contact, at) = watch::channel(client.host().now());
        let last_contact = LastContact { host: Arc::clone(client.host()), at };
        let resume = Resume {
            host: Arc::clone(client.host()),
            router: Arc::clone(client.router()),
            path: path.to_owned(),
            is_prefix,
            last_contact: contact.clone(),
            redirects: Redirects::default(),
        };
        let publisher =
            Publisher { path: path.to_owned(), is_prefix, batches: sender, last_contact: contact };
        let mut watch = Watch { id, driver: None, batches, last_contact, error: None, resume: Some(resume) };
        match name.map(|name| (name, client.driver_of(name))) {
            Ok((_, Some(handle))) if handle.is_forked() => {
                publisher.fail(|operation| Error::Forked { operation })
            }
            Ok((_, Some(handle))) => {
                watch.driver = Some(handle.commands());
                watch.notify(WatchCommand::Start(publisher));
            }
            Ok((name, None)) => {
                let lazy = client.clone();
                let name = name.to_string();
                let driver = async move { Ok(lazy.wait_for_driver(&name).await?.commands()) };
                watch.start_later(&**client.host(), publisher, driver);
            }
            Err(error) => publisher.fail(|_| error),
        }
        watch
    }

    /// Returns a handle that shows how stale this watch may be, even while [`Watch::next`] is waiting.
    pub fn last_contact(&self) -> LastContact {
        self.last_contact.clone()
    }

    /// Returns the initial state on the first call, then waits for each batch of changes. Cancel-safe.
    ///
    /// # Errors
    /// Fails only on permanent errors, such as an invalid name, [`Error::Closed`] or
    /// [`Error::ClusterChanged`]. Outages are retried.
    pub async fn next(&mut self) -> Result<Batch, Error> {
        poll_fn(|cx| self.poll_batch(cx)).await
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.error.is_some()
    }

    pub(crate) fn poll_batch(&mut self, cx: &mut Context<'_>) -> Poll<Result<Batch, Error>> {
        if let Some(error) = &self.error {
            return Poll::Ready(Err(error.clone()));
        }
        let stopped = || Err(Error::Stopped { operation: "watching".to_owned() });
        let result = ready!(self.batches.poll_recv(cx)).unwrap_or_else(stopped);
        match &result {
            Ok(batch) => self.notify(WatchCommand::Consumed { bytes: batch.size_bytes() }),
            Err(Error::Moved { route, .. }) => {
                self.follow(*route);
                return self.poll_batch(cx);
            }
            Err(error) => {
                self.error = Some(error.clone());
                self.driver = None;
                self.resume = None;
            }
        }
        Poll::Ready(result)
    }

    /// Starts the watch once its driver is known, then relays its commands to that driver.
    fn start_later(
        &mut self,
        host: &dyn Host,
        publisher: Publisher,
        driver: impl Future<Output = Result<mpsc::UnboundedSender<Command>, Error>> + Send + 'static,
    ) {
        let (relay, mut commands) = mpsc::unbounded_channel();
        let id = self.id;
        self.driver = Some(relay);
        host.runtime().spawn(async move {
            let driver = match unless(publisher.batches.closed(), driver).await {
                Some(Ok(driver)) => driver,
                Some(Err(error)) => return publisher.fail(|_| error),
                None => return,
            };
            let _ = driver.send(Command::Watch(id, WatchCommand::Start(publisher)));
            while let Some(command) = commands.recv().await {
                let _ = driver.send(command);
            }
        });
    }

    /// Starts over with an initial state in the namespace's new cell.
    fn follow(&mut self, route: Route) {
        let resume = self.resume.as_mut().expect("the watch has not ended");
        let (routes, drivers) = resume.router.get().expect("a cell has replied");
        routes.learn(&resume.path, route);
        let driver = drivers[usize::from(routes.cell(&resume.path).0)].clone();
        let host = Arc::clone(&resume.host);
        let (delay, _) = resume.redirects.next(&*resume.host);
        let (batches, receiver) = mpsc::unbounded_channel();
        let path = resume.path.clone();
        let last_contact = resume.last_contact.clone();
        let publisher = Publisher { path, is_prefix: resume.is_prefix, batches, last_contact };
        self.id = next_id();
        self.batches = receiver;
        self.start_later(&*Arc::clone(&host), publisher, async move {
            host.sleep(delay).await;
            Ok(driver)
        });
    }

    fn notify(&self, command: WatchCommand) {
        if let Some(driver) = &self.driver {
            let _ = driver.send(Command::Watch(self.id, command));
        }
    }
}

fn next_id() -> WatchId {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    WatchId(NEXT_ID.fetch_add(1, Ordering::Relaxed))
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.notify(WatchCommand::Stop);
    }
}

impl Stream for Watch {
    type Item = Result<Batch, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended() { Poll::Ready(None) } else { self.poll_batch(cx).map(unless_closed) }
    }
}

pub(crate) fn unless_closed<T>(result: Result<T, Error>) -> Option<Result<T, Error>> {
    (!matches!(result, Err(Error::Closed { .. }))).then_some(result)
}

/// Follows the holder of an exclusive lock, such as an elected leader. If there are several holders, it
/// reports the oldest. It is also a [`Stream`], which ends like that of a [`Watch`].
///
/// ```no_run
/// # async fn observe(client: lockstep_client::Client) -> Result<(), lockstep_client::Error> {
/// let mut observer = client.observe("/ls/shop/scheduler");
/// loop {
///     match observer.next().await? {
///         Some(leader) => println!("the leader is at {}", String::from_utf8_lossy(&leader.value)),
///         None => println!("no leader"),
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Observer {
    watch: Watch,
    holds: HoldSet,
    /// `None` before the first report.
    last_reported: Option<Option<HoldInfo>>,
    pending: VecDeque<Option<HoldInfo>>,
    is_after_gap: bool,
}

impl Observer {
    fn new(watch: Watch) -> Observer {
        Observer {
            watch,
            holds: HoldSet::default(),
            last_reported: None,
            pending: VecDeque::new(),
            is_after_gap: false,
        }
    }

    /// See [`Watch::last_contact`].
    pub fn last_contact(&self) -> LastContact {
        self.watch.last_contact()
    }

    /// Returns the current holder on the first call, then waits until the holder or its value changes. `None`
    /// means that the lock is free.
    ///
    /// Holders are reported in grant order. A vacancy may be skipped if the next holder is already known.
    /// Cancel-safe.
    ///
    /// # Errors
    /// See [`Watch::next`].
    pub async fn next(&mut self) -> Result<Option<HoldInfo>, Error> {
        poll_fn(|cx| self.poll_holder(cx)).await
    }

    fn poll_holder(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<HoldInfo>, Error>> {
        loop {
            if let Some(next) = self.pending.pop_front() {
                return Poll::Ready(Ok(next));
            }
            let batch = ready!(self.watch.poll_batch(cx))?;
            self.on_batch(batch);
        }
    }

    /// Returns whether holders may have been skipped before the last result of [`Observer::next`]. This
    /// happens if the history was compacted while the client was disconnected, the namespace was moved, or
    /// the cluster was restored from a backup.
    pub fn is_after_gap(&self) -> bool {
        self.is_after_gap
    }

    fn on_batch(&mut self, batch: Batch) {
        // After a gap, report the current holder even if it is unchanged.
        self.is_after_gap = batch.is_initial_state && self.last_reported.take().is_some();
        if batch.is_initial_state {
            self.holds = HoldSet::default();
        }
        for change in batch.changes {
            let is_held = matches!(change, Change::Held(_));
            self.holds.apply(change);
            if is_held && !batch.is_initial_state {
                self.report_if_changed();
            }
        }
        // Report a vacancy only at the end of the batch, so that a direct handoff shows none.
        self.report_if_changed();
    }

    fn report_if_changed(&mut self) {
        let current = self.holds.first().cloned();
        if self.last_reported.as_ref() != Some(&current) {
            self.last_reported = Some(current.clone());
            self.pending.push_back(current);
        }
    }
}

impl Stream for Observer {
    type Item = Result<Option<HoldInfo>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.watch.has_ended() { Poll::Ready(None) } else { self.poll_holder(cx).map(unless_closed) }
    }
}
