//! One end of a stream, with its flow control (`docs/design/streams.md`). The member and the leader use the
//! same type.
//!
//! Invariant: the other end never holds more than [`WINDOW_BYTES`] and one frame of this end's output, so it
//! can always read the link.

use lockstep_core::{ConnectionId, Time};
use lockstep_wire::frame;
use lockstep_wire::stream::{StreamId, WINDOW_BYTES};

/// The bytes that a stream sends in one turn. The last frame may exceed them.
pub(crate) const TURN_BYTES: usize = WINDOW_BYTES / 4;

#[derive(Debug)]
pub(crate) struct StreamEnd {
    /// The connection to the other node.
    pub(crate) trunk: ConnectionId,
    pub(crate) id: StreamId,
    /// Whole frames. Those from `unsent_from` have not been sent.
    buffer: Vec<u8>,
    unsent_from: usize,
    /// When the unsent frames last advanced.
    advanced_at: Time,
    /// Sent bytes whose credit has not returned.
    outstanding_bytes: usize,
    /// Received bytes whose credit has not been returned.
    owed_bytes: usize,
    /// Whether the stream waits for its turn on the trunk.
    is_scheduled: bool,
}

impl StreamEnd {
    pub(crate) fn new(trunk: ConnectionId, id: StreamId) -> StreamEnd {
        StreamEnd {
            trunk,
            id,
            buffer: Vec::new(),
            unsent_from: 0,
            advanced_at: Time(0),
            outstanding_bytes: 0,
            owed_bytes: 0,
            is_scheduled: false,
        }
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.buffer.len() - self.unsent_from
    }

    /// Whether the producer of frames should pause.
    pub(crate) fn is_full(&self) -> bool {
        self.unsent_bytes() >= WINDOW_BYTES
    }

    pub(crate) fn stalled_since(&self) -> Option<Time> {
        (self.unsent_bytes() > 0).then_some(self.advanced_at)
    }

    pub(crate) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// Frees the buffer if it is empty and larger than `kept_bytes`.
    pub(crate) fn free_idle_buffer(&mut self, kept_bytes: usize) {
        if self.unsent_bytes() == 0 && self.buffer.capacity() > kept_bytes {
            self.buffer = Vec::new();
            self.unsent_from = 0;
        }
    }

    /// Queues the whole frames that `encode` appends.
    pub(crate) fn push(&mut self, now: Time, encode: impl FnOnce(&mut Vec<u8>)) {
        if self.unsent_bytes() == 0 {
            self.advanced_at = now;
        }
        if self.unsent_from >= self.unsent_bytes() {
            self.buffer.drain(..self.unsent_from);
            self.unsent_from = 0;
        }
        encode(&mut self.buffer);
    }

    /// Returns `true` once for each turn that the stream needs.
    pub(crate) fn poll_schedule(&mut self) -> bool {
        self.can_send() && !std::mem::replace(&mut self.is_scheduled, true)
    }

    /// Takes the frames of one turn. There are none without credit.
    pub(crate) fn take_turn(&mut self, now: Time) -> &[u8] {
        self.is_scheduled = false;
        let start = self.unsent_from;
        while self.can_send() && self.unsent_from - start < TURN_BYTES {
            let bytes = frame::encoded_len(&self.buffer[self.unsent_from..]);
            self.unsent_from += bytes;
            self.outstanding_bytes += bytes;
            self.advanced_at = now;
        }
        &self.buffer[start..self.unsent_from]
    }

    pub(crate) fn on_credit(&mut self, bytes: u32) {
        self.outstanding_bytes = self.outstanding_bytes.saturating_sub(bytes as usize);
    }

    /// Records received frames. Returns `false` if the sender had no credit for them.
    #[must_use]
    pub(crate) fn on_received(&mut self, bytes: usize) -> bool {
        let had_credit = self.owed_bytes < WINDOW_BYTES;
        self.owed_bytes += bytes;
        had_credit
    }

    /// Takes the credit for all received bytes but the `unconsumed` ones, once it is worth a message.
    pub(crate) fn poll_credit(&mut self, unconsumed: usize) -> Option<u32> {
        let consumed = self.owed_bytes.saturating_sub(unconsumed);
        (consumed >= WINDOW_BYTES / 2).then(|| {
            self.owed_bytes -= consumed;
            u32::try_from(consumed).expect("a window and a frame fit in 32 bits")
        })
    }

    fn can_send(&self) -> bool {
        self.unsent_bytes() > 0 && self.outstanding_bytes < WINDOW_BYTES
    }
}
