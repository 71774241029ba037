//! Checks that decoding never allocates and that the assembler buffers only the bytes received.
//!
//! This is a separate binary because it installs a counting allocator. The inputs are the frames of
//! `golden.txt`, both intact and corrupted, and random bytes.

use std::fmt::{self, Write as _};

use allocation_counter::measure;
use lockstep_wire::entry::Command;
use lockstep_wire::frame::{self, Assembler, Frame, HEADER_BYTES, Header};
use lockstep_wire::hello::{Hello, HelloReply};
use lockstep_wire::limit::PEER_FRAME_BYTES_MAX;
use lockstep_wire::peer::{self, Manifest, PeerMessage};
use lockstep_wire::reply::{Event, Reply};
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, Correlation, DecodeError, DecodeResult};
use proptest::prelude::*;

/// The frames of `golden.txt`.
fn golden() -> Vec<Vec<u8>> {
    let byte = |pair: &[u8]| {
        let digits = std::str::from_utf8(pair).expect("hex is ASCII");
        u8::from_str_radix(digits, 16).expect("two hex digits")
    };
    include_str!("../golden.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| {
            let hex: String = line.split_whitespace().skip(1).collect();
            hex.as_bytes().chunks(2).map(byte).collect()
        })
        .collect()
}

/// A writer that counts and discards its input.
struct Sink {
    bytes: usize,
}

impl fmt::Write for Sink {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.bytes += text.len();
        Ok(())
    }
}

/// Runs every decoder on the frame, and formats the results to visit all rows.
fn run_all_decoders(frame: &Frame<'_>, sink: &mut Sink) {
    fn visit<T: fmt::Debug>(sink: &mut Sink, decoded: DecodeResult<T>) {
        match decoded {
            Ok(value) => write!(sink, "{value:?}"),
            Err(error) => write!(sink, "{error}"),
        }
        .expect("Sink never fails");
    }
    visit(sink, Hello::decode(frame.body));
    visit(sink, HelloReply::decode(frame.body));
    visit(sink, Manifest::decode(frame.body));
    visit(sink, Command::decode(frame.body));
    visit(sink, Request::decode(frame));
    visit(sink, Reply::decode(frame));
    visit(sink, Event::decode(frame));
    visit(sink, PeerMessage::decode(frame));
    visit(sink, peer::decode_heartbeats(frame));
}

/// Decodes all frames in `stream` and returns their number.
fn read_stream(stream: &[u8], sink: &mut Sink) -> usize {
    let mut assembler = Assembler::default();
    let mut input = stream;
    let mut frames = 0;
    while let Ok(Some(frame)) = assembler.next(&mut input, PEER_FRAME_BYTES_MAX) {
        run_all_decoders(&frame, sink);
        frames += 1;
    }
    frames
}

#[test]
fn decoding_whole_frames_allocates_nothing() {
    let frames = golden();
    let stream = frames.concat();
    let mut sink = Sink { bytes: 0 };
    let mut count = 0;
    let info = measure(|| count = read_stream(&stream, &mut sink));
    assert_eq!(count, frames.len());
    assert!(sink.bytes > stream.len(), "all messages were formatted");
    assert_eq!(info.count_total, 0, "{info:?}");
}

#[test]
fn bogus_lengths_allocate_nothing() {
    let mut sink = Sink { bytes: 0 };
    for frame in golden() {
        let header = Header {
            kind: u16::from_le_bytes([frame[8], frame[9]]),
            cell: CellId(0),
            correlation: Correlation(0),
        };
        let mut body = frame[HEADER_BYTES..].to_vec();
        for offset in 0..body.len().saturating_sub(1) {
            let original = [body[offset], body[offset + 1]];
            body[offset..offset + 2].fill(0xff);
            let info = measure(|| run_all_decoders(&Frame { header, body: &body }, &mut sink));
            assert_eq!(info.count_total, 0, "kind {:#06x}, byte {offset}: {info:?}", header.kind);
            body[offset..offset + 2].copy_from_slice(&original);
        }
    }
}

#[test]
fn assembler_memory_is_bounded_by_bytes_received() {
    // A growing `Vec` has up to 2x capacity, plus the old buffer during reallocation.
    const FACTOR: u64 = 3;
    let length = u32::try_from(PEER_FRAME_BYTES_MAX).unwrap().to_le_bytes();
    let chunk = [0x5a; 100];
    let mut assembler = Assembler::default();
    let mut received = 0;
    let info = measure(|| {
        for chunk in std::iter::once(&length[..]).chain(std::iter::repeat_n(&chunk[..], 40)) {
            let mut input = chunk;
            assert_eq!(assembler.next(&mut input, PEER_FRAME_BYTES_MAX), Ok(None));
            received += chunk.len() as u64;
        }
    });
    assert!(assembler.has_partial_frame());
    assert!(info.bytes_max >= received, "allocations are being counted");
    assert!(info.bytes_max <= FACTOR * received, "{info:?} for {received} bytes");
}

#[test]
fn oversized_frame_is_not_buffered() {
    let mut assembler = Assembler::default();
    let info = measure(|| {
        let mut input = &[0xff; 1000][..];
        assert!(assembler.next(&mut input, PEER_FRAME_BYTES_MAX).is_err());
    });
    assert_eq!(info.count_total, 0, "{info:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(lockstep_cases::count(2_000)))]

    #[test]
    fn decoding_any_bytes_allocates_nothing(
        kind in prop_oneof![0x0101u16..0x0181, 0x8101u16..0x8160, 0x0201u16..0x0242, any::<u16>()],
        body in prop::collection::vec(prop_oneof![3 => 0u8..4, 1 => any::<u8>()], 0..300),
    ) {
        let mut stream = Vec::new();
        let header = Header { kind, cell: CellId(1), correlation: Correlation(1) };
        frame::encode(&mut stream, header, |out| out.extend_from_slice(&body));
        let mut sink = Sink { bytes: 0 };
        let mut count = 0;
        let info = measure(|| count = read_stream(&stream, &mut sink));
        prop_assert_eq!(count, 1);
        prop_assert_eq!(info.count_total, 0, "{:?}", info);
    }

    #[test]
    fn decoding_any_log_entry_allocates_nothing(
        kind in 0u16..0x50,
        fields in prop::collection::vec(prop_oneof![3 => 0u8..4, 1 => any::<u8>()], 0..300),
    ) {
        let mut payload = lockstep_wire::FeatureLevel::FIRST.0.to_le_bytes().to_vec();
        payload.extend(kind.to_le_bytes());
        payload.extend(fields);
        prop_assert!(!matches!(Command::decode(&payload), Err(DecodeError::UnknownLevel(_))));
        let mut sink = Sink { bytes: 0 };
        let info = measure(|| match Command::decode(&payload) {
            Ok(command) => write!(sink, "{command:?}").expect("Sink never fails"),
            Err(error) => write!(sink, "{error}").expect("Sink never fails"),
        });
        prop_assert!(sink.bytes > 0);
        prop_assert_eq!(info.count_total, 0, "{:?}", info);
    }
}
