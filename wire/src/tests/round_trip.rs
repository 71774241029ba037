//! Round-trip tests for all messages, with values that derive from their declarations.

use std::collections::BTreeSet;

use super::message::{Message, all_kinds, with_frame};
use crate::field::{Variants, arbitrary_bytes, arbitrary_count, arbitrary_text, pick};
use crate::hello::{Hello, PeerIdentity, Role};
use crate::limit::{ADDRESS_BYTES_MAX, CREDENTIALS_BYTES_MAX};
use crate::peer::Heartbeat;
use crate::reply::Reply;
use crate::request::{Kind, kind};
use crate::rng::Rng;
use crate::{ClusterId, Field, Rows};

fn hello(rng: &mut Rng) -> Hello<'static> {
    let identity = PeerIdentity::arbitrary(rng);
    let role = pick(
        rng,
        &[
            Role::Client,
            Role::Proxy,
            Role::PeerControl(identity),
            Role::PeerBulk(identity),
            Role::PeerStreams(identity),
            Role::PeerExchange(identity),
        ],
    );
    let is_peer = !matches!(role, Role::Client | Role::Proxy);
    let protocol_min = u16::arbitrary(rng);
    Hello {
        protocol_min,
        protocol_max: u16::arbitrary(rng).max(protocol_min),
        cluster: ClusterId::arbitrary(rng),
        role,
        namespace: (role == Role::Client && rng.percent(50)).then(|| Field::arbitrary(rng)),
        peer_address: if is_peer { arbitrary_text(rng, ADDRESS_BYTES_MAX) } else { "" },
        credentials: arbitrary_bytes(rng, CREDENTIALS_BYTES_MAX),
    }
}

/// Generates a reply, and a request kind that it can answer.
fn reply(rng: &mut Rng) -> Message<'static> {
    let reply = Reply::arbitrary_variant(rng);
    let is_rejection = matches!(reply, Reply::Rejected(_));
    let kinds = Kind::all().filter(|kind| is_rejection || kind.replies.contains(&reply.code()));
    let mut codes: Vec<u16> = kinds.map(Kind::code).collect();
    assert!(!codes.is_empty(), "no request lists {reply:?}");
    if is_rejection {
        // Rejections also answer the requests of later versions.
        codes.push(kind::REPLY - 1);
    }
    Message::Reply(pick(rng, &codes), reply)
}

/// Generates an arbitrary message.
pub(super) fn message(rng: &mut Rng) -> Message<'static> {
    match rng.below(20) {
        0 => Message::Hello(hello(rng)),
        1 => Message::HelloReply(Field::arbitrary(rng)),
        2 => Message::Event(Field::arbitrary(rng)),
        3 => {
            let heartbeats = (0..=arbitrary_count(rng, 30)).map(|_| Heartbeat::arbitrary(rng));
            Message::Heartbeats(Rows::Slice(Vec::leak(heartbeats.collect())))
        }
        4 => Message::Exchange(Field::arbitrary(rng)),
        5..=6 => Message::Peer(Field::arbitrary(rng)),
        7..=11 => Message::Request(Field::arbitrary(rng)),
        12 => Message::Stream(Field::arbitrary(rng)),
        _ => reply(rng),
    }
}

#[test]
fn every_message_round_trips() {
    let mut kinds = BTreeSet::new();
    for seed in lockstep_cases::seeds(20_000) {
        let message = message(&mut Rng::new(seed));
        let bytes = message.encode();
        with_frame(&bytes, |frame| {
            kinds.insert(frame.header.kind);
            let decoded = Message::decode(frame);
            assert_eq!(decoded, Ok(message), "seed {seed}");
            assert_eq!(decoded.unwrap().encode(), bytes, "seed {seed}");
        });
    }
    for kind in all_kinds() {
        assert!(
            kinds.contains(&kind) || !lockstep_cases::checks_coverage(),
            "kind {kind:#06x} was never generated"
        );
    }
}
