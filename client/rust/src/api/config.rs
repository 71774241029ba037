//! A client's settings and their validation.

use std::sync::Arc;
use std::time::Duration;

use lockstep_client_core::truncate_utf8;
use lockstep_wire::ClusterId;
use lockstep_wire::limit::{CLIENT_ID_BYTES_MAX, TTL_MS_MAX, TTL_MS_MIN};
use lockstep_wire::policy::BearerToken;

use crate::error::Error;
use crate::listener::Listener;
use crate::runtime::credentials::Credentials;

const ENDPOINTS_VAR: &str = "LOCKSTEP_ENDPOINTS";
const CLUSTER_ID_VAR: &str = "LOCKSTEP_CLUSTER_ID";

/// Client configuration. Start from [`Config::new`] or [`Config::from_env`], and assign the fields to change.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// Addresses of members or of a TCP load balancer, as `host:port`. One reachable member is enough.
    pub endpoints: Vec<String>,
    /// The cluster to use. The client skips a node of another cluster, and logs a warning. If this is `None`,
    /// the client uses the first cluster that responds, so a stale endpoint can give a lock a second holder.
    pub cluster_id: Option<ClusterId>,
    /// Human-readable name shown on this client's holds.
    pub client_id: String,
    /// TTL of the shared sessions: how long the cell keeps them without a keep-alive.
    pub ttl: Duration,
    /// Timeout for a call, excluding the time an acquire may wait in the queue.
    pub call_timeout: Duration,
    /// How long a session may stay in jeopardy before the client abandons it. The client closes it in the
    /// background once all its holds are released or dropped, or their guards have reported the loss,
    /// unless that would cancel a lock-delay.
    pub grace: Duration,
    /// Move each connection to its cell's leader in the background. That saves a hop per call, but every
    /// election then sends this client to one node for a handshake. Use it for a few busy clients, not for a
    /// fleet.
    pub prefer_leader: bool,
    /// Encryption and authentication.
    pub credentials: Credentials,
    /// Receives wait times, hold times, losses and retries.
    pub listener: Option<Arc<dyn Listener>>,
}

impl Config {
    /// Creates a configuration with defaults: a TTL of 10 s and the client id `<hostname>/<pid>`.
    pub fn new<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Config {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let mut client_id = format!("{host}/{}", std::process::id());
        truncate_utf8(&mut client_id, CLIENT_ID_BYTES_MAX);
        Config {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            cluster_id: None,
            client_id,
            ttl: Duration::from_secs(10),
            call_timeout: Duration::from_secs(10),
            grace: Duration::from_secs(45),
            prefer_leader: false,
            credentials: Credentials::default(),
            listener: None,
        }
    }

    /// Reads comma-separated endpoints from `LOCKSTEP_ENDPOINTS`, the optional [`Config::cluster_id`] from
    /// `LOCKSTEP_CLUSTER_ID`, and [`Credentials::from_env`].
    ///
    /// # Errors
    ///
    /// Fails if `LOCKSTEP_ENDPOINTS` is unset or not valid Unicode, or another variable is invalid.
    pub fn from_env() -> Result<Config, Error> {
        let endpoints = std::env::var(ENDPOINTS_VAR).map_err(|_| Error::Invalid {
            operation: "connecting".to_owned(),
            detail: format!(
                "{ENDPOINTS_VAR} is not set; set it to member addresses such as db1:7400,db2:7400"
            ),
        })?;
        Ok(Config {
            cluster_id: cluster_id_from_env()?,
            credentials: Credentials::from_env()?,
            ..Config::from(&*endpoints)
        })
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        let invalid = |detail: &str| {
            Err(Error::Invalid { operation: "connecting".to_owned(), detail: detail.to_owned() })
        };
        if self.endpoints.is_empty() {
            return invalid("at least one endpoint (host:port) is required");
        }
        if let Some(endpoint) = self.endpoints.iter().find(|endpoint| !is_endpoint(endpoint)) {
            // It may be a misplaced token.
            let endpoint = if endpoint.parse::<BearerToken>().is_ok() { "[redacted]" } else { endpoint };
            return invalid(&format!(
                "invalid endpoint {endpoint}: expected host:port without a scheme or path"
            ));
        }
        if self.client_id.is_empty() || self.client_id.len() > CLIENT_ID_BYTES_MAX {
            return invalid(&format!("client id must be 1 to 128 bytes, got {} bytes", self.client_id.len()));
        }
        if self.client_id.chars().any(char::is_control) {
            return invalid("client id must not contain control characters");
        }
        ttl_ms(self.ttl).map(|_| ())
    }
}

impl From<&str> for Config {
    /// Parses comma-separated endpoints and uses defaults for the rest.
    fn from(endpoints: &str) -> Config {
        Config::new(endpoints.split(',').map(str::trim))
    }
}

impl From<&String> for Config {
    fn from(endpoints: &String) -> Config {
        Config::from(&**endpoints)
    }
}

impl From<String> for Config {
    fn from(endpoints: String) -> Config {
        Config::from(&*endpoints)
    }
}

/// Reads `LOCKSTEP_CLUSTER_ID`. Returns `None` if it is unset or empty.
///
/// # Errors
///
/// Fails if it is not a cluster id. The error omits the value, which may be a misplaced secret.
pub fn cluster_id_from_env() -> Result<Option<ClusterId>, Error> {
    let Some(value) = std::env::var_os(CLUSTER_ID_VAR).filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    let id = value.to_string_lossy().parse().map_err(|detail: &str| Error::Invalid {
        operation: format!("reading {CLUSTER_ID_VAR}"),
        detail: detail.to_owned(),
    })?;
    Ok(Some(id))
}

/// Returns whether `text` has the form `host:port`. Does not resolve or connect.
pub fn is_endpoint(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        let is_ipv6 = host.starts_with('[') && host.ends_with(']');
        !host.is_empty()
            && !host.contains(|c: char| c == '/' || c.is_whitespace())
            && (is_ipv6 || !host.contains(':'))
            && port.parse::<u16>().is_ok_and(|port| port != 0)
    })
}

pub(crate) fn ttl_ms(ttl: Duration) -> Result<u32, Error> {
    let ms = u32::try_from(ttl.as_millis()).ok().filter(|ms| (TTL_MS_MIN..=TTL_MS_MAX).contains(ms));
    ms.ok_or_else(|| Error::Invalid {
        operation: "opening a session".to_owned(),
        detail: format!("TTL must be between 1s and 60s, got {ttl:?}; a lease can last longer"),
    })
}

pub(crate) fn call_timeout_ms(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)
}
