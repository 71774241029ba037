//! The cluster client: one driver per cell, with connections and sessions opened on demand.
//!
//! Each request goes to the cell that owns the lock name, and cells never block each other. When a session
//! has many pending acquires, the client opens another, so that waiters do not block unrelated acquires.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockstep_client_core::link::AddressBook;
use lockstep_client_core::{ClientConfig, Condition, LockInfo, Outcome, Query, Time, truncate_utf8};
use lockstep_wire::limit::{CLIENT_ID_BYTES_MAX, TTL_MS_MAX, TTL_MS_MIN};
use lockstep_wire::{CellId, ClusterId, Name, NamespaceHash, Nonce, routing_name};
use tokio::sync::{Mutex, watch};

use crate::api::claim::Owners;
use crate::api::discovery::Finder;
use crate::api::driver::{Command, Handle, Spare, start};
use crate::api::election::{Shutdown, unless};
use crate::api::listener::{Listener, Reporter};
use crate::api::lock::{BACKOFF_MAX, Lock};
use crate::api::route::{Router, SharedRoutes};
use crate::api::session::{Session, unexpected_outcome};
use crate::api::watch::{Observer, Watch};
use crate::error::{Error, ErrorKind};
use crate::runtime::credentials::Credentials;
use crate::runtime::host::{self, Host};

/// How long `Client::close` waits for confirmation.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const ENDPOINTS_VAR: &str = "LOCKSTEP_ENDPOINTS";

/// Client configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// Addresses of members or of a TCP load balancer, as `host:port`. One reachable member is enough.
    pub endpoints: Vec<String>,
    /// Human-readable name shown on this client's holds.
    pub client_id: String,
    /// TTL of the shared sessions: how long the cell keeps them without a keep-alive.
    pub ttl: Duration,
    /// Timeout for a call, excluding the time an acquire may wait in the queue.
    pub call_timeout: Duration,
    /// How long a session may stay in jeopardy before the client abandons it.
    pub grace: Duration,
    /// Move each connection to its cell's leader in the background. That saves a hop per call, but every election then
    /// sends this client to one node for a handshake. Use it for a few busy clients, not for a fleet.
    pub prefer_leader: bool,
    /// Encryption and authentication.
    pub credentials: Credentials,
    /// Receives wait times, hold times, losses and retries.
    pub listener: Option<Arc<dyn Listener>>,
}

impl Config {
    /// Creates a configuration with defaults: a TTL of 10 s and the client id `<hostname>/<pid>`.
    pub fn new<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Config {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let mut client_id = format!("{host}/{}", std::process::id());
        truncate_utf8(&mut client_id, CLIENT_ID_BYTES_MAX);
        Config {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            client_id,
            ttl: Duration::from_secs(10),
            call_timeout: Duration::from_secs(10),
            grace: Duration::from_secs(45),
            prefer_leader: false,
            credentials: Credentials::default(),
            listener: None,
        }
    }

    /// Reads comma-separated endpoints from `LOCKSTEP_ENDPOINTS`, and [`Credentials::from_env`].
    ///
    /// # Errors
    ///
    /// Fails if the variable is unset or not valid Unicode, or the credentials are invalid.
    pub fn from_env() -> Result<Config, Error> {
        let endpoints = std::env::var(ENDPOINTS_VAR).map_err(|_| Error::Invalid {
            operation: "connecting".to_owned(),
            detail: format!(
                "{ENDPOINTS_VAR} is not set; set it to member addresses such as db1:7400,db2:7400"
            ),
        })?;
        Ok(Config { credentials: Credentials::from_env()?, ..Config::from(&*endpoints) })
    }

    fn validate(&self) -> Result<(), Error> {
        let invalid = |detail: &str| {
            Err(Error::Invalid { operation: "connecting".to_owned(), detail: detail.to_owned() })
        };
        if self.endpoints.is_empty() {
            return invalid("at least one endpoint (host:port) is required");
        }
        if let Some(endpoint) = self.endpoints.iter().find(|endpoint| !is_endpoint(endpoint)) {
            return invalid(&format!(
                "invalid endpoint {endpoint}: expected host:port without a scheme or path"
            ));
        }
        if self.client_id.is_empty() || self.client_id.len() > CLIENT_ID_BYTES_MAX {
            return invalid(&format!("client id must be 1 to 128 bytes, got {} bytes", self.client_id.len()));
        }
        if self.client_id.chars().any(char::is_control) {
            return invalid("client id must not contain control characters");
        }
        ttl_ms(self.ttl).map(|_| ())
    }
}

impl From<&str> for Config {
    /// Parses comma-separated endpoints and uses defaults for the rest.
    fn from(endpoints: &str) -> Config {
        Config::new(endpoints.split(',').map(str::trim))
    }
}

impl From<&String> for Config {
    fn from(endpoints: &String) -> Config {
        Config::from(&**endpoints)
    }
}

impl From<String> for Config {
    fn from(endpoints: String) -> Config {
        Config::from(&*endpoints)
    }
}

/// Returns whether `text` has the form `host:port`. Does not resolve or connect.
pub fn is_endpoint(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        let is_ipv6 = host.starts_with('[') && host.ends_with(']');
        !host.is_empty()
            && !host.contains(|c: char| c == '/' || c.is_whitespace())
            && (is_ipv6 || !host.contains(':'))
            && port.parse::<u16>().is_ok_and(|port| port != 0)
    })
}

/// A client for a Lockstep cluster. Clones share the same connections and sessions.
#[derive(Clone, Debug)]
pub struct Client(Arc<Shared>);

/// Cluster information from the first member that responded.
pub(crate) struct Discovery {
    pub(crate) cluster: ClusterId,
    pub(crate) cells: u16,
    /// The configured and discovered endpoints.
    pub(crate) endpoints: Vec<String>,
    /// Index of that member in the endpoint list.
    pub(crate) first: usize,
    /// The connection to that member, for the cell of the client's first call.
    pub(crate) spare: Option<Spare>,
}

#[derive(Debug)]
struct Shared {
    host: Arc<dyn Host>,
    owners: Owners,
    config: Config,
    reporter: Option<Reporter>,
    /// Indexed by cell id. Unset until the cluster is discovered.
    cells: OnceLock<Vec<Cell>>,
    /// Set just before `cells`.
    router: Router,
    /// Held during discovery. Stores the latest failure, which callers that were waiting for it share.
    discovery: Mutex<Option<(Time, Error)>>,
    /// The drivers of an unfinished discovery. A caller that times out reads their errors, and the next one
    /// continues their attempts.
    discovery_drivers: watch::Sender<Vec<Handle>>,
    /// The namespace of the call that started the discovery, so that both can use one connection.
    first_namespace: OnceLock<Option<NamespaceHash>>,
    closed: Shutdown,
}

/// Per-cell client state.
#[derive(Debug)]
struct Cell {
    handle: Handle,
    /// Shared sessions, opened on demand. The mutex is held while opening one, so concurrent callers reuse
    /// it.
    sessions: Mutex<SharedSessions>,
}

#[derive(Debug, Default)]
struct SharedSessions {
    open: Vec<Session>,
    /// The latest failure to open one. Callers that were waiting for it share it, so their timeouts do not add up.
    failure: Option<(Time, Error)>,
}

impl Client {
    /// Connects to a cluster, given a [`Config`] or endpoints such as `"db1:7400,db2:7400"`. One reachable
    /// member is enough to discover the rest.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or no member responds within the call timeout.
    pub async fn connect(config: impl Into<Config>) -> Result<Client, Error> {
        let client = Client::connect_lazy(config)?;
        client.connected().await?;
        Ok(client)
    }

    /// Creates a client that connects on first use, so that a service can start while the cluster is down.
    /// Until a member responds, calls behave as in any other outage. The first call also discovers the cluster, which
    /// saves a handshake.
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    pub fn connect_lazy(config: impl Into<Config>) -> Result<Client, Error> {
        let config = config.into();
        config.validate()?;
        Ok(Client::new(host::system()?, config))
    }

    /// Like [`Client::connect`], but starts a background thread that only this client uses and that never
    /// exits. The thread inherits the caller's network namespace, which partition tests rely on.
    #[doc(hidden)]
    pub async fn connect_on_new_thread(config: Config) -> Result<Client, Error> {
        config.validate()?;
        let client = Client::new(host::dedicated()?, config);
        client.connected().await?;
        Ok(client)
    }

    /// Connects with [`Config::from_env`].
    ///
    /// # Errors
    /// Fails if the variable is unset or invalid, or no member responds.
    pub async fn from_env() -> Result<Client, Error> {
        Client::connect(Config::from_env()?).await
    }

    pub(crate) fn new(host: Arc<dyn Host>, config: Config) -> Client {
        let (owners, cells, router, discovery, discovery_drivers, closed) = Default::default();
        let reporter = config.listener.clone().map(|listener| Reporter { listener, host: Arc::clone(&host) });
        Client(Arc::new(Shared {
            host,
            owners,
            config,
            reporter,
            cells,
            router,
            discovery,
            discovery_drivers,
            first_namespace: OnceLock::new(),
            closed,
        }))
    }

    /// Returns the cells, discovering the cluster first if necessary.
    async fn connected(&self) -> Result<&[Cell], Error> {
        let cells = match self.0.cells.get() {
            Some(cells) => Some(&cells[..]),
            None => Box::pin(unless(self.0.closed.triggered(), self.discover())).await.transpose()?,
        };
        // Checked last, because `close` may have missed drivers that just started.
        let cells = cells.filter(|_| !self.0.closed.is_triggered());
        cells.ok_or_else(|| Error::Closed { operation: "sending a request".to_owned() })
    }

    /// Like [`Client::connected`], for a call on the lock `name`.
    async fn connected_for(&self, name: Name<'_>) -> Result<&[Cell], Error> {
        self.0.first_namespace.get_or_init(|| Some(NamespaceHash::of(name.namespace())));
        self.connected().await
    }

    fn first_namespace(&self) -> Option<NamespaceHash> {
        *self.0.first_namespace.get_or_init(|| None)
    }

    async fn discover(&self) -> Result<&[Cell], Error> {
        let started = self.host().now();
        let mut failure = self.0.discovery.lock().await;
        match (self.0.cells.get(), &*failure) {
            (Some(cells), _) => return Ok(cells),
            (None, Some((at, error))) if *at > started => return Err(error.clone()),
            (None, _) => {}
        }
        let mut endpoints = self.0.config.endpoints.clone();
        let Config { call_timeout, credentials, .. } = &self.0.config;
        let finder = Finder { host: self.host(), timeout: *call_timeout, credentials };
        let mut drivers = self.0.discovery_drivers.borrow().clone();
        if drivers.is_empty() {
            drivers = finder.start(&endpoints, self.first_namespace())?;
            self.0.discovery_drivers.send_replace(drivers.clone());
        }
        let found = finder.discover(&endpoints, &drivers).await;
        let (first, info) = found.inspect_err(|error| *failure = Some((self.host().now(), error.clone())))?;
        let spare = drivers[first].request("connecting", |reply| Command::TakeConnection { reply }).await?;
        self.0.discovery_drivers.send_replace(Vec::new());
        // Remember all members, in case this one fails before the first request.
        for address in info.members {
            if is_endpoint(&address) && !endpoints.contains(&address) {
                endpoints.push(address);
            }
        }
        self.start(
            Discovery { cluster: info.cluster, cells: info.cells, endpoints, first, spare },
            random_seed()?,
        );
        Ok(self.0.cells.get().expect("the drivers were started"))
    }

    /// Starts one driver per cell.
    pub(crate) fn start(&self, discovery: Discovery, seed: u64) {
        let (Discovery { cluster, cells, endpoints, first, spare }, config) = (discovery, &self.0.config);
        let book = AddressBook::default();
        let configs = (0..cells).map(|cell| ClientConfig {
            book: book.clone(),
            call_timeout_ms: call_timeout_ms(config.call_timeout),
            grace_ms: call_timeout_ms(config.grace),
            first_endpoint: Some(first),
            prefer_leader: config.prefer_leader,
            cluster,
            ..ClientConfig::new(CellId(cell), endpoints.clone(), &config.client_id, seed ^ u64::from(cell))
        });
        let cell = |handle| Cell { handle, sessions: Mutex::default() };
        self.0.cells.get_or_init(|| {
            let routes = SharedRoutes::new(cells);
            let handles =
                start(self.host(), configs.collect(), Some(&routes), &config.credentials, self.reporter());
            if let Some(spare) = spare {
                let cell = self.first_namespace().map_or(CellId(0), |namespace| namespace.cell(cells));
                handles[usize::from(cell.0)].notify(Command::UseConnection(spare));
            }
            self.0.router.get_or_init(|| (routes, handles.iter().map(Handle::commands).collect()));
            handles.into_iter().map(cell).collect()
        });
    }

    pub(crate) fn host(&self) -> &Arc<dyn Host> {
        &self.0.host
    }

    pub(crate) fn reporter(&self) -> Option<&Reporter> {
        self.0.reporter.as_ref()
    }

    pub(crate) fn on_acquire_retried(&self, name: &str, error: &Error) {
        tracing::warn!(lock = name, %error, "acquire failed; retrying");
        if let Some(reporter) = self.reporter() {
            reporter.report(|it| it.on_retry("acquire", error));
        }
    }

    pub(crate) fn router(&self) -> &Router {
        &self.0.router
    }

    pub(crate) fn call_timeout(&self) -> Duration {
        self.0.config.call_timeout
    }

    pub(crate) fn ttl(&self) -> Duration {
        self.0.config.ttl
    }

    pub(crate) fn owners(&self) -> &Owners {
        &self.0.owners
    }

    /// Returns this client's [`Config::client_id`].
    pub fn id(&self) -> &str {
        &self.0.config.client_id
    }

    /// Returns a builder for acquiring a lock such as `/ls/shop/worker`. Nothing is sent until [`Lock::run`],
    /// [`Lock::lead`] or [`Lock::acquire`] is called.
    pub fn lock(&self, name: impl Into<String>) -> Lock {
        self.locks([name])
    }

    /// Returns a builder for acquiring several locks, all or none.
    ///
    /// The locks are always acquired in name order, which prevents deadlocks. Each has its own fence: see
    /// [`LockHandle::fence_of`](crate::LockHandle::fence_of).
    pub fn locks<N: Into<String>>(&self, names: impl IntoIterator<Item = N>) -> Lock {
        Lock::new(self.clone(), names.into_iter().map(Into::into).collect())
    }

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

    /// Returns the driver of the cell that owns `name`, or `None` before the cluster is discovered.
    pub(crate) fn driver_of(&self, name: Name<'_>) -> Option<&Handle> {
        self.0.cells.get().map(|cells| &owner_of(name, cells).handle)
    }

    /// Describes why requests to the cell that owns `name` are not completing.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid or the client is closed.
    pub async fn last_error(&self, name: &str) -> Result<String, Error> {
        let drivers = match self.driver_of(parse_name(name)?) {
            Some(handle) => vec![handle.clone()],
            None => self.0.discovery_drivers.borrow().clone(),
        };
        if drivers.is_empty() {
            return Ok(format!("still connecting to {}", self.0.config.endpoints.join(", ")));
        }
        let mut causes = Vec::new();
        for driver in drivers {
            causes.push(driver.request(name, |reply| Command::LastError { reply }).await?);
        }
        Ok(causes.join("; "))
    }

    pub(crate) fn closed(&self) -> &Shutdown {
        &self.0.closed
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.closed.is_triggered()
    }

    /// Releases all locks of this client and its clones, and waits up to 2 s for confirmation. Pending and
    /// future acquires and watches fail with [`Error::Closed`]. [Leases](crate::Lease) stay held.
    ///
    /// Running work loses its locks immediately, as if they were revoked. To shut down gracefully, wait for
    /// the work first.
    pub async fn close(self) {
        self.0.closed.trigger();
        // Send to all cells before waiting for any.
        let close_cell =
            |cell: &Cell| cell.handle.send("closing the client", |reply| Command::CloseAll { reply }).ok();
        let pending: Vec<_> = self.0.cells.get().into_iter().flatten().filter_map(close_cell).collect();
        let confirmed = async {
            for cell in pending {
                let Ok(Ok(sessions)) = cell.await else { continue };
                for session in sessions {
                    let _ = session.await;
                }
            }
        };
        tokio::select! {
            biased;
            () = confirmed => {}
            () = self.host().sleep(CLOSE_TIMEOUT) => {}
        }
    }

    /// Returns a shared session with spare capacity in the cell that owns `name`.
    pub(crate) async fn session(&self, name: &str) -> Result<Session, Error> {
        let cell = self.cell_of(name).await?;
        let started = self.host().now();
        let SharedSessions { open: sessions, failure } = &mut *cell.sessions.lock().await;
        sessions.retain(|session| !matches!(session.condition(), Condition::Ended(_)));
        if let Some(index) = sessions.iter().position(Session::has_capacity) {
            let session = sessions[index].clone();
            // Close idle sessions left over from a burst.
            let mut indices = 0..;
            sessions.retain(|session| indices.next() <= Some(index) || !session.is_unused());
            return Ok(session);
        }
        if let Some((_, error)) = failure.as_ref().filter(|(at, _)| *at > started) {
            return Err(error.clone());
        }
        let opened = open_session(&cell.handle, ttl_ms(self.0.config.ttl)?).await;
        let session = opened.inspect_err(|error| *failure = Some((self.host().now(), error.clone())))?;
        sessions.push(session.clone());
        Ok(session)
    }

    /// Opens a dedicated session in the cell that owns `name`. `ttl` must be 1 s to 60 s. The cell may clamp
    /// it further: see [`Session::ttl`].
    ///
    /// # Errors
    ///
    /// Fails if the name or TTL is invalid, the client is closed, or the cell is unavailable or rejects the
    /// session.
    pub async fn open_session(&self, name: &str, ttl: Duration) -> Result<Session, Error> {
        let ttl_ms = ttl_ms(ttl)?;
        match self.locate_for(name, "opening a session").await {
            // The session may be meant for other names. An acquire reports the denial.
            Ok(_) | Err(Error::Rejected { .. }) => open_session(self.driver(name).await?, ttl_ms).await,
            Err(error) => Err(error),
        }
    }

    /// Returns a lock's holders and waiters.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid or the cell is unavailable.
    pub async fn get(&self, name: &str) -> Result<LockInfo, Error> {
        let query = Query::Lock { name: name.to_owned() };
        match self.query(name, query, &format!("reading {name}")).await?.1 {
            Outcome::Lock(lock) => Ok(lock),
            other => Err(unexpected_outcome("reading a lock", &other)),
        }
    }

    /// Returns the number of cells in the cluster. Cell ids start at 0.
    ///
    /// # Errors
    ///
    /// Fails if the client is closed, or is lazy and cannot connect.
    pub async fn cells(&self) -> Result<u16, Error> {
        self.connected().await.map(count)
    }

    /// Returns the cell that owns `name`, as far as this client knows. [`Client::locate`] asks the cluster.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, or like [`Client::cells`].
    pub async fn cell(&self, name: &str) -> Result<CellId, Error> {
        let name = parse_name(name)?;
        Ok(route(name, self.connected_for(name).await?))
    }

    pub(crate) async fn query_cell(
        &self,
        cell: CellId,
        query: Query,
        operation: &str,
    ) -> Result<Outcome, Error> {
        let cells = self.connected().await?;
        let found = cells.get(usize::from(cell.0));
        let invalid = || Error::Invalid {
            operation: operation.to_owned(),
            detail: format!("the cluster has {} cells", cells.len()),
        };
        found.ok_or_else(invalid)?.handle.query(query, operation).await
    }

    /// Like [`Client::driver_of`], but retries discovery until it succeeds or fails permanently.
    pub(crate) async fn wait_for_driver(self, name: &str) -> Result<Handle, Error> {
        loop {
            match self.cell_of(name).await {
                Err(error) if error.kind() != ErrorKind::Invalid => {
                    tracing::warn!(%error, "connect failed; retrying")
                }
                result => return result.map(|cell| cell.handle.clone()),
            }
            unless(self.0.closed.triggered(), self.host().sleep(BACKOFF_MAX)).await;
        }
    }

    /// Returns the driver of the cell that owns `name`.
    pub(crate) async fn driver(&self, name: &str) -> Result<&Handle, Error> {
        Ok(&self.cell_of(name).await?.handle)
    }

    async fn cell_of(&self, name: &str) -> Result<&Cell, Error> {
        let name = parse_name(name)?;
        Ok(owner_of(name, self.connected_for(name).await?))
    }
}

async fn open_session(handle: &Handle, ttl_ms: u32) -> Result<Session, Error> {
    let mut nonce = [0; 16];
    fill_random(&mut nonce)?;
    let nonce = Nonce(nonce);
    handle.request("opening a session", |reply| Command::Open { ttl_ms, nonce, reply }).await
}

pub(crate) fn parse_name(name: &str) -> Result<Name<'_>, Error> {
    Name::parse(name)
        .map_err(|error| Error::Invalid { operation: format!("{name:?}"), detail: error.to_string() })
}

fn owner_of<'a>(name: Name<'_>, cells: &'a [Cell]) -> &'a Cell {
    &cells[usize::from(route(name, cells).0)]
}

fn route(name: Name<'_>, cells: &[Cell]) -> CellId {
    cells[0].handle.routes().expect("a client's drivers share its routes").cell(name.as_str())
}

fn count(cells: &[Cell]) -> u16 {
    u16::try_from(cells.len()).expect("cell count fits in u16")
}

fn ttl_ms(ttl: Duration) -> Result<u32, Error> {
    let ms = u32::try_from(ttl.as_millis()).ok().filter(|ms| (TTL_MS_MIN..=TTL_MS_MAX).contains(ms));
    ms.ok_or_else(|| Error::Invalid {
        operation: "opening a session".to_owned(),
        detail: format!("TTL must be between 1s and 60s, got {ttl:?}; a lease can last longer"),
    })
}

pub(crate) fn call_timeout_ms(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn fill_random(bytes: &mut [u8]) -> Result<(), Error> {
    getrandom::fill(bytes).map_err(|error| Error::Invalid {
        operation: "starting the client".to_owned(),
        detail: format!("failed to get random bytes ({error})"),
    })
}

pub(crate) fn random_seed() -> Result<u64, Error> {
    let mut bytes = [0; 8];
    fill_random(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}
