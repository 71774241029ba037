//! The sans-io start of an accepted connection: the TLS handshake, if any, and the first frame.
//!
//! If only one end uses TLS, the reply is a plaintext Hello rejection that reveals nothing about the node.

use std::net::SocketAddr;
use std::sync::Arc;

use lockstep_wire::frame::{self, Assembler, Header};
use lockstep_wire::hello::{HelloReply, PROTOCOL, Timing};
use lockstep_wire::limit::FIRST_FRAME_BYTES_MAX;
use lockstep_wire::request::kind;
use lockstep_wire::transport::Transport;
use lockstep_wire::{CellId, ClusterId, Correlation, Incarnation, NodeId, Rows, Status};
use rustls::ServerConnection;

use crate::{Certificate, Channel, ChannelError, ServerState, describe};

/// Input allowed before the first frame is complete: a certificate chain plus one full record.
const INPUT_BYTES_MAX: usize = 32 * 1024;
const TLS_DISABLED: &str = "TLS on a plaintext port; this node has no [tls] configuration";
const TLS_REQUIRED: &str =
    "plaintext on a TLS port; set --tls-ca for a client, or `[tls]` in a node's configuration";

/// An accepted connection that has not sent a complete frame yet.
#[derive(Debug)]
pub struct Inbound {
    tls: Option<Arc<ServerState>>,
    is_peer_port: bool,
    /// Created when a TLS record starts, so that silent connections are cheap.
    channel: Option<Channel>,
    plaintext: Vec<u8>,
    received: usize,
}

/// A connection that is ready for its shard.
#[derive(Debug)]
pub struct Established {
    /// What was verified about the remote end.
    pub transport: Transport,
    /// The TLS state, if any.
    pub channel: Option<Channel>,
    /// The remote certificate, if any.
    pub certificate: Option<Certificate>,
    /// All plaintext so far. It starts with a complete frame or a framing error.
    pub plaintext: Vec<u8>,
}

impl Inbound {
    /// Starts a connection on a TLS port, or on a plaintext port if `tls` is `None`.
    pub fn new(tls: Option<Arc<ServerState>>, is_peer_port: bool) -> Inbound {
        Inbound { tls, is_peer_port, channel: None, plaintext: Vec::new(), received: 0 }
    }

    /// Consumes received bytes, appends the bytes to send, and returns whether to call [`Inbound::finish`].
    ///
    /// # Errors
    ///
    /// Fails if the connection must be closed after sending `output`.
    pub fn on_bytes(&mut self, input: &[u8], output: &mut Vec<u8>) -> Result<bool, ChannelError> {
        self.received += input.len();
        let result = match &mut self.channel {
            Some(channel) => channel.decrypt(input, &mut self.plaintext),
            None => self.on_unencrypted(input, output),
        };
        if let Some(channel) = &mut self.channel {
            channel.flush(output);
        }
        let header = match Assembler::default().next(&mut &self.plaintext[..], FIRST_FRAME_BYTES_MAX) {
            // A client may send its requests and `close_notify` together.
            Ok(Some(frame)) if result == Err(ChannelError::Closed) => Some(frame.header),
            Ok(Some(frame)) => result.map(|()| Some(frame.header))?,
            Err(_) => result.map(|()| None)?,
            Ok(None) if self.received <= INPUT_BYTES_MAX => return result.map(|()| false),
            Ok(None) => return Err(ChannelError::Failed("TLS: the handshake exceeds 32 KiB".to_owned())),
        };
        if self.tls.is_some() && self.channel.is_none() {
            return Err(reject(header, Status::Unauthenticated, TLS_REQUIRED, output));
        }
        Ok(true)
    }

    /// Buffers input, and switches to TLS if it starts with a handshake record.
    fn on_unencrypted(&mut self, input: &[u8], output: &mut Vec<u8>) -> Result<(), ChannelError> {
        self.plaintext.extend_from_slice(input);
        // As a frame length, these bytes would exceed the limit.
        if !matches!(self.plaintext[..], [0x16, 3, 1..=4, ..]) {
            return Ok(());
        }
        let Some(tls) = &self.tls else {
            return Err(reject(None, Status::Unsupported, TLS_DISABLED, output));
        };
        let config = if self.is_peer_port { &tls.peer_port } else { &tls.client_port };
        let connection = ServerConnection::new(Arc::clone(config))
            .map_err(|error| ChannelError::Failed(describe(&error)))?;
        let input = std::mem::take(&mut self.plaintext);
        self.channel.insert(Channel::new(connection)).decrypt(&input, &mut self.plaintext)
    }

    /// Completes a connection for which [`Inbound::on_bytes`] returned `true`.
    pub fn finish(self, remote: SocketAddr) -> Established {
        let is_encrypted = self.channel.as_ref().is_some_and(|channel| !channel.is_handshaking());
        assert_eq!(is_encrypted, self.tls.is_some(), "the handshake is incomplete");
        let certificate = self.channel.as_ref().and_then(Channel::remote_certificate);
        let identity = self.tls.zip(certificate.as_ref()).map(|(tls, certificate)| {
            tls.roles.identify(certificate).expect("the verifier has identified this certificate")
        });
        let transport = Transport { is_encrypted, remote: Some(remote), certificate: identity };
        Established { transport, channel: self.channel, certificate, plaintext: self.plaintext }
    }
}

fn reject(request: Option<Header>, status: Status, detail: &str, output: &mut Vec<u8>) -> ChannelError {
    let reply = HelloReply {
        status,
        detail,
        protocol: PROTOCOL.1,
        node: NodeId(0),
        cluster: ClusterId::default(),
        incarnation: Incarnation([0; 16]),
        ttl_ms_min: 0,
        ttl_ms_max: 0,
        leader: NodeId(0),
        leader_address: "",
        cells: 0,
        placement: lockstep_wire::Placement::default(),
        hosted: lockstep_wire::CellSet::default(),
        lineage: lockstep_wire::Lineage::default(),
        term: lockstep_wire::Term(0),
        timing: Timing::default(),
        members: Rows::Slice(&[]),
    };
    let (cell, correlation) = request.map_or((CellId(0), Correlation(0)), |it| (it.cell, it.correlation));
    frame::encode(output, Header { kind: kind::HELLO | kind::REPLY, cell, correlation }, |out| {
        reply.put(out)
    });
    ChannelError::Failed(detail.to_owned())
}
