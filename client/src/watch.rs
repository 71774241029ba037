//! Watching locks: who holds them, from now on.
//!
//! Any member tells it. Invariant: changes come once and in order, also across members and broken connections; after a gap the whole state
//! comes again, and says so. Deliberately absent: waits; [`Client::get`] shows those.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use lockstep_wire::frame::{self, Assembler, Head};
use lockstep_wire::hello::{self, Hello, HelloReply, Role};
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::kind;
use lockstep_wire::{CellId, ClusterId, Correlation, FencingToken, Status};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::client::Client;
use crate::core::{Batch, Change, Holding, Time, Watching, Word};
use crate::error::{Error, ErrorKind};
use crate::host::{Host, Stream};

/// A member that says nothing for so long is left; it says how new it is every five seconds.
const SILENCE_MAX: Duration = Duration::from_secs(12);
/// How long a member may take to answer Hello.
const HELLO_MAX: Duration = Duration::from_secs(2);
/// The first and the longest pause before another member is tried.
const REST_MIN: Duration = Duration::from_millis(20);
const REST_MAX: Duration = Duration::from_secs(1);
/// Batches that a user may leave unread before the member is read no further.
const BATCHES_MAX: usize = 16;

/// A stream of what becomes of locks. It has a connection of its own, and ends when it is dropped.
#[derive(Debug)]
pub struct Watch {
    batches: mpsc::Receiver<Result<Batch, Error>>,
    heard: watch::Receiver<Time>,
}

/// What a watch is told through.
struct Teller {
    host: Arc<dyn Host>,
    batches: mpsc::Sender<Result<Batch, Error>>,
    heard: watch::Sender<Time>,
}

impl Watch {
    pub(crate) fn start(client: Client, cluster: ClusterId, path: String, is_prefix: bool) -> Watch {
        let host = Arc::clone(client.host());
        let (told, batches) = mpsc::channel(BATCHES_MAX);
        let (hears, heard) = watch::channel(host.now());
        let teller = Teller { host: Arc::clone(&host), batches: told, heard: hears };
        let run = async move {
            if let Err(error) = run(client, cluster, (&path, is_prefix), &teller).await {
                let _ = teller.batches.send(Err(error)).await;
            }
        };
        host.runtime().spawn(run);
        Watch { batches, heard }
    }

    /// When a member has last told this watch something, if only that nothing has happened; at first, when the watch began. While all is
    /// well that is every five seconds. What was told may be out of date by as long as nothing is heard.
    pub fn heard(&self) -> watch::Receiver<Time> {
        self.heard.clone()
    }

    /// The next changes: first the state, then whatever happens. Cancel-safe.
    ///
    /// # Errors
    /// When no waiting helps, such as for a name that is none. An outage is waited for.
    pub async fn next(&mut self) -> Result<Batch, Error> {
        let what = || Error::Stopped { what: "watching".to_owned() };
        self.batches.recv().await.unwrap_or_else(|| Err(what()))
    }
}

/// Tells a watcher from one member after the other, until the watcher is gone.
async fn run(
    client: Client,
    cluster: ClusterId,
    (path, is_prefix): (&str, bool),
    teller: &Teller,
) -> Result<(), Error> {
    let example = if is_prefix { format!("{path}/x") } else { path.to_owned() };
    if is_prefix && client.cell(&example).is_err() {
        let detail = "a watch needs a namespace, such as /ls/shop, or a well-formed path in one".to_owned();
        return Err(Error::Invalid { what: format!("watching below {path:?}"), detail });
    }
    // The leader says how new a member must be, so that nobody is told of a past that others have seen the end of.
    let at_least = loop {
        match client.get(&example).await {
            Ok(lock) => break lock.revision,
            Err(error) if error.kind() == ErrorKind::Invalid => return Err(error),
            Err(error) => tracing::warn!(path, %error, "not watching yet; trying again"),
        }
        if teller.batches.is_closed() {
            return Ok(());
        }
        sleep(REST_MAX).await;
    };
    teller.heard.send_replace(teller.host.now());
    let mut watching = Watching::new(client.cell(&example)?, path, is_prefix, at_least);
    let (mut endpoints, mut members) = (Vec::from_iter(client.endpoints()), Vec::new());
    // Whoever drops the last lock of a client waits until the lock is given back; a watch must not be in between.
    drop(client);
    let (mut turn, mut rest) = (crate::client::seed()?, REST_MIN);
    while !teller.batches.is_closed() {
        let endpoint = &endpoints[usize::try_from(turn % endpoints.len() as u64).expect("endpoints are few")];
        let before = watching.since();
        let trouble = tokio::select! {
            ended = watch_at(endpoint, cluster, (&mut watching, &mut members), teller) => ended?,
            () = teller.batches.closed() => return Ok(()),
        };
        tracing::debug!(%endpoint, trouble, "watching elsewhere");
        // Who is a member by now is tried as well, and those that were named at first are never forgotten.
        for member in std::mem::take(&mut members) {
            if !endpoints.contains(&member) {
                endpoints.push(member);
            }
        }
        if rest < REST_MAX && rest * 2 >= REST_MAX && watching.since() == before {
            tracing::warn!(path, trouble, "no member serves this watch; trying on");
        }
        rest = if watching.since() > before { REST_MIN } else { (rest * 2).min(REST_MAX) };
        turn = turn.wrapping_add(1);
        sleep(rest).await;
    }
    Ok(())
}

/// Watches at one member for as long as it has something to say. Says why that has ended; fails when nobody else would do better.
async fn watch_at(
    endpoint: &str,
    cluster: ClusterId,
    (watching, members): (&mut Watching, &mut Vec<String>),
    teller: &Teller,
) -> Result<String, Error> {
    let mut link =
        match timeout(HELLO_MAX, Link::open(&*teller.host, endpoint, cluster, watching.cell())).await {
            Ok(Ok(link)) => link,
            Ok(Err(trouble)) => return Ok(trouble),
            Err(_) => return Ok("it did not answer Hello in time".to_owned()),
        };
    std::mem::swap(members, &mut link.members);
    let mut out = Vec::new();
    watching.ask(&mut out);
    if let Err(error) = link.stream.write_all(&out).await {
        return Ok(error.to_string());
    }
    loop {
        let heard = timeout(SILENCE_MAX, link.next(|reply| watching.on_reply(reply))).await;
        match heard.unwrap_or_else(|_| Err("it says nothing any more".to_owned())) {
            Ok(Word::Nothing) => drop(teller.heard.send_replace(teller.host.now())),
            Ok(Word::Batch(batch)) => {
                teller.heard.send_replace(teller.host.now());
                if teller.batches.send(Ok(batch)).await.is_err() {
                    return Ok("nobody watches any more".to_owned());
                }
            }
            Ok(Word::Leave(trouble)) | Err(trouble) => return Ok(trouble),
            Ok(Word::Refused(status, detail)) => {
                return Err(Error::Refused { what: "watching".to_owned(), status, detail });
            }
        }
    }
}

/// A connection to a member that has welcomed us.
struct Link {
    stream: Box<dyn Stream>,
    assembler: Assembler,
    buffer: Vec<u8>,
    /// What was read and not looked at yet.
    unread: std::ops::Range<usize>,
    /// Where the members serve, as this one says.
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
        let ask = Hello {
            protocol_min,
            protocol_max,
            cluster,
            role: Role::Client,
            peer_address: "",
            credentials: b"",
        };
        let mut out = Vec::new();
        frame::encode(&mut out, Head { kind: kind::HELLO, cell, correlation: Correlation(0) }, |out| {
            ask.put(out)
        });
        link.stream.write_all(&out).await.map_err(|error| error.to_string())?;
        let welcome = link.frame(|frame| {
            let reply = HelloReply::decode(frame.body).map_err(|error| error.to_string())?;
            match reply.status {
                Status::Ok => Ok(reply.members.iter().map(|member| member.0.to_owned()).collect()),
                status => Err(format!("{} ({})", reply.detail, status.name())),
            }
        });
        link.members = welcome.await??;
        Ok(link)
    }

    /// The next answer to the watch; events that nobody asked for are passed over.
    async fn next(&mut self, mut read: impl FnMut(&Reply<'_>) -> Word) -> Result<Word, String> {
        loop {
            let word = self.frame(|frame| match frame.head.kind {
                kind::EVENT => Ok(None),
                _ => Reply::decode(frame).map(|reply| Some(read(&reply))).map_err(|error| error.to_string()),
            });
            if let Some(word) = word.await?? {
                return Ok(word);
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

/// Who holds a lock alone, such as a leader: each of them in turn. Of several holders at once, the oldest is told.
///
/// ```no_run
/// # async fn observe(client: lockstep_client::Client) -> Result<(), lockstep_client::Error> {
/// let mut holder = client.holder("/ls/shop/scheduler");
/// loop {
///     match holder.next().await? {
///         Some(leader) => println!("the leader is at {}", String::from_utf8_lossy(&leader.data)),
///         None => println!("nobody leads"),
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Holder {
    watch: Watch,
    /// By their tokens.
    holdings: BTreeMap<FencingToken, Holding>,
    /// What was said last; nothing before the first word.
    said: Option<Option<Holding>>,
    ahead: VecDeque<Option<Holding>>,
    is_after_gap: bool,
}

impl Holder {
    pub(crate) fn new(watch: Watch) -> Holder {
        Holder { watch, holdings: BTreeMap::new(), said: None, ahead: VecDeque::new(), is_after_gap: false }
    }

    /// When a member has last told something, as [`Watch::heard`] says it.
    pub fn heard(&self) -> watch::Receiver<Time> {
        self.watch.heard()
    }

    /// Who holds the lock now, at first; then the next one, or nobody, whenever that changes. A holder that shows something else comes
    /// again. Nobody comes who held it before somebody that was told already. A vacancy may be left out when the next holder is
    /// known already. Cancel-safe.
    ///
    /// # Errors
    /// When no waiting helps, such as for a name that is none.
    pub async fn next(&mut self) -> Result<Option<Holding>, Error> {
        loop {
            if let Some(next) = self.ahead.pop_front() {
                return Ok(next);
            }
            let batch = self.watch.next().await?;
            self.on_batch(batch);
        }
    }

    /// Whether holders may be missing before the one that [`Holder::next`] gave last: this client was away for longer than the
    /// cluster remembers, or the cluster was restored from a backup.
    pub fn is_after_gap(&self) -> bool {
        self.is_after_gap
    }

    fn on_batch(&mut self, batch: Batch) {
        // After a gap the present holder is told in any case.
        self.is_after_gap = batch.is_state && self.said.take().is_some();
        if batch.is_state {
            self.holdings.clear();
        }
        for change in batch.changes {
            match change {
                Change::Held(holding) => {
                    self.holdings.insert(holding.token, holding);
                    if !batch.is_state {
                        self.say();
                    }
                }
                Change::Ended { token, .. } => drop(self.holdings.remove(&token)),
            }
        }
        // Somebody who has it from the same moment on left no time in which nobody had it.
        self.say();
    }

    fn say(&mut self) {
        let now = self.holdings.values().next().cloned();
        if self.said.as_ref() != Some(&now) {
            self.said = Some(now.clone());
            self.ahead.push_back(now);
        }
    }
}
