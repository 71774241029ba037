//! Keeps web pages from using an operator's browser to reach an HTTP port.
//!
//! A cross-site request carries a foreign `Origin`. After DNS rebinding the origin matches, but `Host` is the
//! attacker's name; with TLS, the certificate check already prevents that.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

/// The rules of one listener.
#[derive(Clone, Debug)]
pub struct Guard {
    /// Whether the listener uses TLS.
    pub is_tls: bool,
    /// The accepted host names, besides `localhost` and IP addresses.
    pub hosts: Arc<[String]>,
    /// The name of the setting for `hosts`, for error messages.
    pub setting: &'static str,
}

impl Guard {
    /// Checks the `Host` and `Origin` of a request.
    ///
    /// # Errors
    ///
    /// Returns the reason to reject it.
    pub fn check(&self, uri: &Uri, headers: &HeaderMap) -> Result<(), String> {
        // HTTP/2 has the host in the URI. Browsers always name one, but some load balancers' probes do not.
        let authority = uri.authority().map(|authority| authority.as_str().as_bytes());
        let mut hosts =
            headers.get_all(header::HOST).iter().map(HeaderValue::as_bytes).chain(authority).peekable();
        let own = hosts.peek().copied();
        if !self.is_tls && !hosts.all(|host| self.is_known(host)) {
            return Err(format!("unknown Host header; add the name to `{}`", self.setting));
        }
        let scheme: &[u8] = if self.is_tls { b"https://" } else { b"http://" };
        let is_own = |origin: &HeaderValue| {
            own.is_some_and(|host| [scheme, host].concat().eq_ignore_ascii_case(origin.as_bytes()))
        };
        if !headers.get_all(header::ORIGIN).iter().all(is_own) {
            return Err("cross-origin requests are not allowed".to_owned());
        }
        Ok(())
    }

    fn is_known(&self, host: &[u8]) -> bool {
        let Ok(authority) = Authority::try_from(host) else { return false };
        let host = authority.host().trim_matches(['[', ']']);
        let mut names = self.hosts.iter().map(String::as_str).chain(["localhost"]);
        host.parse::<IpAddr>().is_ok() || names.any(|name| name.eq_ignore_ascii_case(host))
    }
}

/// Applies the rules as an axum middleware.
pub async fn filter(State(guard): State<Guard>, request: Request, next: Next) -> Response {
    let mut response = match guard.check(request.uri(), request.headers()) {
        Ok(()) => next.run(request).await,
        Err(reason) => (StatusCode::FORBIDDEN, reason + "\n").into_response(),
    };
    protect(response.headers_mut());
    response
}

/// Adds the headers that keep other pages from embedding a response.
pub fn protect(headers: &mut HeaderMap) {
    for (name, value) in [
        ("x-content-type-options", "nosniff"),
        ("cross-origin-resource-policy", "same-origin"),
        ("content-security-policy", "default-src 'none'; frame-ancestors 'none'"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}
