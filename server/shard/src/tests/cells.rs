//! Costs that must not grow with the number of cells or the size of their state.

use lockstep_core::CacheBytes;
use lockstep_wire::policy::PrincipalId;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Acquire, Mutation};
use lockstep_wire::{Name, Nonce, RequestId, Rows, SessionId};

use super::*;

impl Harness {
    /// Passes a request to a cell, and discards the reply.
    fn request(&mut self, cell: u16, request: Request<'_>) {
        let connection = ConnectionId(u64::MAX);
        let correlation = Correlation(1);
        let input = lockstep_core::Input::Request { connection, correlation, request };
        self.shard.step(CellId(cell), input, &mut self.host).unwrap();
    }

    fn lock_name(&self, cell: u16, number: u64) -> String {
        let cells = self.shard.config.identity.cells;
        let mut names = (0..10_000).map(|namespace| format!("/ls/n{namespace}/{number}"));
        names.find(|name| Name::parse(name).unwrap().cell(cells) == CellId(cell)).unwrap()
    }

    /// Appends an entry that changes no state.
    fn write(&mut self) {
        let name = &self.lock_name(0, 0);
        self.request(0, Request::Revoke { name, session: SessionId(1), acquire_id: RequestId(1) });
    }

    /// Acquires 50 locks with 1 KiB values for each of `sessions` new sessions.
    fn fill(&mut self, cell: u16, sessions: u8) {
        for number in 1..=sessions {
            let nonce = Nonce([number; 16]);
            self.request(cell, Request::OpenSession { client_id: "a", ttl_ms: 60_000, nonce });
            self.run_iterations(4);
            let nonce = nonce.hashed(PrincipalId::ANONYMOUS);
            let session = self.shard.cells()[&CellId(cell)].table().session_by_nonce(&nonce).unwrap().id();
            for id in 1..=50 {
                let mutation = Mutation { session, request_id: RequestId(id), seen: Rows::Slice(&[]) };
                let name = self.lock_name(cell, u64::from(number) * 100 + id);
                let acquire = Acquire { value: &[7; 1_024], ..Acquire::exclusive(mutation, &name) };
                self.request(cell, Request::Acquire(acquire));
            }
            self.run_iterations(4);
        }
        self.run_iterations(10);
    }

    /// Proposes about 256 KiB in each of the cells, as far as the write backlog allows.
    fn flood(&mut self, cells: u16) {
        for cell in 0..cells {
            let name = &format!("{}/{}", self.lock_name(cell, 0), "a".repeat(200));
            for _ in 0..1_000 {
                self.request(cell, Request::Revoke { name, session: SessionId(1), acquire_id: RequestId(1) });
            }
        }
    }

    fn run_iterations(&mut self, count: usize) {
        for _ in 0..count {
            self.now = self.now + Span::from_ms(16);
            self.shard.run_slice(self.now, &mut self.host).unwrap();
            self.iterate(Vec::new());
        }
    }
}

#[test]
fn write_does_not_step_idle_cells() {
    let steps = [1, 64].map(|cells| {
        let mut harness = Harness::with_cells(cells);
        harness.iterate(Vec::new());
        let steps = harness.host.steps;
        let applied = harness.shard.cells()[&CellId(0)].applied();
        harness.write();
        (0..4).for_each(|_| _ = harness.iterate(Vec::new()));
        assert!(harness.shard.cells()[&CellId(0)].applied() > applied);
        let earliest = harness.shard.cells().values().map(|cell| cell.deadline()).min();
        assert_eq!(Some(harness.shard.cells.deadline()), earliest);
        harness.host.steps - steps
    });
    assert_eq!(steps[0], steps[1]);
}

#[test]
fn cells_share_one_write_backlog() {
    let [few, many] = [16, 32].map(|cells| {
        let mut harness = Harness::with_cells(cells);
        harness.flood(cells);
        harness.shard.cells().values().map(|cell| cell.raft().last_index().0 - cell.applied().0).sum::<u64>()
    });
    assert!(few < 6_000 && many.abs_diff(few) < 100, "{few} and {many} entries");
}

#[test]
fn wal_backlog_shortens_iterations() {
    let [idle, behind] = [0, 8].map(|cells| {
        let mut harness = Harness::with_cells(8);
        let client = harness.client();
        let mut requests = Vec::new();
        (0..2_000).for_each(|_| Request::Status.encode(CellId(0), Correlation(1), &mut requests));
        harness.flood(cells);
        let before = harness.shard.metrics.cells[&CellId(0)].replies;
        harness.host.is_disk_paused = true;
        harness.send(client, &requests);
        harness.shard.metrics.cells[&CellId(0)].replies - before
    });
    assert_eq!((idle, behind), (2_000, 256));
}

#[test]
fn waiting_behind_other_cells_is_not_a_disk_stall() {
    let mut harness = Harness::with_cells(6);
    harness.flood(6);
    for _ in 0..4 {
        harness.now = harness.now + Span::from_ms(400);
        harness.iterate(Vec::new());
    }
    let last = harness.shard.cells()[&CellId(5)].raft();
    assert!(last.committed() < last.last_index());
    assert!(harness.shard.status().cells.iter().all(|cell| !cell.is_disk_stalled));
}

#[test]
fn status_reports_the_duration_of_the_last_wal_write() {
    let mut harness = Harness::new();
    let client = harness.client();
    harness.host.is_disk_paused = true;
    harness.write();
    harness.iterate(Vec::new());
    harness.now = harness.now + Span::from_ms(1_100);
    harness.host.is_disk_paused = false;
    harness.iterate(Vec::new());
    harness.host.is_disk_paused = true;
    harness.send(client, &status_request());
    let sent = harness.take_sent(client);
    let mut assembler = Assembler::default();
    let mut input = &sent[..];
    let frame = assembler.next(&mut input, sent.len()).unwrap().unwrap();
    let Ok(Reply::Status(status)) = Reply::decode(&frame) else { panic!("expected a status") };
    assert_eq!(status.wal_write_ms, 1_100);
}

#[test]
fn cells_share_one_cache_budget() {
    const BUDGET: usize = 640 * 1024;
    let mut harness = Harness::with_cells(4);
    harness.shard.cells.cache_budget = CacheBytes { log: BUDGET, history: BUDGET };
    for busy in 1..=4 {
        harness.fill(busy - 1, 14);
        let share = BUDGET / usize::from(busy);
        let caches = harness.shard.cells().values().take(busy.into()).map(|cell| cell.cache_bytes());
        let (logs, histories): (Vec<_>, Vec<_>) = caches.map(|it| (it.log, it.history)).unzip();
        for sizes in [logs, histories] {
            assert!(sizes.iter().sum::<usize>() <= BUDGET, "{sizes:?}");
            // The log is evicted in chunks of about 64 KiB.
            assert!(sizes.iter().all(|bytes| bytes + 70_000 >= share), "{sizes:?}");
        }
    }
}

#[test]
fn larger_state_takes_fewer_snapshots() {
    let [small, large] = [0, 60].map(|sessions| {
        let mut harness = Harness::new();
        harness.fill(0, sessions);
        harness.run_iterations(200);
        harness.host.logged.clear();
        for _ in 0..90 {
            (0..100).for_each(|_| harness.write());
            harness.run_iterations(20);
        }
        harness.host.logged.iter().filter(|event| event.contains("SnapshotTaken")).count()
    });
    assert!(small >= 8 && (1..=3).contains(&large), "{small} and {large} snapshots");
}
