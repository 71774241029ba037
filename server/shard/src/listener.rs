//! Limits the number of accepted connections, and times out handshakes and incomplete frames.

use std::collections::VecDeque;

use lockstep_core::hello::Port;
use lockstep_core::{ConnectionId, Span, Time};
use lockstep_wire::CellSet;
use lockstep_wire::limit::MEMBERS_MAX;

use crate::config::ShardConfig;
use crate::connections::{CONNECTIONS_MAX, Connections};
use crate::host::{Host, LogEvent};
use crate::link::LANES;

const HANDSHAKE_TIMEOUT: Span = Span::from_ms(5_000);
/// Time allowed between the first and last byte of a frame.
const FRAME_TIMEOUT: Span = Span::from_ms(10_000);

/// The connections that a node with these `cells` may need for its peers, beyond the limit for clients.
/// Whatever the shard counts, a peer needs at most one link per cell in each direction, and a link has three
/// connections.
pub fn peer_connections_max(cells: CellSet) -> usize {
    MEMBERS_MAX * usize::from(cells.count()) * 2 * LANES.len()
}

/// The node's free connection slots for `port`. The slot of the connection being admitted counts as free.
pub(crate) fn free_slots<S: Copy>(
    port: Port,
    config: &ShardConfig,
    connections: &Connections<S>,
    host: &impl Host<Socket = S>,
) -> usize {
    let reserved = match port {
        Port::Client => 0,
        // Clients must not be able to lock out peers, which would cut this node off from its cells.
        Port::Peer => peer_connections_max(config.identity.placement.cells),
    };
    let left = (config.connections_max + reserved).saturating_sub(host.other_connections());
    (left.min(CONNECTIONS_MAX + reserved) + 1).saturating_sub(connections.len())
}

/// Handshake and frame timers.
#[derive(Debug, Default)]
pub(crate) struct Listener {
    /// In accept order. Completed handshakes are removed lazily.
    handshakes: VecDeque<(Time, ConnectionId)>,
    /// Connections with a partial frame, and when their timer started.
    partial_frames: VecDeque<(Time, ConnectionId)>,
}

impl Listener {
    /// The earliest timer.
    pub(crate) fn deadline(&self) -> Time {
        let handshake = self.handshakes.front().map(|(started_at, _)| *started_at + HANDSHAKE_TIMEOUT);
        let partial_frames = self.partial_frames.front().map(|(started_at, _)| *started_at + FRAME_TIMEOUT);
        handshake.into_iter().chain(partial_frames).min().unwrap_or(Time::NEVER)
    }

    pub(crate) fn on_accepted(&mut self, id: ConnectionId, now: Time) {
        self.handshakes.push_back((now, id));
    }

    pub(crate) fn on_partial_frame(&mut self, id: ConnectionId, now: Time) {
        self.partial_frames.push_back((now, id));
    }

    pub(crate) fn close_timed_out_handshakes<S: Copy>(
        &mut self,
        connections: &mut Connections<S>,
        now: Time,
        host: &mut impl Host<Socket = S>,
    ) {
        while let Some((started_at, id)) = self.handshakes.front().copied() {
            let is_in_handshake = connections.is_in_handshake(id);
            let is_expired = now >= started_at + HANDSHAKE_TIMEOUT;
            if is_in_handshake && !is_expired {
                break;
            }
            self.handshakes.pop_front();
            if let Some(socket) = connections.socket(id).filter(|_| is_in_handshake) {
                host.log(LogEvent::HandshakeTimeout { from: socket });
                connections.close(host, id, false);
            }
        }
    }

    /// Logs and returns the next connection whose frame has timed out. The caller must close it.
    pub(crate) fn poll_stalled<S: Copy>(
        &mut self,
        connections: &mut Connections<S>,
        now: Time,
        host: &mut impl Host<Socket = S>,
    ) -> Option<ConnectionId> {
        while let Some((started_at, id)) = self.partial_frames.front().copied()
            && now >= started_at + FRAME_TIMEOUT
        {
            self.partial_frames.pop_front();
            let Some(connection) = connections.get(id) else { continue };
            match connection.partial_frame_since() {
                Some(frame_started_at) if now >= frame_started_at + FRAME_TIMEOUT => {
                    let reason = "timed out waiting for the rest of a frame";
                    host.log(LogEvent::ProtocolError { from: connection.remote(), reason });
                    return Some(id);
                }
                Some(_) => self.partial_frames.push_back((now, id)),
                None => {}
            }
        }
        None
    }
}
