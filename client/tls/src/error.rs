//! Configuration errors, and operator-facing descriptions of handshake failures.

use std::fmt::Display;
use std::io;
use std::path::Path;

use rustls::{AlertDescription, CertificateError, InvalidMessage, PeerIncompatible};
use x509_parser::asn1_rs::{FromDer, Oid};
use x509_parser::objects::{oid_registry, oid2sn};

use crate::format_time;

pub(crate) const SUPPORTED_KEYS: &str = "ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";
const SUPPORTED_SIGNATURES: &str =
    "ECDSA with SHA-256 or SHA-384, Ed25519, or RSA with SHA-256, SHA-384 or SHA-512";

/// An invalid TLS option, file or certificate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A certificate names another cluster than the local settings do.
    #[error("belongs to cluster {found:?}, but the local certificate or TLS cluster name is for {own:?}")]
    OtherCluster {
        /// The cluster name in the certificate.
        found: String,
        /// The local cluster name.
        own: String,
    },
    /// Any other problem, with its description.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    pub(crate) fn file(path: &Path, reason: impl Display) -> Error {
        Error::Invalid(format!("{}: {reason}", path.display()))
    }
}

/// Describes a TLS failure and its likely fix.
pub fn describe(error: &rustls::Error) -> String {
    let reason = match error {
        rustls::Error::InvalidCertificate(error) => {
            format!("the remote certificate {}", describe_certificate(error))
        }
        rustls::Error::AlertReceived(alert) => describe_alert(*alert),
        rustls::Error::NoCertificatesPresented => "the remote end presented no certificate".to_owned(),
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the remote end does not use TLS; check the port, and enable TLS on both ends".to_owned()
        }
        rustls::Error::PeerIncompatible(PeerIncompatible::NoKxGroupsInCommon) => {
            "the remote end offers no supported key exchange; enable X25519 or P-256".to_owned()
        }
        rustls::Error::PeerIncompatible(reason) => {
            format!("the remote end is incompatible ({reason:?}); TLS 1.3 is required")
        }
        other => other.to_string(),
    };
    format!("TLS: {reason}")
}

/// Like [`describe`], for an error from a TLS stream. Returns `None` if TLS was not the cause.
pub fn describe_io(error: &io::Error) -> Option<String> {
    error.get_ref()?.downcast_ref().map(describe)
}

/// Whether an error from a TLS stream blames this end's credentials rather than the remote end.
pub fn blames_local_credentials(error: &io::Error) -> bool {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::AlertReceived(alert)) => {
            *alert == AlertDescription::CertificateRequired || certificate_rejection(*alert).is_some()
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(other))) => {
            matches!(other.0.downcast_ref(), Some(Error::OtherCluster { .. }))
        }
        _ => false,
    }
}

/// Completes a sentence that starts with "the certificate".
pub(crate) fn describe_certificate(error: &CertificateError) -> String {
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired at {}; renew it", format_time(not_after.as_secs()))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}; check the clocks", format_time(not_before.as_secs()))
        }
        CertificateError::UnknownIssuer => "is not signed by a trusted CA; check the CA bundle".to_owned(),
        CertificateError::BadSignature => {
            "is not signed by a trusted CA; check the CA bundle, and that no RSA key has fewer than 2048 bits"
                .to_owned()
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { signature_algorithm_id, .. } => format!(
            "or an intermediate is signed with {}, which is not supported; \
             reissue it using {SUPPORTED_SIGNATURES}",
            algorithm_name(signature_algorithm_id)
        ),
        CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
            public_key_algorithm_id,
            ..
        } => {
            format!(
                "has a key of type {} in its chain, which is not supported; use {SUPPORTED_KEYS}",
                algorithm_name(public_key_algorithm_id)
            )
        }
        CertificateError::Revoked => "is on the deny-list".to_owned(),
        CertificateError::NotValidForNameContext { expected, .. } => {
            format!("is not valid for host {}; reissue it or set the TLS server name", expected.to_str())
        }
        CertificateError::Other(other) if other.0.is::<Error>() => other.0.to_string(),
        // rustls passes this error of its verifier on without a variant.
        CertificateError::Other(other) if other.to_string().contains("CaUsedAsEndEntity") => {
            "is marked as a CA; reissue it with `basicConstraints = CA:FALSE`".to_owned()
        }
        other => format!("is invalid: {other}"),
    }
}

/// Names the contents of an X.509 `AlgorithmIdentifier`. An ECDSA key is named after its curve.
fn algorithm_name(der: &[u8]) -> String {
    let Ok((parameters, algorithm)) = Oid::from_der(der) else { return "an unknown algorithm".to_owned() };
    let oid = Oid::from_der(parameters).map_or(algorithm, |(_, curve)| curve);
    oid2sn(&oid, oid_registry()).map_or_else(|_| format!("OID {oid}"), str::to_owned)
}

fn describe_alert(alert: AlertDescription) -> String {
    if alert == AlertDescription::CertificateRequired {
        return "the server requires a client certificate; set a TLS certificate and key".to_owned();
    }
    match certificate_rejection(alert) {
        Some(reason) => format!("the remote end rejected the local certificate: {reason}"),
        None => format!("the remote end sent the alert {alert:?}"),
    }
}

/// Returns why the remote end has rejected the local certificate, if the alert says so.
fn certificate_rejection(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::CertificateExpired => "it has expired or is not valid yet",
        AlertDescription::UnknownCA => "it is not signed by a trusted CA",
        AlertDescription::DecryptError => {
            "it is not signed by a trusted CA, or its chain uses an unsupported algorithm, \
             such as ECDSA with SHA-512"
        }
        AlertDescription::CertificateRevoked => "it is on the deny-list",
        AlertDescription::CertificateUnknown => {
            "it has the wrong role or cluster, it lacks a DNS or URI subject alternative name (SAN), \
             the remote end has credentials for another cluster, or the port is wrong"
        }
        AlertDescription::UnsupportedCertificate => "it has the wrong extended key usage",
        AlertDescription::BadCertificate => "it is malformed or does not cover the host name",
        _ => return None,
    })
}
