use lockstep_wire::Rows;
use lockstep_wire::provision::Contact;

use super::*;
use crate::table::Durations;

const ID: SnapshotId = SnapshotId { index: LogIndex(1), term: Term(7) };
const NONCE: u64 = 9;

fn table(epoch: u16) -> Table {
    Table::restored_without_backup(Limits::default(), Epoch(epoch), &Durations::uniform(60_000)).unwrap()
}

fn encode(mut table: Table) -> Vec<u8> {
    let mut bytes = Vec::new();
    table.begin_snapshot();
    assert!(table.write_snapshot(&mut bytes, usize::MAX));
    bytes
}

fn start(node: u16, nonce: u64, snapshots: &[DeliveredSnapshot]) -> Result<Receiver, Status> {
    let own = Contact { node: NodeId(node), peer_address: "p", client_address: "c" };
    let node = EmptyNode { nonce: NONCE, own, cells: 1, members: Rows::Slice(&[]) };
    let delivery = Delivery { nonce, cluster: ClusterId([1; 16]), snapshots: Rows::Slice(snapshots) };
    Receiver::new(&node, &delivery).map_err(|(status, _)| status)
}

fn receive(id: SnapshotId, snapshots: &[&[u8]]) -> Option<Vec<InitialState>> {
    let announced = snapshots.iter().map(|bytes| DeliveredSnapshot { id, bytes: bytes.len() as u64 });
    let mut receiver = start(1, NONCE, &Vec::from_iter(announced)).ok()?;
    let mut parts = snapshots.iter().flat_map(|bytes| bytes.chunks(7));
    parts.try_fold(None, |_, part| receiver.push(part).ok())?
}

#[test]
fn delivery_needs_the_process_an_initial_member_and_a_bounded_size() {
    let of = |bytes| DeliveredSnapshot { id: ID, bytes };
    assert!(start(1, NONCE, &[of(DELIVERY_BYTES_MAX)]).is_ok());
    assert_eq!(start(1, NONCE + 1, &[of(1)]).err(), Some(Status::Conflict));
    assert_eq!(start(0, NONCE, &[of(1)]).err(), Some(Status::Invalid));
    for snapshots in [&[][..], &[of(DELIVERY_BYTES_MAX), of(1)], &[of(u64::MAX), of(2)]] {
        assert_eq!(start(1, NONCE, snapshots).err(), Some(Status::Invalid));
    }
    for part in [&[][..], &encode(table(3))] {
        assert!(start(1, NONCE, &[of(1)]).unwrap().push(part).is_err());
    }
}

#[test]
fn only_complete_tables_of_one_restored_epoch_are_accepted() {
    let bytes = encode(table(3));
    let states = receive(ID, &[&bytes, &bytes]).unwrap();
    assert_eq!(Vec::from_iter(states.iter().map(|state| state.cell)), [CellId(0), CellId(1)]);
    assert!((0..bytes.len()).all(|len| receive(ID, &[&bytes, &bytes[..len]]).is_none()));
    assert!(receive(ID, &[&bytes, &encode(table(4))]).is_none());
    assert!(receive(ID, &[&encode(Table::starting_in(Epoch(0), Limits::default()))]).is_none());
    assert!(receive(SnapshotId { index: LogIndex(2), ..ID }, &[&bytes]).is_none());
    assert!(receive(SnapshotId { term: Term(0), ..ID }, &[&bytes]).is_none());
}

#[test]
fn every_flipped_bit_is_rejected() {
    let bytes = encode(table(3));
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(receive(ID, &[&flipped]).is_none(), "bit {bit}");
    }
}
