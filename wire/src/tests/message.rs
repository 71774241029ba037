//! A test-only enum over all protocol messages.

use crate::directory::ExchangeMessage;
use crate::field::Variants;
use crate::frame::{self, Assembler, Frame, Header};
use crate::hello::{Hello, HelloReply};
use crate::peer::{self, Heartbeat, PeerMessage};
use crate::reply::{Event, Reply};
use crate::request::{self, Kind, Request};
use crate::stream::{StreamId, StreamMessage};
use crate::{CellId, Correlation, DecodeResult, Rows};

pub(super) const CELL: CellId = CellId(3);
pub(super) const CORRELATION: Correlation = Correlation(0x0102_0304_0506_0708);
const HELLO_REPLY: u16 = request::kind::HELLO | request::kind::REPLY;

pub(super) fn all_kinds() -> Vec<u16> {
    let mut kinds = vec![request::kind::HELLO, HELLO_REPLY, request::kind::EVENT, peer::kind::HEARTBEATS];
    kinds.extend(Kind::all().flat_map(|kind| [kind.code(), kind.code() | request::kind::REPLY]));
    kinds.extend((0..request::kind::REPLY).filter(|kind| {
        PeerMessage::name_of(*kind)
            .or(ExchangeMessage::name_of(*kind))
            .or(StreamMessage::name_of(*kind))
            .is_some()
    }));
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
    Exchange(ExchangeMessage<'a>),
    Stream(StreamMessage<'a>),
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
            kind if Kind::from_code(kind).is_ok() => Message::Request(Request::decode(frame)?),
            kind if ExchangeMessage::name_of(kind).is_some() => {
                Message::Exchange(ExchangeMessage::decode(frame)?)
            }
            kind if StreamMessage::name_of(kind).is_some() => Message::Stream(StreamMessage::decode(frame)?),
            _ => Message::Peer(PeerMessage::decode(frame)?),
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
            Message::Exchange(message) => message.encode(CELL, &mut out),
            Message::Stream(message) => message.encode(CELL, StreamId(CORRELATION.0), &mut out),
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
