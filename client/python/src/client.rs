//! The client and its configuration.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lockstep_client::admin::{Listing, PageRows};
use lockstep_client::internal::CloseMode;
use lockstep_client::{Config, Credentials, Error, FencingToken, SessionName, TlsOptions};
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::error::{Result, invalid};
use crate::listener::Events;
use crate::local::{Local, Slot};
use crate::lock::{Lease, Lock, LockOptions};
use crate::partition::Worker;
use crate::record::{Record, records};
use crate::scope::Scope;
use crate::task::Task;
use crate::watch::Watch;

#[derive(FromPyObject)]
struct Tls {
    ca: PathBuf,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    server_name: Option<String>,
    cluster: Option<String>,
    node_names: Vec<String>,
}

#[derive(FromPyObject)]
struct Settings {
    endpoints: Vec<String>,
    cluster_id: Option<String>,
    client_id: Option<String>,
    ttl: Duration,
    call_timeout: Duration,
    prefer_leader: bool,
    tls: Option<Tls>,
    token: Option<String>,
    token_file: Option<PathBuf>,
    trust_env: bool,
    directory: Option<PathBuf>,
}

impl Settings {
    fn into_config(self) -> Result<Config> {
        let mut tls = match self.tls {
            Some(Tls { ca, cert, key, server_name, cluster, node_names }) => {
                let mut options = TlsOptions::default();
                options.ca = Some(ca);
                options.cert = cert;
                options.key = key;
                options.server_name = server_name;
                options.cluster = cluster;
                options.node_names = node_names;
                options
            }
            None if self.trust_env => TlsOptions::from_env(),
            None => TlsOptions::default(),
        };
        let mut token_file = self.token_file;
        if let Some(directory) = self.directory {
            let variable =
                std::env::var_os("LOCKSTEP_TOKEN_FILE").filter(|it| self.trust_env && !it.is_empty());
            token_file = token_file.or(variable.map(PathBuf::from));
            for path in [&mut tls.ca, &mut tls.cert, &mut tls.key, &mut token_file].into_iter().flatten() {
                *path = directory.join(&*path);
            }
        }
        let mut credentials = Credentials::with_tls(tls)?;
        if let Some(token) = self.token {
            credentials.token = Some(token.parse().map_err(|detail| invalid("parsing the token", detail))?);
        } else if self.trust_env || token_file.is_some() {
            credentials.load_token(token_file.as_deref())?;
        }
        let mut config = Config::new(self.endpoints);
        if let Some(id) = self.cluster_id {
            let id =
                id.parse().map_err(|detail| invalid("parsing cluster_id or LOCKSTEP_CLUSTER_ID", detail))?;
            config.cluster_id = Some(id);
        }
        config.client_id = self.client_id.unwrap_or(config.client_id);
        config.ttl = self.ttl;
        config.call_timeout = self.call_timeout;
        config.prefer_leader = self.prefer_leader;
        config.credentials = credentials;
        Ok(config)
    }
}

#[pyclass(frozen, weakref, module = "lockstep._native")]
pub(crate) struct Client {
    /// Empty once a close has finished.
    inner: Local<Arc<Slot<lockstep_client::Client>>>,
    events: Local<Arc<Events>>,
}

impl Client {
    fn client(&self) -> Result<lockstep_client::Client> {
        Ok(self
            .inner
            .get()?
            .cloned()
            .ok_or_else(|| Error::Closed { operation: "sending a request".to_owned() })?)
    }
}

#[pymethods]
impl Client {
    #[new]
    fn new(settings: Settings, has_listener: bool) -> Result<Client> {
        let mut config = settings.into_config()?;
        let events = Arc::new(Events::default());
        if has_listener {
            config.listener = Some(Arc::<Events>::clone(&events));
        }
        let client = lockstep_client::Client::connect_lazy(config)?;
        Ok(Client { inner: Local::new(Arc::new(Slot::new(client))), events: Local::new(events) })
    }

    /// A forked child gets none of its parent's events.
    fn take_events<'py>(&self, py: Python<'py>) -> PyResult<Vec<Bound<'py, PyTuple>>> {
        self.events.get().map_or(Ok(Vec::new()), |events| events.take(py))
    }

    fn is_inherited(&self) -> bool {
        self.inner.is_inherited()
    }

    fn id(&self) -> Result<String> {
        Ok(self.client()?.id().to_owned())
    }

    fn connect(&self) -> Result<Task> {
        let client = self.client()?;
        Ok(Task::new(async move { Ok(client.cells().await?) }))
    }

    /// Starts with the first poll, and continues in the background if the task is cancelled. With `now`, it does
    /// not wait for running blocks. With `briefly`, the task ends after 2 s, once any warning is in the buffer.
    ///
    /// If the close finishes, the task also drops the client, which flushes the cancellation of any lease
    /// acquire.
    fn close(&self, now: bool, briefly: bool) -> Task {
        let mode = if now { CloseMode::Now } else { CloseMode::AfterBlocks };
        let inner = self.inner.get().cloned().unwrap_or_default();
        Task::new(async move {
            let Some(closing) = inner.cloned().map(|client| client.start_close(mode)) else { return Ok(()) };
            if !briefly {
                closing.wait().await;
            } else if !closing.wait_briefly().await {
                return Ok(());
            }
            inner.take();
            Ok(())
        })
    }

    /// Returns whether a close has finished. A forked child has nothing to close.
    fn has_closed(&self) -> bool {
        self.inner.get().map_or(true, |inner| inner.is_empty())
    }

    fn lock(&self, names: Vec<String>, options: LockOptions) -> Result<Lock> {
        Ok(Lock::new(&self.client()?, names, options))
    }

    fn get(&self, name: String) -> Result<Task> {
        let client = self.client()?;
        Ok(Task::new(async move { Ok(Record(client.get(&name).await?)) }))
    }

    fn list_locks(&self, path: String) -> Result<Task> {
        let client = self.client()?;
        Ok(Task::new(async move {
            let cell = client.cell(&lockstep_wire::routing_name(&path)).await?;
            let mut pages = client.list(cell, Listing::Locks { path });
            let mut locks = Vec::new();
            while let Some(page) = pages.next().await? {
                if let PageRows::Locks(rows) = page.rows {
                    locks.extend(rows);
                }
            }
            Ok(records(locks))
        }))
    }

    fn check(&self, name: String, token: u64, session: Option<&str>) -> Result<Task> {
        let client = self.client()?;
        let session = session.map(parse_session).transpose()?;
        Ok(Task::new(async move { Ok(Record(client.check(&name, FencingToken(token), session).await?)) }))
    }

    fn revoke(&self, name: String, token: u64, session: &str, force: bool) -> Result<Task> {
        let client = self.client()?;
        let token = FencingToken(token);
        let session = parse_session(session)?;
        Ok(Task::new(async move {
            Ok(if force {
                client.revoke(&name, token, session).await?
            } else {
                client.request_release(&name, token, session).await?
            })
        }))
    }

    fn renew_lease(&self, name: String, key: &str, ttl: Duration, scope: Py<Scope>) -> Result<Task> {
        let client = self.client()?;
        let key = key.parse()?;
        Ok(Task::new(async move { Ok(Lease::new(client.renew_lease(&name, &key, ttl).await?, scope.get())) }))
    }

    fn release_lease(&self, name: String, key: &str) -> Result<Task> {
        let client = self.client()?;
        let key = key.parse()?;
        Ok(Task::new(async move { Ok(client.release_lease(&name, &key).await?) }))
    }

    fn watch(&self, path: &str, prefix: bool) -> Result<Watch> {
        let client = self.client()?;
        Ok(Watch::changes(if prefix { client.watch_prefix(path) } else { client.watch(path) }))
    }

    fn observe(&self, name: &str) -> Result<Watch> {
        Ok(Watch::holders(self.client()?.observe(name)))
    }

    fn join(&self, name: String, count: u32, address: Vec<u8>, id: String) -> Result<Worker> {
        Ok(Worker::new(self.client()?.partitions(name, count).address(address).id(id).join()?))
    }

    fn observe_partitions(&self, name: &str) -> Result<Watch> {
        Ok(Watch::assignments(self.client()?.observe_partitions(name)))
    }
}

fn parse_session(text: &str) -> Result<SessionName> {
    text.parse().map_err(|detail| invalid("parsing a session", detail))
}

#[pyfunction]
pub(crate) fn escape_segment(segment: &[u8]) -> String {
    lockstep_client::escape_segment(segment)
}
