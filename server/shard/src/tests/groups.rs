//! Retirement, redirects and exchanges.

use lockstep_core::Location;
use lockstep_core::hello::{Hosting, encode_peer_hello, encode_reply};
use lockstep_wire::directory::ExchangeMessage;
use lockstep_wire::peer::{CellHello, Manifest, MemberIncarnation, PeerMessage};
use lockstep_wire::route::{MoveAction, MoveStep};
use lockstep_wire::{FencingToken, LogIndex, Rows};

use super::peers::{PEER, answer, connect, remote};
use super::*;
use crate::ShardExit;

fn located(epoch: u16, cell: u16) -> Directory {
    let member = Member { node: PEER, client_address: "b:1".to_owned(), peer_address: "b:2".to_owned() };
    let mut directory = Directory::default();
    directory.publish(CellId(cell), Epoch(epoch), Location { index: LogIndex(9), members: vec![member] });
    directory
}

fn accept(harness: &mut Harness, port: Port) -> usize {
    harness.shard.config.connections_max = 100;
    harness.accepted = harness.host.ids.len();
    harness.connect(port)
}

/// Opens an exchange for cell 0 as the peer.
fn open_exchange(harness: &mut Harness) -> usize {
    let socket = accept(harness, Port::Peer);
    let remote = remote(harness, 1);
    let mut bytes = Vec::new();
    encode_peer_hello(
        &remote,
        "b:2",
        Role::PeerExchange(remote.to_peer(0, NodeId(1), lockstep_wire::Epoch(0))),
        CellId(0),
        &mut bytes,
    );
    harness.send(socket, &bytes);
    socket
}

fn send_directory(harness: &mut Harness, directory: &Directory) -> Result<bool, ShardExit> {
    let socket = open_exchange(harness);
    let mut bytes = Vec::new();
    directory.encode(&mut bytes);
    let event = Event::Received { id: harness.host.ids[socket], bytes: &bytes, is_still_reading: true };
    harness.now = harness.now + Span::from_ms(100);
    harness.shard.begin_iteration(harness.now);
    harness.shard.on_event(event, &mut harness.host)?;
    harness.shard.end_iteration(&mut harness.host)
}

/// Returns the status and members of the reply to a client's Hello for cell 0.
fn redirect(harness: &mut Harness) -> (Status, Vec<String>) {
    let socket = accept(harness, Port::Client);
    harness.send(socket, &hello(ClusterId::default()));
    let sent = harness.take_sent(socket);
    let mut assembler = Assembler::default();
    let frame = assembler.next(&mut &sent[..], CLIENT_FRAME_BYTES_MAX).unwrap().unwrap();
    let reply = HelloReply::decode(frame.body).unwrap();
    (reply.status, reply.members.iter().map(|member| member.0.to_owned()).collect())
}

fn notify(harness: &mut Harness, socket: usize, cell: u16, bootstrap_id: u8, incarnation: u8) {
    let bootstrap_id = BootstrapId([bootstrap_id; 16]);
    let incarnation = Incarnation([incarnation; 16]);
    let mut bytes = Vec::new();
    PeerMessage::Removed { bootstrap_id, incarnation }.encode(CellId(cell), &mut bytes);
    harness.send(socket, &bytes);
}

#[test]
fn only_a_notice_for_this_replica_retires_it_for_good() {
    let mut harness = Harness::with_cells(2);
    let client = harness.client();
    harness.shard.config.connections_max = 100;
    let peer = connect(&mut harness, 0);
    answer(&mut harness, 2..5, 1);
    notify(&mut harness, peer, 0, 9, 2);
    notify(&mut harness, peer, 0, 3, 9);
    assert_eq!(harness.shard.cells().len(), 2);

    notify(&mut harness, peer, 0, 3, 2);
    assert_eq!(harness.host.closed, [client], "the peer still shares a cell");
    assert_eq!(redirect(&mut harness), (Status::NotHosted, Vec::new()));
    notify(&mut harness, peer, 1, 3, 2);
    assert!(harness.shard.peers.nodes().is_empty() && harness.host.closed.contains(&peer));

    harness.advance(100);
    let mut harness = Harness::recover(harness.host.disk);
    harness.advance(3_000);
    assert!(harness.shard.cells().is_empty() && harness.host.directory.hosted().is_empty());
}

#[test]
fn node_with_some_cells_never_bootstraps_and_redirects_for_the_others() {
    let mut harness = Harness::hosting(2, CellSet::of(CellId(1)));
    harness.advance(3_000);
    assert!(!harness.shard.cells()[&CellId(1)].raft().is_bootstrapped());
    send_directory(&mut harness, &located(0, 0)).unwrap();
    harness.advance(1_000);
    assert_eq!(harness.host.ids.len(), 2, "it refreshes from the node that it has learned of");
    assert_eq!(redirect(&mut harness), (Status::NotHosted, vec!["b:1".to_owned()]));
    harness.advance(2_000);
    assert!(harness.host.closed.contains(&1), "an exchange times out");
}

#[test]
fn replica_without_state_dials_no_member_of_a_restored_cell() {
    for (epoch, is_dialed) in [(0, true), (1, false)] {
        let mut harness = Harness::hosting(2, CellSet::of(CellId(0)));
        harness.shard.config.connections_max = 100;
        let peer = connect(&mut harness, 0);
        let mut bytes = Vec::new();
        answer(&mut harness, 1..4, 1);
        let bootstrap_id = BootstrapId([9; 16]);
        let incarnation = harness.shard.config.identity.incarnation;
        let levels = lockstep_wire::Levels::RELEASED;
        let hello = CellHello {
            incarnation,
            members_hash: 0,
            bootstrap_id: Some(bootstrap_id),
            is_bootstrapped: true,
            levels,
        };
        let members = [MemberIncarnation { node: PEER, incarnation }];
        PeerMessage::CellHello(hello).encode(CellId(0), &mut bytes);
        PeerMessage::Manifest(Manifest { bootstrap_id, members: Rows::Slice(&members) })
            .encode(CellId(0), &mut bytes);
        harness.send(peer, &bytes);
        harness.advance(100);
        harness.advance(100);
        assert!(harness.shard.cells()[&CellId(0)].raft().is_bootstrapped());

        let member =
            Member { node: NodeId(7), client_address: "c:1".to_owned(), peer_address: "c:2".to_owned() };
        harness.host.directory.publish(
            CellId(0),
            Epoch(epoch),
            Location { index: LogIndex(9), members: vec![member] },
        );
        (0..3).for_each(|_| harness.advance(1_000));
        assert_eq!(harness.shard.peers.nodes().contains_key(&NodeId(7)), is_dialed);
    }
}

#[test]
fn step_of_another_epoch_is_ignored() {
    let mut harness = Harness::with_cells(2);
    let action = MoveAction::Adopt { floor: FencingToken(5) };
    let drain = MoveStep::drain("moved", CellId(1), CellId(0), 1_000);
    let to = lockstep_wire::route::Route { generation: drain.to.generation.next(), ..drain.to };
    for (epoch, is_adopted) in [(1, false), (0, true)] {
        let socket = open_exchange(&mut harness);
        let mut bytes = Vec::new();
        let step = MoveStep { action, to, ..drain };
        ExchangeMessage::Step { epoch: Epoch(epoch), step }.encode(CellId(0), &mut bytes);
        harness.send(socket, &bytes);
        harness.advance(100);
        assert_eq!(harness.shard.cells()[&CellId(0)].table().route("moved").is_some(), is_adopted);
    }
}

#[test]
fn replica_halts_when_it_learns_of_a_restore() {
    let mut harness = Harness::new();
    assert_eq!(send_directory(&mut harness, &located(0, 0)), Ok(false));
    let exit = send_directory(&mut harness, &located(1, 0));
    assert!(
        matches!(&exit, Err(ShardExit::Halted(reason)) if reason.contains("restored with epoch 1")),
        "{exit:?}"
    );
}

/// Completes a dial, and returns the role in its Hello.
fn dialed_role(harness: &mut Harness, socket: usize) -> Role {
    harness.iterate(vec![Event::Connected { id: harness.host.ids[socket] }]);
    let sent = harness.take_sent(socket);
    let mut assembler = Assembler::default();
    let frame = assembler.next(&mut &sent[..], CLIENT_FRAME_BYTES_MAX).unwrap().unwrap();
    Hello::decode(frame.body).unwrap().role
}

/// How often a leader dials in 10 s.
#[derive(Debug, Default)]
struct Dials {
    links: usize,
    exchanges: usize,
}

/// Runs a leader whose peer is a node of `cluster` that rejects every Hello.
fn dials_to_rejecting_peer(cluster: ClusterId) -> Dials {
    let mut harness = Harness::new();
    harness.shard.config.connections_max = 100;
    let mut answered = connect(&mut harness, 0) + 1;
    let peer = Identity { cluster, ..remote(&harness, 1) };
    let head = Header { kind: kind::HELLO, cell: CellId(0), correlation: Correlation(0) };
    let mut rejection = Vec::new();
    encode_reply(&peer, Hosting::default(), head, Status::Denied, "", &mut rejection);
    let mut dials = Dials::default();
    for _ in 0..1_000 {
        harness.advance(10);
        let sockets = answered..harness.host.ids.len();
        answered = sockets.end;
        for socket in sockets.clone() {
            match dialed_role(&mut harness, socket) {
                Role::PeerControl(_) => dials.links += 1,
                Role::PeerExchange(_) => dials.exchanges += 1,
                _ => {}
            }
        }
        sockets.for_each(|socket| harness.send(socket, &rejection));
    }
    dials
}

#[test]
fn rejected_link_starts_one_exchange_per_attempt_but_none_with_another_cluster() {
    let own = superblock().cluster;
    let dials = dials_to_rejecting_peer(own);
    assert!((20..=25).contains(&dials.exchanges) && dials.exchanges <= dials.links, "{dials:?}");
    // An empty node has no cluster id.
    for other in [own.for_drill(), ClusterId([9; 16]), ClusterId::default()] {
        let dials = dials_to_rejecting_peer(other);
        assert!(dials.links >= 20 && dials.exchanges == 0, "{other}: {dials:?}");
    }
}

/// A restored node would otherwise adopt an old node's directory for up to a second, and pass it on.
#[test]
fn accepted_exchange_sees_a_cell_that_has_bootstrapped_since_the_last_refresh() {
    let mut harness = Harness::unstarted(1);
    (0..90).for_each(|_| harness.advance(10));
    assert!(harness.shard.cells()[&CellId(0)].epoch().is_some());
    assert!(harness.host.directory.members(CellId(0)).is_empty());
    open_exchange(&mut harness);
    assert_eq!(harness.host.directory.members(CellId(0)).len(), 1);
}
