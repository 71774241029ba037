//! Waits for nodes and a proxy to exit after a shutdown signal or a fatal error.

use anyhow::{Context, Result, ensure};
use lockstep_node::{Node, NodeError};
use lockstep_proxy::Proxy;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// Signals that trigger a graceful shutdown.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
    on_hang_up: OnHangUp,
}

/// How to handle SIGHUP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnHangUp {
    /// Assume that log rotation sent it. There is no log file to reopen.
    Ignore,
    /// Assume that the terminal was closed, and shut down.
    Stop,
}

impl Signals {
    /// Installs the handlers; signals that arrive before [`wait`] are kept. Call this inside a runtime and
    /// before starting any node, so that a shutdown signal never kills one abruptly.
    pub(crate) fn listen(on_hang_up: OnHangUp) -> Result<Signals> {
        let interrupt = signal(SignalKind::interrupt()).context("cannot install SIGINT handler")?;
        let terminate = signal(SignalKind::terminate()).context("cannot install SIGTERM handler")?;
        let hang_up = signal(SignalKind::hangup()).context("cannot install SIGHUP handler")?;
        Ok(Signals { interrupt, terminate, hang_up, on_hang_up })
    }

    /// Waits for SIGINT or SIGTERM.
    pub(crate) async fn stop_requested(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

/// Waits for all nodes to exit, shutting them down gracefully on SIGINT or SIGTERM. Returns on the first
/// failure. The proxy shuts down first, because its last requests need the nodes. After a second signal, the
/// nodes do not wait for their clients.
pub(crate) async fn wait(mut signals: Signals, nodes: Vec<Node>, mut proxy: Option<Proxy>) -> Result<()> {
    let handles: Vec<_> = nodes.iter().map(Node::stop_handle).collect();
    let mut running = nodes.len();
    let (exit_sender, mut exits) = mpsc::unbounded_channel::<Result<(), NodeError>>();
    for node in nodes {
        let exit_sender = exit_sender.clone();
        std::thread::Builder::new()
            .spawn(move || exit_sender.send(node.wait()).unwrap_or_default())
            .map_err(NodeError::kernel("cannot spawn the thread that waits for the node"))?;
    }
    let stop = |proxy: &Option<Proxy>| match proxy {
        Some(proxy) => proxy.stop(),
        None => handles.iter().for_each(lockstep_node::StopHandle::stop),
    };
    // The nodes of one process are a whole cluster, so their clients have nowhere to go.
    let mut is_hurried = handles.len() > 1;
    let mut on_signal = |proxy: &Option<Proxy>| {
        if std::mem::replace(&mut is_hurried, true) {
            handles.iter().for_each(lockstep_node::StopHandle::hurry);
        }
        stop(proxy);
    };
    while running > 0 || handles.is_empty() && proxy.is_some() {
        tokio::select! {
            _ = signals.interrupt.recv() => on_signal(&proxy),
            _ = signals.terminate.recv() => on_signal(&proxy),
            _ = signals.hang_up.recv() => match signals.on_hang_up {
                OnHangUp::Ignore => tracing::info!("ignoring SIGHUP; restart to apply configuration changes"),
                OnHangUp::Stop => on_signal(&proxy),
            },
            Some(was_requested) = async { Some(proxy.as_ref()?.stopped().await) } => {
                ensure!(was_requested, "the proxy stopped unexpectedly; see the log");
                proxy = None;
                stop(&proxy);
            }
            exit = exits.recv() => {
                exit.context("a node exited without reporting a result")??;
                running -= 1;
            }
        }
    }
    Ok(())
}
