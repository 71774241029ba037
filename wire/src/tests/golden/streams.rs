//! Samples of the messages that open and carry streams.

use super::*;
use crate::reply::LeaderView;
use crate::stream::{CertificateRow, HelloCredentials, Origin, StreamMessage};
use crate::transport::{CertificateRole, KeyPrefix};

pub(super) fn samples() -> Vec<(&'static str, Message<'static>)> {
    let term = Term(7);
    let leader = LeaderView { node: NodeId(1), term, lineage: LINEAGE, address: ADDRESS };
    let origin = Origin {
        is_proxy: false,
        is_encrypted: true,
        ip: core::net::Ipv4Addr::new(10, 0, 0, 9).to_ipv6_mapped().octets(),
        port: 50_000,
        certificate: Some(CertificateRow { role: CertificateRole::Client, key: KeyPrefix(5), name: "app" }),
        credentials: HelloCredentials(b"token"),
    };
    let open = Message::Request(Request::OpenStream);
    vec![
        ("open-stream", open),
        ("open-stream-reply", Message::Reply(kind::OPEN_STREAM, Reply::StreamOpened(leader))),
        ("event.reset", Message::Event(Event::Reset { stream: crate::Correlation(1) })),
        ("stream.start", Message::Stream(StreamMessage::Start { term, origin })),
        ("stream.refused", Message::Stream(StreamMessage::Refused { status: Status::NotLeader, detail: "" })),
        ("stream.frames", Message::Stream(StreamMessage::Frames(open.encode().leak()))),
        ("stream.credit", Message::Stream(StreamMessage::Credit(8_192))),
        ("stream.reset", Message::Stream(StreamMessage::Reset)),
        ("stream.close", Message::Stream(StreamMessage::Close)),
        ("stream.probe", Message::Stream(StreamMessage::Probe(&[0; 4]))),
    ]
}
