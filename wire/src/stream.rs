//! The messages with which a member carries its clients' frames to a leader (`docs/design/streams.md`).
//!
//! They travel in both directions on a connection whose Hello has [`Role::PeerStreams`]. A frame's
//! correlation id names its stream, and is never reused on that connection. A message for an unknown stream
//! is ignored.
//!
//! [`Role::PeerStreams`]: crate::hello::Role::PeerStreams

use core::fmt;
use core::net::{IpAddr, Ipv6Addr, SocketAddr};

use crate::cursor::DecodeResult;
use crate::field::{self, Detail, Flagged, LongMax, Max, Variants};
use crate::frame::{self, Frame, Header};
use crate::limit::{CREDENTIALS_BYTES_MAX, PRINCIPAL_BYTES_MAX, STREAM_FRAME_BYTES_MAX};
use crate::transport::{CertificateIdentity, CertificateRole, KeyPrefix, Transport};
use crate::{CellId, Correlation, NodeId, Status, Term};

/// The credit with which each direction of a stream starts, in bytes.
pub const WINDOW_BYTES: usize = 16 * 1024;

/// The most padding in a [`StreamMessage::Probe`]. It exceeds the payload of a jumbo frame.
pub const PROBE_BYTES_MAX: usize = 9 * 1024;

/// Identifies a stream on its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64);

/// The credentials of a client's Hello. The `Debug` output omits them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct HelloCredentials<'a>(pub &'a [u8]);

newtypes!(HelloCredentials<'a> as Max<CREDENTIALS_BYTES_MAX>);

impl fmt::Debug for HelloCredentials<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HelloCredentials(..)")
    }
}

structs! {
    /// A client's certificate, which its member has verified.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct CertificateRow<'a> {
        /// The certificate's role.
        pub role: CertificateRole,
        /// Identifies the certificate's key.
        pub key: KeyPrefix,
        /// The principal's name, without the `cert:` prefix.
        pub name: &'a str as Max<PRINCIPAL_BYTES_MAX>,
    }

    /// Everything that the leader would know about a client that had connected directly.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Origin<'a> {
        /// Whether the Hello had the proxy role.
        pub is_proxy: bool,
        /// Whether the client's connection uses TLS.
        pub is_encrypted: bool,
        /// The client's IPv6 or IPv4-mapped address. It is `::` if unknown, which is not a loopback address.
        pub ip: [u8; 16],
        /// The client's port.
        pub port: u16,
        /// The client's certificate, if it presented one.
        pub certificate: Option<CertificateRow<'a>> as Flagged,
        /// The text of a bearer token, or empty.
        pub credentials: HelloCredentials<'a>,
    }
}

impl<'a> Origin<'a> {
    /// Describes a client. Returns `None` if its certificate's name is too long to be encoded.
    pub fn new(transport: &'a Transport, is_proxy: bool, credentials: &'a [u8]) -> Option<Origin<'a>> {
        let certificate = transport.certificate.as_ref().map(|it| CertificateRow {
            role: it.role,
            key: it.key,
            name: &it.name,
        });
        let ip = match transport.remote.map(|remote| remote.ip()) {
            Some(IpAddr::V4(ip)) => ip.to_ipv6_mapped(),
            Some(IpAddr::V6(ip)) => ip,
            None => Ipv6Addr::UNSPECIFIED,
        };
        certificate.is_none_or(|it| it.name.len() <= PRINCIPAL_BYTES_MAX).then_some(Origin {
            is_proxy,
            is_encrypted: transport.is_encrypted,
            ip: ip.octets(),
            port: transport.remote.map_or(0, |remote| remote.port()),
            certificate,
            credentials: HelloCredentials(credentials),
        })
    }

    /// The client's address, as seen by a leader that receives the stream over `link`. A client on a remote
    /// member's own host gets that member's IP address, because loopback is trusted with secrets.
    pub fn address(&self, link: &Transport) -> SocketAddr {
        let ip = Ipv6Addr::from(self.ip).to_canonical();
        let member = link.remote.filter(|_| ip.is_loopback() && link.is_remote());
        SocketAddr::new(member.map_or(ip, |member| member.ip()), self.port)
    }

    /// What holds for the whole path from the client over `link`. The link's own certificate is never part of
    /// it.
    pub fn transport(&self, link: &Transport) -> Transport {
        let is_encrypted = self.is_encrypted && link.is_encrypted;
        let certificate = self.certificate.filter(|_| is_encrypted);
        Transport {
            is_encrypted,
            remote: Some(self.address(link)),
            certificate: certificate.map(|it| CertificateIdentity {
                role: it.role,
                name: it.name.to_owned(),
                key: it.key,
            }),
        }
    }
}

variants! {
    /// A message about one stream.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub enum StreamMessage<'a>: u16 as "kind" {
        /// From the member: starts a stream to the cell in the frame header.
        Start {
            /// The term in which the recipient must lead.
            term: Term,
            /// The client.
            origin: Origin<'a>,
        } = 0x0270,
        /// From the leader: the stream was not started.
        Refused {
            /// The rejection that answers the client's `OpenStream`.
            status: Status,
            /// Human-readable reason.
            detail: &'a str as Detail,
        } = 0x0271,
        /// Whole frames from or to the client. They use up credit, which the last one may overdraw.
        Frames(frames: &'a [u8] as LongMax<STREAM_FRAME_BYTES_MAX>) = 0x0272,
        /// Returns the credit for this many bytes, which the sender has consumed.
        Credit(bytes: u32) = 0x0273,
        /// Ends the stream and discards its unhandled requests. The client keeps its connection.
        Reset = 0x0274,
        /// Ends the stream after its earlier frames, because the client's connection has ended or must end.
        Close = 0x0275,
        /// Tests the connection, and belongs to no stream. The side that accepted the connection sends it
        /// back.
        Probe(padding: &'a [u8] as Max<PROBE_BYTES_MAX>) = 0x0276,
    }
}

impl<'a> StreamMessage<'a> {
    /// Appends the message to `out` as a frame.
    pub fn encode(&self, cell: CellId, stream: StreamId, out: &mut Vec<u8>) {
        let header = Header { kind: self.code(), cell, correlation: Correlation(stream.0) };
        frame::encode(out, header, |out| self.put_fields(out));
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// Fails if the frame has a different kind or a malformed body.
    pub fn decode(frame: &Frame<'a>) -> DecodeResult<StreamMessage<'a>> {
        field::decode_variant(frame.header.kind, frame.body)
    }
}

/// Explains to an operator that the first [`StreamMessage::Probe`] of a link had no answer.
pub fn describe_lost_probe(one: NodeId, other: NodeId) -> String {
    format!(
        "small frames pass between node {one} and node {other}, but a large one does not arrive in time; \
         check the MTU of that path, and then its bandwidth and packet loss"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plaintext(address: &str) -> Transport {
        Transport { remote: address.parse().ok(), ..Transport::default() }
    }

    fn forwarded(client: &Transport, link: &Transport) -> Transport {
        Origin::new(client, false, b"").unwrap().transport(link)
    }

    #[test]
    fn path_is_local_only_if_both_hops_are() {
        for (client, link, expected) in [
            ("127.0.0.9:5", "127.0.0.2:7", "127.0.0.9:5"),
            ("127.0.0.9:5", "10.0.0.2:7", "10.0.0.2:5"),
            ("[::1]:5", "10.0.0.2:7", "10.0.0.2:5"),
            ("10.0.0.9:5", "127.0.0.2:7", "10.0.0.9:5"),
            ("unknown", "127.0.0.2:7", "[::]:0"),
        ] {
            assert_eq!(forwarded(&plaintext(client), &plaintext(link)), plaintext(expected));
        }
    }

    #[test]
    fn only_the_clients_certificate_counts_and_only_over_an_encrypted_link() {
        let tls = |certificate| Transport { is_encrypted: true, certificate, ..plaintext("10.0.0.1:1") };
        let link = tls(Some(CertificateIdentity {
            role: CertificateRole::Node,
            ..CertificateIdentity::client("n")
        }));
        for client in [tls(None), tls(Some(CertificateIdentity::client("app")))] {
            assert_eq!(forwarded(&client, &link), client);
            assert_eq!(forwarded(&client, &plaintext("10.0.0.2:1")), plaintext("10.0.0.1:1"));
        }
    }
}
