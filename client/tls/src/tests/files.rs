//! Files as other tools produce them: concatenated, cross-signed, or with unsupported algorithms.

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType};
use rustls::RootCertStore;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;

use super::*;

fn authority(name: &str, last_year: i32) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
    params
}

fn node() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.subject_alt_names.push(SanType::URI("lockstep://prod/node/n1".try_into().unwrap()));
    params.not_after = rcgen::date_time_ymd(2300, 1, 1);
    params
}

#[test]
fn expiry_is_that_of_the_longest_lasting_chain() {
    let key = || KeyPair::generate().unwrap();
    let root = CertifiedIssuer::self_signed(authority("root", 2400), key()).unwrap();
    let old_root = CertifiedIssuer::self_signed(authority("old root", 2400), key()).unwrap();
    let issuer = CertifiedIssuer::signed_by(authority("issuer", 2200), key(), &root).unwrap();
    let ca = Ca::new("prod");
    let leaf_key = key();
    let options = ca.server_options();
    fs::write(&options.ca, root.pem()).unwrap();
    fs::write(&options.key, leaf_key.serialize_pem()).unwrap();
    let chain = node().signed_by(&leaf_key, &issuer).unwrap().pem() + &issuer.pem();
    for (signer, last_year, expected) in
        [(&old_root, 2001, 2200), (&root, 2001, 2200), (&old_root, 2250, 2200), (&root, 2250, 2250)]
    {
        let extra = authority("issuer", last_year).signed_by(issuer.key(), signer).unwrap();
        fs::write(&options.cert, chain.clone() + &extra.pem()).unwrap();
        let state = ServerTls::load(options.clone()).unwrap().state();
        assert_eq!(format_time(state.expiries[0].1), format!("{expected}-01-01T00:00:00Z"));
        assert!(!state.is_expired && state.warning.is_empty(), "{}", state.warning);
    }
}

#[test]
fn no_certificate_in_a_bundle_is_silently_dropped() {
    let ca = Ca::new("prod");
    let pem = fs::read_to_string(ca.path("ca.crt")).unwrap();
    let bare = pem.trim_end();
    let indented = pem.replace("-----BEGIN", "  -----BEGIN");
    let commented: String = pem.lines().map(|line| format!("# {line}\n")).collect();
    let utf16: String = pem.chars().flat_map(|character| [character, '\0']).collect();
    for (bundle, expected) in [
        (format!("\u{feff}{pem}\u{feff}{pem}"), Some(2)),
        (format!("{bare}{bare}\u{feff}{bare}"), Some(3)),
        (format!("subject=a\n{pem}{commented}{pem}").replace('\n', "\r\n"), Some(2)),
        (format!("{pem}{indented}"), None),
        (format!("{pem}# comment{pem}"), None),
        (format!("{bare} {pem}"), None),
        (format!("{pem}{}", pem.replace("CERTIFICATE", "TRUSTED CERTIFICATE")), None),
        (format!("{pem}{utf16}"), None),
    ] {
        fs::write(ca.path("bundle"), &bundle).unwrap();
        let count = Certificate::read_all(&ca.path("bundle")).map(|all| all.len());
        assert_eq!(count.ok(), expected, "{bundle}");
    }
}

#[test]
fn every_file_may_start_with_a_byte_order_mark() {
    let ca = Ca::new("prod");
    let options = ca.server_options();
    for name in ["ca.crt", "ca.key", "bundle", "n1.crt", "n1.key", "denied"] {
        fs::write(ca.path(name), format!("\u{feff}{}", fs::read_to_string(ca.path(name)).unwrap())).unwrap();
    }
    let server = ServerTls::load(options).unwrap();
    assert!(connect(&ca.client(Some(ca.issue(Client, "a"))), server.state(), false).is_ok());
}

#[test]
fn deny_list_entry_joined_to_a_comment_is_reported() {
    let ca = Ca::new("prod");
    let mut server = ca.server();
    let fingerprint = Certificate::read_all(&ca.path("ca.crt")).unwrap()[0].fingerprint;
    fs::write(ca.path("denied"), format!("#{fingerprint}\n# {fingerprint}\n# CN=a{fingerprint}\n")).unwrap();
    assert!(!server.reload() && server.warning().contains("line 3"), "{}", server.warning());
}

#[test]
fn deny_list_that_may_hide_an_appended_entry_loads_with_a_warning() {
    let ca = Ca::new("prod");
    let options = ca.server_options();
    let [key, other] = ["1", "2"].map(|digit| format!("spki-sha256:{}", digit.repeat(64)));
    let warning = |list: String| {
        fs::write(ca.path("denied"), list).unwrap();
        ServerTls::load(options.clone()).unwrap().warning()
    };
    let entries = [format!("{other} # "), format!("{other} #"), format!("# {other} # CN=b")];
    for last in ["### Keys ###", "# keys "].map(str::to_owned).into_iter().chain(entries) {
        assert!(warning(format!("\r\n{last}{key} # CN=a\n")).starts_with("line 2 "), "{last:?}");
    }
    assert!(warning(format!("### Keys ###{key}\n")).starts_with("line 1 "));
    for remark in
        [format!("#{key} # CN=a"), format!("\u{feff} ## {key} # CN=a"), format!("{other} # was {key}")]
    {
        assert_eq!(warning(remark), "");
    }
}

#[test]
fn unsupported_algorithms_are_named_with_alternatives() {
    const ECDSA_SHA384: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 3];
    const P384: &[u8] = &[0x2b, 0x81, 4, 0, 0x22];
    // ring cannot sign with the successors of these OIDs, SHA-512 and P-521. Verification fails before it
    // reaches the signature.
    let with_next_oid = |der: &[u8], oid: &[u8]| {
        let mut der = der.to_vec();
        for end in oid.len()..der.len() {
            der[end - 1] += u8::from(der[..end].ends_with(oid));
        }
        der
    };
    let key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let root = CertifiedIssuer::self_signed(authority("root", 2400), key()).unwrap();
    let leaf = node().signed_by(&key(), &root).unwrap();
    for (root, leaf, expected) in [
        (root.der().to_vec(), with_next_oid(leaf.der(), ECDSA_SHA384), ["ecdsa-with-SHA512", "SHA-256"]),
        (with_next_oid(root.der(), P384), leaf.der().to_vec(), ["secp521r1", "P-256"]),
    ] {
        let mut roots = RootCertStore::empty();
        roots.add(root.into()).unwrap();
        let roles = Roles { cluster: ClusterName::Any, patterns: Default::default() };
        let verifier = Verifier::new(roots.into(), roles, Required::Node);
        let text = describe(&verifier.verify_client_cert(&leaf.into(), &[], UnixTime::now()).unwrap_err());
        assert!(expected.iter().all(|part| text.contains(part)), "{text}");
    }
}

#[test]
fn expired_root_is_named_and_a_leaf_must_not_be_a_ca() {
    let key = || KeyPair::generate().unwrap();
    let root = CertifiedIssuer::self_signed(authority("root", 2400), key()).unwrap();
    let old_root = CertifiedIssuer::self_signed(authority("old root", 2001), key()).unwrap();
    let ca = Ca::new("prod");
    let leaf_key = key();
    let mut leaf = node();
    let options = ca.server_options();
    fs::write(&options.ca, root.pem() + &old_root.pem()).unwrap();
    fs::write(&options.key, leaf_key.serialize_pem()).unwrap();
    fs::write(&options.cert, leaf.signed_by(&leaf_key, &root).unwrap().pem()).unwrap();
    let warning = ServerTls::load(options.clone()).unwrap().warning();
    assert!(warning.ends_with("expired at 2001-01-01T00:00:00Z: \"CN=old root\""), "{warning}");

    leaf.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    fs::write(&options.cert, leaf.signed_by(&leaf_key, &root).unwrap().pem()).unwrap();
    let error = ServerTls::load(options).map(drop).unwrap_err().to_string();
    assert!(error.contains("is marked as a CA"), "{error}");
}

#[test]
fn key_without_its_public_part_gets_the_remedy() {
    let ca = Ca::new("prod");
    let options = ca.server_options();
    // A throwaway P-256 key, as keytool generates it.
    let body = "MEECAQAwEwYHKoZIzj0CAQYIKoZIzj0DAQcEJzAlAgEBBCDppiaFueQVodiR0lUrT0N0RrhOHGwxFf3niwY2iYJrHA==";
    fs::write(&options.key, format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n"))
        .unwrap();
    let error = ServerTls::load(options).map(drop).unwrap_err().to_string();
    assert!(error.contains("lacks its public part") && error.contains("openssl ec"), "{error}");
}

#[test]
fn wildcard_name_is_named_as_the_cause() {
    let params = CertificateParams::new(["*.apps.example.com".to_owned()]).unwrap();
    let certificate = Certificate::parse(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der());
    let patterns = [Vec::new(), Vec::new(), vec!["*.apps.example.com".to_owned()]];
    let error =
        Roles { cluster: ClusterName::Unnamed, patterns }.identify(&certificate.unwrap()).unwrap_err();
    assert!(error.to_string().contains("a wildcard name matches no pattern"), "{error}");
}
