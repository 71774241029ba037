//! A test-only enum over all protocol messages.

use crate::frame::{self, Assembler, Frame, Header};
use crate::hello::{Hello, HelloReply};
use crate::peer::{self, Heartbeat, PeerMessage};
use crate::reply::{Event, Reply};
use crate::request::{self, Request};
use crate::{CellId, Correlation, DecodeError, DecodeResult, Rows};

pub(super) const CELL: CellId = CellId(3);
pub(super) const CORRELATION: Correlation = Correlation(0x0102_0304_0506_0708);
const HELLO_REPLY: u16 = request::kind::HELLO | request::kind::REPLY;

/// All `PeerMessage` kinds. Heartbeats are separate.
pub(super) const PEER_KINDS: [u16; 17] = [
    peer::kind::CELL_HELLO,
    peer::kind::REJECTED,
    peer::kind::MANIFEST,
    peer::kind::MANIFEST_STORED,
    peer::kind::BOOTSTRAPPED,
    peer::kind::VOTE,
    peer::kind::VOTE_REPLY,
    peer::kind::TIMEOUT_NOW,
    peer::kind::TRANSFER,
    peer::kind::TRANSFER_REPLY,
    peer::kind::APPEND,
    peer::kind::APPEND_REPLY,
    peer::kind::SNAPSHOT_CHUNK,
    peer::kind::SNAPSHOT_REPLY,
    peer::kind::DIGEST,
    peer::kind::DIGEST_MISMATCH,
    peer::kind::MOVE,
];

pub(super) const REQUEST_KINDS: [u16; 42] = [
    request::kind::OPEN_SESSION,
    request::kind::ATTACH_SESSIONS,
    request::kind::KEEP_ALIVE,
    request::kind::CLOSE_SESSION,
    request::kind::END_SESSION,
    request::kind::ACQUIRE,
    request::kind::CANCEL,
    request::kind::RELEASE,
    request::kind::SET_VALUE,
    request::kind::CHECK_TOKEN,
    request::kind::GET_LOCK,
    request::kind::LIST,
    request::kind::GET_SESSION,
    request::kind::WATCH,
    request::kind::UNWATCH,
    request::kind::REVOKE,
    request::kind::ACQUIRE_LEASE,
    request::kind::RENEW_LEASE,
    request::kind::RELEASE_LEASE,
    request::kind::REQUEST_RELEASE,
    request::kind::CLEAR_DELAY,
    request::kind::END_GRACE_PERIOD,
    request::kind::RAISE_LEVEL,
    request::kind::MOVE_NAMESPACE,
    request::kind::ABORT_MOVE,
    request::kind::GET_NAMESPACE,
    request::kind::LIST_NAMESPACES,
    request::kind::STATUS,
    request::kind::MEMBERS,
    request::kind::ADD_LEARNER,
    request::kind::PROMOTE,
    request::kind::REMOVE,
    request::kind::TRANSFER_LEADER,
    request::kind::SET_ADDRESSES,
    request::kind::APPLY_POLICY,
    request::kind::GET_POLICY,
    request::kind::WHO_AM_I,
    request::kind::SURVIVING_HOLDS,
    request::kind::SAVE_SNAPSHOT,
    request::kind::PROXIED,
    request::kind::PROXIED_KEEP_ALIVE,
    request::kind::UPDATE_CLAIM,
];

pub(super) fn all_kinds() -> Vec<u16> {
    let mut kinds = vec![request::kind::HELLO, HELLO_REPLY, request::kind::EVENT, peer::kind::HEARTBEATS];
    kinds.extend(REQUEST_KINDS);
    kinds.extend(REQUEST_KINDS.map(|kind| kind | request::kind::REPLY));
    kinds.extend(PEER_KINDS);
    kinds
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Message<'a> {
    Hello(Hello<'a>),
    HelloReply(HelloReply<'a>),
    Request(Request<'a>),
    /// The request kind and the reply.
    Reply(u16, Reply<'a>),
    Event(Event<'a>),
    Peer(PeerMessage<'a>),
    Heartbeats(Rows<'a, Heartbeat>),
}

impl<'a> Message<'a> {
    /// Dispatches on the frame kind.
    pub(super) fn decode(frame: &Frame<'a>) -> DecodeResult<Message<'a>> {
        Ok(match frame.header.kind {
            request::kind::HELLO => Message::Hello(Hello::decode(frame.body)?),
            HELLO_REPLY => Message::HelloReply(HelloReply::decode(frame.body)?),
            request::kind::EVENT => Message::Event(Event::decode(frame)?),
            peer::kind::HEARTBEATS => Message::Heartbeats(peer::decode_heartbeats(frame)?),
            kind if kind & request::kind::REPLY != 0 => {
                Message::Reply(kind & !request::kind::REPLY, Reply::decode(frame)?)
            }
            kind if REQUEST_KINDS.contains(&kind) => Message::Request(Request::decode(frame)?),
            kind if PEER_KINDS.contains(&kind) => Message::Peer(PeerMessage::decode(frame)?),
            kind => return Err(DecodeError::UnknownKind(kind)),
        })
    }

    /// Encodes the message as a frame.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let header = |kind| Header { kind, cell: CELL, correlation: CORRELATION };
        match self {
            Message::Hello(hello) => {
                frame::encode(&mut out, header(request::kind::HELLO), |out| hello.put(out));
            }
            Message::HelloReply(reply) => {
                frame::encode(&mut out, header(HELLO_REPLY), |out| reply.put(out));
            }
            Message::Request(request) => request.encode(CELL, CORRELATION, &mut out),
            Message::Reply(request_kind, reply) => reply.encode(*request_kind, CELL, CORRELATION, &mut out),
            Message::Event(event) => event.encode(CELL, &mut out),
            Message::Peer(message) => message.encode(CELL, &mut out),
            Message::Heartbeats(heartbeats) => {
                peer::encode_heartbeats(&heartbeats.iter().collect::<Vec<_>>(), &mut out)
            }
        }
        out
    }
}

/// Parses `bytes` as exactly one frame and passes it to `read`.
pub(super) fn with_frame<T>(bytes: &[u8], read: impl FnOnce(&Frame<'_>) -> T) -> T {
    let mut assembler = Assembler::default();
    let mut input = bytes;
    let frame = assembler.next(&mut input, usize::MAX).expect("valid frame").expect("complete frame");
    assert!(input.is_empty(), "more than one frame");
    read(&frame)
}

/// Wraps an arbitrary body in a frame.
pub(super) fn frame_of(kind: u16, body: &[u8]) -> Frame<'_> {
    Frame { header: Header { kind, cell: CELL, correlation: CORRELATION }, body }
}
