//! Round-trip, rejection and golden tests for log entry payloads.

use proptest::prelude::*;

use super::*;
use crate::lease::{AcquireLease, HoldOptions, LeaseKey};
use crate::limit::MEMBERS_MAX;
use crate::proxy::ClaimAction;
use crate::request::Mode;
use crate::{Incarnation, MemberRow, NodeId};

fn encoded(command: &Command<'_>) -> Vec<u8> {
    let mut payload = Vec::new();
    command.encode(&mut payload);
    payload
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Owned field values for a generated command to borrow.
#[derive(Clone, Debug)]
struct Parts {
    variant: u8,
    numbers: [u64; 4],
    short: [u32; 3],
    permits: u16,
    is_shared: bool,
    text: String,
    value: Vec<u8>,
    ids: Vec<u64>,
    nonce: [u8; 16],
}

fn parts() -> impl Strategy<Value = Parts> {
    let fixed = (any::<u8>(), any::<[u64; 4]>(), any::<[u32; 3]>(), any::<u16>(), any::<[u8; 16]>());
    let sized = (
        any::<bool>(),
        "[a-zä/]{0,60}",
        prop::collection::vec(any::<u8>(), 0..80),
        prop::collection::vec(any::<u64>(), 0..64),
    );
    (fixed, sized).prop_map(|((variant, numbers, short, permits, nonce), (is_shared, text, value, ids))| {
        Parts { variant, numbers, short, permits, is_shared, text, value, ids, nonce }
    })
}

fn with_command(parts: &Parts, check: impl FnOnce(Command<'_>)) {
    let seen: Vec<RequestId> = parts.ids.iter().copied().map(RequestId).collect();
    let sessions: Vec<SessionId> = parts.ids.iter().copied().map(SessionId).collect();
    let silences: Vec<Silence> =
        sessions.iter().map(|session| Silence { session: *session, ms: parts.short[1] }).collect();
    let [session, request_id, acquire_id, last] = parts.numbers;
    let mutation =
        Mutation { session: SessionId(session), request_id: RequestId(request_id), seen: Rows::Slice(&seen) };
    let acquire_id = RequestId(acquire_id);
    let mut nodes: Vec<u16> =
        parts.ids.iter().map(|id| u16::from(id.to_le_bytes()[0]) + 1).take(MEMBERS_MAX).collect();
    nodes.push(7);
    nodes.sort_unstable();
    nodes.dedup();
    nodes.truncate(MEMBERS_MAX);
    let rows: Vec<MemberRow<'_>> = nodes
        .iter()
        .enumerate()
        .map(|(index, node)| MemberRow {
            node: NodeId(*node),
            incarnation: Incarnation(parts.nonce),
            is_voter: index == 0 || parts.is_shared,
            replaces: NodeId(u16::from(parts.is_shared)),
            peer_address: &parts.text,
            client_address: "",
        })
        .collect();
    let hold = HoldId { name: &parts.text, session: SessionId(session), acquire_id };
    let update =
        |action| Command::UpdateClaim(UpdateClaim { session: SessionId(session), acquire_id, action });
    let lease = |action| Command::Lease(Lease { name: &parts.text, key: KeyHash(session, last), action });
    check(match parts.variant % 24 {
        21 => update(ClaimAction::Release { name: &parts.text, token: FencingToken(last) }),
        22 => update(ClaimAction::Cancel),
        23 => update(ClaimAction::SetValue { version: last, value: &parts.value }),
        19 => Command::DenyWait { session: SessionId(session), acquire_id },
        20 => Command::Policy(PolicyPart {
            id: crate::policy::PolicyId { version: last, checksum: session },
            offset: parts.short[0],
            is_last: parts.is_shared,
            bytes: &parts.value,
        }),
        0 => Command::Noop,
        1 => Command::OpenSession {
            client_id: &parts.text,
            ttl_ms: parts.short[0],
            nonce: Nonce(parts.nonce),
            principal: &parts.text,
            is_proxied: parts.is_shared,
        },
        2 => Command::Acquire(Acquire {
            mutation,
            mode: Mode::from_permits(parts.permits),
            wait_ms: parts.short[0],
            options: HoldOptions {
                lock_delay_ms: parts.short[1],
                max_hold_ms: parts.short[2],
                min_hold_ms: 3,
            },
            name: &parts.text,
            value: &parts.value,
        }),
        3 => Command::Cancel { mutation, acquire_id },
        4 => Command::Release { mutation, acquire_id, name: &parts.text, token: FencingToken(last) },
        5 => Command::RequestRelease(hold),
        6 => Command::EndSessions {
            reason: match parts.permits % 3 {
                0 => EndReason::Expired,
                1 => EndReason::Closed,
                _ => EndReason::Revoked,
            },
            sessions: Rows::Slice(&sessions),
        },
        7 => Command::SessionsSilent { silences: Rows::Slice(&silences) },
        8 => Command::SessionsReturned { sessions: Rows::Slice(&sessions) },
        9 => Command::Members(Members {
            node_max: NodeId(*nodes.last().expect("nodes is not empty")),
            members: Rows::Slice(&rows),
        }),
        10 => Command::EndGracePeriod,
        11 => Command::SetValue { mutation, acquire_id, value: &parts.value },
        12 => Command::EndHold {
            session: SessionId(session),
            acquire_id,
            name: &parts.text,
            reason: EndReason::Revoked,
        },
        13 => Command::Tick { elapsed_ms: parts.short[0], wall_ms: last },
        14 => Command::ClearDelay(hold),
        15 => lease(LeaseAction::Acquire(AcquireLease::exclusive(&parts.text, parts.short[0]))),
        16 => lease(LeaseAction::Renew { ttl_ms: parts.short[0] }),
        17 => lease(LeaseAction::Release),
        _ => Command::Reap { budget: 4_096 },
    });
}

proptest! {
    #[test]
    fn command_round_trips(parts in parts()) {
        with_command(&parts, |command| {
            assert_eq!(Command::decode(&encoded(&command)), Ok(command));
        });
    }

    #[test]
    fn truncated_payload_is_rejected(parts in parts(), cut in any::<prop::sample::Index>()) {
        with_command(&parts, |command| {
            let payload = encoded(&command);
            assert!(Command::decode(&payload[..cut.index(payload.len())]).is_err());
        });
    }

    #[test]
    fn trailing_bytes_are_rejected(parts in parts()) {
        with_command(&parts, |command| {
            let mut payload = encoded(&command);
            payload.push(0);
            assert_eq!(Command::decode(&payload), Err(DecodeError::Trailing { bytes: 1 }));
        });
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(
        kind in 0u16..0x70,
        is_framed in any::<bool>(),
        bytes in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        let mut payload = Vec::new();
        if is_framed {
            payload.put_u16(FeatureLevel::FIRST.0);
            payload.put_u16(kind);
        }
        payload.extend_from_slice(&bytes);
        if let Ok(command) = Command::decode(&payload) {
            assert_eq!(encoded(&command), payload);
        }
    }
}

#[test]
fn invalid_payloads_return_specific_errors() {
    assert_eq!(Command::decode(&[1, 0, 0, 0]), Err(DecodeError::UnknownLevel(1)));
    assert_eq!(Command::decode(&[3, 0, 0x42, 0]), Err(DecodeError::UnknownLevel(3)));
    assert_eq!(Command::decode(&[2, 0, 0, 0x7f]), Err(DecodeError::Invalid("feature_level")));
    assert_eq!(Command::decode(&[0, 0, 0, 0]), Err(DecodeError::UnknownLevel(0)));
    assert_eq!(Command::decode(&[2, 0, 0x13, 0]), Err(DecodeError::UnknownKind(0x13)));
    assert_eq!(Command::decode(&[2, 0, 0x21, 0, 0, 0, 0]), Err(DecodeError::Invalid("reason")));
    assert_eq!(
        Command::decode(&[&[2, 0, 0x24, 0][..], &[1; 16], &[0, 0, 3]].concat()),
        Err(DecodeError::Invalid("reason"))
    );
    assert_eq!(Command::decode(&[2]), Err(DecodeError::Truncated("feature_level")));
    assert_eq!(Command::decode(&[2, 0, 0x21, 0, 2, 1, 4]), Err(DecodeError::TooLarge("sessions")));
    assert_eq!(Command::decode(&[2, 0, 0x25, 0, 1, 4]), Err(DecodeError::TooLarge("silences")));
    assert_eq!(Command::decode(&[2, 0, 0x26, 0, 1, 4]), Err(DecodeError::TooLarge("sessions")));
}

#[test]
fn level_2_encoding_is_stable() {
    let seen = [RequestId(7), RequestId(8)];
    let mutation = Mutation {
        session: SessionId(0x0001_0000_0000_002a),
        request_id: RequestId(9),
        seen: Rows::Slice(&seen),
    };
    let head = "2a00000000000100" /* session */.to_owned()
        + "0900000000000000" /* request id */
        + "0200" /* seen count */
        + "0700000000000000"
        + "0800000000000000";
    let name = "0b00" /* length */
        .to_owned()
        + &hex(b"/ls/demo/ab");
    let acquire_id = RequestId(5);
    let session = SessionId(42);
    let release = Lease { name: "/ls/demo/ab", key: LeaseKey(&[b'k'; 16]), action: LeaseAction::Release };
    let hold = HoldId { name: "/ls/demo/ab", session, acquire_id };
    let take = LeaseAction::Acquire(crate::lease::AcquireLease::exclusive("o", 1_000));
    let golden = [
        (Command::Noop, "02000000".to_owned()),
        (
            Command::OpenSession {
                client_id: "me",
                ttl_ms: 10_000,
                nonce: Nonce([0xab; 16]),
                principal: "cert:a",
                is_proxied: false,
            },
            "0200010002006d6510270000".to_owned() + &"ab".repeat(16) + "0600636572743a61",
        ),
        (
            Command::Acquire(Acquire {
                mutation,
                mode: Mode::Permits(4),
                wait_ms: 1000,
                options: HoldOptions { lock_delay_ms: 1, max_hold_ms: 2, min_hold_ms: 3 },
                name: "/ls/demo/ab",
                value: b"d",
            }),
            "02001000".to_owned()
                + &head
                + "0400" /* permits */
                + "e8030000" /* wait */
                + "01000000" /* lock delay */
                + "02000000" /* max hold */
                + "03000000" /* min hold */
                + &name
                + "010064", /* value */
        ),
        (Command::Cancel { mutation, acquire_id }, "02001100".to_owned() + &head + "0500000000000000"),
        (
            Command::Release { mutation, acquire_id, name: "/ls/demo/ab", token: FencingToken(0x63) },
            "02001200".to_owned() + &head + "0500000000000000" + &name + "6300000000000000",
        ),
        (
            Command::SetValue { mutation, acquire_id, value: b"d" },
            "02001500".to_owned() + &head + "0500000000000000" + "010064",
        ),
        (
            Command::Lease(release.hashed()),
            "02001800".to_owned() + &name + "122d2aa5320a3fd724a1c0d0ab58273c",
        ),
        (
            Command::EndSessions { reason: EndReason::Expired, sessions: Rows::Slice(&[session]) },
            "020021000201002a00000000000000".to_owned(),
        ),
        (
            Command::OpenSession {
                client_id: "",
                ttl_ms: 1,
                nonce: Nonce([0xab; 16]),
                principal: "cert:a",
                is_proxied: true,
            },
            "02006000000001000000".to_owned() + &"ab".repeat(16) + "0600636572743a61",
        ),
        (
            Command::UpdateClaim(UpdateClaim { session, acquire_id, action: ClaimAction::Cancel }),
            "020061002a00000000000000050000000000000002".to_owned(),
        ),
        (Command::Reap { budget: 4_096 }, "0200220000100000".to_owned()),
        (
            Command::Lease(Lease { action: LeaseAction::Renew { ttl_ms: 1_000 }, ..release }.hashed()),
            "02001700".to_owned() + &name + "122d2aa5320a3fd724a1c0d0ab58273c" + "e8030000",
        ),
        (
            Command::Lease(Lease { action: take, ..release }.hashed().with_principal("cert:a")),
            "02001600".to_owned() + &name + "122d2aa5320a3fd724a1c0d0ab58273c"
                + "e80300000100" /* TTL, mode */
                + &"00".repeat(16) /* wait, options */
                + "01006f0000" /* owner, value */
                + "0600636572743a61", /* principal */
        ),
        (Command::RequestRelease(hold), "02001900".to_owned() + &name + "2a000000000000000500000000000000"),
        (Command::ClearDelay(hold), "02002300".to_owned() + &name + "2a000000000000000500000000000000"),
        (Command::DenyWait { session, acquire_id }, "020051002a000000000000000500000000000000".to_owned()),
        (
            Command::SessionsSilent { silences: Rows::Slice(&[Silence { session, ms: 1_000 }]) },
            "0200250001002a00000000000000e8030000".to_owned(),
        ),
        (
            Command::SessionsReturned { sessions: Rows::Slice(&[session]) },
            "0200260001002a00000000000000".to_owned(),
        ),
        (
            Command::Members(Members {
                node_max: NodeId(6),
                members: Rows::Slice(&[MemberRow {
                    node: NodeId(4),
                    incarnation: Incarnation([0xab; 16]),
                    is_voter: true,
                    replaces: NodeId(0),
                    peer_address: "p",
                    client_address: "",
                }]),
            }),
            "0200410006000100" /* highest id, member count */
                .to_owned()
                + "0400"
                + &"ab".repeat(16)
                + "01" /* voter */
                + "010070" /* peer address */
                + "0000", /* client address */
        ),
        (Command::EndGracePeriod, "02002800".to_owned()),
        (Command::RaiseLevel(FeatureLevel::TEST), "e8034200".to_owned()),
        (
            Command::EndHold { session, acquire_id, name: "/ls/demo/ab", reason: EndReason::Revoked },
            "020024002a000000000000000500000000000000".to_owned() + &name + "04",
        ),
        (Command::Tick { elapsed_ms: 7, wall_ms: 1_000 }, "0200270007000000e803000000000000".to_owned()),
    ];
    for (command, bytes) in golden {
        assert_eq!(hex(&encoded(&command)), bytes, "{command:?}");
        assert_eq!(Command::decode(&encoded(&command)), Ok(command));
    }
}
