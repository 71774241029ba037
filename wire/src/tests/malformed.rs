//! Malformed input must produce a typed error.

use proptest::prelude::*;

use super::golden::samples;
use super::message::{CELL, Message, all_kinds, frame_of, with_frame};
use crate::cursor::Writer;
use crate::frame::{HEADER_BYTES, Header};
use crate::hello::{HelloReply, Timing};
use crate::lease::HoldOptions;
use crate::limit::*;
use crate::peer::{
    self, Candidacy, EntryRow, HEARTBEATS_PER_FRAME_MAX, Heartbeat, HeartbeatKind, PeerMessage,
};
use crate::reply::*;
use crate::request::{Acquire, Mode, Mutation, Request, SessionProof, kind};
use crate::*;

/// Checks that `body` either fails to decode or re-encodes to the same bytes.
fn decode_and_compare(kind: u16, body: &[u8]) {
    if let Ok(message) = Message::decode(&frame_of(kind, body)) {
        assert_eq!(&message.encode()[HEADER_BYTES..], body, "{message:?} has a non-canonical encoding");
        assert!(!format!("{message:?}").is_empty());
    }
}

#[test]
fn unassigned_kinds_are_rejected() {
    let known = all_kinds();
    for unknown in (0..=u16::MAX).filter(|kind| !known.contains(kind)) {
        let frame = frame_of(unknown, &[]);
        let error = DecodeError::UnknownKind(unknown);
        assert_eq!(Request::decode(&frame), Err(error));
        assert_eq!(PeerMessage::decode(&frame), Err(error));
        assert_eq!(Event::decode(&frame), Err(error));
        assert_eq!(peer::decode_heartbeats(&frame), Err(error));
        // Only rejections decode for an unknown request kind.
        assert_eq!(Reply::decode(&frame_of(unknown, &[Status::Ok as u8])), Err(error));
    }
}

#[test]
fn decoders_reject_other_message_types() {
    for (name, message) in samples() {
        with_frame(&message.encode(), |frame| {
            let unknown = DecodeError::UnknownKind(frame.header.kind);
            if !matches!(message, Message::Request(_)) {
                assert_eq!(Request::decode(frame), Err(unknown), "{name}");
            }
            if !matches!(message, Message::Reply(..)) {
                assert_eq!(Reply::decode(frame), Err(unknown), "{name}");
            }
            if !matches!(message, Message::Event(_)) {
                assert_eq!(Event::decode(frame), Err(unknown), "{name}");
            }
            if !matches!(message, Message::Peer(_)) {
                assert_eq!(PeerMessage::decode(frame), Err(unknown), "{name}");
            }
            if !matches!(message, Message::Heartbeats(_)) {
                assert_eq!(peer::decode_heartbeats(frame), Err(unknown), "{name}");
            }
        });
    }
}

#[test]
fn status_invalid_for_request_is_rejected() {
    let invalid = Err(DecodeError::Invalid("status"));
    for status in [
        Status::Queued,
        Status::TimedOut,
        Status::Lost,
        Status::Cancelled,
        Status::StaleToken,
        Status::Compacted,
    ] {
        let body = [status as u8; 40];
        assert_eq!(Reply::decode(&frame_of(kind::GET_LOCK | kind::REPLY, &body)), invalid, "{status:?}");
    }
    assert_eq!(Reply::decode(&frame_of(kind::ACQUIRE | kind::REPLY, &[255])), invalid);
}

#[test]
#[should_panic(expected = "OK is not a rejection status")]
fn encoding_ok_as_rejection_panics() {
    let reply = Reply::Rejected(Rejection::new(Status::Ok, ""));
    reply.encode(kind::ACQUIRE, CELL, Correlation(1), &mut Vec::new());
}

#[test]
fn error_names_the_invalid_field() {
    // Sample label, body offset, byte to write, expected invalid field.
    for (name, offset, value, field) in [
        ("hello.client", 2, 0, "protocol_max"),
        ("hello.client", 20, 7, "role"),
        ("hello-reply.accepted", 0, 255, "status"),
        ("open-session", 2, 0xff, "client_id"),
        ("get-lock", 2, 0xff, "name"),
        ("acquire-reply.lost", 9, 6, "reason"),
        ("check-token-reply", 1, 2, "is_current"),
        ("event.hold-ended", 0, 7, "event"),
        ("peer.cell-hello.not-bootstrapped", 24, 2, "has_bootstrap_id"),
        ("peer.cell-hello.not-bootstrapped", 25, 1, "bootstrap_id"),
        ("peer.rejected", 0, 0, "reason"),
        ("peer.manifest", 36, 1, "members"),
        ("peer.manifest", 36, 0, "members"),
        ("peer.vote", 0, 3, "vote_kind"),
        ("peer.append-reply.durable", 8, 2, "outcome"),
        ("peer.heartbeats", 4, 3, "heartbeat_kind"),
        ("peer.heartbeats", 37, 2, "is_low_on_space"),
        ("status-reply", 152, 2, "is_low_on_space"),
        ("status-reply", 154, 2, "in_grace_period"),
        ("save-snapshot-reply.chunk", 21, 2, "is_last"),
        ("save-snapshot-reply.chunk", 21, 0, "bytes"),
    ] {
        let (_, message) = samples().into_iter().find(|(sample, _)| *sample == name).expect(name);
        with_frame(&message.encode(), |frame| {
            let mut body = frame.body.to_vec();
            body[offset] = value;
            let error = Message::decode(&frame_of(frame.header.kind, &body)).expect_err(name);
            assert_eq!(error, DecodeError::Invalid(field), "{name}");
        });
    }
}

/// Builds a body that ends right after a `u16` count or length.
fn with_length(prefix: &[u8], count: usize) -> Vec<u8> {
    let mut body = prefix.to_vec();
    body.put_u16(u16::try_from(count).unwrap());
    body
}

#[test]
fn oversized_list_is_rejected_by_count() {
    let reply = |request_kind: u16| request_kind | kind::REPLY;
    let ok = &[0u8][..];
    for (name, kind, prefix, limit, field) in [
        ("attach", kind::ATTACH_SESSIONS, &[][..], SESSIONS_PER_BATCH_MAX, "sessions"),
        ("keep-alive", kind::KEEP_ALIVE, &[], SESSIONS_PER_BATCH_MAX, "sessions"),
        ("seen", kind::CANCEL, &[0; 16], REQUEST_WINDOW_MAX, "seen"),
        ("attached", reply(kind::ATTACH_SESSIONS), ok, SESSIONS_PER_BATCH_MAX, "sessions"),
        ("kept", reply(kind::KEEP_ALIVE), ok, SESSIONS_PER_BATCH_MAX, "sessions"),
        ("released", reply(kind::CLOSE_SESSION), &[0; 5], VIEW_ROWS_MAX, "released"),
        ("holders", reply(kind::GET_LOCK), &[0; 32], VIEW_ROWS_MAX, "holders"),
        ("waiters", reply(kind::GET_LOCK), &[0; 34], VIEW_ROWS_MAX, "waiters"),
        ("claims", reply(kind::GET_SESSION), &[0; 19], VIEW_ROWS_MAX, "claims"),
        ("members", reply(kind::STATUS), &[0; 157], MEMBERS_MAX, "members"),
        ("manifest", peer::kind::MANIFEST, &[0; 16], MEMBERS_MAX, "members"),
        ("heartbeats", peer::kind::HEARTBEATS, &[], HEARTBEATS_PER_FRAME_MAX, "heartbeats"),
    ] {
        let decode = |count| Message::decode(&frame_of(kind, &with_length(prefix, count))).expect_err(name);
        assert_eq!(decode(limit + 1), DecodeError::TooLarge(field), "{name}");
        assert_eq!(decode(usize::from(u16::MAX)), DecodeError::TooLarge(field), "{name}");
        assert!(
            matches!(decode(limit), DecodeError::Truncated(_)),
            "{name} at its limit lacks only its rows"
        );
    }
}

#[test]
fn oversized_field_is_rejected_by_length() {
    let reply = |request_kind: u16| request_kind | kind::REPLY;
    for (name, kind, prefix, limit, field) in [
        ("credentials", kind::HELLO, &[0u8; 21][..], CREDENTIALS_BYTES_MAX, "credentials"),
        ("hello detail", reply(kind::HELLO), &[11], DETAIL_BYTES_MAX, "detail"),
        ("client id", kind::OPEN_SESSION, &[], CLIENT_ID_BYTES_MAX, "client_id"),
        ("name", kind::GET_LOCK, &[], NAME_BYTES_MAX, "name"),
        ("lease key", kind::RENEW_LEASE, &[0; 2], LEASE_KEY_BYTES_MAX, "key"),
        ("name of an acquire", kind::ACQUIRE, &[0; 36], NAME_BYTES_MAX, "name"),
        ("value", kind::ACQUIRE, &[0; 38], VALUE_BYTES_MAX, "value"),
        ("address", reply(kind::ACQUIRE), &[11, 0, 0, 0, 0, 0, 0], ADDRESS_BYTES_MAX, "leader_address"),
        ("detail", reply(kind::ACQUIRE), &[11, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], DETAIL_BYTES_MAX, "detail"),
        ("stream", reply(kind::OPEN_STREAM), &[0; 29], ADDRESS_BYTES_MAX, "address"),
    ] {
        let decode = |count| Message::decode(&frame_of(kind, &with_length(prefix, count))).expect_err(name);
        assert_eq!(decode(limit + 1), DecodeError::TooLarge(field), "{name}");
        assert_eq!(decode(limit), DecodeError::Truncated(field), "{name} at its limit lacks only its bytes");
    }
    let mut append = vec![0; 32];
    append.put_u16(1);
    append.put_u64(1);
    append.put_u16(u16::try_from(ENTRY_BYTES_MAX + 1).unwrap());
    let error = Message::decode(&frame_of(peer::kind::APPEND, &append));
    assert_eq!(error, Err(DecodeError::TooLarge("entry.payload")));
}

#[test]
fn oversized_chunk_is_rejected_by_length() {
    let reply = kind::SAVE_SNAPSHOT | kind::REPLY;
    for (kind, prefix) in [(reply, 1 + 20), (peer::kind::SNAPSHOT_CHUNK, 8 + 20)] {
        let decode = |count: usize| {
            let mut body = vec![0; prefix];
            body.put_bool(true);
            body.put_u32(u32::try_from(count).unwrap());
            Message::decode(&frame_of(kind, &body)).expect_err("the body is truncated")
        };
        assert_eq!(decode(SNAPSHOT_CHUNK_BYTES_MAX + 1), DecodeError::TooLarge("bytes"));
        assert_eq!(decode(u32::MAX as usize), DecodeError::TooLarge("bytes"));
        assert_eq!(decode(SNAPSHOT_CHUNK_BYTES_MAX), DecodeError::Truncated("bytes"));
    }
}

#[test]
fn detail_is_truncated_at_char_boundary() {
    let long = "ä".repeat(DETAIL_BYTES_MAX);
    let rejection = Rejection::new(Status::Invalid, &long);
    let mut bytes = Vec::new();
    Reply::Rejected(rejection).encode(kind::GET_LOCK, CELL, Correlation(1), &mut bytes);
    with_frame(&bytes, |frame| {
        let detail = &long[..DETAIL_BYTES_MAX];
        assert_eq!(Reply::decode(frame), Ok(Reply::Rejected(Rejection { detail, ..rejection })));
    });

    let odd = format!("x{long}");
    let mut body = Vec::new();
    let reply = HelloReply {
        status: Status::Denied,
        detail: &odd,
        protocol: 1,
        node: NodeId(1),
        cluster: ClusterId::default(),
        incarnation: Incarnation::default(),
        ttl_ms_min: 0,
        ttl_ms_max: 0,
        leader: NodeId(0),
        leader_address: "",
        cells: 1,
        placement: crate::Placement::new(1, 1),
        hosted: crate::CellSet::all(1),
        lineage: crate::Lineage::default(),
        term: crate::Term(0),
        timing: Timing::default(),
        members: Rows::Slice(&[]),
    };
    reply.put(&mut body);
    let detail = &odd[..DETAIL_BYTES_MAX - 1];
    assert_eq!(HelloReply::decode(&body), Ok(HelloReply { detail, ..reply }));
}

#[test]
fn heartbeats_are_split_across_frames() {
    let heartbeat = |round| Heartbeat {
        cell: CellId(1),
        kind: HeartbeatKind::Request,
        term: Term(1),
        round: RoundId(round),
        committed: LogIndex(0),
        leader_commit: LogIndex(0),
        is_low_on_space: false,
        is_receiving: false,
        declines_leadership: false,
        candidacy: Candidacy::NONE,
    };
    let heartbeats: Vec<Heartbeat> = (0..).map(heartbeat).take(HEARTBEATS_PER_FRAME_MAX * 2 + 1).collect();
    let mut bytes = Vec::new();
    peer::encode_heartbeats(&heartbeats, &mut bytes);
    let mut input = &bytes[..];
    let mut assembler = frame::Assembler::default();
    let mut seen = Vec::new();
    while let Some(frame) = assembler.next(&mut input, PEER_FRAME_BYTES_MAX).unwrap() {
        seen.push(peer::decode_heartbeats(&frame).unwrap().iter().collect::<Vec<_>>());
    }
    assert_eq!(
        seen.iter().map(Vec::len).collect::<Vec<_>>(),
        [HEARTBEATS_PER_FRAME_MAX, HEARTBEATS_PER_FRAME_MAX, 1]
    );
    assert_eq!(seen.concat(), heartbeats);

    bytes.clear();
    peer::encode_heartbeats(&[], &mut bytes);
    assert!(bytes.is_empty());
}

#[test]
fn largest_messages_fit_frame_limits() {
    let name = format!("/ls/n/{}", "x".repeat(NAME_BYTES_MAX - 6));
    let client_id = "c".repeat(CLIENT_ID_BYTES_MAX);
    let value = vec![7; VALUE_BYTES_MAX];
    let seen = [RequestId(1); REQUEST_WINDOW_MAX];
    let mutation = Mutation { session: SessionId(1), request_id: RequestId(1), seen: Rows::Slice(&seen) };
    let acquire = Request::Acquire(Acquire {
        mutation,
        mode: Mode::Exclusive,
        wait_ms: 0,
        options: HoldOptions::NONE,
        name: &name,
        value: &value,
    });
    let proof = SessionProof { session: SessionId(1), nonce: Nonce::default() };
    let proofs = [proof; SESSIONS_PER_BATCH_MAX];
    let attach = Request::AttachSessions(Rows::Slice(&proofs));
    for (request, limit) in [(acquire, ENTRY_BYTES_MAX), (attach, CLIENT_FRAME_BYTES_MAX)] {
        let bytes = Message::Request(request).encode();
        assert!(bytes.len() <= limit, "{} bytes", bytes.len());
        with_frame(&bytes, |frame| assert_eq!(Request::decode(frame), Ok(request)));
    }

    let principal = "p".repeat(PRINCIPAL_BYTES_MAX);
    let holder = HolderView {
        session: SessionId(1),
        acquire_id: RequestId(1),
        token: FencingToken(1),
        fence: FencingToken(1),
        slot: 1,
        since_ms: u64::MAX,
        client_id: &client_id,
        principal: &principal,
        value: &value,
        left_ms: 9_000,
        is_release_requested: true,
    };
    let waiter = WaiterView {
        session: SessionId(1),
        acquire_id: RequestId(1),
        mode: Mode::Shared,
        position: 1,
        since_ms: u64::MAX,
        client_id: &client_id,
        principal: &principal,
    };
    let holders = [holder; VIEW_ROWS_MAX];
    let waiters = [waiter; VIEW_ROWS_MAX];
    let lock = Reply::Lock(LockView {
        revision: Revision(1),
        exists: true,
        mode: Mode::Shared,
        fence_floor: FencingToken(0),
        grace_left_ms: 0,
        holders_total: 1,
        waiters_total: 1,
        holders: Rows::Slice(&holders),
        waiters: Rows::Slice(&waiters),
        delays_total: 0,
        delays: Rows::Slice(&[]),
    });
    let bytes = Message::Reply(kind::GET_LOCK, lock).encode();
    assert!(bytes.len() <= REPLY_FRAME_BYTES_MAX, "{} bytes", bytes.len());
    with_frame(&bytes, |frame| assert_eq!(Reply::decode(frame), Ok(lock)));
}

#[test]
fn full_append_fits_peer_frame() {
    const ENTRY_HEADER_BYTES: usize = 10;
    for payload_bytes in [0, 100, ENTRY_BYTES_MAX] {
        let payload = vec![1; payload_bytes];
        let count = APPEND_BYTES_MAX / (ENTRY_HEADER_BYTES + payload_bytes);
        assert!(count >= 1);
        let entries = vec![EntryRow { term: Term(1), payload: &payload }; count];
        let message = PeerMessage::Append(peer::Append {
            term: Term(1),
            prev_index: LogIndex(1),
            prev_term: Term(1),
            committed: LogIndex(1),
            entries: Rows::Slice(&entries),
        });
        let bytes = Message::Peer(message).encode();
        assert!(bytes.len() <= PEER_FRAME_BYTES_MAX, "{} bytes", bytes.len());
        with_frame(&bytes, |frame| assert_eq!(PeerMessage::decode(frame), Ok(message)));
    }
}

#[test]
fn single_byte_changes_decode_canonically_or_fail() {
    for (_, message) in samples() {
        with_frame(&message.encode(), |frame| {
            let mut body = frame.body.to_vec();
            for offset in 0..body.len() {
                // The extremes come first, and then the small values, which are the valid tags and lengths.
                for value in [0xff, 0x80]
                    .into_iter()
                    .chain(0..0x80)
                    .chain(0x81..0xff)
                    .take(lockstep_cases::count(256) as usize)
                {
                    let original = std::mem::replace(&mut body[offset], value);
                    decode_and_compare(frame.header.kind, &body);
                    body[offset] = original;
                }
            }
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(lockstep_cases::count(2_000)))]

    #[test]
    fn arbitrary_bytes_decode_canonically_or_fail(
        kind in prop_oneof![prop::sample::select(all_kinds()), any::<u16>()],
        body in prop::collection::vec(prop_oneof![3 => 0u8..4, 1 => any::<u8>()], 0..200),
    ) {
        decode_and_compare(kind, &body);
    }

    #[test]
    fn mutated_messages_decode_canonically_or_fail(
        seed in any::<u64>(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let message = super::round_trip::message(&mut rng::Rng::new(seed));
        with_frame(&message.encode(), |frame| {
            let mut body = frame.body.to_vec();
            if !body.is_empty() {
                for (offset, value) in changes {
                    let offset = offset.index(body.len());
                    body[offset] = value;
                }
            }
            decode_and_compare(frame.header.kind, &body);
        });
    }
}

#[test]
fn header_round_trips_with_any_kind() {
    for kind in [0, 1, 0x7fff, u16::MAX] {
        let mut bytes = Vec::new();
        let header = Header { kind, cell: CELL, correlation: Correlation(u64::MAX) };
        frame::encode(&mut bytes, header, |_| {});
        with_frame(&bytes, |frame| assert_eq!(frame.header, header));
    }
}
