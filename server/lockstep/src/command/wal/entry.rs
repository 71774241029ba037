//! Converts log entries to fields for text and JSON output. Session nonces are secrets and are never
//! included.

use lockstep_inspect::timestamp::rfc3339;
use lockstep_wire::entry::{AdminCommand, Command, SessionCommand, TimeCommand};
use lockstep_wire::lease::{KeyHash, Lease, LeaseAction};
use lockstep_wire::proxy::ClaimAction;
use lockstep_wire::request::Mutation;
use lockstep_wire::{CellId, SessionId, SessionName};
use serde_json::{Map, Value, json};

/// Placeholder kind for an entry that cannot be decoded.
pub(super) const UNREADABLE: u16 = u16::MAX;

/// Returns the display name of a command kind.
pub(super) fn name(code: u16) -> String {
    Command::kind_name(code).unwrap_or_else(|| "unreadable".to_owned())
}

/// Returns a command's fields, with 64-bit integers as strings.
pub(super) fn fields(cell: CellId, command: &Command<'_>) -> Map<String, Value> {
    let session_name = |id: SessionId| SessionName { cell, id }.to_string();
    let fields = match command {
        Command::Time(TimeCommand::Reap { budget }) => json!({ "budget": budget }),
        Command::Noop | Command::Admin(AdminCommand::TestMarker) => json!({}),
        Command::Admin(AdminCommand::EndGracePeriod { namespace }) => json!({ "namespace": namespace }),
        Command::Admin(AdminCommand::RaiseLevel(level)) => json!({ "level": level.0 }),
        Command::Session(SessionCommand::OpenSession { client_id, ttl_ms, principal, .. }) => {
            json!({ "client_id": client_id, "principal": principal, "ttl_ms": ttl_ms })
        }
        Command::Acquire(acquire) => with_mutation(
            cell,
            &acquire.mutation,
            json!({
                "mode": acquire.mode.name(),
                "name": acquire.name,
                "wait_ms": acquire.wait_ms,
                "permits": acquire.mode.permits(),
                "lock_delay_ms": acquire.options.lock_delay_ms,
                "max_hold_ms": acquire.options.max_hold_ms,
                "min_hold_ms": acquire.options.min_hold_ms,
                "value_bytes": acquire.value.len(),
            }),
        ),
        Command::Cancel { mutation, acquire_id } => {
            with_mutation(cell, mutation, json!({ "acquire_id": acquire_id.to_string() }))
        }
        Command::Release { mutation, acquire_id, name, token } => with_mutation(
            cell,
            mutation,
            json!({ "acquire_id": acquire_id.to_string(), "name": name, "token": token.to_string() }),
        ),
        Command::SetValue { mutation, acquire_id, value } => with_mutation(
            cell,
            mutation,
            json!({ "acquire_id": acquire_id.to_string(), "value_bytes": value.len() }),
        ),
        Command::UpdateClaim(update) => {
            let mut fields = match update.action {
                ClaimAction::Release { name, token } => {
                    json!({ "action": "release", "name": name, "token": token.to_string() })
                }
                ClaimAction::Cancel => json!({ "action": "cancel" }),
                ClaimAction::SetValue { version, value } => {
                    json!({
                        "action": "set-value",
                        "version": version.to_string(),
                        "value_bytes": value.len(),
                    })
                }
            };
            fields["session"] = session_name(update.session).into();
            fields["acquire_id"] = update.acquire_id.to_string().into();
            fields
        }
        Command::Lease(lease) => lease_fields(lease),
        Command::Admin(AdminCommand::RequestRelease(hold))
        | Command::Admin(AdminCommand::ClearDelay(hold)) => json!({
            "session": session_name(hold.session),
            "acquire_id": hold.acquire_id.to_string(),
            "name": hold.name,
        }),
        Command::Session(SessionCommand::EndSessions { reason, sessions }) => {
            json!({ "reason": reason.name(), "sessions": strings(sessions.iter().map(session_name)) })
        }
        Command::Admin(AdminCommand::EndHold { session, acquire_id, name, reason }) => json!({
            "session": session_name(*session),
            "acquire_id": acquire_id.to_string(),
            "name": name,
            "reason": reason.name(),
        }),
        Command::Time(TimeCommand::Tick { elapsed_ms, wall_ms }) => {
            json!({ "elapsed_ms": elapsed_ms, "wall_clock": rfc3339(*wall_ms) })
        }
        Command::Session(SessionCommand::SessionsSilent { silences }) => json!({
            "sessions": strings(silences.iter().map(|silence| session_name(silence.session))),
            "silent_ms": silences.iter().map(|silence| silence.ms).collect::<Vec<_>>(),
        }),
        Command::Session(SessionCommand::SessionsReturned { sessions }) => {
            json!({ "sessions": strings(sessions.iter().map(session_name)) })
        }
        Command::Move(step) => json!({
            "namespace": step.namespace,
            "step": format!("{:?}", step.action),
            "source": step.source.0,
            "target": step.to.cell.0,
            "generation": step.to.generation.0.to_string(),
            "started": step.started.to_string(),
        }),
        Command::Admin(AdminCommand::Policy(part)) => json!({
            "version": part.id.version.to_string(),
            "offset": part.offset,
            "bytes": part.bytes.len(),
            "last": part.is_last,
        }),
        Command::Admin(AdminCommand::DenyWait { session, acquire_id }) => {
            json!({ "session": session_name(*session), "acquire_id": acquire_id.to_string() })
        }
        Command::Members(members) => {
            let nodes = |is_voter: bool| {
                strings(members.members.iter().filter(|it| it.is_voter == is_voter).map(|it| it.node))
            };
            json!({
                "voters": nodes(true),
                "learners": nodes(false),
                "node_max": members.node_max.to_string(),
            })
        }
    };
    match fields {
        Value::Object(fields) => fields,
        other => unreachable!("the fields of a command are an object, not {other}"),
    }
}

fn lease_fields(lease: &Lease<'_, KeyHash>) -> Value {
    let mut fields = match lease.action {
        LeaseAction::Acquire(acquire) => json!({
            "owner": acquire.owner,
            "principal": acquire.principal,
            "ttl_ms": acquire.ttl_ms,
            "mode": acquire.mode.name(),
            "wait_ms": acquire.wait_ms,
            "permits": acquire.mode.permits(),
            "lock_delay_ms": acquire.options.lock_delay_ms,
            "max_hold_ms": acquire.options.max_hold_ms,
            "min_hold_ms": acquire.options.min_hold_ms,
            "value_bytes": acquire.value.len(),
        }),
        LeaseAction::Renew { ttl_ms } => json!({ "ttl_ms": ttl_ms }),
        LeaseAction::Release => json!({}),
    };
    fields["name"] = json!(lease.name);
    // Half of the hash is enough to follow one lease through the log.
    fields["key_hash"] = json!(format!("{:016x}", lease.key.0));
    fields
}

fn with_mutation(cell: CellId, mutation: &Mutation<'_>, mut fields: Value) -> Value {
    fields["session"] = json!(SessionName { cell, id: mutation.session }.to_string());
    fields["request_id"] = json!(mutation.request_id.to_string());
    fields["seen"] = json!(strings(mutation.seen.iter()));
    fields
}

fn strings(numbers: impl Iterator<Item = impl ToString>) -> Vec<String> {
    numbers.map(|number| number.to_string()).collect()
}

/// Formats fields as `name value` pairs, omitting empty lists, `false` and 0.
pub(super) fn line(fields: &Map<String, Value>) -> String {
    let mut text = String::new();
    for (name, value) in fields {
        let value = match value {
            Value::Array(values) if values.is_empty() => continue,
            Value::Array(values) => values.iter().map(unquoted).collect::<Vec<_>>().join(","),
            Value::Bool(false) => continue,
            other if *other == json!(0) => continue,
            other => unquoted(other),
        };
        text += &format!("  {name} {value}");
    }
    text
}

/// Omits JSON quotes unless the string is empty or contains spaces or control characters.
fn unquoted(value: &Value) -> String {
    match value {
        Value::String(text) if !text.is_empty() && !text.contains(|c: char| c.is_control() || c == ' ') => {
            text.clone()
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::lease::HoldOptions;
    use lockstep_wire::request::{Acquire, Mode};
    use lockstep_wire::{Nonce, RequestId, Rows};

    use super::*;

    #[test]
    fn session_nonce_is_never_printed() {
        let command = Command::Session(SessionCommand::OpenSession {
            client_id: "alpha 7",
            ttl_ms: 9_000,
            nonce: Nonce([0xab; 16]),
            principal: "cert:a",
            is_proxied: false,
        });
        let fields = fields(CellId(0), &command);
        assert_eq!(line(&fields), "  client_id \"alpha 7\"  principal cert:a  ttl_ms 9000");
        assert_eq!(
            Value::Object(fields),
            json!({ "client_id": "alpha 7", "principal": "cert:a", "ttl_ms": 9_000 })
        );
    }

    #[test]
    fn acquire_formats_as_one_line() {
        let command = Command::Acquire(Acquire {
            mutation: Mutation {
                session: SessionId(1 << 60),
                request_id: RequestId(2),
                seen: Rows::Slice(&[]),
            },
            mode: Mode::Exclusive,
            wait_ms: 250,
            options: HoldOptions::NONE,
            name: "/ls/a/b",
            value: b"",
        });
        let expected = "  mode exclusive  name /ls/a/b  permits 1  request_id 2  \
                      session 5:1152921504606846976  wait_ms 250";
        assert_eq!(line(&fields(CellId(5), &command)), expected);
        assert_eq!(name(command.kind()), "acquire");
    }
}
