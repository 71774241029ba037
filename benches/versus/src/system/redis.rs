//! Redis: one node that syncs every write, `SET NX PX` with a random value, and a compare-and-delete script.
//!
//! Redis has no wait queue, so the handoff workload is skipped.

use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_local::cluster::free_port;
use lockstep_local::process::Process;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, ExistenceCheck, Script, SetExpiry, SetOptions};
use tempfile::TempDir;

use super::{System, directory, wait_until_ready};
use crate::load::{self, KeepAliveTimer};
use crate::workload::{TTL, Work, Workload};

/// The library's default is too short for a busy disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Deletes a lock only if the caller still holds it.
static RELEASE: LazyLock<Script> = LazyLock::new(|| {
    Script::new(
        "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0",
    )
});

pub(crate) struct Redis {
    /// Declared first, so that the process stops before the directory is removed.
    server: [Process; 1],
    api: redis::Client,
    _directory: TempDir,
}

impl Redis {
    pub(crate) async fn start(program: &Path, parent_dir: &Path) -> anyhow::Result<Redis> {
        let directory = directory(parent_dir, System::Redis)?;
        let address = free_port();
        let mut command = Command::new(program);
        command.args(["--bind", &address.ip().to_string(), "--port", &address.port().to_string(), "--dir"]);
        command.arg(directory.path()).args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
        let mut server = [Process::spawn(command)];
        let api = redis::Client::open(format!("redis://{address}"))?;
        let ping = async || {
            let mut connection = connect(&api).await.ok()?;
            redis::cmd("PING").query_async::<()>(&mut connection).await.ok()
        };
        wait_until_ready(System::Redis, &mut server, ping).await?;
        Ok(Redis { server, api, _directory: directory })
    }
}

async fn connect(api: &redis::Client) -> anyhow::Result<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new().set_response_timeout(Some(RESPONSE_TIMEOUT));
    Ok(api.get_multiplexed_async_connection_with_config(&config).await?)
}

impl load::Servers for Redis {
    type Connection = Connection;

    fn processes(&self) -> Vec<u32> {
        self.server.iter().map(Process::id).collect()
    }

    async fn connect(&self) -> anyhow::Result<Connection> {
        Ok(Connection(connect(&self.api).await?))
    }
}

#[derive(Clone)]
pub(crate) struct Connection(MultiplexedConnection);

impl load::Connection for Connection {
    type Client = Client;

    async fn open(&self, workload: Workload, lock: String) -> anyhow::Result<Client> {
        let ttl_ms = u64::try_from(TTL.as_millis())?;
        let mut client = Client { connection: self.0.clone(), lock, ttl_ms, timer: KeepAliveTimer::new() };
        if workload.work() == Work::KeepAlives {
            client.acquire().await?;
        }
        Ok(client)
    }
}

pub(crate) struct Client {
    connection: MultiplexedConnection,
    lock: String,
    ttl_ms: u64,
    /// Used only by the keep-alive workload.
    timer: KeepAliveTimer,
}

impl Client {
    /// Acquires the lock and returns its random value.
    async fn acquire(&mut self) -> anyhow::Result<[u8; 16]> {
        let mut value = [0; 16];
        getrandom::fill(&mut value).context("failed to get random bytes")?;
        let options = SetOptions::default()
            .conditional_set(ExistenceCheck::NX)
            .with_expiration(SetExpiry::PX(self.ttl_ms));
        let mut set = redis::cmd("SET");
        set.arg(&self.lock).arg(&value).arg(options);
        let response: Option<String> = set.query_async(&mut self.connection).await?;
        ensure!(response.is_some(), "{} is not free", self.lock);
        Ok(value)
    }
}

impl load::Client for Client {
    async fn acquire_and_release(&mut self) -> anyhow::Result<()> {
        let value = self.acquire().await?;
        let mut release = RELEASE.key(&self.lock);
        let deleted: u32 = release.arg(&value).invoke_async(&mut self.connection).await?;
        ensure!(deleted == 1, "{} was no longer held at release", self.lock);
        Ok(())
    }

    async fn keep_alive(&mut self) -> anyhow::Result<()> {
        self.timer.wait().await;
        let mut expire = redis::cmd("PEXPIRE");
        expire.arg(&self.lock).arg(self.ttl_ms);
        let found: u32 = expire.query_async(&mut self.connection).await?;
        ensure!(found == 1, "{} has expired", self.lock);
        Ok(())
    }
}
