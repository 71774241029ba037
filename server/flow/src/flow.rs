//! The identity of a caller, as in the flows of Kubernetes API Priority and Fairness.

use core::net::IpAddr;

use lockstep_wire::policy::PrincipalId;
use lockstep_wire::transport::host_of;

/// The caller that work and memory are attributed to. A caller cannot choose its flow, and opening more
/// connections does not increase its share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flow {
    /// A principal whose credentials were verified.
    Principal(PrincipalId),
    /// A digest of credentials that a cell has accepted. A proxy has no policy, so it cannot name their
    /// principal.
    Credential(u64),
    /// The callers without verified credentials on one host. Create it with [`Flow::host`].
    Host(IpAddr),
    /// The callers that have neither credentials nor a network address.
    #[default]
    Unknown,
}

impl Flow {
    /// The flow of an IPv4 address, or of the /64 of an IPv6 address.
    pub fn host(address: IpAddr) -> Flow {
        Flow::Host(host_of(address))
    }
}

/// Identifies a connection. The host assigns the ids and never reuses one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_cannot_multiply_its_flow() {
        let flow = |address: &str| Flow::host(address.parse().unwrap());
        assert_eq!(flow("2001:db8::1"), flow("2001:db8::ffff:2"));
        assert_eq!(flow("::ffff:10.0.0.1"), flow("10.0.0.1"));
        assert_ne!(flow("2001:db8::1"), flow("2001:db8:0:1::1"));
        assert_ne!(flow("10.0.0.1"), flow("10.0.0.2"));
    }
}
