//! Watches on lock holders, served by any member.
//!
//! Changes are delivered once and in order, even across failovers. After a gap, the full state is delivered
//! again and flagged as such. Waiters are not reported; use [`Client::get`] for those.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use lockstep_wire::frame::{self, Assembler, Header};
use lockstep_wire::hello::{self, Hello, HelloReply, Role};
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::kind;
use lockstep_wire::{CellId, ClusterId, Correlation, FencingToken, Status};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::client::Client;
use crate::core::{Batch, Change, HoldInfo, Time, WatchState, WatchStep};
use crate::error::{Error, ErrorKind};
use crate::host::{Host, Stream};

/// Fail over after this long without a message. Members report progress every 5 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(12);
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Unread batches to buffer before applying backpressure.
const BATCHES_MAX: usize = 16;

/// A stream of lock changes. It uses its own connection, which closes on drop.
#[derive(Debug)]
pub struct Watch {
    batches: mpsc::Receiver<Result<Batch, Error>>,
    last_contact: watch::Receiver<Time>,
}

/// The sending side of a [`Watch`].
struct Publisher {
    host: Arc<dyn Host>,
    batches: mpsc::Sender<Result<Batch, Error>>,
    last_contact: watch::Sender<Time>,
}

impl Watch {
    pub(crate) fn start(client: Client, cluster: ClusterId, path: String, is_prefix: bool) -> Watch {
        let host = Arc::clone(client.host());
        let (batch_sender, batches) = mpsc::channel(BATCHES_MAX);
        let (contact_sender, last_contact) = watch::channel(host.now());
        let publisher =
            Publisher { host: Arc::clone(&host), batches: batch_sender, last_contact: contact_sender };
        let run = async move {
            if let Err(error) = run(client, cluster, (&path, is_prefix), &publisher).await {
                let _ = publisher.batches.send(Err(error)).await;
            }
        };
        host.runtime().spawn(run);
        Watch { batches, last_contact }
    }

    /// Subscribes to the time of the last message from a member, initially the start of the watch. A healthy
    /// watch updates it at least every 5 s. Changes since that time may not have arrived yet.
    pub fn last_contact(&self) -> watch::Receiver<Time> {
        self.last_contact.clone()
    }

    /// Returns the initial state on the first call, then waits for each batch of changes. Cancel-safe.
    ///
    /// # Errors
    /// Fails only on permanent errors, such as an invalid name. Outages are retried.
    pub async fn next(&mut self) -> Result<Batch, Error> {
        let stopped = || Error::Stopped { operation: "watching".to_owned() };
        self.batches.recv().await.unwrap_or_else(|| Err(stopped()))
    }
}

/// Runs a watch, failing over between members, until the [`Watch`] is dropped.
async fn run(
    client: Client,
    cluster: ClusterId,
    (path, is_prefix): (&str, bool),
    publisher: &Publisher,
) -> Result<(), Error> {
    let probe_name = if is_prefix { format!("{path}/x") } else { path.to_owned() };
    if is_prefix && client.cell(&probe_name).is_err() {
        let detail = "the prefix must be a namespace such as /ls/shop, or a valid path within one".to_owned();
        return Err(Error::Invalid { operation: format!("watching prefix {path:?}"), detail });
    }
    // Get the leader's revision first, so that a lagging member cannot serve a stale initial state.
    let at_least = loop {
        match client.get(&probe_name).await {
            Ok(lock) => break lock.revision,
            Err(error) if error.kind() == ErrorKind::Invalid => return Err(error),
            Err(error) => tracing::warn!(path, %error, "failed to start watch; retrying"),
        }
        if publisher.batches.is_closed() {
            return Ok(());
        }
        sleep(BACKOFF_MAX).await;
    };
    publisher.last_contact.send_replace(publisher.host.now());
    let mut state = WatchState::new(client.cell(&probe_name)?, path, is_prefix, at_least);
    let (mut endpoints, mut members) = (Vec::from_iter(client.endpoints()), Vec::new());
    // Dropping the last client handle flushes its releases, so the watch must not keep one.
    drop(client);
    let (mut attempt, mut backoff) = (crate::client::random_seed()?, BACKOFF_MIN);
    while !publisher.batches.is_closed() {
        let endpoint =
            &endpoints[usize::try_from(attempt % endpoints.len() as u64).expect("index fits in usize")];
        let before = state.since();
        let reason = tokio::select! {
            ended = watch_at(endpoint, cluster, (&mut state, &mut members), publisher) => ended?,
            () = publisher.batches.closed() => return Ok(()),
        };
        tracing::debug!(%endpoint, reason, "watch is failing over");
        // Add newly discovered members, keeping the original endpoints.
        for member in std::mem::take(&mut members) {
            if !endpoints.contains(&member) {
                endpoints.push(member);
            }
        }
        if backoff < BACKOFF_MAX && backoff * 2 >= BACKOFF_MAX && state.since() == before {
            tracing::warn!(path, reason, "no member is serving this watch; retrying");
        }
        backoff = if state.since() > before { BACKOFF_MIN } else { (backoff * 2).min(BACKOFF_MAX) };
        attempt = attempt.wrapping_add(1);
        sleep(backoff).await;
    }
    Ok(())
}

/// Runs the watch on one member. Returns the reason to fail over, or an error if the rejection is permanent.
async fn watch_at(
    endpoint: &str,
    cluster: ClusterId,
    (state, members): (&mut WatchState, &mut Vec<String>),
    publisher: &Publisher,
) -> Result<String, Error> {
    let mut link =
        match timeout(HELLO_TIMEOUT, Link::open(&*publisher.host, endpoint, cluster, state.cell())).await {
            Ok(Ok(link)) => link,
            Ok(Err(reason)) => return Ok(reason),
            Err(_) => return Ok("handshake timed out".to_owned()),
        };
    std::mem::swap(members, &mut link.members);
    let mut out = Vec::new();
    state.encode_request(&mut out);
    if let Err(error) = link.stream.write_all(&out).await {
        return Ok(error.to_string());
    }
    loop {
        let result = timeout(IDLE_TIMEOUT, link.next(|reply| state.on_reply(reply))).await;
        match result.unwrap_or_else(|_| Err("member stopped responding".to_owned())) {
            Ok(WatchStep::Idle) => drop(publisher.last_contact.send_replace(publisher.host.now())),
            Ok(WatchStep::Batch(batch)) => {
                publisher.last_contact.send_replace(publisher.host.now());
                if publisher.batches.send(Ok(batch)).await.is_err() {
                    return Ok("watch dropped".to_owned());
                }
            }
            Ok(WatchStep::FailOver(reason)) | Err(reason) => return Ok(reason),
            Ok(WatchStep::Rejected(status, detail)) => {
                return Err(Error::Rejected { operation: "watching".to_owned(), status, detail });
            }
        }
    }
}

/// A connection that has completed the handshake.
struct Link {
    stream: Box<dyn Stream>,
    assembler: Assembler,
    buffer: Vec<u8>,
    /// The unparsed part of `buffer`.
    unread: std::ops::Range<usize>,
    /// Member addresses from the Hello reply.
    members: Vec<String>,
}

impl Link {
    async fn open(host: &dyn Host, endpoint: &str, cluster: ClusterId, cell: CellId) -> Result<Link, String> {
        let stream = host.connect(endpoint.to_owned()).await.map_err(|error| error.to_string())?;
        let mut link = Link {
            stream,
            assembler: Assembler::default(),
            buffer: vec![0; 64 * 1024],
            unread: 0..0,
            members: Vec::new(),
        };
        let (protocol_min, protocol_max) = hello::PROTOCOL;
        let request = Hello {
            protocol_min,
            protocol_max,
            cluster,
            role: Role::Client,
            peer_address: "",
            credentials: b"",
        };
        let mut out = Vec::new();
        frame::encode(&mut out, Header { kind: kind::HELLO, cell, correlation: Correlation(0) }, |out| {
            request.put(out)
        });
        link.stream.write_all(&out).await.map_err(|error| error.to_string())?;
        let handshake = link.frame(|frame| {
            let reply = HelloReply::decode(frame.body).map_err(|error| error.to_string())?;
            match reply.status {
                Status::Ok => Ok(reply.members.iter().map(|member| member.0.to_owned()).collect()),
                status => Err(format!("{} ({})", reply.detail, status.name())),
            }
        });
        link.members = handshake.await??;
        Ok(link)
    }

    /// Reads the next watch reply, skipping server events.
    async fn next(&mut self, mut read: impl FnMut(&Reply<'_>) -> WatchStep) -> Result<WatchStep, String> {
        loop {
            let step = self.frame(|frame| match frame.header.kind {
                kind::EVENT => Ok(None),
                _ => Reply::decode(frame).map(|reply| Some(read(&reply))).map_err(|error| error.to_string()),
            });
            if let Some(step) = step.await?? {
                return Ok(step);
            }
        }
    }

    async fn frame<T>(&mut self, read: impl FnOnce(&frame::Frame<'_>) -> T) -> Result<T, String> {
        let Link { stream, assembler, buffer, unread, members: _ } = self;
        loop {
            let mut bytes = &buffer[unread.clone()];
            let before = bytes.len();
            let frame =
                assembler.next(&mut bytes, REPLY_FRAME_BYTES_MAX).map_err(|error| error.to_string())?;
            unread.start += before - bytes.len();
            if let Some(frame) = frame {
                return Ok(read(&frame));
            }
            let count = stream.read(buffer).await.map_err(|error| error.to_string())?;
            if count == 0 {
                return Err("the member closed the connection".to_owned());
            }
            *unread = 0..count;
        }
    }
}

/// Follows the holder of an exclusive lock, such as an elected leader. If there are several holders, it
/// reports the oldest.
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
    holds: BTreeMap<FencingToken, HoldInfo>,
    /// `None` before the first report.
    last_reported: Option<Option<HoldInfo>>,
    pending: VecDeque<Option<HoldInfo>>,
    is_after_gap: bool,
}

impl Observer {
    pub(crate) fn new(watch: Watch) -> Observer {
        Observer {
            watch,
            holds: BTreeMap::new(),
            last_reported: None,
            pending: VecDeque::new(),
            is_after_gap: false,
        }
    }

    /// See [`Watch::last_contact`].
    pub fn last_contact(&self) -> watch::Receiver<Time> {
        self.watch.last_contact()
    }

    /// Returns the current holder on the first call, then waits until the holder or its value changes. `None`
    /// means that the lock is free.
    ///
    /// Holders are reported in grant order. A vacancy may be skipped if the next holder is already known.
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails only on permanent errors, such as an invalid name.
    pub async fn next(&mut self) -> Result<Option<HoldInfo>, Error> {
        loop {
            if let Some(next) = self.pending.pop_front() {
                return Ok(next);
            }
            let batch = self.watch.next().await?;
            self.on_batch(batch);
        }
    }

    /// Returns whether holders may have been skipped before the last result of [`Observer::next`]. This
    /// happens if the history was compacted while the client was disconnected, or the cluster was restored
    /// from a backup.
    pub fn is_after_gap(&self) -> bool {
        self.is_after_gap
    }

    fn on_batch(&mut self, batch: Batch) {
        // After a gap, report the current holder even if it is unchanged.
        self.is_after_gap = batch.is_initial_state && self.last_reported.take().is_some();
        if batch.is_initial_state {
            self.holds.clear();
        }
        for change in batch.changes {
            match change {
                Change::Held(hold) => {
                    self.holds.insert(hold.token, hold);
                    if !batch.is_initial_state {
                        self.report_if_changed();
                    }
                }
                Change::Ended { token, .. } => drop(self.holds.remove(&token)),
            }
        }
        // Report a vacancy only at the end of the batch, so that a direct handoff shows none.
        self.report_if_changed();
    }

    fn report_if_changed(&mut self) {
        let current = self.holds.values().next().cloned();
        if self.last_reported.as_ref() != Some(&current) {
            self.last_reported = Some(current.clone());
            self.pending.push_back(current);
        }
    }
}
