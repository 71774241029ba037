//! Links to a peer whose shard count differs.

use std::ops::Range;

use lockstep_core::hello::{Hosting, encode_peer_hello, encode_reply};
use lockstep_wire::Placement;

use super::*;

pub(super) const PEER: NodeId = NodeId(2);

pub(super) fn remote(harness: &Harness, shards: u16) -> Identity {
    let local = harness.shard.config.identity.clone();
    Identity { node: PEER, placement: Placement::new(local.cells, shards), ..local }
}

/// Opens a control connection from a shard of the peer, which makes the local shard dial back.
pub(super) fn connect(harness: &mut Harness, shard: u16) -> usize {
    harness.accepted = harness.host.ids.len();
    let socket = harness.connect(Port::Peer);
    let mut bytes = Vec::new();
    let remote = remote(harness, 2);
    encode_peer_hello(
        &remote,
        "b:2",
        Role::PeerControl(remote.to_peer(shard, NodeId(1), lockstep_wire::Epoch(0))),
        CellId(0),
        &mut bytes,
    );
    harness.send(socket, &bytes);
    socket
}

/// Answers the dialed sockets as a peer with this many shards. Returns the cells that their Hellos named.
fn greet(harness: &mut Harness, sockets: Range<usize>, shards: u16) -> Vec<u16> {
    assert_eq!(harness.host.ids.len(), sockets.end, "the number of dialed connections");
    let mut heads = Vec::new();
    for socket in sockets.clone() {
        harness.iterate(vec![Event::Connected { id: harness.host.ids[socket] }]);
        let sent = harness.take_sent(socket);
        let mut assembler = Assembler::default();
        heads.push(assembler.next(&mut &sent[..], CLIENT_FRAME_BYTES_MAX).unwrap().unwrap().header);
    }
    for (socket, head) in sockets.zip(&heads) {
        let mut bytes = Vec::new();
        let hosting = Hosting { hosted: CellSet::ALL, ..Hosting::default() };
        encode_reply(&remote(harness, shards), hosting, *head, Status::Ok, "", &mut bytes);
        harness.send(socket, &bytes);
    }
    heads.iter().map(|head| head.cell.0).collect()
}

/// Like [`greet`], and also returns the probes.
pub(super) fn answer(harness: &mut Harness, sockets: Range<usize>, shards: u16) -> Vec<u16> {
    let cells = greet(harness, sockets.clone(), shards);
    for trunk in sockets.skip(2).step_by(3) {
        echo(harness, trunk);
    }
    cells
}

/// Returns the number of bytes that it sent back.
fn echo(harness: &mut Harness, trunk: usize) -> usize {
    let probe = harness.take_sent(trunk);
    harness.send(trunk, &probe);
    probe.len()
}

fn links_up(harness: &Harness) -> Vec<String> {
    let links = harness.shard.peers.nodes()[&PEER].links.iter();
    links.filter(|link| link.is_up).map(|link| link.cells.to_string()).collect()
}

#[test]
fn links_follow_the_placement_of_the_peer() {
    let mut harness = Harness::with_cells(4);
    harness.shard.config.connections_max = 100;
    connect(&mut harness, 0);
    assert_eq!(answer(&mut harness, 1..4, 2), [0; 3]);
    assert_eq!(answer(&mut harness, 4..10, 2), [0, 0, 0, 1, 1, 1]);
    assert_eq!(links_up(&harness), ["0,2", "1,3"]);

    harness.iterate(vec![Event::Disconnected { id: harness.host.ids[7] }]);
    assert_eq!(links_up(&harness), ["0,2"], "links fail separately");
    // The peer was reformatted with one shard.
    assert_eq!(answer(&mut harness, 10..13, 1), [1; 3]);
    assert_eq!(answer(&mut harness, 13..16, 1), [0; 3]);
    assert_eq!(links_up(&harness), ["0-3"]);
    assert_eq!(harness.host.closed.len(), 12, "no earlier connection is left open");
}

#[test]
fn only_connections_from_the_same_shard_are_duplicates() {
    for (shards, is_duplicate) in [([0, 1], false), ([1, 1], true)] {
        let mut harness = Harness::with_cells(2);
        let sockets = shards.map(|shard| connect(&mut harness, shard));
        for _ in 0..8 {
            harness.advance(1_000);
            sockets.iter().for_each(|socket| harness.send(*socket, &[]));
        }
        assert_eq!(harness.shard.peers.duplicate_node == PEER, is_duplicate);
    }
}

#[test]
fn link_is_up_only_while_large_probes_return() {
    let mut harness = Harness::with_cells(1);
    harness.shard.config.connections_max = 100;
    connect(&mut harness, 0);
    greet(&mut harness, 1..4, 1);
    assert!(links_up(&harness).is_empty());
    assert!(echo(&mut harness, 3) > 9_000);
    harness.advance(1_000);
    assert!(echo(&mut harness, 3) > 1_500);
    (0..10).for_each(|_| harness.advance(1_000));
    for _ in 0..3 {
        assert_eq!(links_up(&harness), ["0"], "a peer that sends no heartbeats may only be paused");
        harness.shard.peers.get_mut(PEER).unwrap().links[0].is_peer_heard = true;
        harness.advance(1_000);
    }
    assert!(links_up(&harness).is_empty());
}
