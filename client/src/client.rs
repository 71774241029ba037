//! A client of a cluster: one driver for each cell, and sessions that are opened when they are needed.
//!
//! Invariant: a name is always asked for at the cell in which it has its home, and no cell waits for another one. A cell that is not used
//! costs no connection. Acquires that stand in line keep no other acquire back: when a session has many, another one is opened.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use lockstep_wire::limit::{CLIENT_ID_BYTES_MAX, TTL_MS_MAX, TTL_MS_MIN};
use lockstep_wire::{CellId, ClusterId, FencingToken, Name, Nonce, SessionId};
use tokio::sync::Mutex;

use crate::claim::Owners;
use crate::core::{ClientConfig, Condition, LockInfo, Outcome, Question, StatusInfo, shorten};
use crate::driver::{Command, Handle, start};
use crate::error::Error;
use crate::host::{self, Host};
use crate::lock::Lock;
use crate::probe::first_members;
use crate::session::{Checked, Session, odd};
use crate::watch::{Holder, Watch};

/// How long a client that is closed waits for its cells.
const CLOSE_MAX: Duration = Duration::from_secs(2);
/// Where the endpoints come from unless the program names them.
const ENDPOINTS: &str = "LOCKSTEP_ENDPOINTS";

/// How to reach a cluster, and as whom.
#[derive(Clone, Debug)]
pub struct Config {
    /// Members, as `host:port`; one that lives is enough to find the others.
    pub endpoints: Vec<String>,
    /// What people see of this client on the locks that it holds.
    pub client_id: String,
    /// The TTL of the shared sessions: how long the cell waits for a client that is not heard of.
    pub ttl: Duration,
    /// How long a call may go without being carried out, the wait of an acquire aside.
    pub call_timeout: Duration,
    /// How long a session may be in jeopardy before it is given up.
    pub grace: Duration,
}

impl Config {
    /// The defaults: a TTL of 10 s, `<host name>/<process id>` as the client's id.
    pub fn new<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Config {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let mut client_id = format!("{host}/{}", std::process::id());
        shorten(&mut client_id, CLIENT_ID_BYTES_MAX);
        Config {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            client_id,
            ttl: Duration::from_secs(10),
            call_timeout: Duration::from_secs(10),
            grace: Duration::from_secs(45),
        }
    }

    /// The endpoints from LOCKSTEP_ENDPOINTS, separated by commas.
    pub fn from_env() -> Result<Config, Error> {
        let endpoints = std::env::var(ENDPOINTS).map_err(|_| Error::Invalid {
            what: "connecting".to_owned(),
            detail: format!(
                "{ENDPOINTS} is not set; it names members of the cluster, as in db1:7400,db2:7400"
            ),
        })?;
        Ok(Config::from(&*endpoints))
    }

    fn check(&self) -> Result<(), Error> {
        let invalid =
            |detail: &str| Err(Error::Invalid { what: "connecting".to_owned(), detail: detail.to_owned() });
        if self.endpoints.is_empty() {
            return invalid("at least one endpoint is needed, host:port");
        }
        if let Some(endpoint) = self.endpoints.iter().find(|endpoint| !is_endpoint(endpoint)) {
            return invalid(&format!(
                "{endpoint} is no endpoint; it is host:port, without a scheme or a path"
            ));
        }
        if self.client_id.is_empty() || self.client_id.len() > CLIENT_ID_BYTES_MAX {
            return invalid("a client id has 1 to 128 bytes");
        }
        if self.client_id.chars().any(char::is_control) {
            return invalid("a client id has no control characters: people read it");
        }
        ttl_ms(self.ttl).map(|_| ())
    }
}

impl From<&str> for Config {
    /// Endpoints, separated by commas, and the defaults.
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

/// Whether this may be where a member serves clients: host:port. Says nothing about whether anybody does.
pub fn is_endpoint(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        let is_ipv6 = host.starts_with('[') && host.ends_with(']');
        !host.is_empty()
            && !host.contains(|letter: char| letter == '/' || letter.is_whitespace())
            && (is_ipv6 || !host.contains(':'))
            && port.parse::<u16>().is_ok_and(|port| port != 0)
    })
}

/// A client of a cluster. Clones are the same client.
#[derive(Clone, Debug)]
pub struct Client(Arc<Shared>);

/// What the first member that answered has said of its cluster.
pub(crate) struct Contact {
    pub(crate) cluster: ClusterId,
    pub(crate) cells: u16,
    /// The place of that member among the endpoints.
    pub(crate) first: usize,
}

#[derive(Debug)]
struct Shared {
    host: Arc<dyn Host>,
    owners: Owners,
    config: Config,
    cluster: ClusterId,
    /// By their numbers, from 0 on.
    cells: Vec<Cell>,
}

/// What a client has of one cell.
#[derive(Debug)]
struct Cell {
    handle: Handle,
    /// The shared sessions, opened when they are needed. While one is being opened, others wait for it here.
    sessions: Mutex<Vec<Session>>,
}

impl Client {
    /// Asks the member that answers first who the others are. `"db1:7400,db2:7400"` is enough, or a [`Config`]; one member that lives is
    /// enough to find the others.
    ///
    /// # Errors
    /// When no member answers within the call timeout.
    pub async fn connect(config: impl Into<Config>) -> Result<Client, Error> {
        let mut config = config.into();
        config.check()?;
        let (first, known) = first_members(&config.endpoints, config.call_timeout).await?;
        // The member that has answered may be gone before the first lock is asked for.
        for address in known.members.into_iter().map(|member| member.client_address) {
            if is_endpoint(&address) && !config.endpoints.contains(&address) {
                config.endpoints.push(address);
            }
        }
        let contact = Contact { cluster: known.cluster, cells: known.cells, first };
        Ok(Client::start(host::system()?, config, contact, seed()?))
    }

    /// Connects to the cluster that LOCKSTEP_ENDPOINTS names.
    ///
    /// # Errors
    /// When the variable is not set, or no member answers.
    pub async fn from_env() -> Result<Client, Error> {
        Client::connect(Config::from_env()?).await
    }

    pub(crate) fn start(host: Arc<dyn Host>, config: Config, contact: Contact, seed: u64) -> Client {
        let Contact { cluster, cells, first } = contact;
        let configs = (0..cells).map(|cell| ClientConfig {
            call_timeout_ms: call_timeout_ms(config.call_timeout),
            grace_ms: call_timeout_ms(config.grace),
            first: Some(first),
            cluster,
            ..ClientConfig::new(
                CellId(cell),
                config.endpoints.clone(),
                &config.client_id,
                seed ^ u64::from(cell),
            )
        });
        let cell = |handle| Cell { handle, sessions: Mutex::default() };
        let cells = start(&host, configs.collect(), cells).into_iter().map(cell).collect();
        Client(Arc::new(Shared { host, owners: Owners::default(), config, cluster, cells }))
    }

    pub(crate) fn host(&self) -> &Arc<dyn Host> {
        &self.0.host
    }

    pub(crate) fn owners(&self) -> &Owners {
        &self.0.owners
    }

    /// What others see of this client on the locks that it holds: [`Config::client_id`].
    pub fn id(&self) -> &str {
        &self.0.config.client_id
    }

    /// Plans to take a lock, such as `/ls/shop/worker`. Nothing is sent before [`Lock::run`], [`Lock::lead`] or [`Lock::acquire`].
    pub fn lock(&self, name: impl Into<String>) -> Lock {
        self.locks([name])
    }

    /// Plans to take several locks: all or none. They are taken in the order of their names, whatever order they are given in, so that
    /// two clients that want the same ones never wait in a circle. Each lock has a fence of its own:
    /// [`Held::fence_of`](crate::Held::fence_of).
    pub fn locks<N: Into<String>>(&self, names: impl IntoIterator<Item = N>) -> Lock {
        Lock::new(self.clone(), names.into_iter().map(Into::into).collect())
    }

    /// Tells who holds a lock, from now on: first the state, then every change. Any member tells it, so that thousands may watch.
    pub fn watch(&self, name: &str) -> Watch {
        self.watch_path(name, false)
    }

    /// Likewise for all locks below a path: `/ls/shop/workers` means `/ls/shop/workers/1`.
    pub fn watch_below(&self, path: &str) -> Watch {
        self.watch_path(path.strip_suffix('/').unwrap_or(path), true)
    }

    /// Who holds a lock alone, such as a leader: now, and whenever that changes.
    #[doc(alias = "observe", alias = "leader")]
    pub fn holder(&self, name: &str) -> Holder {
        Holder::new(self.watch(name))
    }

    fn watch_path(&self, path: &str, is_prefix: bool) -> Watch {
        Watch::start(self.clone(), self.0.cluster, path.to_owned(), is_prefix)
    }

    /// The endpoints that were configured, and the members that this client has learned of.
    pub(crate) fn endpoints(&self) -> BTreeSet<String> {
        let learned = self.0.cells.first().into_iter().flat_map(|cell| cell.handle.members());
        learned.chain(self.0.config.endpoints.iter().cloned()).collect()
    }

    /// Gives back everything that this client and its clones hold, and waits until the cells have confirmed it, for two seconds at most.
    /// Their waits, and all later acquires, fail with [`Error::Closed`].
    ///
    /// Work that still runs loses its locks at once, in the middle of a step, as by an operator's revoke. For a graceful end, wait
    /// for the work first.
    pub async fn close(self) {
        // All cells are asked before any is waited for.
        let ask =
            |cell: &Cell| cell.handle.send("closing the client", |answer| Command::CloseAll { answer }).ok();
        let asked: Vec<_> = self.0.cells.iter().filter_map(ask).collect();
        let confirmed = async {
            for cell in asked {
                let Ok(Ok(sessions)) = cell.await else { continue };
                for session in sessions {
                    let _ = session.await;
                }
            }
        };
        tokio::select! {
            biased;
            () = confirmed => {}
            () = self.host().sleep(CLOSE_MAX) => {}
        }
    }

    /// A shared session in the home cell of a name that has room for another acquire.
    pub(crate) async fn session(&self, name: &str) -> Result<Session, Error> {
        let mut sessions = self.cell_of(name)?.sessions.lock().await;
        sessions.retain(|session| !matches!(session.condition(), Condition::Ended(_)));
        if let Some(at) = sessions.iter().position(Session::has_room) {
            let session = sessions[at].clone();
            // What was opened for a crowd goes with the crowd.
            let mut place = 0..;
            sessions.retain(|session| place.next() <= Some(at) || !session.is_unused());
            return Ok(session);
        }
        let session = self.open_session(name, self.0.config.ttl).await?;
        sessions.push(session.clone());
        Ok(session)
    }

    /// Opens a session of its own in the home cell of a name. 1 s to 60 s; the cell may have narrower bounds and says what it
    /// gave.
    pub async fn open_session(&self, name: &str, ttl: Duration) -> Result<Session, Error> {
        let ttl_ms = ttl_ms(ttl)?;
        let handle = &self.cell_of(name)?.handle;
        let mut nonce = [0; 16];
        fill(&mut nonce)?;
        let nonce = Nonce(nonce);
        handle.ask("opening a session", |answer| Command::Open { ttl_ms, nonce, answer }).await
    }

    /// Who holds a lock, and who waits for it.
    pub async fn get(&self, name: &str) -> Result<LockInfo, Error> {
        let question = Question::Lock { name: name.to_owned() };
        match self.ask(name, question, &format!("looking at {name}")).await? {
            Outcome::Lock(lock) => Ok(lock),
            other => Err(odd("looking at a lock", &other)),
        }
    }

    /// Whether a token names a live hold.
    pub async fn check(&self, name: &str, token: FencingToken) -> Result<Checked, Error> {
        let question = Question::Token { name: name.to_owned(), token, of: SessionId(0) };
        match self.ask(name, question, &format!("checking a token of {name}")).await? {
            Outcome::Checked { is_current, latest_token, fence_floor } => {
                Ok(Checked { is_current, latest_token, fence_floor })
            }
            other => Err(odd("checking a token", &other)),
        }
    }

    /// How each cell is, in the eyes of its leader.
    pub async fn status(&self) -> Vec<(CellId, Result<StatusInfo, Error>)> {
        let mut all = Vec::new();
        for (cell, Cell { handle, .. }) in (0..).map(CellId).zip(&self.0.cells) {
            let what = format!("asking for the status of cell {cell}");
            let status = match handle.question(Question::Status, &what).await {
                Ok(Outcome::Status(status)) => Ok(status),
                Ok(other) => Err(odd(&what, &other)),
                Err(error) => Err(error),
            };
            all.push((cell, status));
        }
        all
    }

    /// How many cells the cluster has, from 0 on.
    pub fn cells(&self) -> u16 {
        u16::try_from(self.0.cells.len()).expect("cells are counted in 16 bits")
    }

    /// The home cell of a name.
    pub fn cell(&self, name: &str) -> Result<CellId, Error> {
        let invalid = |detail: String| Error::Invalid { what: format!("{name:?}"), detail };
        Ok(Name::parse(name).map_err(|error| invalid(error.to_string()))?.home(self.cells()))
    }

    /// Asks the home cell of a name.
    async fn ask(&self, name: &str, question: Question, what: &str) -> Result<Outcome, Error> {
        self.cell_of(name)?.handle.question(question, what).await
    }

    /// Asks a cell by its number.
    pub(crate) async fn ask_cell(
        &self,
        cell: CellId,
        question: Question,
        what: &str,
    ) -> Result<Outcome, Error> {
        let found = self.0.cells.get(usize::from(cell.0));
        let invalid = || Error::Invalid {
            what: what.to_owned(),
            detail: format!("the cluster has {} cells", self.cells()),
        };
        found.ok_or_else(invalid)?.handle.question(question, what).await
    }

    fn cell_of(&self, name: &str) -> Result<&Cell, Error> {
        let home = self.cell(name)?;
        Ok(&self.0.cells[usize::from(home.0)])
    }
}

fn ttl_ms(ttl: Duration) -> Result<u32, Error> {
    let ms = u32::try_from(ttl.as_millis()).ok().filter(|ms| (TTL_MS_MIN..=TTL_MS_MAX).contains(ms));
    ms.ok_or_else(|| Error::Invalid {
        what: "opening a session".to_owned(),
        detail: format!("a TTL is between {TTL_MS_MIN} ms and {TTL_MS_MAX} ms, not {ttl:?}"),
    })
}

pub(crate) fn call_timeout_ms(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)
}

fn fill(bytes: &mut [u8]) -> Result<(), Error> {
    getrandom::fill(bytes).map_err(|error| Error::Invalid {
        what: "starting the client".to_owned(),
        detail: format!("the system gave no random bytes ({error})"),
    })
}

pub(crate) fn seed() -> Result<u64, Error> {
    let mut bytes = [0; 8];
    fill(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}
