//! Samples of the messages that only proxies send and receive.

use super::*;
use crate::cursor::Reader;
use crate::field::Field;
use crate::proxy::{ClaimAction, Identity, KeepAliveRow, Proxied, RenewedRow, UpdateClaim};
use crate::transport::KeyPrefix;

const PROOF: SessionProof = SessionProof { session: SESSION, nonce: NONCE };
const KEEP_ALIVES: &[KeepAliveRow<'static>] = &[
    KeepAliveRow { caller: Identity::Anonymous, proof: PROOF },
    KeepAliveRow { caller: Identity::Token(b"lst_00", KeyPrefix::NONE), proof: PROOF },
];
const RENEWED: &[RenewedRow] =
    &[RenewedRow { index: 1, session: SESSION, status: Status::Ok, ttl_ms: 10_000, changes: 2 }];
const CANCEL: Request<'static> = update(ClaimAction::Cancel);

const fn update(action: ClaimAction<'static>) -> Request<'static> {
    Request::UpdateClaim(UpdateClaim { session: SESSION, acquire_id: RequestId(7), action })
}

pub(super) fn samples() -> Vec<(&'static str, Message<'static>)> {
    let cancel = Proxied::new(Identity::Certificate("shop", KeyPrefix(0xabcd)), NONCE, &CANCEL);
    let malformed = Reply::Rejected(Rejection::new(Status::Invalid, "kind"));
    vec![
        ("proxied.cancel", Message::Request(Request::Proxied(cancel))),
        ("proxied-keep-alive", Message::Request(Request::ProxiedKeepAlive(Rows::Slice(KEEP_ALIVES)))),
        ("update-claim.release", Message::Request(update(ClaimAction::Release { name: NAME, token: TOKEN }))),
        (
            "update-claim.set-value",
            Message::Request(update(ClaimAction::SetValue { version: 2, value: b"v" })),
        ),
        ("proxied-reply.malformed", Message::Reply(kind::PROXIED, malformed)),
        (
            "proxied-keep-alive-reply",
            Message::Reply(kind::PROXIED_KEEP_ALIVE, Reply::Renewed(Rows::Slice(RENEWED))),
        ),
        ("update-claim-reply", Message::Reply(kind::UPDATE_CLAIM, Reply::Done)),
        ("update-claim-reply.stale-token", Message::Reply(kind::UPDATE_CLAIM, Reply::StaleToken)),
    ]
}

#[test]
fn administrative_and_nested_requests_cannot_be_relayed() {
    let nested = Request::Proxied(Proxied::new(Identity::Anonymous, NONCE, &CANCEL));
    for inner in [
        nested,
        Request::Admin(AdminRequest::EndGracePeriod { namespace: "" }),
        Request::EndSession { session: SESSION },
    ] {
        let request = Request::Proxied(Proxied::new(Identity::Anonymous, NONCE, &inner));
        with_frame(&Message::Request(request).encode(), |frame| {
            assert_eq!(Request::decode(frame), Err(DecodeError::Invalid("kind")));
        });
    }
}

#[test]
fn relayed_request_of_a_later_release_has_an_unknown_kind() {
    let mut body = Vec::new();
    Identity::Anonymous.put(&mut body);
    NONCE.put(&mut body);
    0x01ff_u16.put(&mut body);
    assert_eq!(Proxied::read(&mut Reader::new(&body), "proxied"), Err(DecodeError::UnknownKind(0x01ff)));
}
