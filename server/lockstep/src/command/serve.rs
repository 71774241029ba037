//! `lockstep serve`.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use lockstep_cli::print;
use lockstep_inspect::text::shell_word;
use lockstep_io::Backend;
use lockstep_io::storage::DataDirectory;
use lockstep_node::format::is_empty;
use lockstep_node::restore::discard_interrupted;
use lockstep_node::{
    IoMode, LockedDirectory, MemoryDemand, Node, NodeError, NodeSize, Ports, assign_cpus, check_host,
    check_owner, marker, resolve_listen_address,
};
use lockstep_proxy::Memory;
use lockstep_tls::ServerTls;
use lockstep_wal::Superblock;
use lockstep_wal::disk::DiskError;
use lockstep_wire::Placement;

use super::logging::LogFormat;
use super::{owner_locked_out, run_logged, shutdown};
use crate::backup::schedule;
use crate::config::{self, ConfigError, NodeArgs, ServeConfig};
use crate::http;
use crate::startup::{empty, proxy};

/// Run a cluster node.
///
/// A node with an empty data directory waits for `init`, `members add`, `members replace`, `cells move` or
/// `restore`.
#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// Configuration file (see docs/reference/configuration.md)
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    #[command(flatten)]
    node: NodeArgs,
    /// Validate the configuration, data directory, backup location, ports and host, then exit without
    /// starting. The node may be running
    #[arg(long)]
    check: bool,
    /// With --check, also fail if the node's certificate is on the deny-list, or not valid for its client
    /// address
    #[arg(long, requires = "check")]
    strict: bool,
    /// I/O backend: auto, uring or epoll (default: `io` in the configuration, or auto)
    #[arg(long, env = "LOCKSTEP_IO", value_name = "BACKEND")]
    io: Option<IoMode>,
    /// Format of logs and fatal errors on stderr
    #[arg(long, value_enum, default_value = "text", value_name = "FORMAT")]
    log_format: LogFormat,
}

/// Runs the node until shutdown or a fatal error.
pub(crate) fn run(arguments: &ServeArgs) -> u8 {
    run_logged(arguments.log_format, || serve(arguments))
}

fn serve(arguments: &ServeArgs) -> Result<()> {
    let mut settings = config::load(&arguments.config, &arguments.node)?;
    if !settings.unknown_names.is_empty() {
        tracing::warn!(
            names = settings.unknown_names.join(","),
            "`leader_priority` has names that are not in `cluster.members`; unless those nodes joined later, \
             correct them"
        );
    }
    for (key, reason) in settings.mistakes.iter().cloned() {
        let mistake = ConfigError::Invalid { path: arguments.config.clone(), key, reason };
        ensure!(!arguments.check, mistake);
        tracing::warn!("{mistake}");
    }
    warn_if_unreachable(&settings);
    warn_if_owner_is_locked_out(&settings.node.data);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut signals = runtime.block_on(async { shutdown::Signals::listen(shutdown::OnHangUp::Ignore) })?;
    if !arguments.check && !settings.node.data.exists() {
        let path = settings.node.data.clone();
        DataDirectory::create(&path).map_err(|error| NodeError::Data { path, reason: error.to_string() })?;
    }
    if !arguments.check {
        discard_interrupted(&settings.node.data)?;
    }
    // Lock the directory first, so that starting a node twice is not reported as a port conflict.
    let directory = if marker::is_marked(&settings.node.data) || is_empty(&settings.node.data)? {
        // A waiting node does not lock its empty directory.
        if arguments.check && is_in_use(resolve_listen_address(&settings.client)?)? {
            return check_running(arguments, &settings, settings.local.placement(&settings.node.data));
        }
        None
    } else {
        match empty::open(&mut settings) {
            Err(NodeError::Locked(data)) if arguments.check => {
                let superblock = Superblock::load(&mut DataDirectory::open(&data)?)?;
                check_owner(&data, &superblock, settings.node.node)?;
                return check_running(arguments, &settings, superblock.placement());
            }
            result => Some(result?),
        }
    };
    let ports =
        Ports::bind(resolve_listen_address(&settings.client)?, resolve_listen_address(&settings.peer)?)?;
    let http = match &settings.http {
        Some(address) => Some(http::bind(resolve_listen_address(address)?)?),
        // The default port is best effort, since several nodes may share a host.
        None => http::bind(http::DEFAULT_ADDRESS).ok(),
    };
    let client = ports.client;
    let peer = ports.peer;
    let node = settings.node.node;
    let mut proxy_listener = bind_proxy(&settings)?;
    let mut proxy_config = proxy::embedded(&settings)?;
    let http_address = http.as_ref().map(TcpListener::local_addr).transpose()?;
    let proxy_address = proxy_listener.as_ref().map(TcpListener::local_addr).transpose()?;
    let tls = load_tls(
        arguments,
        &settings,
        &Addresses { client, peer, http: http_address, proxy: proxy_address },
    )?;
    let placement = directory
        .as_ref()
        .map_or_else(|| settings.local.placement(&settings.node.data), LockedDirectory::placement);
    let backend = check_requirements(arguments, &settings, placement)?;
    if arguments.check {
        check_backup_location(&settings)?;
        choose_quota(&settings, placement);
        let data = settings.node.data.display();
        if directory.is_none() {
            let state = if settings.node.data.exists() { "is empty" } else { "does not exist yet" };
            print(&format!(
                "node {} is ready to start, and will wait because {data} {state}",
                settings.local.name
            ));
            return Ok(());
        }
        print(&format!(
            "node {node} is ready to start: client address {client}, peer address {peer}, data in \
             {data}\n\
             run `lockstep wal verify {}` to also check its WAL",
            shell_word(&data.to_string())
        ));
        return Ok(());
    }
    let directory = match directory {
        Some(directory) => directory,
        None => {
            // An open port would keep callers waiting, although another proxy could serve them.
            drop(proxy_listener);
            let wait = empty::wait(&settings, &ports, http.as_ref());
            let is_formatted = runtime.block_on(async {
                tokio::select! {
                    result = wait => result.map(|()| true),
                    () = signals.stop_requested() => Ok(false),
                }
            })?;
            if !is_formatted {
                tracing::info!("stopped");
                return Ok(());
            }
            let directory = empty::open(&mut settings)?;
            proxy_listener = bind_proxy(&settings)?;
            proxy_config = proxy::embedded(&settings)?;
            directory
        }
    };
    let node = settings.node.node;
    let has_tls = tls.is_some();
    let cells = directory.cells();
    let shards = directory.placement().shards;
    let is_drill = directory.cluster().is_drill();
    let leader_priority = settings.node.leader_priority;
    settings.node.state_bytes_max = choose_quota(&settings, directory.placement());
    let backup = settings.backup.take().filter(|_| !is_drill);
    settings.node.backup_interval = backup.as_ref().map(schedule::BackupConfig::interval);
    let running = Node::start(settings.node, directory, ports, tls, backend)?;
    let http = http.and_then(|listener| Some((listener.local_addr().ok()?, listener)));
    let http = match http {
        Some((address, listener)) => {
            http::serve(listener, running.status_handle(), settings.http_hosts, client)?;
            address.to_string()
        }
        None => "none".to_owned(),
    };
    if is_drill {
        tracing::warn!(
            "this cluster is a restore drill: it saves no scheduled backup, and no real client may use it"
        );
    } else if let Some(config) = backup {
        schedule::start(config, cells, running.status_handle())?;
    }
    let proxy =
        proxy_listener.zip(proxy_config).map(|(listener, config)| proxy::embed(&running, listener, config));
    let proxy = proxy.transpose().context("cannot start the proxy")?;
    let url = proxy.as_ref().map(|proxy| proxy.url());
    tracing::info!(
        %node,
        %client,
        %peer,
        http,
        proxy = url,
        io = %backend,
        shards,
        tls = has_tls,
        leader_priority,
        "serving"
    );
    runtime.block_on(shutdown::wait(signals, vec![running], proxy))?;
    tracing::info!(%node, "stopped");
    Ok(())
}

fn bind_proxy(settings: &ServeConfig) -> Result<Option<TcpListener>, NodeError> {
    settings.proxy.as_ref().map(|table| proxy::bind(resolve_listen_address(&table.listen)?)).transpose()
}

/// This is no error, because a container may always run as root on a user's volume.
fn warn_if_owner_is_locked_out(data: &Path) {
    let existing = nearest_existing(data);
    let Some(owner) = owner_locked_out(existing) else { return };
    // The directories above this one have other programs' files too.
    let own = data.ancestors().take_while(|path| !path.exists() && path.file_name().is_some()).last();
    // The final slash makes `chown` follow a symbolic link.
    let own = own.unwrap_or(data).join("");
    tracing::warn!(
        "running as root, but {} belongs to uid {owner}, who cannot read the files that root creates there; \
         if the node will run as that user, as it does under systemd, stop this process, give that user any \
         such files with `chown -R {owner} {}`, and run this command as that user instead",
        existing.display(),
        shell_word(&own.display().to_string())
    );
}

/// Debian and Ubuntu resolve a host's own name to 127.0.1.1, where no other host can reach it.
fn warn_if_unreachable(settings: &ServeConfig) {
    let loopback = |address: &str| resolve_listen_address(address).ok().filter(|it| it.ip().is_loopback());
    let Some((address, bound)) = settings.default_listeners.iter().find_map(|it| Some((it, loopback(it)?)))
    else {
        return;
    };
    if let Some(other) = settings.node.nodes.iter().find(|node| loopback(&node.peer).is_none()) {
        tracing::warn!(
            "this node listens only on loopback, because {address} resolves to {} here, so the node at {} \
             cannot reach it; set `listen.client` and `listen.peer`, or correct the name in /etc/hosts",
            bound.ip(),
            other.peer
        );
    }
}

fn check_requirements(
    arguments: &ServeArgs,
    settings: &ServeConfig,
    placement: Placement,
) -> Result<Backend, NodeError> {
    assign_cpus(placement, settings.node.shard_cpus.as_ref())?;
    let size = NodeSize { placement, has_proxy: settings.node.has_proxy };
    // `--check` does not create the data directory, so it tests the one in which the node would.
    check_host(nearest_existing(&settings.node.data), arguments.io.unwrap_or(settings.io), size)
}

/// Returns the data directory, or the one in which it would be created.
fn nearest_existing(data: &Path) -> &Path {
    data.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."))
}

/// Returns each cell's memory quota in bytes. Logs it, and warns if it cannot fit.
fn choose_quota(settings: &ServeConfig, placement: Placement) -> usize {
    let proxy = settings.proxy.as_ref().map(|table| table.memory_mib.unwrap_or(Memory::DEFAULT_MIB));
    let demand = MemoryDemand { placement, proxy_mib: proxy.unwrap_or(0) };
    demand.choose_quota_mib(settings.cell_memory_mib) as usize * 1024 * 1024
}

/// Only `--check` requires the location. An outage of the store must not keep a node from starting.
fn check_backup_location(settings: &ServeConfig) -> Result<()> {
    let Some(backup) = &settings.backup else { return Ok(()) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(backup.check()).map_err(|cause| anyhow!("`backup.url` is unusable: {cause}"))
}

/// A node's listen addresses.
struct Addresses {
    client: SocketAddr,
    peer: SocketAddr,
    http: Option<SocketAddr>,
    proxy: Option<SocketAddr>,
}

/// Loads the TLS files, if any, and checks that no plaintext listener is exposed by accident.
fn load_tls(
    arguments: &ServeArgs,
    settings: &ServeConfig,
    addresses: &Addresses,
) -> Result<Option<ServerTls>> {
    let mut tls = settings.tls.clone().map(ServerTls::load).transpose().map_err(NodeError::from)?;
    let own = &settings.local.own;
    if let Some(tls) = &mut tls
        && !tls.require_host(&own.client)
    {
        ensure!(!arguments.strict, "`tls.cert` is not valid for this node's client address, {}", own.client);
        tracing::warn!(
            address = own.client,
            "`tls.cert` is not valid for this node's client address, so clients will reject it unless they \
             set --tls-server-name; check that the certificate belongs to this node"
        );
    }
    // A node that starts logs these itself.
    if arguments.check
        && let Some(warning) = tls.as_ref().map(ServerTls::warning).filter(|it| !it.is_empty())
    {
        tracing::warn!("{warning}");
    }
    if arguments.strict
        && let Some(state) = tls.as_ref().map(ServerTls::state)
    {
        ensure!(
            !state.denied.contains(&state.fingerprint),
            "`tls.cert` is on the deny-list, so the other nodes reject this one; give it a new key"
        );
    }
    let mut plaintext = if tls.is_some() { Vec::new() } else { vec![addresses.client, addresses.peer] };
    if tls.as_ref().is_none_or(|tls| tls.state().http_port.is_none()) {
        plaintext.extend(addresses.http);
    }
    if tls.is_none() {
        plaintext.extend(addresses.proxy);
    }
    for address in plaintext.into_iter().filter(|address| !address.ip().is_loopback()) {
        ensure!(settings.is_insecure, NodeError::Insecure(address));
        tracing::warn!(%address, "listening without TLS because `insecure` is set");
    }
    Ok(tls)
}

/// `--check` for a node that is running, and therefore holds its ports and writes to its WAL.
fn check_running(arguments: &ServeArgs, settings: &ServeConfig, placement: Placement) -> Result<()> {
    let addresses = Addresses {
        client: resolve_listen_address(&settings.client)?,
        peer: resolve_listen_address(&settings.peer)?,
        http: settings.http.as_deref().map(resolve_listen_address).transpose()?,
        proxy: settings.proxy.as_ref().map(|table| resolve_listen_address(&table.listen)).transpose()?,
    };
    let mut in_use: Vec<SocketAddr> = Vec::new();
    let mut earlier: Vec<SocketAddr> = Vec::new();
    for address in [addresses.client, addresses.peer].into_iter().chain(addresses.http).chain(addresses.proxy)
    {
        let overlaps = |other: &SocketAddr| {
            other.port() == address.port()
                && (other.ip() == address.ip()
                    || other.ip().is_unspecified()
                    || address.ip().is_unspecified())
        };
        ensure!(
            address.port() == 0 || !earlier.iter().any(overlaps),
            NodeError::Listen { address, source: ErrorKind::AddrInUse.into() }
        );
        earlier.push(address);
        if is_in_use(address)? {
            in_use.push(address);
        }
    }
    proxy::embedded(settings)?;
    load_tls(arguments, settings, &addresses)?;
    check_requirements(arguments, settings, placement)?;
    check_backup_location(settings)?;
    choose_quota(settings, placement);
    if in_use.is_empty() {
        print(&format!("the configuration is valid, but {}", DiskError::Locked));
    } else {
        print(
            "the configuration is valid, and the node appears to be running; restart it to apply any changes",
        );
    }
    for address in in_use {
        print(&format!("{address} is in use; make sure that no other process uses it"));
    }
    Ok(())
}

fn is_in_use(address: SocketAddr) -> Result<bool, NodeError> {
    match http::bind(address) {
        Err(NodeError::Listen { source, .. }) if source.kind() == ErrorKind::AddrInUse => Ok(true),
        result => result.map(|_| false),
    }
}
