//! Runs the health checks that the dashboard's viewers share.
//!
//! Invariant: a result that depends on one viewer's credentials is shown to no other viewer.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::health::{self, Health};

use super::viewers::{Viewer, lock};

/// Time between health checks, each of which connects to every replica.
const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(5);
/// Age at which a result is no longer shown.
const AGE_MAX: Duration = Duration::from_secs(15);

/// The result of a check, with the time at which it ended.
pub(super) type Report = (Instant, Arc<Health>);

#[derive(Debug, Default)]
pub(super) struct HealthChecks {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// It names no namespace, and every principal may read it.
    shared: Option<Report>,
    is_running: bool,
}

impl HealthChecks {
    /// Returns the latest result that `viewer` may see, and starts a check in the background if one is due.
    pub(super) fn latest(&self, endpoint: &str, viewer: &Arc<Viewer>) -> Option<Arc<Health>> {
        let mut state = lock(&self.state);
        let younger_than = |age| {
            let own = lock(&viewer.refused_check);
            state.shared.iter().chain(&*own).find(|(at, _)| at.elapsed() < age).map(|(_, it)| Arc::clone(it))
        };
        let recent = younger_than(INTERVAL);
        let is_due = recent.is_none();
        let result = recent.or_else(|| younger_than(AGE_MAX));
        if is_due && !state.is_running {
            state.is_running = true;
            tokio::spawn(check(endpoint.to_owned(), Arc::clone(viewer), Arc::clone(&self.state)));
        }
        result
    }
}

/// Checks as the node, so that no viewer's quota or standing matters. Without TLS, the node has no identity,
/// and must borrow the viewer's.
async fn check(endpoint: String, viewer: Arc<Viewer>, state: Arc<Mutex<State>>) {
    let mut credentials = viewer.credentials.clone();
    let is_borrowed = credentials.tls.is_none();
    if !is_borrowed {
        credentials.token = None;
    }
    let result = health::check(&Cluster::new(vec![endpoint], TIMEOUT, credentials), None).await;
    let mut state = lock(&state);
    state.is_running = false;
    let Ok(health) = result else { return };
    let is_private = is_borrowed && health.is_caller_refused();
    let report = Some((Instant::now(), Arc::new(health)));
    if is_private {
        *lock(&viewer.refused_check) = report;
    } else {
        state.shared = report;
    }
}
