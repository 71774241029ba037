//! Maps a verified certificate to its one role and name.
//!
//! A URI SAN `lockstep://<cluster>/<role>/<name>` decides if there is one. Otherwise the configured name
//! patterns do. A certificate with no role or with several is rejected. The common name never counts, because
//! a CA's name constraints do not apply to it.

use lockstep_wire::transport::{CertificateIdentity, CertificateRole};

use crate::{Certificate, Error};

pub(crate) const SCHEME: &str = "lockstep://";
const NAME_BYTES_MAX: usize = 255;
const ROLES: [CertificateRole; 3] = [CertificateRole::Node, CertificateRole::Proxy, CertificateRole::Client];

pub(crate) fn role_name(role: CertificateRole) -> &'static str {
    match role {
        CertificateRole::Node => "node",
        CertificateRole::Proxy => "proxy",
        CertificateRole::Client => "client",
    }
}

/// The cluster that a role URI must name.
#[derive(Clone, Debug)]
pub(crate) enum ClusterName {
    Exactly(String),
    /// A client that does not know the name relies on the CA and the host name.
    Any,
    /// The cluster uses only name patterns, so a role URI belongs to another cluster.
    Unnamed,
}

#[derive(Clone, Debug)]
pub(crate) struct Roles {
    pub(crate) cluster: ClusterName,
    /// The name patterns of nodes, proxies and clients.
    pub(crate) patterns: [Vec<String>; 3],
}

impl Certificate {
    fn role_uris(&self) -> impl Iterator<Item = &str> {
        self.uris.iter().filter_map(|uri| uri.strip_prefix(SCHEME))
    }

    /// The cluster name in the certificate's `lockstep://` URI.
    pub(crate) fn cluster(&self) -> Option<String> {
        self.role_uris().next()?.split('/').next().map(str::to_owned)
    }
}

impl Roles {
    /// An error completes a sentence that starts with "the certificate".
    pub(crate) fn identify(&self, certificate: &Certificate) -> Result<CertificateIdentity, Error> {
        let (role, name) = match certificate.role_uris().collect::<Vec<_>>()[..] {
            [] => self.match_patterns(certificate)?,
            [uri] => self.parse_uri(uri)?,
            _ => return Err(Error::Invalid(format!("has more than one {SCHEME} URI"))),
        };
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Error::Invalid(format!(
                "needs a name of 1 to {NAME_BYTES_MAX} visible ASCII characters"
            )));
        }
        Ok(CertificateIdentity { role, name: name.to_owned(), key: certificate.fingerprint.prefix() })
    }

    fn parse_uri<'c>(&self, uri: &'c str) -> Result<(CertificateRole, &'c str), Error> {
        let malformed =
            || Error::Invalid(format!("has a URI that is not {SCHEME}<cluster>/<node|proxy|client>/<name>"));
        let [cluster, role, name] = uri.split('/').collect::<Vec<_>>()[..] else { return Err(malformed()) };
        let role = ROLES.into_iter().find(|known| role_name(*known) == role).ok_or_else(malformed)?;
        self.check_cluster(cluster).map(|()| (role, name))
    }

    pub(crate) fn check_cluster(&self, cluster: &str) -> Result<(), Error> {
        match &self.cluster {
            ClusterName::Exactly(own) if own != cluster => {
                Err(Error::OtherCluster { found: cluster.to_owned(), own: own.clone() })
            }
            ClusterName::Unnamed => Err(Error::Invalid(format!(
                "belongs to cluster {cluster:?}, but no TLS cluster name is configured"
            ))),
            ClusterName::Exactly(_) | ClusterName::Any => Ok(()),
        }
    }

    fn match_patterns<'c>(&self, certificate: &'c Certificate) -> Result<(CertificateRole, &'c str), Error> {
        let names: Vec<&String> = certificate.uris.iter().chain(&certificate.dns_names).collect();
        if names.is_empty() {
            return Err(Error::Invalid(
                "has no role: it needs a DNS or URI subject alternative name (SAN), because the common name \
                 is ignored"
                    .to_owned(),
            ));
        }
        let mut found = ROLES.into_iter().zip(&self.patterns).filter_map(|(role, patterns)| {
            // A name constraint covers one kind of SAN, so the other kind must not be able to imitate it.
            let find = |names: &'c [String], is_uri: bool| {
                let patterns = patterns.iter().filter(|pattern| pattern.contains(':') == is_uri);
                names.iter().find(|name| patterns.clone().any(|pattern| matches(pattern, name)))
            };
            let name = find(&certificate.uris, true).or_else(|| find(&certificate.dns_names, false))?;
            Some((role, name.as_str()))
        });
        match (found.next(), found.next()) {
            (Some(only), None) => Ok(only),
            (Some((one, _)), Some((other, _))) => Err(Error::Invalid(format!(
                "matches both the {} and the {} names",
                role_name(one),
                role_name(other)
            ))),
            (None, _) if certificate.dns_names.iter().any(|name| name.contains('*')) => {
                Err(Error::Invalid(format!(
                    "has no role: a wildcard name matches no pattern, because it names no single holder, and \
                     its names are {names:?}; reissue it with a {SCHEME} URI, or an exact name that a pattern \
                     matches"
                )))
            }
            (None, _) => Err(Error::Invalid(format!(
                "has no role: it has no {SCHEME} URI, and no configured name pattern matches {names:?}"
            ))),
        }
    }
}

/// `*` matches one or more characters other than `.`, `/` and `*`, so no pattern matches a wildcard name.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == name };
    let Some(name) = name.strip_prefix(prefix).filter(|name| name.len() <= NAME_BYTES_MAX) else {
        return false;
    };
    let label_len = name.find(['.', '/', '*']).unwrap_or(name.len());
    (1..=label_len).any(|len| name.get(len..).is_some_and(|name| matches(rest, name)))
}
