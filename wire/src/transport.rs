//! What the transport layer has verified about a connection before its Hello.

use core::net::{IpAddr, Ipv6Addr, SocketAddr};

byte_enum! {
    /// The role that a certificate has in its cluster.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum CertificateRole as "role" {
        /// A cluster member.
        Node = 0,
        /// A session proxy.
        Proxy = 1,
        /// An application or operator.
        Client = 2,
    }
}

/// The first 8 bytes of a certificate's fingerprint, as a little-endian integer. Cells match it against the
/// deny-list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyPrefix(pub u64);

newtypes!(KeyPrefix);

impl KeyPrefix {
    /// The caller presented no certificate.
    pub const NONE: KeyPrefix = KeyPrefix(0);
}

/// The identity in a verified certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateIdentity {
    /// The certificate's only role.
    pub role: CertificateRole,
    /// The principal's name, without the `cert:` prefix.
    pub name: String,
    /// Identifies the certificate's key.
    pub key: KeyPrefix,
}

impl CertificateIdentity {
    /// Creates the identity of a client whose key is not known.
    pub fn client(name: &str) -> CertificateIdentity {
        CertificateIdentity { role: CertificateRole::Client, name: name.to_owned(), key: KeyPrefix::NONE }
    }
}

/// The security properties of an inbound connection. The default is plaintext from an unknown address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transport {
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// The remote address, if known.
    pub remote: Option<SocketAddr>,
    /// The remote end's certificate, if it presented one.
    pub certificate: Option<CertificateIdentity>,
}

impl Transport {
    /// Whether the connection is known to come from another host.
    pub fn is_remote(&self) -> bool {
        self.remote.is_some_and(|remote| !remote.ip().to_canonical().is_loopback())
    }
}

/// The address to which per-host limits apply: an IPv4 address, or the /64 that one IPv6 host can control.
pub fn host_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}
