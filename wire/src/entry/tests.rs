//! Round-trip, rejection and golden tests for log entry payloads.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::lease::{HoldOptions, LeaseAction, LeaseKey};
use crate::proxy::ClaimAction;
use crate::request::Mode;
use crate::rng::Rng;
use crate::{Incarnation, MemberRow, NodeId};

fn encoded(command: &Command<'_>) -> Vec<u8> {
    let mut payload = Vec::new();
    command.encode(&mut payload);
    payload
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn every_command_round_trips_and_has_exactly_its_length() {
    let mut kinds = BTreeSet::new();
    for seed in lockstep_cases::seeds(5_000) {
        let mut rng = Rng::new(seed);
        let command = Command::arbitrary(&mut rng);
        let mut payload = encoded(&command);
        kinds.insert(command.kind());
        assert_eq!(Command::decode(&payload), Ok(command), "seed {seed}");

        let cut = field::arbitrary_count(&mut rng, payload.len() - 1);
        assert!(matches!(Command::decode(&payload[..cut]), Err(DecodeError::Truncated(_))), "seed {seed}");
        payload.push(0);
        assert_eq!(Command::decode(&payload), Err(DecodeError::Trailing { bytes: 1 }), "seed {seed}");
    }
    if lockstep_cases::checks_coverage() {
        assert_eq!(kinds, (0..=u16::MAX).filter(|kind| Command::kind_name(*kind).is_some()).collect());
    }
}

#[test]
fn kinds_are_named_after_their_constants() {
    assert_eq!(Command::kind_name(kind::RENEW_LEASE).unwrap(), "renew-lease");
    assert_eq!(Command::kind_name(kind::OPEN_PROXIED_SESSION).unwrap(), "open-proxied-session");
    assert_eq!(Command::kind_name(0x0013), None);
}

proptest! {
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
    assert_eq!(Command::decode(&[2, 0, 0, 0]), Err(DecodeError::UnknownLevel(2)));
    assert_eq!(Command::decode(&[3, 0, 0x42, 0]), Err(DecodeError::UnknownLevel(3)));
    assert_eq!(Command::decode(&[1, 0, 0, 0x7f]), Err(DecodeError::Invalid("feature_level")));
    assert_eq!(Command::decode(&[0, 0, 0, 0]), Err(DecodeError::UnknownLevel(0)));
    assert_eq!(Command::decode(&[1, 0, 0x13, 0]), Err(DecodeError::UnknownKind(0x13)));
    assert_eq!(Command::decode(&[1, 0, 0x21, 0, 0, 0, 0]), Err(DecodeError::Invalid("reason")));
    assert_eq!(
        Command::decode(&[&[1, 0, 0x24, 0][..], &[1; 16], &[0, 0, 3]].concat()),
        Err(DecodeError::Invalid("reason"))
    );
    assert_eq!(Command::decode(&[1]), Err(DecodeError::Truncated("feature_level")));
    assert_eq!(Command::decode(&[1, 0, 0x21, 0, 2, 1, 4]), Err(DecodeError::TooLarge("sessions")));
    assert_eq!(Command::decode(&[1, 0, 0x25, 0, 1, 4]), Err(DecodeError::TooLarge("silences")));
    assert_eq!(Command::decode(&[1, 0, 0x26, 0, 1, 4]), Err(DecodeError::TooLarge("sessions")));
}

#[test]
fn level_1_encoding_is_stable() {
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
    let sessions = [session];
    let silences = [Silence { session, ms: 1_000 }];
    let golden = [
        (Command::Noop, "01000000".to_owned()),
        (
            Command::Session(SessionCommand::OpenSession {
                client_id: "me",
                ttl_ms: 10_000,
                nonce: Nonce([0xab; 16]),
                principal: "cert:a",
                is_proxied: false,
            }),
            "0100010002006d6510270000".to_owned() + &"ab".repeat(16) + "0600636572743a61",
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
            "01001000".to_owned()
                + &head
                + "0400" /* permits */
                + "e8030000" /* wait */
                + "01000000" /* lock delay */
                + "02000000" /* max hold */
                + "03000000" /* min hold */
                + &name
                + "010064", /* value */
        ),
        (Command::Cancel { mutation, acquire_id }, "01001100".to_owned() + &head + "0500000000000000"),
        (
            Command::Release { mutation, acquire_id, name: "/ls/demo/ab", token: FencingToken(0x63) },
            "01001200".to_owned() + &head + "0500000000000000" + &name + "6300000000000000",
        ),
        (
            Command::SetValue { mutation, acquire_id, value: b"d" },
            "01001500".to_owned() + &head + "0500000000000000" + "010064",
        ),
        (
            Command::Lease(release.hashed()),
            "01001800".to_owned() + &name + "122d2aa5320a3fd724a1c0d0ab58273c",
        ),
        (
            Command::Session(SessionCommand::EndSessions {
                reason: EndReason::Expired,
                sessions: Rows::Slice(&sessions),
            }),
            "010021000201002a00000000000000".to_owned(),
        ),
        (
            Command::Session(SessionCommand::OpenSession {
                client_id: "",
                ttl_ms: 1,
                nonce: Nonce([0xab; 16]),
                principal: "cert:a",
                is_proxied: true,
            }),
            "01006000000001000000".to_owned() + &"ab".repeat(16) + "0600636572743a61",
        ),
        (
            Command::UpdateClaim(UpdateClaim { session, acquire_id, action: ClaimAction::Cancel }),
            "010061002a00000000000000050000000000000002".to_owned(),
        ),
        (Command::Time(TimeCommand::Reap { budget: 4_096 }), "0100220000100000".to_owned()),
        (
            Command::Lease(Lease { action: LeaseAction::Renew { ttl_ms: 1_000 }, ..release }.hashed()),
            "01001700".to_owned() + &name + "122d2aa5320a3fd724a1c0d0ab58273c" + "e8030000",
        ),
        (
            Command::Lease(Lease { action: take, ..release }.hashed().with_principal("cert:a")),
            "01001600".to_owned() + &name + "122d2aa5320a3fd724a1c0d0ab58273c"
                + "e80300000100" /* TTL, mode */
                + &"00".repeat(16) /* wait, options */
                + "01006f0000" /* owner, value */
                + "0600636572743a61", /* principal */
        ),
        (
            Command::Admin(AdminCommand::RequestRelease(hold)),
            "01001900".to_owned() + &name + "2a000000000000000500000000000000",
        ),
        (
            Command::Admin(AdminCommand::ClearDelay(hold)),
            "01002300".to_owned() + &name + "2a000000000000000500000000000000",
        ),
        (
            Command::Admin(AdminCommand::DenyWait { session, acquire_id }),
            "010051002a000000000000000500000000000000".to_owned(),
        ),
        (
            Command::Session(SessionCommand::SessionsSilent { silences: Rows::Slice(&silences) }),
            "0100250001002a00000000000000e8030000".to_owned(),
        ),
        (
            Command::Session(SessionCommand::SessionsReturned { sessions: Rows::Slice(&sessions) }),
            "0100260001002a00000000000000".to_owned(),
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
            "0100410006000100" /* highest id, member count */
                .to_owned()
                + "0400"
                + &"ab".repeat(16)
                + "01" /* voter */
                + "010070" /* peer address */
                + "0000", /* client address */
        ),
        (Command::Admin(AdminCommand::EndGracePeriod { namespace: "" }), "010028000000".to_owned()),
        (Command::Admin(AdminCommand::RaiseLevel(FeatureLevel::TEST)), "e8034200".to_owned()),
        (
            Command::Admin(AdminCommand::EndHold {
                session,
                acquire_id,
                name: "/ls/demo/ab",
                reason: EndReason::Revoked,
            }),
            "010024002a000000000000000500000000000000".to_owned() + &name + "04",
        ),
        (
            Command::Time(TimeCommand::Tick { elapsed_ms: 7, wall_ms: 1_000 }),
            "0100270007000000e803000000000000".to_owned(),
        ),
    ];
    for (command, bytes) in golden {
        assert_eq!(hex(&encoded(&command)), bytes, "{command:?}");
        assert_eq!(Command::decode(&encoded(&command)), Ok(command));
    }
}
