//! Samples of relayed leadership transfers.

use super::*;
use crate::peer::{TransferOutcome, TransferReply, TransferRequest};
use crate::policy::TokenHash;
use crate::transport::KeyPrefix;

pub(super) fn samples() -> Vec<(&'static str, Message<'static>)> {
    let request = |principal, token| {
        let term = Term(5);
        let to = NodeId(3);
        let key = KeyPrefix(0xabcd);
        Message::Peer(PeerMessage::Transfer(TransferRequest { id: 7, term, to, principal, token, key }))
    };
    let reply = |outcome| Message::Peer(PeerMessage::TransferReply(TransferReply { id: 7, outcome }));
    vec![
        ("peer.transfer.certificate", request("cert:ops", None)),
        ("peer.transfer.token", request("token:ops", Some(TokenHash([0xab; 32])))),
        ("peer.transfer-reply.ok", reply(TransferOutcome::Transferred { leader: NodeId(3), term: Term(6) })),
        (
            "peer.transfer-reply.denied",
            reply(TransferOutcome::Rejected { status: Status::Denied, detail: "no" }),
        ),
    ]
}
