//! Certificate verification: rustls checks the chain, and then the role and the deny-list must allow it.

use std::sync::{Arc, LazyLock};

use lockstep_wire::transport::CertificateRole;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
#[cfg(any(feature = "server", test))]
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
#[cfg(any(feature = "server", test))]
use rustls::server::{NoServerSessionStorage, ServerConfig, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, OtherError, PeerIncompatible, RootCertStore,
    SignatureScheme,
};

use crate::roles::{Roles, role_name};
use crate::{Certificate, DenyList, Error};

/// Independent of the process-wide default, which belongs to the application. Prefers the fastest cipher.
#[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds much faster than aws-lc")]
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let cipher_suites = vec![
        ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
        ring::cipher_suite::TLS13_AES_256_GCM_SHA384,
        ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    // A rustls server selects P-384 whenever both ends list it, which makes a handshake several times slower.
    let kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1];
    Arc::new(CryptoProvider { cipher_suites, kx_groups, ..ring::default_provider() })
});

/// What the remote end must present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(any(feature = "server", test)), expect(dead_code, reason = "a client only dials nodes"))]
pub(crate) enum Required {
    /// A node certificate that is valid for the dialed host.
    NodeAtHost,
    /// Any node certificate, because nodes trust each other fully.
    Node,
    /// Any proxy certificate.
    Proxy,
    /// A certificate with any role.
    AnyRole,
    /// A certificate with any role, or none.
    Optional,
}

#[derive(Clone, Debug)]
pub(crate) struct Verifier {
    roots: Arc<RootCertStore>,
    #[cfg(any(feature = "server", test))]
    client_chains: Arc<dyn ClientCertVerifier>,
    pub(crate) roles: Roles,
    denied: DenyList,
    pub(crate) required: Required,
}

impl Verifier {
    pub(crate) fn new(roots: Arc<RootCertStore>, roles: Roles, required: Required) -> Verifier {
        Verifier {
            #[cfg(any(feature = "server", test))]
            client_chains: WebPkiClientVerifier::builder_with_provider(
                Arc::clone(&roots),
                Arc::clone(&PROVIDER),
            )
            .build()
            .expect("a CA bundle is never empty"),
            roots,
            roles,
            denied: DenyList::default(),
            required,
        }
    }

    #[cfg(any(feature = "server", test))]
    pub(crate) fn with(&self, denied: &DenyList, required: Required) -> Verifier {
        Verifier { denied: denied.clone(), required, ..self.clone() }
    }

    pub(crate) fn into_client_config(self, own: Option<Arc<CertifiedKey>>) -> Arc<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self));
        let mut config = match own {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }

    #[cfg(any(feature = "server", test))]
    pub(crate) fn into_server_config(self, own: Arc<CertifiedKey>) -> Arc<ServerConfig> {
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .with_client_cert_verifier(Arc::new(self))
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
        // A resumed session would skip verification.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }

    fn check_identity(&self, der: &CertificateDer<'_>) -> Result<(), CertificateError> {
        let certificate = Certificate::parse(der).map_err(reject)?;
        if self.denied.contains(&certificate.fingerprint) {
            return Err(CertificateError::Revoked);
        }
        let identity = self.roles.identify(&certificate).map_err(reject)?;
        let required = match self.required {
            Required::Node | Required::NodeAtHost => CertificateRole::Node,
            Required::Proxy => CertificateRole::Proxy,
            Required::AnyRole | Required::Optional => return Ok(()),
        };
        if identity.role != required {
            let role = role_name(identity.role);
            let name = identity.name;
            let required = role_name(required);
            return Err(reject(Error::Invalid(format!(
                "belongs to {role} {name}, but the {required} role is required"
            ))));
        }
        Ok(())
    }
}

fn reject(error: Error) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(error)))
}

/// The methods that both verifier traits have.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_tls13_signature(message, leaf, signature, &PROVIDER.signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        // Another cluster usually has another CA too, but its name explains the failure better.
        if self.required == Required::NodeAtHost
            && let Some(cluster) = Certificate::parse(leaf).ok().and_then(|it| it.cluster())
        {
            self.roles.check_cluster(&cluster).map_err(reject)?;
        }
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)?;
        self.check_identity(leaf)?;
        if !matches!(self.required, Required::Node | Required::Proxy) {
            verify_server_name(&parsed, host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

#[cfg(any(feature = "server", test))]
impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.required != Required::Optional
    }

    fn root_hint_subjects(&self) -> &[rustls::DistinguishedName] {
        self.client_chains.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.client_chains.verify_client_cert(leaf, intermediates, now)?;
        self.check_identity(leaf)?;
        Ok(verified)
    }

    signature_methods!();
}
