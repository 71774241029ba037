//! A node's TLS threads: one reloads the files, and one computes the handshakes of outgoing peer links.
//!
//! They are separate, so that neither a stalled file system nor inbound handshakes delay a peer link.

use std::net::Ipv4Addr;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{io, thread};

use lockstep_core::ConnectionId;
use lockstep_tls::rustls::ClientConnection;
use lockstep_tls::{Channel, ServerState, ServerTls, describe};
use tokio::sync::watch;

use crate::shard::handoff::{Handoff, Mailboxes};

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// A handle to the TLS threads, which exit when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Tls {
    pub(crate) state: watch::Receiver<Arc<ServerState>>,
    steps: mpsc::Sender<DialStep>,
}

/// One step of an outgoing handshake. The shard does the I/O and gets a [`Handoff::DialStep`] back.
#[derive(Debug)]
pub(crate) struct DialStep {
    pub(crate) shard: u16,
    pub(crate) id: ConnectionId,
    /// `None` starts the handshake.
    pub(crate) channel: Option<Channel>,
    pub(crate) input: Vec<u8>,
}

impl Tls {
    pub(crate) fn start(files: ServerTls, mailboxes: Mailboxes) -> io::Result<Tls> {
        let state = start_reloading(files)?;
        let (steps, queue) = mpsc::channel::<DialStep>();
        let latest = state.clone();
        thread::Builder::new().name("tls-dial".to_owned()).spawn(move || {
            for step in queue {
                let shard = step.shard;
                let id = step.id;
                let state = Arc::clone(&latest.borrow());
                let mut output = Vec::new();
                let result = step.run(&state, &mut output);
                mailboxes[usize::from(shard)].push(Handoff::DialStep { id, result, output });
            }
        })?;
        Ok(Tls { state, steps })
    }

    /// Returns the latest settings.
    pub(crate) fn state(&self) -> Arc<ServerState> {
        Arc::clone(&self.state.borrow())
    }

    /// Queues a step. Each dialing connection has at most one.
    pub(crate) fn submit(&self, step: DialStep) {
        self.steps.send(step).expect("the TLS thread outlives its handles");
    }
}

impl DialStep {
    /// The last handshake message stays in the channel, and is sent with the Hello.
    fn run(self, state: &ServerState, output: &mut Vec<u8>) -> Result<Channel, String> {
        let mut channel = match self.channel {
            Some(channel) => channel,
            None => ClientConnection::new(Arc::clone(&state.dialing), Ipv4Addr::UNSPECIFIED.into())
                .map(Channel::new)
                .map_err(|error| describe(&error))?,
        };
        // A node sends no data before it receives the Hello.
        let result = channel.decrypt(&self.input, &mut Vec::new());
        if channel.is_handshaking() {
            channel.flush(output);
        }
        result.map(|()| channel).map_err(|error| error.to_string())
    }
}

/// Reloads the files on a thread, until the last receiver is dropped.
///
/// # Errors
///
/// Fails if the thread cannot be created.
pub fn start_reloading(files: ServerTls) -> io::Result<watch::Receiver<Arc<ServerState>>> {
    let (publisher, state) = watch::channel(files.state());
    thread::Builder::new().name("tls-reload".to_owned()).spawn(move || reload(files, &publisher))?;
    Ok(state)
}

fn reload(mut files: ServerTls, publisher: &watch::Sender<Arc<ServerState>>) {
    let mut warning = String::new();
    while !publisher.is_closed() {
        let has_changed = files.reload();
        if has_changed || files.warning() != warning {
            let state = files.state();
            publisher.send_replace(Arc::clone(&state));
            warning.clone_from(&state.warning);
            if has_changed || warning.is_empty() {
                tracing::info!(
                    certificate = %state.fingerprint,
                    denied = state.denied.len(),
                    "reloaded the TLS files"
                );
            }
            if !warning.is_empty() {
                tracing::warn!("{warning}");
            }
        }
        thread::sleep(RELOAD_INTERVAL);
    }
}
