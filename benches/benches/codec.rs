//! Measures encoding and decoding of the most frequent messages: acquire, keep-alive and append.
//!
//! As in the server, every decoded row is visited and buffers are reused.

use std::hint::black_box;

use criterion::{Bencher, BenchmarkGroup, Criterion, Throughput, measurement::WallTime};
use lockstep_wire::frame::{Assembler, Frame};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::limit::PEER_FRAME_BYTES_MAX;
use lockstep_wire::peer::{Append, EntryRow, PeerMessage};
use lockstep_wire::request::{Acquire, Mode, Mutation, Request};
use lockstep_wire::{CellId, Correlation, LogIndex, RequestId, Rows, SessionId, Term};

const CELL: CellId = CellId(1);
const SESSIONS_PER_BATCH: u64 = 100;
const ENTRIES_PER_APPEND: usize = 64;

fn acquire() -> Request<'static> {
    Request::Acquire(Acquire {
        mutation: Mutation {
            session: SessionId(42),
            request_id: RequestId(7),
            seen: Rows::Slice(&[RequestId(5), RequestId(6)]),
        },
        mode: Mode::Exclusive,
        wait_ms: 30_000,
        options: HoldOptions::NONE,
        name: "/ls/demo/orders/1234567",
        value: b"host-1/42",
    })
}

fn request_bytes(request: &Request<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    request.encode(CELL, Correlation(1), &mut out);
    out
}

/// Times assembling the single frame in `bytes` and decoding it with `visit`.
fn decode(bencher: &mut Bencher<'_>, bytes: &[u8], visit: impl Fn(&Frame<'_>) -> u64) {
    let mut assembler = Assembler::default();
    bencher.iter(|| {
        let mut input = black_box(bytes);
        let frame =
            assembler.next(&mut input, PEER_FRAME_BYTES_MAX).expect("valid frame").expect("complete frame");
        black_box(visit(&frame))
    });
}

/// Times encoding a message into a reused buffer.
fn encode(bencher: &mut Bencher<'_>, write: impl Fn(&mut Vec<u8>)) {
    let mut out = Vec::new();
    bencher.iter(|| {
        out.clear();
        write(&mut out);
        black_box(out.len())
    });
}

fn bench_acquire(group: &mut BenchmarkGroup<'_, WallTime>) {
    let request = acquire();
    let bytes = request_bytes(&request);
    group.throughput(Throughput::Elements(1));
    group.bench_function("acquire/encode", |bencher| {
        encode(bencher, |out| black_box(&request).encode(CELL, Correlation(1), out));
    });
    group.bench_function("acquire/decode", |bencher| {
        decode(bencher, &bytes, |frame| match Request::decode(frame) {
            Ok(Request::Acquire(acquire)) => acquire.name.len() as u64,
            other => panic!("expected an acquire, got {other:?}"),
        });
    });
}

fn bench_keep_alive(group: &mut BenchmarkGroup<'_, WallTime>) {
    let sessions: Vec<SessionId> = (1..=SESSIONS_PER_BATCH).map(SessionId).collect();
    let request = Request::KeepAlive(Rows::Slice(&sessions));
    let bytes = request_bytes(&request);
    group.throughput(Throughput::Elements(SESSIONS_PER_BATCH));
    group.bench_function("keep-alive-of-100/encode", |bencher| {
        encode(bencher, |out| black_box(&request).encode(CELL, Correlation(1), out));
    });
    group.bench_function("keep-alive-of-100/decode", |bencher| {
        decode(bencher, &bytes, |frame| match Request::decode(frame) {
            Ok(Request::KeepAlive(sessions)) => sessions.iter().map(|session| session.0).sum(),
            other => panic!("expected a keep-alive, got {other:?}"),
        });
    });
}

fn bench_append(group: &mut BenchmarkGroup<'_, WallTime>) {
    // An acquire entry has the same layout as the request.
    let payload = request_bytes(&acquire());
    let entries = vec![EntryRow { term: Term(4), payload: &payload }; ENTRIES_PER_APPEND];
    let message = PeerMessage::Append(Append {
        term: Term(4),
        prev_index: LogIndex(1_000),
        prev_term: Term(4),
        committed: LogIndex(990),
        entries: Rows::Slice(&entries),
    });
    let mut bytes = Vec::new();
    message.encode(CELL, &mut bytes);
    group.throughput(Throughput::Elements(ENTRIES_PER_APPEND as u64));
    group.bench_function("append-of-64/encode", |bencher| {
        encode(bencher, |out| black_box(&message).encode(CELL, out));
    });
    group.bench_function("append-of-64/decode", |bencher| {
        decode(bencher, &bytes, |frame| match PeerMessage::decode(frame) {
            Ok(PeerMessage::Append(append)) => {
                append.entries.iter().map(|entry| entry.term.0 + entry.payload.len() as u64).sum()
            }
            other => panic!("expected an append, got {other:?}"),
        });
    });
}

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    let mut group = criterion.benchmark_group("codec");
    bench_acquire(&mut group);
    bench_keep_alive(&mut group);
    bench_append(&mut group);
    group.finish();
    criterion.final_summary();
}
