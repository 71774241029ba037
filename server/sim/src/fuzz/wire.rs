//! Fuzzes the frame, message and entry decoders.
//!
//! Checks that decoding never panics, that a decoded value re-encodes to the same bytes (encodings are
//! canonical), and that framing does not depend on how the stream is split.

use std::sync::OnceLock;

use lockstep_wire::entry::Command;
use lockstep_wire::frame::{Assembler, Frame, HEADER_BYTES, Header};
use lockstep_wire::hello::{Hello, HelloReply};
use lockstep_wire::limit::PEER_FRAME_BYTES_MAX;
use lockstep_wire::peer::{self, PeerMessage};
use lockstep_wire::reply::{Event, Reply};
use lockstep_wire::request::{self, Request};
use lockstep_wire::rng::Rng;
use lockstep_wire::stream::{StreamId, StreamMessage};
use lockstep_wire::{CellId, Correlation};

use super::mutate::mutate;
use crate::random::SimRng;

/// An example of every frame.
const GOLDEN: &str = include_str!("../../../../wire/golden.txt");
/// Maximum number of frames per stream.
const FRAMES_MAX: u64 = 5;
/// Number of entries to mutate, which is enough for several of every kind.
const PAYLOADS: usize = 1_000;

/// The frames in the golden file, including their headers.
pub(super) fn examples() -> &'static [Vec<u8>] {
    static EXAMPLES: OnceLock<Vec<Vec<u8>>> = OnceLock::new();
    EXAMPLES.get_or_init(|| {
        let lines = GOLDEN.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
        lines.map(|line| line.split(' ').skip(1).flat_map(unhex).collect()).collect()
    })
}

fn unhex(text: &str) -> Vec<u8> {
    let digits = |at| u8::from_str_radix(&text[at..at + 2], 16).expect("the golden file is hexadecimal");
    (0..text.len()).step_by(2).map(digits).collect()
}

/// Decodes a mutated stream whole and in random chunks, and compares the results.
pub(super) fn frames(rng: &mut SimRng) -> Result<(), String> {
    let examples = examples();
    let mut bytes = Vec::new();
    for _ in 0..rng.between(1, FRAMES_MAX) {
        bytes.extend_from_slice(&examples[rng.index(examples.len())]);
    }
    if rng.percent(80) {
        mutate(&mut bytes, examples, rng);
    }
    let limit = rng.one_of(&[64, 1_024, PEER_FRAME_BYTES_MAX]);
    let whole = decode_chunked(&bytes, &[bytes.len()], limit);
    let mut ends: Vec<usize> = (0..rng.below(6)).map(|_| rng.index(bytes.len() + 1)).collect();
    ends.push(bytes.len());
    ends.sort_unstable();
    let chunked = decode_chunked(&bytes, &ends, limit);
    if whole != chunked {
        return Err(format!(
            "bytes {bytes:02x?} decode to {chunked:?} when split at {ends:?}, but to {whole:?} when whole"
        ));
    }
    Ok(())
}

/// Decodes a stream split at `ends`. Returns the frames and the first error, if any.
fn decode_chunked(bytes: &[u8], ends: &[usize], limit: usize) -> (Vec<(u16, Vec<u8>)>, Option<String>) {
    let mut assembler = Assembler::default();
    let mut frames = Vec::new();
    let mut from = 0;
    for end in ends {
        let mut input = &bytes[from..*end];
        from = *end;
        loop {
            match assembler.next(&mut input, limit) {
                Ok(Some(frame)) => frames.push((frame.header.kind, frame.body.to_vec())),
                Ok(None) => break,
                Err(error) => return (frames, Some(error.to_string())),
            }
        }
    }
    (frames, None)
}

/// Round-trips a mutated message, sometimes under the wrong kind.
pub(super) fn messages(rng: &mut SimRng) -> Result<(), String> {
    let examples = examples();
    let example = &examples[rng.index(examples.len())];
    let kind_of = |bytes: &[u8]| u16::from_le_bytes([bytes[8], bytes[9]]);
    let kind = if rng.percent(90) { kind_of(example) } else { kind_of(&examples[rng.index(examples.len())]) };
    let bodies: Vec<Vec<u8>> = vec![examples[rng.index(examples.len())][HEADER_BYTES..].to_vec()];
    let mut body = example[HEADER_BYTES..].to_vec();
    mutate(&mut body, &bodies, rng);
    let header = Header { kind, cell: CellId(3), correlation: Correlation(9) };
    match round_trip(&Frame { header, body: &body }) {
        Some(reencoded) if reencoded != body => {
            Err(format!("kind {kind:#06x}: {body:02x?} re-encodes as {reencoded:02x?}"))
        }
        _ => Ok(()),
    }
}

/// Decodes and re-encodes a message. Returns the new body, or `None` if decoding fails.
fn round_trip(frame: &Frame<'_>) -> Option<Vec<u8>> {
    let head = frame.header;
    let mut out = Vec::new();
    let body = |out: Vec<u8>| Some(out[HEADER_BYTES..].to_vec());
    if head.kind == request::kind::HELLO {
        Hello::decode(frame.body).ok()?.put(&mut out);
        return Some(out);
    }
    if head.kind == request::kind::HELLO | request::kind::REPLY {
        HelloReply::decode(frame.body).ok()?.put(&mut out);
        return Some(out);
    }
    if let Ok(request) = Request::decode(frame) {
        request.encode(head.cell, head.correlation, &mut out);
        return body(out);
    }
    if let Ok(reply) = Reply::decode(frame) {
        reply.encode(head.kind & !request::kind::REPLY, head.cell, head.correlation, &mut out);
        return body(out);
    }
    if let Ok(event) = Event::decode(frame) {
        event.encode(head.cell, &mut out);
        return body(out);
    }
    if let Ok(message) = PeerMessage::decode(frame) {
        message.encode(head.cell, &mut out);
        return body(out);
    }
    if let Ok(message) = StreamMessage::decode(frame) {
        message.encode(head.cell, StreamId(head.correlation.0), &mut out);
        return body(out);
    }
    let heartbeats: Vec<_> = peer::decode_heartbeats(frame).ok()?.iter().collect();
    if heartbeats.is_empty() {
        // An empty heartbeat frame decodes, but the encoder never produces one.
        return Some(frame.body.to_vec());
    }
    peer::encode_heartbeats(&heartbeats, &mut out);
    body(out)
}

/// Round-trips a mutated entry payload.
pub(super) fn entries(rng: &mut SimRng) -> Result<(), String> {
    let examples = payloads();
    let mut payload = examples[rng.index(examples.len())].clone();
    mutate(&mut payload, examples, rng);
    let Ok(command) = Command::decode(&payload) else { return Ok(()) };
    let mut reencoded = Vec::new();
    command.encode(&mut reencoded);
    if reencoded != payload {
        return Err(format!("{payload:02x?} re-encodes as {reencoded:02x?}"));
    }
    Ok(())
}

fn payloads() -> &'static [Vec<u8>] {
    static EXAMPLES: OnceLock<Vec<Vec<u8>>> = OnceLock::new();
    EXAMPLES.get_or_init(|| {
        let mut rng = Rng::new(0);
        let mut payloads = vec![Vec::new(); PAYLOADS];
        for payload in &mut payloads {
            Command::arbitrary(&mut rng).encode(payload);
        }
        payloads
    })
}
