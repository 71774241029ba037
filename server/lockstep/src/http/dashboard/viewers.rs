//! Connects to the cluster as the dashboard's viewers, so that the cells enforce the policy.
//!
//! Invariant: these connections present the node's certificate only with a viewer's name in their Hello, and
//! then have only that viewer's permissions.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use lockstep_client::{BearerToken, Client, Config, Credentials, Error, Tls, TokenSource};
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::status;
use lockstep_tls::ServerState;
use lockstep_wire::CellId;
use lockstep_wire::policy::Delegation;
use lockstep_wire::transport::{KeyPrefix, Transport};
use tokio::sync::Semaphore;

use super::health::Report;
use crate::http::credentials;
use crate::http::problem::Problem;

/// How long a call to a cell may take. A refresh shows the other cells if one is unavailable.
const CALL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a viewer's connections are reused. New ones use the latest TLS files.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
/// Maximum number of viewers that are being authenticated, with one connection each.
const SIGN_INS_MAX: usize = 4;

/// Returns the credentials for a Hello on behalf of a request. `tls` is set if the cluster uses TLS.
pub(super) fn hello_token(
    transport: &Transport,
    headers: &HeaderMap,
    tls: Option<&ServerState>,
) -> Result<Option<BearerToken>, Problem> {
    let token = credentials::check(transport, headers, tls)
        .map_err(|detail| Problem(StatusCode::UNAUTHORIZED, detail.to_owned()))?;
    if tls.is_none() {
        return Ok(token);
    }
    let certificate = transport.certificate.as_ref().map(|identity| &*identity.name);
    let token = token.as_ref().map_or("", BearerToken::expose);
    let key = transport.certificate.as_ref().map_or(KeyPrefix::NONE, |identity| identity.key);
    Ok(Some(Delegation { certificate, token, key }.encode()))
}

/// A connected viewer.
#[derive(Debug)]
pub(super) struct Viewer {
    pub(super) credentials: Credentials,
    pub(super) client: Client,
    /// The latest health check in which a node has refused this viewer.
    pub(super) refused_check: Mutex<Option<Report>>,
}

/// The recent viewers, least recently used first.
#[derive(Debug)]
pub(super) struct Viewers {
    /// This node's client address. The client learns the others from it.
    pub(super) endpoint: String,
    connected: Arc<Mutex<Vec<Arc<Viewer>>>>,
    connected_max: usize,
    sign_ins: Semaphore,
}

impl Viewers {
    pub(super) fn new(endpoint: SocketAddr, connected_max: usize) -> Viewers {
        let endpoint = endpoint.to_string();
        let sign_ins = Semaphore::new(SIGN_INS_MAX);
        Viewers { endpoint, connected: Arc::default(), connected_max, sign_ins }
    }

    /// Returns a client that sends `token` in its Hellos. Rejected credentials displace no other viewer.
    pub(super) async fn connect(
        &self,
        token: Option<BearerToken>,
        tls: Option<&ServerState>,
    ) -> Result<Arc<Viewer>, Problem> {
        if let Some(viewer) = self.find(token.as_ref()) {
            return Ok(viewer);
        }
        let _permit = self.sign_ins.acquire().await;
        let tls = tls.map(|tls| Tls::fixed(Arc::clone(&tls.dialing)));
        let mut credentials = Credentials::default();
        credentials.tls = tls;
        credentials.token = token.clone().map(TokenSource::from);
        let mut config = Config::from(&self.endpoint);
        config.call_timeout = CALL_TIMEOUT;
        config.credentials = credentials.clone();
        let client = match Client::connect(config).await {
            Err(error @ Error::Unavailable { .. }) => {
                Err(self.find_refusal(&credentials, CellId(0)).await.unwrap_or(error))
            }
            result => result,
        }?;
        let viewer = Arc::new(Viewer { client, credentials, refused_check: Mutex::default() });
        if let Some(viewer) = self.find(token.as_ref()) {
            return Ok(viewer);
        }
        let mut connected = lock(&self.connected);
        if connected.len() >= self.connected_max {
            let busy =
                || Problem(StatusCode::SERVICE_UNAVAILABLE, "the dashboard has too many users".to_owned());
            let idle = connected.iter().position(|other| Arc::strong_count(other) == 1).ok_or_else(busy)?;
            connected.remove(idle);
        }
        connected.push(Arc::clone(&viewer));
        let connected = Arc::clone(&self.connected);
        let expiring = Arc::downgrade(&viewer);
        tokio::spawn(async move {
            tokio::time::sleep(CONNECTION_LIFETIME).await;
            lock(&connected).retain(|other| Arc::as_ptr(other) != expiring.as_ptr());
        });
        Ok(viewer)
    }

    /// Returns the error with which a cell's members refuse these credentials, if they do.
    pub(super) async fn find_refusal(&self, credentials: &Credentials, cell: CellId) -> Option<Error> {
        let cluster = Cluster::new(vec![self.endpoint.clone()], CALL_TIMEOUT, credentials.clone());
        status::find_refusal(&cluster, cell).await
    }

    /// Closes a viewer's connections, so that its next request is authenticated again.
    pub(super) fn forget(&self, viewer: &Arc<Viewer>) {
        lock(&self.connected).retain(|other| !Arc::ptr_eq(other, viewer));
    }

    fn find(&self, token: Option<&BearerToken>) -> Option<Arc<Viewer>> {
        // Comparing hashes keeps the timing independent of other viewers' secrets.
        let mut connected = lock(&self.connected);
        let hash = token.map(BearerToken::hash);
        let index = connected
            .iter()
            .position(|it| it.credentials.token.as_ref().map(|it| it.current().hash()) == hash)?;
        connected[index..].rotate_left(1);
        connected.last().cloned()
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use axum::http::header;

    use super::*;

    fn plaintext(remote: &str) -> Transport {
        Transport { is_encrypted: false, remote: remote.parse().ok(), certificate: None }
    }

    #[test]
    fn token_is_accepted_in_plaintext_only_from_loopback() {
        let token = BearerToken::from_random([1; 32]);
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, format!("Bearer {}", token.expose()).parse().unwrap());
        let from = |remote: &str| hello_token(&plaintext(remote), &headers, None).ok();
        assert_eq!([from("127.0.0.1:1"), from("10.0.0.1:1")], [Some(Some(token)), None]);
    }

    #[test]
    fn viewer_cannot_supply_a_delegation() {
        let forged = Delegation { certificate: Some("ops"), token: "", key: KeyPrefix::NONE }.encode();
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, format!("Bearer {}", forged.expose()).parse().unwrap());
        assert!(hello_token(&plaintext("127.0.0.1:1"), &headers, None).is_err());
    }
}
