//! Formats commands, events and replies as short lines for assertions.

use lockstep_wire::Rows;
use lockstep_wire::diagnosis::{BlockedRow, Findings};
use lockstep_wire::entry::{AdminCommand, Command, SessionCommand};
use lockstep_wire::list::{ListRows, LockRow};
use lockstep_wire::reply::{Event, Reply};
use lockstep_wire::watch::Change;

pub(super) fn command(command: &Command<'_>) -> String {
    match command {
        Command::Session(SessionCommand::OpenSession { client_id, .. }) => format!("open {client_id}"),
        Command::Acquire(acquire) => {
            format!("acquire {}/{}", acquire.mutation.session, acquire.mutation.request_id)
        }
        Command::Cancel { mutation, acquire_id } => format!("cancel {}/{acquire_id}", mutation.session),
        Command::Release { mutation, acquire_id, .. } => format!("release {}/{acquire_id}", mutation.session),
        Command::SetValue { mutation, acquire_id, .. } => {
            format!("set value {}/{acquire_id}", mutation.session)
        }
        Command::UpdateClaim(update) => format!("update {}/{}", update.session, update.acquire_id),
        Command::Lease(lease) => format!("lease {}", lease.name),
        Command::Admin(AdminCommand::RequestRelease(hold)) => format!("request release {}", hold.name),
        Command::Admin(AdminCommand::ClearDelay(hold)) => format!("clear delay {}", hold.name),
        Command::Session(SessionCommand::EndSessions { reason, sessions }) => {
            format!("end {} {}", reason.name(), sessions.len())
        }

        Command::Session(SessionCommand::SessionsSilent { silences }) => format!("silent {}", silences.len()),
        Command::Session(SessionCommand::SessionsReturned { sessions }) => {
            format!("returned {}", sessions.len())
        }
        Command::Admin(AdminCommand::Policy(part)) => format!("policy {}", part.id.version),
        Command::Move(step) => format!("move {} {:?}", step.namespace, step.action),
        Command::Admin(AdminCommand::DenyWait { session, acquire_id }) => {
            format!("deny-wait {session}/{acquire_id}")
        }
        Command::Members(members) => format!("members {}", members.members.len()),

        Command::Admin(AdminCommand::RaiseLevel(level)) => format!("raise {level}"),
        Command::Admin(AdminCommand::TestMarker) => "marker".to_owned(),
        Command::Admin(AdminCommand::EndHold { session, acquire_id, reason, .. }) => {
            format!("end hold {session}/{acquire_id} {}", reason.name())
        }
        Command::Noop | Command::Time(_) | Command::Admin(_) => {
            Command::kind_name(command.kind()).expect("the kind is declared").replace('-', " ")
        }
    }
}

pub(super) fn event(event: &Event<'_>) -> String {
    match event {
        Event::HoldEnded { session, acquire_id, reason, .. } => {
            format!("event: hold {session}/{acquire_id} {}", reason.name())
        }
        Event::SessionEnded { session, reason } => format!("event: session {session} {}", reason.name()),
        Event::ReleaseRequested(hold) => format!("event: release {}/{}", hold.session, hold.acquire_id),
        Event::ShuttingDown | Event::Reset { .. } => unreachable!("only the shard sends these"),
        Event::MembersChanged { members } => {
            let members: Vec<&str> = members.iter().map(|endpoint| endpoint.0).collect();
            format!("event: members at {}", members.join(", "))
        }
    }
}

pub(super) fn reply(reply: &Reply<'_>) -> String {
    let status = reply.status().name();
    match reply {
        Reply::Rejected(rejection) if rejection.leader.0 != 0 => {
            format!("{status} ask node {} at {}", rejection.leader, rejection.leader_address)
        }
        Reply::Rejected(rejection) if !rejection.leader_address.is_empty() => {
            format!("{status} ({}) try {}", rejection.detail, rejection.leader_address)
        }
        Reply::Rejected(rejection) if rejection.detail.is_empty() => status.to_owned(),
        Reply::Rejected(rejection) => format!("{status} ({})", rejection.detail),
        Reply::StreamOpened(leader) => format!("stream to node {}", leader.node),
        Reply::Opened { session, ttl_ms, next_request_id } => {
            format!("{status} session {session} ttl {ttl_ms} next {next_request_id}")
        }
        Reply::Attached(rows) => {
            let rows = rows.iter().map(|row| match row.ttl_ms {
                0 => format!(" {} {}", row.session, row.status.name()),
                ttl_ms => format!(
                    " {} {} ttl {ttl_ms} next {}",
                    row.session,
                    row.status.name(),
                    row.next_request_id
                ),
            });
            format!("attached:{}", rows.collect::<String>())
        }
        Reply::KeptAlive(rows) => {
            let rows = rows.iter().map(|row| format!(" {} {}", row.session, row.status.name()));
            format!("alive:{}", rows.collect::<String>())
        }
        Reply::Renewed(rows) => {
            let rows = rows.iter().map(|row| format!(" {}={}/{}", row.index, row.status.name(), row.changes));
            format!("renewed:{}", rows.collect::<String>())
        }
        Reply::Closed { released_total, .. } => format!("{status} released {released_total}"),
        Reply::Granted(grant) if grant.hold_left_ms != 0 => {
            format!("{status} token {} holders {} valid {}", grant.token, grant.holders, grant.hold_left_ms)
        }
        Reply::Granted(grant) => format!("{status} token {} holders {}", grant.token, grant.holders),
        Reply::Queued { position } => format!("{status} {position}"),
        Reply::Lost { token, reason } => format!("{status} token {token} {}", reason.name()),
        Reply::TimedOut { grace_left_ms: left_ms @ 1.. } => format!("{status} grace_left_ms={left_ms}"),
        Reply::TimedOut { .. } | Reply::Cancelled | Reply::Done | Reply::StaleToken => status.to_owned(),
        Reply::Checked { is_current, latest_token, fence_floor } => {
            format!("{status} current {is_current} latest {latest_token} floor {fence_floor}")
        }
        Reply::Lock(lock) => {
            let holders: String = lock.holders.iter().map(|row| format!(" {}", row.session)).collect();
            let waiters: String = lock.waiters.iter().map(|row| format!(" {}", row.session)).collect();
            let delays: String =
                lock.delays.iter().map(|row| format!(", delay of {}", row.session)).collect();
            let grace = if lock.grace_left_ms > 0 { ", grace period" } else { "" };
            format!("{status} held by:{holders}, waiting:{waiters}{delays}{grace}")
        }
        Reply::Session(session) => format!("{status} claims {}", session.claims_total),
        Reply::Page(page) => {
            let next: String = page.next.iter().map(|byte| format!("{byte:02x}")).collect();
            format!("{status}:{} next={next}", spaced(rows(&page.rows)))
        }
        Reply::Status(view) if view.in_grace_period => {
            format!(
                "{status} {} sessions {}, grace period for {} ms",
                view.role, view.sessions, view.grace_left_ms
            )
        }
        Reply::Status(view) => format!("{status} {} sessions {}", view.role, view.sessions),
        Reply::Policy(policy) => format!("{status} policy {}", policy.id.version),
        Reply::Members(view) => format!("{status} members {}", view.members.len()),
        Reply::Namespaces(rows) => format!("{status} namespaces {}", rows.len()),
        Reply::Transferred { leader, term } => format!("{status} leader {leader} term {term}"),
        Reply::BackupChunk(chunk) => {
            let end = if chunk.is_last { " last" } else { "" };
            format!("{status} chunk {} of {}{end}", chunk.chunk, chunk.snapshot)
        }
        Reply::SnapshotCompacted | Reply::Compacted => status.to_owned(),
        Reply::Changes(changes) => {
            let label = if changes.is_initial_state { "state" } else { "changes" };
            let rows: String = changes.rows.iter().map(|row| change(&row)).collect();
            format!(
                "{label} {}:{rows}{}",
                changes.revision,
                if changes.is_complete { "" } else { " and more" }
            )
        }
    }
}

/// One line per row. An overview is a single row.
pub(super) fn rows(rows: &ListRows<'_>) -> Vec<String> {
    match rows {
        ListRows::Locks(rows) => rows
            .iter()
            .map(|row| {
                let LockRow { name, holders, waiters, client_id, since_ms, .. } = row;
                format!("{name} {holders}+{waiters} by {client_id:?} since {since_ms}")
            })
            .collect(),
        ListRows::Holders(rows) => {
            rows.iter().map(|row| format!("{}/{}", row.session, row.acquire_id)).collect()
        }
        ListRows::Waiters(rows) => {
            rows.iter().map(|row| format!("{}. {}/{}", row.position, row.session, row.acquire_id)).collect()
        }
        ListRows::Sessions(rows) => rows
            .iter()
            .map(|row| format!("{} {}+{} silent {}", row.session, row.holds, row.waits, row.silence_ms))
            .collect(),
        ListRows::Claims(rows) => rows.iter().map(|row| format!("{} {}", row.acquire_id, row.name)).collect(),
        ListRows::Diagnosis(findings) => diagnosis(findings),
    }
}

fn diagnosis(findings: &Findings<'_>) -> Vec<String> {
    let waits = |rows: Rows<'_, BlockedRow<'_>>| -> Vec<String> {
        let wait = |row: BlockedRow<'_>| format!("{}@{}+{}", row.acquire_id, row.lock.name, row.lock.waiters);
        rows.iter().map(wait).collect()
    };
    match *findings {
        Findings::Blocked(rows) => waits(rows),
        Findings::History { rows, .. } => rows
            .iter()
            .map(|row| match row.end {
                Some((reason, ended_ms)) => {
                    format!("-{}:{}:{}", row.acquire_id, reason.name(), ended_ms - row.since_ms)
                }
                None => format!("+{}", row.acquire_id),
            })
            .collect(),
        Findings::Registrations(rows) => rows
            .iter()
            .map(|row| format!("{}{}", row.lock, if row.is_late() { ":late" } else { "" }))
            .collect(),
        Findings::Overview(it) => vec![format!(
            "contended{}, blocked{}, late{}, namespaces{}{}",
            spaced(waits(it.contended)),
            spaced(waits(it.blocked)),
            it.late.iter().map(|row| format!(" {}", row.session)).collect::<String>(),
            it.namespaces
                .iter()
                .map(|row| format!(" {}:{}+{}", row.namespace, row.holds, row.waits))
                .collect::<String>(),
            if it.is_partial { ", partial" } else { "" },
        )],
    }
}

/// Concatenates lines, with a space before each.
fn spaced(lines: Vec<String>) -> String {
    lines.into_iter().map(|line| format!(" {line}")).collect()
}

fn change(change: &Change<'_>) -> String {
    match change {
        Change::Held { name, token, value: [], .. } => format!(" +{name} {token}"),
        Change::Held { name, token, value, .. } => {
            format!(" +{name} {token} {:?}", String::from_utf8_lossy(value))
        }
        Change::Ended { name, token, reason, .. } => format!(" -{name} {token} {}", reason.name()),
    }
}
