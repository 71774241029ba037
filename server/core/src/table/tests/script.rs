//! A script interpreter for table tests. The trace echoes each line, followed by its results.
//!
//! - Requests: `A acquire 1 job x wait=9 seen=1,2`, `A release 2 of=1 job token=3`, `A cancel 2 of=1`, `A
//!   set-value 2 of=1 value=new`.
//! - Other entries: `open A`, `tick 100`, `expire A B`, `close A`, `end A`, `revoke A 1 job`, `silent 700
//!   A`, `returned A`, `clock 5000`, `reap`, `noop`, `end-grace`, `request-release A 1 job`, `clear A 1 job`.
//! - Leases, with the key `k`: `lease k job x ttl=9`, `renew k job ttl=9`, `unlease k job`.
//! - Reads: `get job`, `check job 3`, `session A`, `replay <request>`.
//! - `restore 1` restores the table under epoch 1.
//!
//! The first entry has index 1. In epoch 0, a token equals the index of the granting entry.

use std::collections::BTreeMap;
use std::fmt::Write;

use expect_test::Expect;
use lockstep_wire::entry::{AdminCommand, Command, SessionCommand, Silence, TimeCommand};
use lockstep_wire::lease::{AcquireLease, HoldId, HoldOptions, Lease, LeaseAction, LeaseKey};
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::{Acquire, Mode, Mutation};
use lockstep_wire::{Epoch, FencingToken, Nonce, RequestId, Rows, SessionId};

use super::invariants::assert_invariants;
use crate::table::{Durations, LimitKind, Limits, Outcome, Response, Table};

/// A table and the script's names for its sessions.
pub(super) struct Script {
    pub(super) table: Table,
    sessions: BTreeMap<String, SessionId>,
    pub(super) trace: String,
}

/// Runs a script on a new table and returns the trace.
pub(super) fn run(limits: Limits, script: &str) -> String {
    let mut run = Script::new(limits);
    run.lines(script);
    run.trace
}

/// Returns the script that produced a trace, by dropping the indented outcomes.
pub(super) fn commands(trace: &Expect) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let lines = || trace.data().lines().filter(|line| !line.trim().is_empty());
    let margin = lines().map(indent).min();
    lines().filter(|line| Some(indent(line)) == margin).collect::<Vec<_>>().join("\n")
}

/// A line split into words and `key=value` options.
struct Line<'a> {
    words: Vec<&'a str>,
    options: BTreeMap<&'a str, &'a str>,
}

impl<'a> Line<'a> {
    fn parse(line: &'a str) -> Line<'a> {
        let mut parsed = Line { words: Vec::new(), options: BTreeMap::new() };
        for word in line.split_whitespace() {
            match word.split_once('=') {
                Some((key, value)) => {
                    parsed.options.insert(key, value);
                }
                None => parsed.words.push(word),
            }
        }
        parsed
    }

    fn number(&self, key: &str) -> u64 {
        self.options.get(key).map_or(0, |value| value.parse().expect("an option is a number"))
    }

    fn ms(&self, key: &str) -> u32 {
        u32::try_from(self.number(key)).unwrap()
    }

    fn hold_options(&self) -> HoldOptions {
        HoldOptions {
            lock_delay_ms: self.ms("delay"),
            max_hold_ms: self.ms("max_hold"),
            min_hold_ms: self.ms("min_hold"),
        }
    }

    fn seen(&self) -> Vec<RequestId> {
        let list = self.options.get("seen").copied().unwrap_or_default();
        list.split(',')
            .filter(|id| !id.is_empty())
            .map(|id| RequestId(id.parse().expect("seen is a list of ids")))
            .collect()
    }
}

impl Script {
    pub(super) fn new(limits: Limits) -> Script {
        Script { table: Table::new(Epoch(0), limits), sessions: BTreeMap::new(), trace: String::new() }
    }

    pub(super) fn lines(&mut self, script: &str) {
        for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
            self.line(line);
            assert_invariants(&self.table);
        }
    }

    fn line(&mut self, text: &str) {
        writeln!(self.trace, "{text}").unwrap();
        let line = Line::parse(text);
        match line.words[..] {
            ["get", name] => self.get(name),
            ["check", name, token] => self.check(name, token.parse().unwrap(), &line),
            ["session", name] => self.session(name),
            ["restore", epoch] => self.restore(epoch.parse().unwrap()),
            ["replay", ..] => {
                let line = Line { words: line.words[1..].to_vec(), options: line.options };
                let response =
                    self.request(&line, |table, command| table.replay(command).map(format_response));
                writeln!(self.trace, "  {}", response.unwrap_or("new".to_owned())).unwrap();
            }
            _ => self.entry(&line),
        }
    }

    fn restore(&mut self, epoch: u16) {
        match self.table.restored(Epoch(epoch), &Durations::uniform(60_000)) {
            Ok(table) => self.table = table,
            Err(error) => writeln!(self.trace, "  {error}").unwrap(),
        }
    }

    fn entry(&mut self, line: &Line<'_>) {
        let mut out = Vec::new();
        let index = self.table.applied().next();
        match line.words[..] {
            ["open", name] => {
                let mut nonce = [0; 16];
                let secret = line.options.get("nonce").copied().unwrap_or(name);
                nonce[..secret.len()].copy_from_slice(secret.as_bytes());
                let ttl_ms = u32::try_from(line.number("ttl")).unwrap();
                let command = Command::Session(SessionCommand::OpenSession {
                    client_id: name,
                    ttl_ms,
                    nonce: Nonce(nonce),
                    principal: line.options.get("principal").filter(|it| **it != "0").unwrap_or(&""),
                    is_proxied: false,
                });
                self.table.apply(index, &command, &mut out);
                if let [Outcome::Opened { session, .. }, ..] = out[..] {
                    self.sessions.insert(name.to_owned(), session);
                }
            }
            ["tick", ms] => {
                self.table.apply(
                    index,
                    &Command::Time(TimeCommand::Tick { elapsed_ms: ms.parse().unwrap(), wall_ms: 0 }),
                    &mut out,
                );
            }
            [verb @ ("lease" | "renew" | "unlease"), key, lock, ..] => {
                let name = format!("/ls/{}/{lock}", line.options.get("namespace").unwrap_or(&"t"));
                let action = match verb {
                    "lease" => LeaseAction::Acquire(AcquireLease {
                        mode: parse_mode(line.words[3]),
                        wait_ms: line.ms("wait"),
                        options: line.hold_options(),
                        ..AcquireLease::exclusive(key, line.ms("ttl"))
                    }),
                    "renew" => LeaseAction::Renew { ttl_ms: line.ms("ttl") },
                    _ => LeaseAction::Release,
                };
                let lease = Lease { name: &name, key: LeaseKey(key.as_bytes()), action };
                self.table.apply(index, &Command::Lease(lease.hashed()), &mut out);
            }
            [verb @ ("request-release" | "clear"), name, id, lock] => {
                let session = self.id(name);
                let acquire_id = RequestId(id.parse().unwrap());
                let hold = HoldId { name: &format!("/ls/t/{lock}"), session, acquire_id };
                let command = if verb == "clear" {
                    Command::Admin(AdminCommand::ClearDelay(hold))
                } else {
                    Command::Admin(AdminCommand::RequestRelease(hold))
                };
                self.table.apply(index, &command, &mut out);
            }
            ["revoke", name, id, lock] => {
                let session = self.id(name);
                let acquire_id = RequestId(id.parse().unwrap());
                let name = format!("/ls/t/{lock}");
                let reason = EndReason::Revoked;
                let command =
                    Command::Admin(AdminCommand::EndHold { session, acquire_id, name: &name, reason });
                self.table.apply(index, &command, &mut out);
            }
            ["clock", ms] => {
                self.table.apply(
                    index,
                    &Command::Time(TimeCommand::Tick { elapsed_ms: 0, wall_ms: ms.parse().unwrap() }),
                    &mut out,
                );
            }
            [verb @ ("expire" | "close" | "end"), ref names @ ..] => {
                let reason = match verb {
                    "close" => EndReason::Closed,
                    "end" => EndReason::Revoked,
                    _ => EndReason::Expired,
                };
                let ids: Vec<SessionId> = names.iter().map(|name| self.id(name)).collect();
                let sessions = Rows::Slice(&ids);
                self.table.apply(
                    index,
                    &Command::Session(SessionCommand::EndSessions { reason, sessions }),
                    &mut out,
                );
            }
            ["silent", ms, ref names @ ..] => {
                let silence = |name: &&str| Silence { session: self.id(name), ms: ms.parse().unwrap() };
                let silences: Vec<Silence> = names.iter().map(silence).collect();
                let command =
                    Command::Session(SessionCommand::SessionsSilent { silences: Rows::Slice(&silences) });
                self.table.apply(index, &command, &mut out);
            }
            ["returned", ref names @ ..] => {
                let ids: Vec<SessionId> = names.iter().map(|name| self.id(name)).collect();
                let command =
                    Command::Session(SessionCommand::SessionsReturned { sessions: Rows::Slice(&ids) });
                self.table.apply(index, &command, &mut out);
            }
            ["end-grace"] => self.table.apply(
                index,
                &Command::Admin(AdminCommand::EndGracePeriod { namespace: "" }),
                &mut out,
            ),
            ["reap"] => {
                self.table.apply(index, &Command::Time(TimeCommand::Reap { budget: 4_096 }), &mut out)
            }
            ["noop"] => self.table.apply(index, &Command::Noop, &mut out),
            _ => {
                out = self.request(line, |table, command| {
                    let mut out = Vec::new();
                    table.apply(index, command, &mut out);
                    out
                })
            }
        }
        for outcome in &out {
            let text = self.format_outcome(outcome);
            writeln!(self.trace, "  {text}").unwrap();
        }
    }

    fn request<T>(&mut self, line: &Line<'_>, execute: impl FnOnce(&mut Table, &Command<'_>) -> T) -> T {
        let [session, verb, id, ref rest @ ..] = line.words[..] else { panic!("{:?}", line.words) };
        let seen = line.seen();
        let mutation = Mutation {
            session: self.id(session),
            request_id: RequestId(id.parse().expect("a request id is a number")),
            seen: Rows::Slice(&seen),
        };
        let acquire_id = RequestId(line.number("of"));
        match (verb, rest) {
            ("acquire", [name, mode]) => {
                let path = format!("/ls/t/{name}");
                let acquire = Acquire {
                    mutation,
                    mode: parse_mode(mode),
                    wait_ms: line.ms("wait"),
                    options: line.hold_options(),
                    name: &path,
                    value: line.options.get("value").copied().unwrap_or_default().as_bytes(),
                };
                execute(&mut self.table, &Command::Acquire(acquire))
            }
            ("release", [name]) => {
                let path = format!("/ls/t/{name}");
                let token = FencingToken(line.number("token"));
                execute(&mut self.table, &Command::Release { mutation, acquire_id, name: &path, token })
            }
            ("set-value", []) => {
                let value = line.options.get("value").copied().unwrap_or_default().as_bytes();
                execute(&mut self.table, &Command::SetValue { mutation, acquire_id, value })
            }
            ("cancel", []) => execute(&mut self.table, &Command::Cancel { mutation, acquire_id }),
            _ => panic!("no such command: {verb}"),
        }
    }

    fn get(&mut self, name: &str) {
        let lock = self.table.lock(&format!("/ls/t/{name}"));
        let mut trace = match (lock.exists(), lock.fence_floor()) {
            (false, floor) => format!("  absent, floor {floor}\n"),
            (true, FencingToken(0)) => String::new(),
            (true, floor) => format!("  vacant, floor {floor}\n"),
        };
        for holder in lock.holders() {
            let mode = format_mode(lock.mode().expect("a lock with a holder has a mode"));
            let slot = if holder.slot == 0 { String::new() } else { format!(" slot {}", holder.slot) };
            let value = String::from_utf8_lossy(holder.value);
            let since = format_since(holder.since_ms);
            writeln!(
                trace,
                "  {mode} {}.{} token {} fence {}{slot}{since} {value:?}",
                holder.client_id, holder.acquire_id, holder.token, holder.fence
            )
            .unwrap();
        }
        for delay in lock.delays() {
            writeln!(trace, "  delay of token {} slot {} for {}", delay.token, delay.slot, delay.left_ms)
                .unwrap();
        }
        for waiter in lock.waiters() {
            let client = waiter.client_id;
            let id = waiter.acquire_id;
            let mode = format_mode(waiter.mode);
            writeln!(
                trace,
                "  waits {}: {client}.{id} {mode}{}",
                waiter.position,
                format_since(waiter.since_ms)
            )
            .unwrap();
        }
        self.trace.push_str(&trace);
    }

    fn check(&mut self, name: &str, token: u64, line: &Line<'_>) {
        let session = line.options.get("session").map(|name| self.id(name));
        let checked = self.table.check(&format!("/ls/t/{name}"), FencingToken(token), session);
        let word = if checked.is_current { "current" } else { "stale" };
        writeln!(self.trace, "  {word}, latest {}, floor {}", checked.latest_token, checked.fence_floor)
            .unwrap();
    }

    fn session(&mut self, name: &str) {
        let mut trace = String::new();
        match self.table.session(self.id(name)) {
            Ok(session) => {
                let silence = match session.silence_ms() {
                    0 => String::new(),
                    ms => format!(" silent for {ms}"),
                };
                let ttl_ms = session.ttl_ms();
                let next = session.next_request_id();
                writeln!(trace, "  ttl {ttl_ms} next {next}{silence}").unwrap();
                for claim in session.claims() {
                    writeln!(
                        trace,
                        "  {} {} {} {}",
                        claim.acquire_id,
                        claim.name,
                        format_mode(claim.mode),
                        claim.token
                    )
                    .unwrap();
                }
            }
            Err(response) => writeln!(trace, "  {}", format_response(response)).unwrap(),
        }
        self.trace.push_str(&trace);
    }

    /// Resolves a session name or numeric id.
    fn id(&self, name: &str) -> SessionId {
        match self.sessions.get(name) {
            Some(session) => *session,
            None => SessionId(name.parse().expect("a session is opened first")),
        }
    }

    fn name(&self, id: SessionId) -> String {
        let mut named = self.sessions.iter().filter(|(_, session)| **session == id);
        named.next().map_or_else(|| id.to_string(), |(name, _)| name.clone())
    }

    fn format_outcome(&self, outcome: &Outcome) -> String {
        match outcome {
            Outcome::Reply { session, request_id, response } => {
                format!("{}.{request_id} {}", self.name(*session), format_response(*response))
            }
            Outcome::Opened { session, ttl_ms, is_new } => {
                format!("opened {session} ttl {ttl_ms}{}", if *is_new { "" } else { " existing" })
            }
            Outcome::UpdateReply { response } => format!("update {}", format_response(*response)),
            Outcome::OpenRejected { response } => format!("rejected {}", format_response(*response)),
            Outcome::LeaseReply { response, .. } => format_response(*response),
            Outcome::QueuedLeaseReply { response, .. } => format!("waiter {}", format_response(*response)),
            Outcome::ReleaseRequested { .. } | Outcome::Done => "done".to_owned(),
            Outcome::WaitEnded { session, acquire_id } => {
                format!("dequeued {}.{acquire_id}", self.name(*session))
            }
            Outcome::HoldEnded { session, acquire_id, name, token, reason, delay_ms, since_ms: _ } => {
                let name = name.trim_start_matches("/ls/t/");
                let reason = reason.name();
                format!("ended {}.{acquire_id} {name} token {token}: {reason}", self.name(*session))
                    + &unless_zero("with delay", *delay_ms)
            }
            Outcome::SessionEnded { session, reason, released_total, released } => {
                let names: Vec<&str> =
                    released.iter().map(|name| name.trim_start_matches("/ls/t/")).collect();
                let reason = reason.name();
                format!("gone {}: {reason}, released {released_total} {names:?}", self.name(*session))
            }
            Outcome::ValueChanged { session, acquire_id } => {
                format!("value changed {}.{acquire_id}", self.name(*session))
            }
            Outcome::HoldNotFound => "no such hold".to_owned(),
            Outcome::ReapNeeded => "reap needed".to_owned(),
            Outcome::TooManyGraceExceptions => "too many exceptions".to_owned(),
        }
    }
}

/// Returns an empty string if the time is unknown.
fn format_since(ms: u64) -> String {
    if ms == 0 { String::new() } else { format!(" since {ms}") }
}

/// Parses `s`, `x`, or a number of permits.
fn parse_mode(mode: &str) -> Mode {
    match mode {
        "s" => Mode::Shared,
        "x" => Mode::Exclusive,
        permits => Mode::from_permits(permits.parse().expect("a number of permits")),
    }
}

fn unless_zero(label: &str, ms: u32) -> String {
    if ms == 0 { String::new() } else { format!(" {label} {ms}") }
}

fn format_mode(mode: Mode) -> String {
    match mode {
        Mode::Exclusive | Mode::Shared => mode.name().to_owned(),
        Mode::Permits(permits) => format!("semaphore({permits})"),
    }
}

fn format_response(response: Response) -> String {
    let status = response.status().name();
    match response {
        Response::Granted(grant) => {
            let slot = if grant.slot == 0 { String::new() } else { format!(" slot {}", grant.slot) };
            format!("GRANTED token {} fence {}{slot} holders {}", grant.token, grant.fence, grant.holders)
                + &unless_zero("valid", grant.hold_left_ms)
                + if grant.is_release_requested { ", release requested" } else { "" }
        }
        Response::Queued { position } => format!("{status} {position}"),
        Response::Lost { token, reason } => format!("{status} token {token}: {}", reason.name()),
        Response::Limit(kind) => format!("{status} {}", LimitKind::name(kind)),
        Response::Invalid(field) => format!("{status} {field}"),
        Response::Moved(generation) => format!("{status} {generation:?}"),
        Response::Moving
        | Response::TimedOut
        | Response::Cancelled
        | Response::Done
        | Response::StillQueued
        | Response::StaleToken
        | Response::StaleRequest
        | Response::SessionExpired
        | Response::SessionUnknown => status.to_owned(),
    }
}
