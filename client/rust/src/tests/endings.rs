//! Random closes, outages, revokes and ends of blocks, which test the rules of `driver/ending.rs` together.
//!
//! The cell must keep each lock of a running block, except for the limits in `docs/guide/libraries.md`, and
//! must not keep any lock or wait that no work needs. A seed fixes the actions, but not the order in which
//! tokio polls the branches of a `select!`.

mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use lockstep_wire::rng::Rng;
use tokio::task::{LocalSet, yield_now};
use tokio::time::{Instant, advance, sleep};

use self::work::{Kind, Work};
use super::TTL;
use crate::driver::handle::CloseMode;
use crate::testing::Cell;
use crate::{Client, FencingToken};

const NAMES: [&str; 7] = ["/ls/t/a", "/ls/t/b", "/ls/t/c", "/ls/t/d", "/ls/t/e", "/ls/t/f", "/ls/t/g"];
const ROUNDS: usize = 8;
const SECOND: Duration = Duration::from_secs(1);
/// What a session has left at least when its keep-alives stop.
const SESSION_LEFT: Duration = Duration::from_secs(6);
/// With a longer outage, the client may stop renewing: 45 s after the earliest loss.
const OUTAGE_MAX: Duration = SESSION_LEFT.saturating_add(Duration::from_secs(45));

struct World {
    seed: u64,
    rng: Rng,
    cell: Cell,
    /// New work uses one of the last two.
    clients: Vec<Client>,
    works: Vec<Rc<Work>>,
    /// The time from which the cell may end a hold, although its work still runs.
    excused: BTreeMap<(&'static str, FencingToken), Instant>,
    is_in_outage: bool,
    started: Instant,
    history: Vec<String>,
    /// The situations in which the cell was seen to keep a lock.
    reached: BTreeSet<&'static str>,
}

struct Holder {
    token: FencingToken,
    owner: String,
    client_id: String,
}

#[test]
fn running_blocks_keep_their_locks_and_nothing_leaks() {
    let mut reached = BTreeSet::new();
    for seed in lockstep_cases::seeds(300) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        reached.extend(LocalSet::new().block_on(&runtime.unwrap(), async { World::new(seed).run().await }));
    }
    if lockstep_cases::checks_coverage() {
        assert_eq!(Vec::from_iter(reached), ["closed", "held", "lost", "lost and closed"]);
    }
}

impl World {
    fn new(seed: u64) -> World {
        let cell = Cell::new();
        World {
            seed,
            rng: Rng::new(seed),
            clients: vec![cell.client(), cell.client()],
            cell,
            works: Vec::new(),
            excused: BTreeMap::new(),
            is_in_outage: false,
            started: Instant::now(),
            history: Vec::new(),
            reached: BTreeSet::new(),
        }
    }

    async fn run(mut self) -> BTreeSet<&'static str> {
        for _ in 0..ROUNDS {
            self.act(8).await;
            // Too short for a leaked lock to expire with its session.
            self.settle(2 * SECOND).await;
            match self.rng.below(8) {
                0 => self.cut_off_one_client().await,
                1 => self.outage(OUTAGE_MAX + TTL).await,
                2 => self.outage(SESSION_LEFT).await,
                3 => self.outage(OUTAGE_MAX - SESSION_LEFT).await,
                _ => self.outage(TTL + SECOND).await,
            }
            self.act(3).await;
            self.settle(3 * TTL).await;
        }
        self.note("all work ends".to_owned());
        self.works.iter().for_each(|work| work.end(true));
        self.settle(2 * SECOND).await;
        self.settle(2 * TTL).await;
        self.reached
    }

    /// The cell does not count a jump of the clock against any session, like a time without a leader.
    async fn outage(&mut self, length: Duration) {
        self.note(format!("an outage of {length:?}"));
        self.is_in_outage = true;
        self.clients.iter().for_each(|client| self.cell.partition(client));
        self.works.iter().for_each(|work| work.on_fault());
        if length > OUTAGE_MAX {
            self.excuse(length + SESSION_LEFT / 2, |_, _| true);
        }
        for _ in 0..3 {
            advance(length / 3).await;
            self.act(2).await;
        }
        self.note("the outage ends".to_owned());
        self.is_in_outage = false;
        self.clients.iter().for_each(|client| self.cell.reconnect(client));
    }

    async fn cut_off_one_client(&mut self) {
        let client = self.recent_client();
        self.note(format!("{} is cut off", client.id()));
        self.cell.partition(&client);
        self.works.iter().filter(|work| work.client.id() == client.id()).for_each(|work| work.on_fault());
        self.excuse(SESSION_LEFT, |_, holder| holder.client_id == client.id());
        for _ in 0..3 {
            self.act(2).await;
            self.pause(TTL / 2).await;
        }
        self.note(format!("{} reconnects", client.id()));
        self.cell.reconnect(&client);
    }

    /// Often leaves no time between two actions, so that the driver receives their commands together.
    async fn act(&mut self, count_max: u64) {
        for _ in 0..self.rng.between(1, count_max) {
            match self.rng.below(12) {
                0..=4 => self.start_work(),
                5..=7 => self.end_work(),
                8 => self.close(),
                9 => self.revoke(),
                _ => self.read_handles(),
            }
            match self.rng.below(4) {
                0 => {}
                1 => yield_now().await,
                2 => self.pause(Duration::from_millis(1)).await,
                _ => self.pause(Duration::from_millis(50)).await,
            }
        }
    }

    fn start_work(&mut self) {
        let first = self.index(NAMES.len());
        let mut names = vec![NAMES[first]];
        let kind = [Kind::Run, Kind::Run, Kind::Run, Kind::Guard, Kind::Term][self.index(5)];
        if kind == Kind::Run && self.rng.percent(25) {
            names.push(NAMES[(first + 1) % NAMES.len()]);
        }
        let is_block = |work: &Rc<Work>| work.kind == Kind::Run && work.handle().is_some();
        let work = match self.pick_work(is_block).filter(|_| self.rng.percent(15)) {
            Some(outer) => outer.nested(),
            None => {
                let lock_delay = if self.rng.percent(20) { SECOND } else { Duration::ZERO };
                Work::new(self.recent_client(), kind, names, lock_delay, self.works.len().to_string())
            }
        };
        self.note(format!("{work} starts"));
        self.works.push(work.spawn());
    }

    fn end_work(&mut self) {
        let Some(work) = self.pick_work(|work| !work.has_ended()) else { return };
        let is_dropped = self.rng.percent(50);
        self.note(format!("{work} {}", if is_dropped { "is dropped" } else { "returns" }));
        work.end(is_dropped);
    }

    fn close(&mut self) {
        let client = self.recent_client();
        let mode = if self.rng.percent(85) { CloseMode::AfterBlocks } else { CloseMode::Now };
        self.note(format!("{} is closed: {mode:?}", client.id()));
        drop(client.start_close(mode));
        for work in self.works.iter().filter(|work| work.client.id() == client.id()) {
            work.on_close(mode);
        }
        if self.rng.percent(80) {
            self.clients.push(self.cell.client());
            if self.is_in_outage {
                self.cell.partition(&self.clients[self.clients.len() - 1]);
            }
        }
    }

    fn revoke(&mut self) {
        let name = NAMES[self.index(NAMES.len())];
        let Some(Holder { token, .. }) = self.holder(name) else { return };
        self.note(format!("{name} is revoked"));
        self.excuse(Duration::ZERO, |other, _| other == name);
        self.cell.revoke(name);
        self.works.iter().for_each(|work| work.on_revoke(name, token));
    }

    /// Allows the cell to end some of its current holds after `delay`.
    fn excuse(&mut self, delay: Duration, filter: impl Fn(&str, &Holder) -> bool) {
        let from = Instant::now() + delay;
        for name in NAMES {
            if let Some(holder) = self.holder(name).filter(|holder| filter(name, holder)) {
                let earliest = self.excused.entry((name, holder.token)).or_insert(from);
                *earliest = from.min(*earliest);
            }
        }
    }

    /// Reading a handle after its deadline makes the loss final.
    fn read_handles(&mut self) {
        let lost = self.works.iter().filter(|work| work.handle().is_some_and(|it| !it.is_held())).count();
        self.note(format!("{lost} handles are invalid"));
    }

    /// Lets time pass, and checks that the cell still has each lock that it must keep.
    async fn pause(&mut self, length: Duration) {
        sleep(length).await;
        for name in NAMES {
            let held = self.holder(name).map(|holder| holder.token);
            for work in &self.works {
                let Some(token) = work.must_hold(name) else { continue };
                let is_excused = self.excused.get(&(name, token)).is_some_and(|from| *from <= Instant::now());
                assert!(
                    held == Some(token) || is_excused,
                    "{name} was freed under {work}\n{}",
                    self.report()
                );
            }
        }
    }

    /// Lets time pass, and checks that each hold and wait in the cell belongs to work that needs it.
    async fn settle(&mut self, length: Duration) {
        self.pause(length / 2).await;
        self.read_handles();
        self.pause(length / 2).await;
        for name in NAMES {
            if let Some(Holder { token, owner, client_id }) = self.holder(name) {
                let user = self.works.iter().find(|work| work.may_hold(name, token, &owner));
                let is_allowed = user.is_some() || self.may_let_session_expire(&client_id);
                assert!(is_allowed, "work {owner} leaked {name}\n{}", self.report());
                self.reached.extend(user.and_then(|work| work.situation()));
            }
            for client_id in self.waiters(name) {
                let is_needed = self.works.iter().any(|work| work.may_wait(name, &client_id));
                let is_allowed = is_needed || self.may_let_session_expire(&client_id);
                assert!(is_allowed, "{client_id} leaked a wait for {name}\n{}", self.report());
            }
        }
    }

    /// A close that would cancel a lock-delay lets the session expire instead (`docs/guide/leases.md`).
    fn may_let_session_expire(&self, client_id: &str) -> bool {
        let works = || self.works.iter().filter(|work| work.client.id() == client_id);
        works().any(|work| work.may_owe_lock_delay())
            && works().any(|work| work.since_given_up().is_some_and(|time| time < 2 * TTL))
    }

    fn holder(&self, name: &str) -> Option<Holder> {
        self.cell.inspect(|replica| {
            let holder = replica.table().lock(name).holders().next()?;
            let owner = String::from_utf8(holder.value.to_vec()).unwrap();
            Some(Holder { token: holder.token, owner, client_id: holder.client_id.to_owned() })
        })
    }

    fn waiters(&self, name: &str) -> Vec<String> {
        self.cell.inspect(|it| it.table().lock(name).waiters().map(|it| it.client_id.to_owned()).collect())
    }

    fn index(&mut self, count: usize) -> usize {
        usize::try_from(self.rng.below(count as u64)).unwrap()
    }

    fn recent_client(&mut self) -> Client {
        let age = self.index(2);
        self.clients[self.clients.len() - 1 - age].clone()
    }

    fn pick_work(&mut self, filter: impl Fn(&Rc<Work>) -> bool) -> Option<Rc<Work>> {
        let works: Vec<_> = self.works.iter().filter(|work| filter(work)).cloned().collect();
        (!works.is_empty()).then(|| Rc::clone(&works[self.index(works.len())]))
    }

    fn note(&mut self, event: String) {
        self.history.push(format!("{:.3?}: {event}", self.started.elapsed()));
    }

    fn report(&self) -> String {
        format!("seed {}, at {:.3?}, after:\n{}", self.seed, self.started.elapsed(), self.history.join("\n"))
    }
}
