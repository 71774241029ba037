//! A lock table and simulated clients for benchmarks. As in a cell, each entry advances the log index by one.

use lockstep_core::table::{Limits, Outcome, Outcomes, Response, Table};
use lockstep_wire::entry::{Command, SessionCommand};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::limit::TTL_MS_MAX;
use lockstep_wire::request::{Acquire, Mode, Mutation};
use lockstep_wire::{Epoch, FencingToken, LogIndex, Nonce, RequestId, Rows, SessionId};

/// A simulated client.
#[derive(Clone, Copy, Debug)]
pub struct Client {
    /// The session id.
    pub session: SessionId,
    /// The latest request id. The next request acknowledges its outcome.
    pub last: RequestId,
}

/// Identifies a hold to release.
#[derive(Clone, Copy, Debug)]
pub struct Hold {
    /// Request id of the acquire.
    pub acquire_id: RequestId,
    /// The fencing token. Valid only if the acquire was granted without waiting.
    pub token: FencingToken,
}

/// A lock table and its applied index.
#[derive(Debug)]
pub struct Bench {
    /// The table.
    pub table: Table,
    /// The index of the last entry.
    pub index: LogIndex,
    outcomes: Outcomes,
    /// Entries since the last `take_entries`, if recording is on.
    entries: Option<Vec<Box<[u8]>>>,
}

/// Returns the name of a session's lock in a filled table. Names are hashed so that a session's locks are not
/// adjacent.
pub fn lock_name(session: SessionId, number: u64) -> String {
    let hash = (session.0 << 16 | number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    format!("/ls/filling/{hash:016x}")
}

impl Default for Bench {
    fn default() -> Bench {
        Bench::new()
    }
}

impl Bench {
    /// Creates a table in which `sessions` clients hold `locks_each` locks each. Also returns the clients and
    /// their holds.
    pub fn filled(sessions: u64, locks_each: u64) -> (Bench, Vec<(Client, Vec<Hold>)>) {
        let mut bench = Bench::new();
        let clients = bench.fill(sessions, locks_each);
        (bench, clients)
    }

    /// Creates an empty table.
    pub fn new() -> Bench {
        let table = Table::new(Epoch(0), Limits::default());
        Bench { table, index: LogIndex(0), outcomes: Outcomes::new(), entries: None }
    }

    /// Fills a table that has no locks yet.
    pub fn fill(&mut self, sessions: u64, locks_each: u64) -> Vec<(Client, Vec<Hold>)> {
        let clients: Vec<Client> = (0..sessions).map(|number| self.open(number)).collect();
        let fill = |mut client: Client| {
            let session = client.session;
            let hold = |number| self.acquire(&mut client, &lock_name(session, number));
            let holds = (0..locks_each).map(hold).collect();
            (client, holds)
        };
        let clients = clients.into_iter().map(fill).collect();
        assert_eq!(self.table.locks_len() as u64, sessions * locks_each);
        clients
    }

    /// Turns recording of applied entries on or off.
    pub fn record_entries(&mut self, is_enabled: bool) {
        self.entries = is_enabled.then(Vec::new);
    }

    /// Takes the recorded entries in their log encoding. The last one is at `self.index`.
    pub fn take_entries(&mut self) -> Vec<Box<[u8]>> {
        self.entries.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Applies the next entry.
    pub fn apply(&mut self, command: &Command<'_>) {
        self.index = self.index.next();
        self.outcomes.clear();
        self.table.apply(self.index, command, &mut self.outcomes);
        if let Some(entries) = &mut self.entries {
            let mut entry = Vec::new();
            command.encode(&mut entry);
            entries.push(entry.into_boxed_slice());
        }
    }

    fn open(&mut self, number: u64) -> Client {
        let mut nonce = Nonce::default();
        nonce.0[..8].copy_from_slice(&number.to_le_bytes());
        self.apply(&Command::Session(SessionCommand::OpenSession {
            client_id: "bench",
            ttl_ms: TTL_MS_MAX,
            nonce,
            principal: Default::default(),
            is_proxied: false,
        }));
        let Some(&Outcome::Opened { session, .. }) = self.outcomes.first() else {
            panic!("the session was not opened: {:?}", self.outcomes);
        };
        Client { session, last: RequestId(0) }
    }

    /// Acquires a lock or joins its wait queue.
    pub fn acquire(&mut self, client: &mut Client, name: &str) -> Hold {
        let seen = [client.last];
        client.last.0 += 1;
        self.apply(&Command::Acquire(Acquire {
            mutation: Mutation { session: client.session, request_id: client.last, seen: Rows::Slice(&seen) },
            mode: Mode::Exclusive,
            wait_ms: 30_000,
            options: HoldOptions::NONE,
            name,
            value: b"",
        }));
        Hold { acquire_id: client.last, token: self.token() }
    }

    /// Returns the token of any grant that the last entry made.
    pub fn token(&self) -> FencingToken {
        FencingToken(self.table.revision().0)
    }

    /// Releases a hold.
    pub fn release(&mut self, client: &mut Client, name: &str, hold: Hold) {
        let seen = [client.last];
        client.last.0 += 1;
        self.apply(&Command::Release {
            mutation: Mutation { session: client.session, request_id: client.last, seen: Rows::Slice(&seen) },
            acquire_id: hold.acquire_id,
            name,
            token: hold.token,
        });
    }

    /// Releases and reacquires a lock: two entries.
    pub fn reacquire(&mut self, client: &mut Client, name: &str, hold: &mut Hold) {
        self.release(client, name, *hold);
        *hold = self.acquire(client, name);
    }

    /// Returns the replies produced by the last entry.
    pub fn replies(&self) -> Vec<Response> {
        let answer = |outcome: &Outcome| match outcome {
            Outcome::Reply { response, .. } => Some(*response),
            _ => None,
        };
        self.outcomes.iter().filter_map(answer).collect()
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::entry::TimeCommand;

    use super::*;

    /// A real node's log has such a tick, after which session ids and tokens are not log indexes.
    #[test]
    fn clients_work_after_the_token_floor_has_risen() {
        const YEAR_2027_MS: u64 = 1_798_761_600_000;
        let mut bench = Bench::new();
        bench.apply(&Command::Time(TimeCommand::Tick { elapsed_ms: 1, wall_ms: YEAR_2027_MS }));
        let (mut client, holds) = bench.fill(1, 1).remove(0);
        let name = lock_name(client.session, 0);
        bench.release(&mut client, &name, holds[0]);
        assert_eq!(bench.replies(), [Response::Done]);
    }
}
