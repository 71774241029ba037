//! The credentials of a dashboard request or a scrape. The cells decide what they permit.

use std::net::SocketAddr;

use axum::http::{HeaderMap, header};
use lockstep_tls::ServerState;
use lockstep_wire::policy::BearerToken;
use lockstep_wire::transport::{CertificateRole, Transport};

/// Returns the request's token, or why its credentials are unusable. `tls` is set if the cluster uses TLS.
pub(super) fn check(
    transport: &Transport,
    headers: &HeaderMap,
    tls: Option<&ServerState>,
) -> Result<Option<BearerToken>, &'static str> {
    let token = headers.get(header::AUTHORIZATION).map(|value| {
        let (scheme, text) = value.to_str().ok().and_then(|value| value.split_once(' ')).unwrap_or_default();
        if scheme.eq_ignore_ascii_case("bearer") { text } else { "" }.parse::<BearerToken>()
    });
    let token = token.transpose()?;
    let is_loopback = transport.remote.is_some_and(|remote| remote.ip().to_canonical().is_loopback());
    if token.is_some() && !transport.is_encrypted && !is_loopback {
        return Err("a token was sent without TLS; replace the token and enable TLS");
    }
    match &transport.certificate {
        Some(identity) if identity.role != CertificateRole::Client => {
            Err("the certificate does not have the client role")
        }
        None if tls.is_some_and(|tls| tls.requires_client_cert) => Err("a client certificate is required"),
        Some(_) | None => Ok(token),
    }
}

/// Returns the address of a request that presents credentials. Only its refusal is worth logging, because
/// anonymous scrapes are permitted, and every visit to the dashboard starts anonymously.
pub(super) fn presenter(transport: &Transport, headers: &HeaderMap) -> Option<SocketAddr> {
    transport
        .remote
        .filter(|_| transport.certificate.is_some() || headers.contains_key(header::AUTHORIZATION))
}
