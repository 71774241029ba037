//! Certificates from a company's CA, which may delegate to intermediates with name constraints.

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType, IsCa, KeyPair, SanType,
};

use super::*;

const NODE_NAME: &str = "lockstep-9.infra.example.com";
const NAME_CONSTRAINTS: [u64; 4] = [2, 5, 29, 30];
/// The DER tags of two kinds of `GeneralName`.
const DNS: u8 = 0x82;
const URI: u8 = 0x86;

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    [&[tag, u8::try_from(content.len()).unwrap()], content].concat()
}

/// Permits only `shop.example.com` for each kind of name. rcgen has no URI constraints.
fn constraints(kinds: &[u8]) -> CustomExtension {
    let subtrees = kinds.iter().flat_map(|kind| der(0x30, &der(*kind, b"shop.example.com")));
    let permitted = der(0xa0, &subtrees.collect::<Vec<_>>());
    CustomExtension::from_oid_content(&NAME_CONSTRAINTS, der(0x30, &permitted))
}

fn named(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

fn authority(common_name: &str) -> CertificateParams {
    let mut params = named(common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// Connects with a certificate that has a node's common name and `sans`, from an intermediate that is
/// constrained for the `constrained` kinds of name.
fn present(constrained: &[u8], sans: &[SanType]) -> Outcome {
    let new_key = || KeyPair::generate().unwrap();
    let root = CertifiedIssuer::self_signed(authority("root"), new_key()).unwrap();
    let mut shop = authority("shop");
    shop.custom_extensions.extend((!constrained.is_empty()).then(|| constraints(constrained)));
    let shop = CertifiedIssuer::signed_by(shop, new_key(), &root).unwrap();
    let key = new_key();
    let mut leaf = named(NODE_NAME);
    leaf.subject_alt_names = sans.to_vec();

    let ca = Ca::new("prod");
    let own = Paths { cert: ca.path("own.crt"), key: ca.path("own.key") };
    fs::write(&own.cert, leaf.signed_by(&key, &shop).unwrap().pem() + &shop.pem()).unwrap();
    fs::write(&own.key, key.serialize_pem()).unwrap();
    fs::write(ca.path("bundle"), fs::read_to_string(ca.path("ca.crt")).unwrap() + &root.pem()).unwrap();
    let options = ServerOptions {
        node_names: vec!["lockstep-*.infra.example.com".to_owned()],
        proxy_names: vec!["spiffe://example.com/proxy/*".to_owned()],
        client_names: vec!["*.shop.example.com".to_owned()],
        ..ca.server_options()
    };
    connect(&ca.client(Some(own)), ServerTls::load(options).unwrap().state(), false)
}

fn role(outcome: Outcome) -> Option<CertificateRole> {
    Some(outcome.ok()?.1.transport.certificate?.role)
}

fn dns(name: &str) -> SanType {
    SanType::DnsName(name.try_into().unwrap())
}

fn uri(name: &str) -> SanType {
    SanType::URI(name.try_into().unwrap())
}

#[test]
fn common_name_gives_no_identity() {
    let email = SanType::Rfc822Name("dev@shop.example.com".try_into().unwrap());
    for constrained in [&[][..], &[DNS]] {
        for sans in [&[][..], std::slice::from_ref(&email)] {
            assert_rejected(
                present(constrained, sans),
                "(SAN)",
                "needs a DNS or URI subject alternative name",
            );
        }
    }
}

#[test]
fn pattern_matches_only_its_own_kind_of_name() {
    for name in [NODE_NAME, "lockstep-a:b.infra.example.com"] {
        assert_eq!(role(present(&[DNS], &[uri(name)])), None, "{name}");
    }
    assert_eq!(role(present(&[URI], &[dns("spiffe://example.com/proxy/a")])), None);
}

#[test]
fn intermediate_needs_both_a_dns_and_a_uri_constraint() {
    for constrained in [&[DNS][..], &[DNS, URI]] {
        assert_eq!(role(present(constrained, &[dns("web.shop.example.com")])), Some(Client));
        assert_eq!(role(present(constrained, &[dns(NODE_NAME)])), None);
    }
    for (name, claimed) in [("lockstep://prod/node/n9", Node), ("spiffe://example.com/proxy/a", Proxy)] {
        assert_eq!(role(present(&[DNS], &[uri(name)])), Some(claimed));
        assert_eq!(role(present(&[DNS, URI], &[uri(name)])), None);
    }
    // The verifier does not evaluate a URI constraint, and refuses even a URI that it permits.
    let permitted = [dns("web.shop.example.com"), uri("spiffe://shop.example.com/web")];
    assert_eq!(role(present(&[DNS, URI], &permitted)), None);
}
