//! The TOML form of a policy (`docs/ops/security.md`).

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use lockstep_client::internal::abbreviate;
use lockstep_core::table::key_of;
use lockstep_inspect::principal::check_single_principal;
use lockstep_wire::Name;
use lockstep_wire::limit::{POLICY_BYTES_MAX, PRINCIPAL_BYTES_MAX};
use lockstep_wire::policy::{
    ANONYMOUS, ANY_NAMESPACE, BearerToken, Permission, Policy, Principal, PrincipalId, Quotas, UNLIMITED,
};
use serde::Deserialize;
use toml::{Spanned, Value};
use toml_writer::{ToTomlKey, TomlKeyBuilder};

type Text = Spanned<String>;
/// A byte offset in the file, and the problem there.
type Located = (usize, String);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PolicyFile {
    principals: BTreeMap<Text, PrincipalTable>,
    namespaces: BTreeMap<Text, NamespaceTable>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PrincipalTable {
    tokens: Vec<Text>,
    cluster_admin: bool,
    max_sessions: Option<u32>,
    max_watches: Option<u32>,
    max_connections: Option<NonZeroU32>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct NamespaceTable {
    read: Vec<Text>,
    lock: Vec<Text>,
    admin: Vec<Text>,
    max_locks: Option<u32>,
    max_waiters: Option<u32>,
    max_writes_per_second: Option<NonZeroU32>,
    max_lease: Option<Spanned<Value>>,
}

/// Parses and validates a policy. An error starts with its line number, and never quotes a token.
pub(super) fn parse(text: &str) -> Result<Policy, String> {
    let line_of = |offset| text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
    let policy = compile(text).map_err(|(offset, problem)| format!("line {}: {problem}", line_of(offset)))?;
    match policy.encode().len() {
        ..=POLICY_BYTES_MAX => Ok(policy),
        bytes => Err(format!("the encoded policy takes {bytes} bytes, but the limit is {POLICY_BYTES_MAX}")),
    }
}

fn at<T>(item: &Spanned<T>, problem: impl Into<String>) -> Located {
    (item.span().start, problem.into())
}

fn compile(text: &str) -> Result<Policy, Located> {
    let mut words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    if let Some(offset) = words.find(|word| word.parse::<BearerToken>().is_ok()).and_then(|it| text.find(it))
    {
        return Err((offset, "this is a secret token; list its hash, from `lockstep token hash`".to_owned()));
    }
    let file: PolicyFile = toml::from_str(text)
        .map_err(|error| (error.span().map_or(0, |span| span.start), error.message().to_owned()))?;
    let mut policy = Policy::default();
    for (name, table) in &file.principals {
        add_principal(&mut policy, name, table)?;
    }
    // The other namespaces inherit the quotas of "*".
    let (any, named): (Vec<_>, Vec<_>) =
        file.namespaces.iter().partition(|(name, _)| name.get_ref() == ANY_NAMESPACE);
    for (name, table) in any.into_iter().chain(named) {
        add_namespace(&mut policy, name, table)?;
    }
    check_namespace_hashes(&file)?;
    // An empty file is more likely a failed template or redirection than an intent to deny all access.
    if policy.principals.is_empty() {
        return Err((
            0,
            "the policy lists no principals; to lock out all tenants, list only an admin".to_owned(),
        ));
    }
    Ok(policy)
}

/// A cell counts usage by the hash of a namespace. `Policy::decode` cannot check this, because a logged
/// policy must always replay.
fn check_namespace_hashes(file: &PolicyFile) -> Result<(), Located> {
    // The unlisted namespaces count their writes under "*", even if the file omits it.
    let mut names = BTreeMap::from([(key_of(ANY_NAMESPACE), ANY_NAMESPACE)]);
    for key in file.namespaces.keys() {
        let name = key.get_ref();
        let other = *names.entry(key_of(name)).or_insert(name);
        if other != name {
            let problem = format!(
                "this name has the same hash as {other}, so they would share their quotas; rename one of them"
            );
            return Err(at(key, problem));
        }
    }
    Ok(())
}

/// Checks the syntax of a principal's name.
pub(super) fn principal_name(name: &str) -> Result<String, String> {
    let has_prefix = matches!(name.split_once(':'), Some(("cert" | "token", rest)) if !rest.is_empty());
    let is_valid = (has_prefix || name == ANONYMOUS)
        && name.len() <= PRINCIPAL_BYTES_MAX
        && !name.contains(char::is_control);
    let invalid =
        || format!("invalid principal {:?}: expected cert:NAME, token:NAME or anonymous", abbreviate(name));
    let name = is_valid.then(|| name.to_owned()).ok_or_else(invalid)?;
    check_single_principal(&name)
        .map_err(|why| format!("invalid principal {:?}: {why}", abbreviate(&name)))?;
    Ok(name)
}

fn add_principal(policy: &mut Policy, key: &Text, table: &PrincipalTable) -> Result<(), Located> {
    let name = &principal_name(key.get_ref()).map_err(|problem| at(key, problem))?;
    if name.starts_with("token:") == table.tokens.is_empty() {
        return Err(at(key, "`tokens` is required for a token: principal, and not allowed for any other"));
    }
    let principal = policy.declare(name);
    if principal.name != *name {
        return Err(at(
            key,
            format!("this name has the same hash as {}; rename one of them", principal.name),
        ));
    }
    principal.is_cluster_admin = table.cluster_admin;
    principal.sessions_max = table.max_sessions.unwrap_or(UNLIMITED);
    principal.watches_max = table.max_watches.unwrap_or(UNLIMITED);
    principal.connections_max = table.max_connections.map_or(UNLIMITED, u32::from);
    for token in &table.tokens {
        let hash = token.get_ref().parse().map_err(|problem: &str| at(token, problem))?;
        if let Some(other) = policy.tokens.insert(hash, PrincipalId::of(name)) {
            return Err(at(
                token,
                format!("this token is already listed for {}", policy.principals[&other].name),
            ));
        }
    }
    Ok(())
}

fn add_namespace(policy: &mut Policy, key: &Text, table: &NamespaceTable) -> Result<(), Located> {
    let name = key.get_ref();
    if name != ANY_NAMESPACE && (name.contains(['/', '*']) || Name::parse(&format!("/ls/{name}/x")).is_err())
    {
        return Err(at(
            key,
            format!(
                "invalid namespace {:?}: expected the segment after /ls/, or \"*\" for all",
                abbreviate(name)
            ),
        ));
    }
    for (permission, grantees) in Permission::ALL.into_iter().zip([&table.read, &table.lock, &table.admin]) {
        for grantee in grantees {
            principal_name(grantee.get_ref()).map_err(|problem| at(grantee, problem))?;
            let unknown =
                || at(grantee, format!("unknown principal; add [principals.{:?}]", grantee.get_ref()));
            let principal = policy.principals.get_mut(&PrincipalId::of(grantee.get_ref()));
            // An unlisted name can have the hash of a listed one.
            let principal = principal.filter(|it| it.name == *grantee.get_ref()).ok_or_else(unknown)?;
            principal.grants.insert(name.clone(), permission);
        }
    }
    let (_, defaults) = policy.quotas(ANY_NAMESPACE);
    let quotas = Quotas {
        locks_max: table.max_locks.unwrap_or(defaults.locks_max),
        waiters_max: table.max_waiters.unwrap_or(defaults.waiters_max),
        writes_per_second_max: table.max_writes_per_second.map_or(defaults.writes_per_second_max, u32::from),
        lease_ms_max: table.max_lease.as_ref().map_or(Ok(defaults.lease_ms_max), lease_ms)?,
    };
    policy.namespaces.insert(name.clone(), quotas);
    Ok(())
}

fn lease_ms(value: &Spanned<Value>) -> Result<u32, Located> {
    let duration = value.get_ref().as_str().and_then(|text| humantime::parse_duration(text).ok());
    let ms = duration.and_then(|it| u32::try_from(it.as_millis()).ok());
    ms.filter(|ms| *ms <= 86_400_000).ok_or_else(|| {
        at(value, format!("expected a duration up to 24h, such as \"30m\", got {}", value.get_ref()))
    })
}

/// Renders a policy as a file that [`parse`] accepts.
pub(super) fn render(policy: &Policy) -> String {
    let list = |key: &str, items: Vec<String>| {
        (!items.is_empty()).then(|| format!("{key} = {}", Value::from(items)))
    };
    let mut lines = Vec::new();
    let key = |name: &str| TomlKeyBuilder::new(name).as_basic().to_toml_key();
    let mut tokens: BTreeMap<PrincipalId, Vec<String>> = BTreeMap::new();
    policy.tokens.iter().for_each(|(hash, owner)| tokens.entry(*owner).or_default().push(hash.to_string()));
    let mut grants: BTreeMap<&String, Vec<_>> =
        policy.namespaces.keys().map(|name| (name, Vec::new())).collect();
    for principal in by_name(policy) {
        lines.push(format!("\n[principals.{}]", key(&principal.name)));
        lines.extend(list("tokens", tokens.remove(&PrincipalId::of(&principal.name)).unwrap_or_default()));
        for (namespace, permission) in &principal.grants {
            grants.entry(namespace).or_default().push((*permission, &principal.name));
        }
        if principal.is_cluster_admin {
            lines.push("cluster_admin = true".to_owned());
        }
        lines.extend(principal_quotas(principal));
    }
    for (namespace, grants) in grants {
        lines.push(format!("\n[namespaces.{}]", key(namespace)));
        for permission in Permission::ALL {
            let grantees = grants.iter().filter(|(granted, _)| *granted == permission);
            lines.extend(list(permission.name(), grantees.map(|(_, name)| (*name).clone()).collect()));
        }
        lines.extend(namespace_quotas(policy.quotas(namespace).1));
    }
    lines.join("\n")
}

pub(super) fn by_name(policy: &Policy) -> Vec<&Principal> {
    let mut principals: Vec<_> = policy.principals.values().collect();
    principals.sort_by_key(|principal| &principal.name);
    principals
}

/// Formats the limits that are set as `key = value`.
fn settings(limits: &[(&str, u32)]) -> Vec<String> {
    limits
        .iter()
        .filter(|(_, limit)| *limit != UNLIMITED)
        .map(|(key, limit)| format!("{key} = {limit}"))
        .collect()
}

pub(super) fn principal_quotas(principal: &Principal) -> Vec<String> {
    settings(&[
        ("max_sessions", principal.sessions_max),
        ("max_watches", principal.watches_max),
        ("max_connections", principal.connections_max),
    ])
}

pub(super) fn namespace_quotas(quotas: Quotas) -> Vec<String> {
    let mut lines = settings(&[
        ("max_locks", quotas.locks_max),
        ("max_waiters", quotas.waiters_max),
        ("max_writes_per_second", quotas.writes_per_second_max),
    ]);
    let lease = humantime::format_duration(Duration::from_millis(quotas.lease_ms_max.into()));
    if quotas.lease_ms_max != UNLIMITED {
        lines.push(format!("max_lease = \"{lease}\""));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = r#"[principals."token:ci"]
        tokens = ["HASH"]
        max_sessions = 5
        [principals."cert:ops"]
        cluster_admin = true
        [namespaces.shop]
        lock = ["token:ci"]
        max_writes_per_second = 10
        [namespaces."*"]
        max_lease = "90m"
    "#;

    #[test]
    fn rendered_policy_parses_to_the_same_policy() {
        let policy =
            parse(&VALID.replace("HASH", &BearerToken::from_random([1; 32]).hash().to_string())).unwrap();
        let inherited = Quotas { writes_per_second_max: 10, lease_ms_max: 5_400_000, ..Quotas::NONE };
        assert_eq!(policy.quotas("shop").1, inherited);
        assert_eq!(parse(&render(&policy)), Ok(policy));
    }

    #[test]
    fn names_with_both_kinds_of_quotes_are_rendered_as_valid_keys() {
        let text = r#"principals."cert:a'\"b" = {}
            namespaces."it's \"x\"".lock = ["cert:a'\"b"]"#;
        let policy = parse(text).unwrap();
        assert_eq!(parse(&render(&policy)), Ok(policy));
    }

    #[test]
    fn errors_give_the_line_and_no_secret() {
        let token = BearerToken::from_random([1; 32]);
        for (from, to, expected) in [
            ("token:ci", "ci", "line 1: invalid principal"),
            ("cert:ops", "cert:ops, cert:bob", "line 4: invalid principal"),
            ("cert:ops", "cert:ops,cert:bob", "line 4: invalid principal"),
            ("cert:ops", "cert:*", "line 4: invalid principal"),
            ("cert:ops", "cert: ops", "line 4: invalid principal"),
            ("\"HASH\"", "", "line 1: `tokens` is required"),
            ("HASH", "sha256:12", "line 2: expected a token's hash"),
            ("HASH", token.expose(), "line 2: this is a secret token"),
            ("HASH", "HASH\", \"HASH", "line 2: this token is already listed"),
            ("max_sessions", "sessions", "line 3: unknown field"),
            ("= 5", "= -5", "line 3: "),
            ("true", "", "line 5: "),
            ("shop", "\"/ls/shop\"", "line 6: invalid namespace"),
            ("shop", "\"shop-*\"", "line 6: invalid namespace"),
            ("[\"token:ci", "[\"cert:ci", "line 7: unknown principal"),
            ("[\"token:ci", "[\"*", "line 7: invalid principal"),
            (VALID, "", "line 1: the policy lists no principals"),
            ("\"90m\"", "3600", "line 10: expected a duration"),
            ("= 10", "= 0", "line 8: "),
            ("90m", "25h", "line 10: expected a duration"),
        ] {
            let error =
                parse(&VALID.replacen(from, to, 1).replace("HASH", &token.hash().to_string())).unwrap_err();
            assert!(error.starts_with(expected) && !error.contains(token.expose()), "{to}: {error}");
        }
    }

    #[test]
    fn namespaces_with_the_same_hash_are_refused() {
        let text = "[principals.anonymous]\n[namespaces.billing]\n[namespaces.shop-ci-3p4neaaawr4iib4]";
        let expected = "line 3: this name has the same hash as billing, so they would share their quotas; \
            rename one of them";
        assert_eq!(parse(text), Err(expected.to_owned()));
    }
}
