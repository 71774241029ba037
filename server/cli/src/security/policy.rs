//! `lockstep policy` and `lockstep whoami`.

mod file;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use lockstep_client::internal::read_text;
use lockstep_client::{Client, Error};
use lockstep_inspect::cluster::{query_any_cell, query_cells, select_cells};
use lockstep_inspect::table;
use lockstep_inspect::text::{group_by_message, pluralize};
use lockstep_wire::CellId;
use lockstep_wire::limit::LEASE_MS_MAX;
use lockstep_wire::policy::{
    ANONYMOUS, ANY_NAMESPACE, Permission, Policy, PolicyId, Principal, PrincipalId, checksum,
};
use serde_json::json;

use crate::connection::ClusterArgs;
use crate::exit::exit_code;
use crate::output::{escape, format_client, print, print_stderr};

/// Check, apply or show the access policy.
#[derive(Args, Debug)]
pub struct PolicyArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Validate a policy file and explain what it grants. Needs no cluster.
    Check {
        /// Policy file.
        file: PathBuf,
        /// Explain only this principal, such as cert:web or token:ci.
        #[arg(long = "as", value_name = "PRINCIPAL", value_parser = file::principal_name)]
        principal: Option<String>,
    },
    /// Replace the policy of every cell. Safe to rerun after a partial failure.
    ///
    /// Removing a permission ends waits and watches, but not holds. The surviving holds are listed.
    Apply {
        /// Policy file.
        file: PathBuf,
        /// List the principals that would be added, changed or removed, and change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Print the policy in effect as TOML.
    Show {
        /// Cell to read (default: the first that responds).
        #[arg(long, value_name = "ID")]
        cell: Option<u16>,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
}

/// Show your principal, permissions and quotas.
#[derive(Args, Debug)]
pub struct WhoamiArgs {
    /// Cell to ask (default: the first that responds).
    #[arg(long, value_name = "ID")]
    cell: Option<u16>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn run(args: PolicyArgs) -> Result<u8, Error> {
    match args.action {
        Action::Check { file, principal } => print(&check(&load(&file)?, principal.as_deref())),
        Action::Apply { file, dry_run, cluster } => return apply(&file, dry_run, cluster).await,
        Action::Show { cell, cluster } => {
            let client = cluster.connect().await?;
            let read = |cell| {
                let client = client.clone();
                async move { client.policy(cell).await }
            };
            let (cell, info) = query_any_cell(&select_cells(client.cells().await?, cell)?, read).await?;
            print(&format!("# Cell {cell} has {}.\n{}", info.id, file::render(&info.policy)));
        }
    }
    Ok(0)
}

pub(crate) async fn whoami(args: WhoamiArgs) -> Result<u8, Error> {
    let client = args.cluster.connect().await?;
    let read = |cell| {
        let client = client.clone();
        async move { client.who_am_i(cell).await }
    };
    let (_, info) = query_any_cell(&select_cells(client.cells().await?, args.cell)?, read).await?;
    for principal in info.policy.principals.values() {
        let grants = principal.grants.iter().map(|(namespace, it)| (namespace.clone(), json!(it.name())));
        let json = json!({
            "principal": principal.name,
            "cluster_admin": principal.is_cluster_admin,
            "permissions": grants.collect::<serde_json::Map<_, _>>(),
            "policy_version": info.id.version.to_string(),
        });
        print(&if args.json {
            json.to_string()
        } else {
            format!("{}{}", explain(&info.policy, principal), info.id)
        });
    }
    Ok(0)
}

fn invalid(path: &Path, detail: String) -> Error {
    Error::Invalid { operation: path.display().to_string(), detail }
}

fn load(path: &Path) -> Result<Policy, Error> {
    let text = read_text(path).map_err(|error| error.to_string());
    let policy = text.and_then(|text| file::parse(&text)).map_err(|detail| invalid(path, detail))?;
    // This is no error, because a lock's name may have spaces.
    for name in policy.namespaces.keys().filter(|name| name.trim() != *name) {
        print_stderr(&format!(
            "warning: namespace {name:?} starts or ends with a space, which is probably a mistake; its \
             permissions and quotas do not apply to {:?}",
            name.trim()
        ));
    }
    Ok(policy)
}

fn check(policy: &Policy, only: Option<&str>) -> String {
    if let Some(name) = only {
        let absent =
            || format!("{name} is not in the policy; it cannot connect unless it is in a node's `admins`");
        return policy.principals.get(&PrincipalId::of(name)).map_or_else(absent, |it| explain(policy, it));
    }
    format!(
        "{}valid: {}, {}, checksum {:016x}",
        file::by_name(policy).into_iter().map(|principal| explain(policy, principal)).collect::<String>(),
        pluralize(policy.principals.len() as u64, "principal"),
        pluralize(policy.namespaces.len() as u64, "namespace"),
        checksum(&policy.encode()),
    )
}

/// Describes a principal's effective permissions and quotas.
fn explain(policy: &Policy, principal: &Principal) -> String {
    let mut heading = vec![escape(&principal.name)];
    if principal.is_cluster_admin {
        let condition = if principal.name == ANONYMOUS { " (only without TLS)" } else { "" };
        heading.push(format!("cluster admin{condition}"));
    }
    heading.extend(file::principal_quotas(principal));
    let rows = principal.grants.keys().map(|namespace| {
        let permissions = Permission::ALL.into_iter().filter(|it| principal.may(*it, namespace));
        let path =
            if namespace == ANY_NAMESPACE { "all namespaces".to_owned() } else { format!("/ls/{namespace}") };
        let quotas = file::namespace_quotas(policy.quotas(namespace).1);
        [escape(&path), permissions.map(Permission::name).collect::<Vec<_>>().join(", "), quotas.join(", ")]
    });
    let rows = if principal.grants.is_empty() { String::new() } else { table::indented(rows) };
    format!("{}\n{rows}", heading.join(", "))
}

/// Reuses the newest version if it is this policy, so that a rerun only completes the remaining cells.
fn next_id(current: &[PolicyId], checksum: u64) -> PolicyId {
    let newest = current.iter().map(|id| id.version).max().unwrap_or(0);
    let is_same = newest > 0 && current.iter().all(|id| id.version < newest || id.checksum == checksum);
    PolicyId { version: newest.saturating_add(u64::from(!is_same)), checksum }
}

/// Lists the principals whose access differs, one line per kind of change.
fn changes(old: &Policy, new: &Policy) -> Vec<String> {
    let access = |policy: &Policy| -> BTreeMap<String, (String, Vec<_>)> {
        let mut tokens: BTreeMap<PrincipalId, Vec<_>> = BTreeMap::new();
        policy.tokens.iter().for_each(|(hash, owner)| tokens.entry(*owner).or_default().push(*hash));
        let row = |(id, it): (_, &Principal)| {
            (escape(&it.name), (explain(policy, it), tokens.remove(id).unwrap_or_default()))
        };
        policy.principals.iter().map(row).collect()
    };
    let old = access(old);
    let new = access(new);
    let changed = new.iter().filter(|(name, it)| old.get(*name).is_some_and(|old| old != *it));
    let kinds: [(_, Vec<&str>); 3] = [
        ("added", new.keys().filter(|name| !old.contains_key(*name)).map(String::as_str).collect()),
        ("changed", changed.map(|(name, _)| name.as_str()).collect()),
        ("removed", old.keys().filter(|name| !new.contains_key(*name)).map(String::as_str).collect()),
    ];
    let kinds = kinds.iter().filter(|(_, names)| !names.is_empty());
    kinds.map(|(kind, names)| format!("{kind}: {}", names.join(", "))).collect()
}

/// Whether any namespace may have longer leases under `new`, including one that neither policy lists.
fn raises_max_lease(old: &Policy, new: &Policy) -> bool {
    let limit = |policy: &Policy, namespace| policy.quotas(namespace).1.lease_ms_max.min(LEASE_MS_MAX);
    let listed = old.namespaces.keys().chain(new.namespaces.keys()).map(String::as_str);
    listed.chain([ANY_NAMESPACE]).any(|namespace| limit(new, namespace) > limit(old, namespace))
}

/// Whether the policy has a cluster admin whose name starts with `prefix`.
fn has_admin(policy: &Policy, prefix: &str) -> bool {
    policy
        .principals
        .values()
        .any(|principal| principal.is_cluster_admin && principal.name.starts_with(prefix))
}

/// Whether all members of `cells` have loopback addresses, so that a token reaches them without TLS.
async fn is_on_loopback(client: &Client, cells: &[CellId]) -> Result<bool, Error> {
    let mut addresses = BTreeSet::new();
    for cell in cells {
        addresses.extend(client.status(*cell).await?.members.into_iter().map(|member| member.address));
    }
    // A connection to the unspecified address goes over loopback.
    let is_loopback = |it: SocketAddr| it.ip().to_canonical().is_loopback() || it.ip().is_unspecified();
    for address in addresses.iter().filter(|address| !address.is_empty()) {
        if !tokio::net::lookup_host(address).await.is_ok_and(|mut resolved| resolved.all(is_loopback)) {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn apply(path: &Path, is_dry_run: bool, mut cluster: ClusterArgs) -> Result<u8, Error> {
    let policy = load(path)?;
    let cells = cluster.discover_unique(None).await?;
    let has_tls = cluster.credentials.tls.is_some();
    if has_tls && has_admin(&policy, ANONYMOUS) {
        let detail = "anonymous cannot be a cluster admin in a cluster with TLS; \
            give `cluster_admin` to a cert: or token: principal instead";
        return Err(invalid(path, detail.to_owned()));
    }
    let client = cluster.connect().await?;
    let before = query_cells(&cells, |cell| {
        let client = client.clone();
        async move { client.policy(cell).await }
    })
    .await;
    // In the other cells, the caller remains an admin under any policy, or can change nothing.
    let needs_admin = |cell: &CellId| before[usize::from(cell.0)].as_ref().is_ok_and(|it| !it.is_node_admin);
    let at_risk: Vec<CellId> = cells.iter().copied().filter(needs_admin).collect();
    let keeps_admin = at_risk.is_empty()
        || has_admin(&policy, if has_tls { "cert:" } else { ANONYMOUS })
        || (has_admin(&policy, "token:") && (has_tls || is_on_loopback(&client, &at_risk).await?));
    if !keeps_admin {
        let advice = if has_tls {
            "set `cluster_admin = true` for a principal, or apply it as one of the nodes' `admins`"
        } else {
            "without TLS, no certificate can connect, and a token only if all nodes have loopback addresses. \
             Enable TLS, or set `cluster_admin = true` for `anonymous`, which makes every client an admin"
        };
        return Err(invalid(path, format!("this policy would lock out the operators: {advice}")));
    }
    let newest = before.iter().flatten().max_by_key(|info| info.id);
    newest.iter().flat_map(|info| changes(&info.policy, &policy)).for_each(|line| print(&line));
    if is_dry_run {
        before.into_iter().try_for_each(|info| info.map(drop))?;
        print("dry run: nothing was changed");
        return Ok(0);
    }
    let current: Vec<PolicyId> = before.iter().flatten().map(|info| info.id).collect();
    let id = next_id(&current, checksum(&policy.encode()));
    // An unavailable cell must not prevent a lock-out in the others.
    let results = query_cells(&cells, |cell| {
        let client = client.clone();
        let policy = policy.clone();
        let before = before[usize::from(cell.0)].as_ref().map(|info| info.id).map_err(Error::clone);
        async move {
            if before? == id {
                return Ok(format!("unchanged at {id}"));
            }
            client.apply_policy(cell, id.version, &policy).await.map(|()| format!("applied {id}"))
        }
    })
    .await;
    let mut done = Vec::new();
    let mut failed = Vec::new();
    let mut code = 0;
    for (cell, result) in cells.into_iter().zip(results) {
        match result {
            Ok(message) => done.push((cell, message)),
            Err(error) => {
                code = exit_code(&error);
                failed.push((cell, error.to_string()));
            }
        }
    }
    let updated: Vec<CellId> = done.iter().map(|(cell, _)| *cell).collect();
    group_by_message(done).iter().for_each(|line| print(line));
    group_by_message(failed).iter().for_each(|line| print_stderr(line));
    let previous = updated.iter().flat_map(|cell| &before[usize::from(cell.0)]);
    if previous.map(|info| &info.policy).any(|old| raises_max_lease(old, &policy)) {
        print(
            "this policy raises `max_lease`, so `restore --grace safe` would wait too briefly with any earlier \
             backup; save a new one now with `lockstep snapshot save LOCATION`",
        );
    }
    if let Err(error) = print_surviving_holds(&client, &updated).await {
        print_stderr(&format!("the policy is in effect, but {error}"));
    }
    if code != 0 && !updated.is_empty() {
        print_stderr("the cells may now have different policies; run this command again");
    }
    Ok(code)
}

async fn print_surviving_holds(client: &Client, cells: &[CellId]) -> Result<(), Error> {
    let mut rows = Vec::new();
    for cell in cells {
        let locks = client.surviving_holds(*cell).await?;
        rows.extend(locks.iter().map(|it| {
            [escape(&it.name), format!("holder {}", it.session), format_client(&it.client_id, &it.principal)]
        }));
    }
    if !rows.is_empty() {
        let count = pluralize(rows.len() as u64, "lock");
        print(&format!(
            "{count} held without permission until released, expired or revoked:\n{}",
            table::indented(rows)
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rerun_keeps_its_version_unless_another_policy_has_it() {
        let next = |ids: [(u64, u64); 2]| {
            next_id(&ids.map(|(version, checksum)| PolicyId { version, checksum }), 7).version
        };
        assert_eq!(next([(0, 0), (0, 0)]), 1);
        assert_eq!(next([(3, 7), (2, 5)]), 3);
        assert_eq!(next([(3, 7), (3, 5)]), 4);
        assert_eq!(next([(2, 7), (3, 5)]), 4);
    }
}
