//! Checks that nothing gets past Hello without credentials, in plaintext and inside TLS.
//!
//! An input is one connection: a byte that selects the attacker, a byte that selects the node, and then
//! steps of the form `operation: u8, length: u16, bytes`. It runs through the production TLS layer and shard.
//! A plaintext peer port has no authentication, so it is not a target.

#![no_main]

mod node;

use std::cell::RefCell;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lockstep_core::hello::Port;
use lockstep_shard::Event;
use lockstep_tls::issue::{Paths, Subject, create_ca, issue};
use lockstep_tls::{
    Certificate, Channel, ClientOptions, ClientTls, Established, Inbound, ServerOptions, ServerState,
    ServerTls,
};
use lockstep_wire::frame::{self, Assembler, Header};
use lockstep_wire::hello::HelloReply;
use lockstep_wire::policy::{BearerToken, Policy, PolicyPart, PolicyRequest, PrincipalId};
use lockstep_wire::request::{Request, kind};
use lockstep_wire::transport::CertificateRole;
use lockstep_wire::{CellId, Correlation, Status};

use crate::node::{Node, Trace};

/// Sends `kind: u16, cell: u8, body` as a frame with a valid checksum.
const FRAME: u8 = 0;
/// Sends the bytes as they are, inside TLS if the attacker uses it.
const PLAINTEXT: u8 = 1;
/// Sends the bytes below TLS.
const RAW: u8 = 2;
/// An operation flag: the bytes arrive together with those of the next step.
const COALESCE: u8 = 0x80;

const YEAR: Duration = Duration::from_secs(365 * 86_400);

thread_local!(static WORLD: RefCell<World> = RefCell::new(World::new()));

libfuzzer_sys::fuzz_target!(init: WORLD.with(|_| {}), |input: &[u8]| {
    WORLD.with_borrow_mut(|world| world.attack(input));
});

/// The port and TLS settings at both ends of a connection.
struct Route {
    port: Port,
    server: Option<Arc<ServerState>>,
    client: Option<ClientTls>,
}

struct World {
    /// One is protected by `admins`, and one by a policy.
    nodes: [Node; 2],
    attackers: Vec<Route>,
}

impl World {
    fn new() -> World {
        let (attackers, admin) = routes();
        let token = BearerToken::from_random([7; 32]);
        let mut nodes = [Node::start(&["cert:ops", &token.hash().to_string()]), Node::start(&[])];
        let mut policy = Policy::default();
        policy.declare("cert:ops").is_cluster_admin = true;
        policy.declare("token:app");
        policy.tokens.insert(token.hash(), PrincipalId::of("token:app"));
        for cell in 0..4 {
            let mut requests = Vec::new();
            for part in PolicyPart::split(1, &policy.encode()) {
                Request::Policy(PolicyRequest::Apply(part)).encode(
                    CellId(cell.into()),
                    Correlation(2),
                    &mut requests,
                );
            }
            admin.run(&mut nodes[1], &[hello(cell, ""), step(PLAINTEXT, &requests)].concat());
        }
        nodes[1].settle();
        // The harness must notice a connection that does get through.
        for node in &mut nodes {
            for (route, token) in
                [(&admin, ""), (&attackers[0], token.expose()), (&attackers[1], token.expose())]
            {
                assert!(route.run(node, &hello(3, token)).is_some_and(|trace| trace.is_past_hello));
            }
        }
        write_seeds(attackers.len(), &admin);
        World { nodes, attackers }
    }

    fn attack(&mut self, input: &[u8]) {
        let [attacker, node, steps @ ..] = input else { return };
        let route = &self.attackers[usize::from(*attacker) % self.attackers.len()];
        let Some(trace) = route.run(&mut self.nodes[usize::from(node % 2)], steps) else { return };
        assert!(route.port == Port::Client && !trace.is_past_hello && trace.is_closed, "{trace:?}");
        let mut output = &trace.output[..];
        if let Some(frame) = Assembler::default().next(&mut output, usize::MAX).unwrap() {
            assert_eq!(frame.header.kind, kind::HELLO | kind::REPLY);
            let reply = HelloReply::decode(frame.body).unwrap();
            assert!(reply.status != Status::Ok && reply.leader_address.is_empty(), "{reply:?}");
            assert_eq!(reply.members.iter().count(), 0);
        }
        assert!(output.is_empty(), "more than a Hello reply was sent");
    }
}

impl Route {
    /// Runs one connection. Returns `None` if it never reaches the shard.
    fn run(&self, node: &mut Node, mut steps: &[u8]) -> Option<Trace> {
        let mut inbound = Inbound::new(self.server.clone(), self.port == Port::Peer);
        let mut client = self.client.as_ref().map(|tls| Channel::new(tls.connect("db:1").unwrap()));
        let mut reply = Vec::new();
        // The client's last handshake message stays queued, so that raw bytes can precede it.
        if let Some(client) = &mut client {
            let mut client_hello = Vec::new();
            client.flush(&mut client_hello);
            assert_eq!(inbound.on_bytes(&client_hello, &mut reply), Ok(false));
            client.decrypt(&reply, &mut Vec::new()).unwrap();
        }
        while !inbound.on_bytes(&next_read(&mut steps, &mut client)?, &mut reply).ok()? {}
        let Established { transport, mut channel, plaintext, .. } =
            inbound.finish(([127, 0, 0, 1], 1).into());
        node.iterate(Some(Event::Accepted { port: self.port, socket: (), transport, bytes: &plaintext }));
        while let Some(mut bytes) = next_read(&mut steps, &mut client) {
            if let Some(channel) = &mut channel {
                let _ = channel.decrypt(&std::mem::take(&mut bytes), &mut bytes);
            }
            node.receive(&bytes);
        }
        let trace = node.disconnect();
        if let Some(channel) = &mut channel {
            channel.encrypt(&mut trace.output.clone());
        }
        Some(trace)
    }
}

/// Executes steps until the server would read from its socket.
fn next_read(steps: &mut &[u8], client: &mut Option<Channel>) -> Option<Vec<u8>> {
    let mut read = None::<Vec<u8>>;
    while let &[operation, low, high, ref rest @ ..] = *steps {
        let (data, rest) = rest.split_at(rest.len().min(u16::from_le_bytes([low, high]).into()));
        *steps = rest;
        let action = (operation & !COALESCE) % 3;
        let mut bytes = Vec::new();
        if let (FRAME, &[low, high, cell, ref body @ ..]) = (action, data) {
            let kind = u16::from_le_bytes([low, high]);
            let cell = CellId(cell.into());
            frame::encode(&mut bytes, Header { kind, cell, correlation: Correlation(1) }, |out| {
                out.extend(body)
            });
        } else {
            bytes.extend(data);
        }
        if let Some(client) = client.as_mut().filter(|_| action != RAW) {
            client.encrypt(&mut bytes);
        }
        read.get_or_insert_default().extend(bytes);
        if operation & COALESCE == 0 {
            break;
        }
    }
    read
}

fn step(operation: u8, data: &[u8]) -> Vec<u8> {
    [&[operation][..], &u16::try_from(data.len()).unwrap().to_le_bytes(), data].concat()
}

fn hello(cell: u8, token: &str) -> Vec<u8> {
    let kind_and_cell = [1, 0, cell];
    let versions = [1, 0, 1, 0];
    let cluster_and_role = [0; 17];
    let len = u16::try_from(token.len()).unwrap().to_le_bytes();
    step(FRAME, &[&kind_and_cell[..], &versions, &cluster_and_role, &len, token.as_bytes()].concat())
}

/// Returns the attackers' routes, starting with anonymous plaintext and anonymous TLS, and the admin's route.
fn routes() -> (Vec<Route>, Route) {
    use CertificateRole::{Client, Node, Proxy};
    let root = format!("certs-{}", std::process::id());
    let path = |name: &str| Path::new(&root).join(name);
    let [own, other, _] = [("own", "prod"), ("other", "staging"), ("foreign", "prod")]
        .map(|(ca, cluster)| fs::read(create_ca(&path(ca), cluster, YEAR).unwrap().cert).unwrap());
    fs::write(path("bundle"), [own, other].concat()).unwrap();
    let client = |own: Option<Paths>| {
        let (cert, key) = own.map(|own| (own.cert, own.key)).unzip();
        let cluster = Some("prod".to_owned());
        let mut options = ClientOptions::default();
        options.ca = Some(path("bundle"));
        options.cert = cert;
        options.key = key;
        options.cluster = cluster;
        options.load().unwrap()
    };
    let issue = |ca, role, name| {
        Some(
            issue(&path(ca), &Subject { role, name, hosts: &["db".to_owned()], valid_for: YEAR }, &path(ca))
                .unwrap(),
        )
    };
    let stolen = issue("own", Node, "stolen").unwrap();
    fs::write(path("denied"), Certificate::read_all(&stolen.cert).unwrap()[0].fingerprint.to_string())
        .unwrap();
    let Paths { cert, key } = issue("own", Node, "db").unwrap();
    let options = ServerOptions {
        ca: path("bundle"),
        cert,
        key,
        deny_list: Some(path("denied")),
        ..Default::default()
    };
    let server = ServerTls::load(options).unwrap().state();
    let route = |port, client| Route { port, server: Some(Arc::clone(&server)), client };

    let mut attackers = vec![Route { port: Port::Client, server: None, client: None }];
    for client in [
        client(None),
        None,
        client(issue("own", Client, "stranger")),
        client(issue("other", Node, "ops")),
        client(issue("foreign", Node, "ops")),
        client(Some(stolen)),
    ] {
        attackers.extend([route(Port::Client, client.clone()), route(Port::Peer, client)]);
    }
    let admin = client(issue("own", Client, "ops"));
    // These certificates are valid credentials on the client port.
    attackers.extend([admin.clone(), client(issue("own", Proxy, "ops"))].map(|it| route(Port::Peer, it)));
    fs::remove_dir_all(&root).unwrap();
    (attackers, route(Port::Client, admin))
}

/// Seeds `corpus` with a ClientHello and a Hello for every attacker, and with every golden frame.
fn write_seeds(attackers: usize, admin: &Route) {
    let mut client_hello = Vec::new();
    Channel::new(admin.client.as_ref().unwrap().connect("db:1").unwrap()).flush(&mut client_hello);
    let mut seeds = Vec::new();
    for attacker in 0..u8::try_from(attackers).unwrap() {
        for steps in [step(RAW, &client_hello), hello(3, ""), hello(3, "guess")] {
            seeds.extend([0, 1].map(|node| [&[attacker, node], &steps[..]].concat()));
        }
    }
    for line in include_str!("../../../wire/golden.txt").lines().filter(|line| !line.starts_with('#')) {
        let hex: String = line.split(' ').skip(1).collect();
        let bytes: Vec<u8> =
            (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
        let frame = step(FRAME, &[&bytes[8..10], &[3], &bytes[frame::HEADER_BYTES..]].concat());
        seeds.extend([[&[0, 0], &frame[..]].concat(), [vec![1, 1], hello(3, ""), frame].concat()]);
    }
    fs::create_dir_all("corpus").unwrap();
    seeds
        .iter()
        .enumerate()
        .for_each(|(index, seed)| fs::write(format!("corpus/seed-{index}"), seed).unwrap());
}
