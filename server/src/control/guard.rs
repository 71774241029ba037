//! Keeps web pages from using an operator's browser to reach the HTTP port.
//!
//! A cross-site request carries a foreign `Origin`. After DNS rebinding the origin matches, but `Host` is the
//! attacker's name; with TLS, the certificate check already prevents that.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

#[derive(Clone, Debug)]
pub(super) struct Guard {
    pub(super) is_tls: bool,
    /// The accepted host names, besides `localhost` and IP addresses.
    pub(super) hosts: Arc<[String]>,
}

impl Guard {
    fn check(&self, headers: &HeaderMap) -> Result<(), &'static str> {
        // Browsers always send `Host`. Some load balancers' probes do not.
        if !self.is_tls && !headers.get_all(header::HOST).iter().all(|host| self.is_known(host)) {
            return Err("unknown Host header; add the name to `listen.http_hosts`\n");
        }
        let scheme: &[u8] = if self.is_tls { b"https://" } else { b"http://" };
        let own = headers.get(header::HOST).map(|host| [scheme, host.as_bytes()].concat());
        let is_own = |origin: &HeaderValue| {
            own.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(origin.as_bytes()))
        };
        if !headers.get_all(header::ORIGIN).iter().all(is_own) {
            return Err("cross-origin requests are not allowed\n");
        }
        Ok(())
    }

    fn is_known(&self, host: &HeaderValue) -> bool {
        let Ok(authority) = Authority::try_from(host.as_bytes()) else { return false };
        let host = authority.host().trim_matches(['[', ']']);
        let mut names = self.hosts.iter().map(String::as_str).chain(["localhost"]);
        host.parse::<IpAddr>().is_ok() || names.any(|name| name.eq_ignore_ascii_case(host))
    }
}

pub(super) async fn filter(State(guard): State<Guard>, request: Request, next: Next) -> Response {
    let response = match guard.check(request.headers()) {
        Ok(()) => next.run(request).await,
        Err(reason) => (StatusCode::FORBIDDEN, reason).into_response(),
    };
    let headers = [
        ("x-content-type-options", "nosniff"),
        ("cross-origin-resource-policy", "same-origin"),
        ("content-security-policy", "default-src 'none'; frame-ancestors 'none'"),
    ];
    (headers, response).into_response()
}
