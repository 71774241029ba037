//! A baseline follower: writes the leader's entries without validation and acknowledges them once durable.

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::bail;
use lockstep_io::{Completion, Ring, SocketIo};
use lockstep_wire::frame::Frame;
use lockstep_wire::limit::PEER_FRAME_BYTES_MAX;
use lockstep_wire::peer::{AppendOutcome, PeerMessage};
use lockstep_wire::{CellId, LogIndex, Term};

use super::disk::Disk;
use super::{ACCEPT, PEER_BUFFERS, POLL_TIMEOUT, WRITE};
use crate::connections::{Connections, Handler, ReceiveConfig};

/// Index of the only connection.
const LEADER: usize = 0;

struct Follower<'r> {
    connections: Connections<'r>,
    leader: ReceiveConfig,
    disk: Disk,
    appended: u64,
    is_stopped: bool,
}

/// Runs until `stop` is set or the leader disconnects.
pub(super) fn run(ring: &Ring, stop: &AtomicBool, file: OwnedFd, listener: OwnedFd) -> anyhow::Result<()> {
    let group = ring.add_buffer_group(PEER_BUFFERS.0, PEER_BUFFERS.1)?;
    ring.accept_multishot(ring.adopt_socket(listener), ACCEPT);
    let mut follower = Follower {
        connections: Connections::new(ring),
        leader: ReceiveConfig { group, frame_bytes_max: PEER_FRAME_BYTES_MAX },
        disk: Disk::new(ring, file),
        appended: 0,
        is_stopped: false,
    };
    let mut confirmed = 0;
    while !stop.load(Ordering::Acquire) && !follower.is_stopped {
        follower.poll(POLL_TIMEOUT)?;
        if follower.disk.durable() > confirmed {
            confirmed = follower.disk.durable();
            let outcome = AppendOutcome::Durable { through: LogIndex(confirmed) };
            let reply = PeerMessage::AppendReply { term: Term(1), outcome };
            reply.encode(CellId(0), follower.connections.out(LEADER));
        }
        follower.connections.flush();
        follower.disk.submit(ring, WRITE);
    }
    Ok(())
}

impl<'r> Handler<'r> for Follower<'r> {
    fn connections(&mut self) -> &mut Connections<'r> {
        &mut self.connections
    }

    fn on_connected(&mut self, _index: usize) {}

    fn on_frame(&mut self, _index: usize, frame: &Frame<'_>, _now: Instant) -> anyhow::Result<()> {
        let PeerMessage::Append(append) = PeerMessage::decode(frame)? else {
            bail!("expected an append from the leader")
        };
        for entry in append.entries.iter() {
            self.appended += 1;
            self.disk.append(self.appended, entry.payload);
        }
        Ok(())
    }

    fn on_other(&mut self, _index: usize, completion: Completion<'_>) -> anyhow::Result<()> {
        match completion {
            Completion::Accepted { fd, .. } => self.connections.adopt(fd, self.leader),
            written @ Completion::Written { .. } => self.disk.on_completion(written)?,
            // The leader was stopped first.
            Completion::EndOfStream { .. } | Completion::ReceiveFailed { .. } => self.is_stopped = true,
            other => bail!("{other:?}"),
        }
        Ok(())
    }
}
