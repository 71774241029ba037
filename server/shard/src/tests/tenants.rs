//! The limits on the connections of a flow and of a principal.

use lockstep_wire::policy::{ANONYMOUS, Policy, PolicyPart, PolicyRequest};

use super::*;

impl Harness {
    pub(super) fn with_connections_max(connections_max: usize) -> Harness {
        let mut harness = Harness::new();
        harness.shard.config.connections_max = connections_max;
        harness
    }

    fn hello_from(&mut self, address: &str) -> Status {
        let transport = Transport { remote: address.parse().ok(), ..Transport::default() };
        let socket = self.connect_from(Port::Client, transport);
        self.send(socket, &hello(superblock().cluster));
        let status = hello_status(&self.take_sent(socket));
        if status != Status::Ok {
            self.iterate(vec![Event::Closed { id: self.host.ids[socket] }]);
        }
        status
    }

    fn apply_first_policy(&mut self, socket: usize, mut policy: Policy) {
        policy.declare("cert:ops").is_cluster_admin = true;
        let mut bytes = Vec::new();
        for part in PolicyPart::split(1, &policy.encode()) {
            Request::Policy(PolicyRequest::Apply(part)).encode(CellId(0), Correlation(1), &mut bytes);
        }
        self.send(socket, &bytes);
        self.advance(1_100);
        self.take_sent(socket);
        assert_eq!(self.shard.cells()[&CellId(0)].table().policy_id().version, 1);
    }
}

#[test]
fn connections_from_before_the_first_policy_count_towards_its_quota() {
    let mut harness = Harness::with_connections_max(100);
    let early = [harness.client(), harness.client()];
    let mut policy = Policy::default();
    policy.declare(ANONYMOUS).connections_max = 3;
    harness.apply_first_policy(early[0], policy);
    assert_eq!(["10.0.0.1:1"; 2].map(|it| harness.hello_from(it)), [Status::Ok, Status::QuotaExceeded]);
}

#[test]
fn first_policy_closes_the_connections_that_it_locks_out() {
    let mut harness = Harness::with_connections_max(100);
    let early = [harness.client(), harness.client()];
    harness.apply_first_policy(early[0], Policy::default());
    assert_eq!(harness.host.closed, [0; 0], "they can still release their locks");
    // This client never reads its reply.
    harness.send(early[1], &status_request());
    harness.advance(12_000);
    assert_eq!(harness.host.closed, early);
}

#[test]
fn host_leaves_connections_for_another_without_a_policy() {
    let mut harness = Harness::with_connections_max(110);
    (0..20).for_each(|_| _ = harness.connect(Port::Peer));
    let admitted = (0..90).filter(|_| harness.hello_from("10.0.0.1:1") == Status::Ok).count();
    assert_eq!((admitted, harness.hello_from("10.0.0.2:1")), (80, Status::Ok));
}
