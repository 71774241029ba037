//! In-memory handshakes between real client and server configurations.

mod files;
mod identity;

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lockstep_wire::frame::{self, Header};
use lockstep_wire::transport::CertificateRole::{self, Client, Node, Proxy};
use lockstep_wire::{CellId, Correlation};
use tempfile::TempDir;

use crate::issue::{Paths, Subject, create_ca, issue};
use crate::roles::{ClusterName, Roles};
use crate::verifier::{Required, Verifier};
use crate::*;

const YEAR: Duration = Duration::from_secs(365 * 86_400);

struct Ca(TempDir);

impl Ca {
    fn new(cluster: &str) -> Ca {
        let directory = tempfile::tempdir().unwrap();
        create_ca(directory.path(), cluster, YEAR).unwrap();
        fs::copy(directory.path().join("ca.crt"), directory.path().join("bundle")).unwrap();
        fs::write(directory.path().join("denied"), "# none\n\n").unwrap();
        Ca(directory)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn trust(&self, other: &Ca) {
        let both = [self, other].map(|ca| fs::read(ca.path("ca.crt")).unwrap());
        fs::write(self.path("bundle"), both.concat()).unwrap();
    }

    fn issue(&self, role: CertificateRole, name: &str) -> Paths {
        let subject = Subject { role, name, hosts: &["db1".to_owned()], valid_for: YEAR };
        issue(self.0.path(), &subject, self.0.path()).unwrap()
    }

    fn server_options(&self) -> ServerOptions {
        let Paths { cert, key } = self.issue(Node, "n1");
        let deny_list = Some(self.path("denied"));
        ServerOptions { ca: self.path("bundle"), cert, key, deny_list, ..ServerOptions::default() }
    }

    fn server(&self) -> ServerTls {
        ServerTls::load(self.server_options()).unwrap()
    }

    fn client(&self, own: Option<Paths>) -> ClientTls {
        let (cert, key) = own.map(|own| (own.cert, own.key)).unzip();
        let ca = Some(self.path("bundle"));
        let cluster = Some("prod".to_owned());
        ClientOptions { ca, cert, key, cluster, ..ClientOptions::default() }.load().unwrap().unwrap()
    }
}

/// The client's and the server's end, or their errors.
type Outcome = Result<(Channel, Established), [String; 2]>;

fn connect(client: &ClientTls, server: Arc<ServerState>, is_peer_port: bool) -> Outcome {
    let mut channel = Channel::new(client.connect("db1:7400").unwrap());
    let mut inbound = Inbound::new(Some(server), is_peer_port);
    let mut first = Vec::new();
    frame::encode(&mut first, Header { kind: 1, cell: CellId(0), correlation: Correlation(1) }, |_| {});
    channel.write(&first);
    let mut errors = [String::new(), String::new()];
    for _ in 0..2 {
        let mut request = Vec::new();
        let mut reply = Vec::new();
        channel.flush(&mut request);
        match request.chunks(1).try_fold(false, |_, byte| inbound.on_bytes(byte, &mut reply)) {
            Ok(true) => return Ok((channel, inbound.finish(([127, 0, 0, 1], 1).into()))),
            Ok(false) => {}
            Err(error) => errors[1] = error.to_string(),
        }
        if let Err(error) = channel.decrypt(&reply, &mut Vec::new()) {
            errors[0] = error.to_string();
        }
    }
    Err(errors)
}

#[track_caller]
fn assert_rejected(outcome: Outcome, client: &str, server: &str) {
    let errors = outcome.unwrap_err();
    assert!(errors[0].contains(client) && errors[1].contains(server), "{errors:?}");
}

fn pair() -> (Channel, Channel) {
    let ca = Ca::new("prod");
    let (client, server) =
        connect(&ca.client(Some(ca.issue(Client, "a"))), ca.server().state(), false).unwrap();
    (client, server.channel.unwrap())
}

#[test]
fn peer_port_accepts_only_nodes_of_the_cluster() {
    let ca = Ca::new("prod");
    let staging = Ca::new("staging");
    ca.trust(&staging);
    let server = ca.server();
    for role in [Node, Proxy, Client] {
        let client = ca.client(Some(ca.issue(role, "a")));
        let identity = connect(&client, server.state(), false).unwrap().1.transport.certificate.unwrap();
        assert_eq!((identity.role, &*identity.name), (role, "a"));
        match connect(&client, server.state(), true) {
            outcome if role == Node => assert!(outcome.is_ok()),
            outcome => assert_rejected(outcome, "wrong role", "the node role is required"),
        }
        for is_peer_port in [false, true] {
            let outcome = connect(&ca.client(Some(staging.issue(role, "a"))), server.state(), is_peer_port);
            assert_rejected(outcome, "wrong role or cluster", "belongs to cluster \"staging\"");
        }
    }
    assert_eq!(connect(&ca.client(None), server.state(), false).unwrap().1.transport.certificate, None);
    assert_rejected(connect(&ca.client(None), server.state(), true), "requires a client", "no certificate");
}

#[test]
fn client_accepts_only_a_node_at_the_dialed_host() {
    let ca = Ca::new("prod");
    let staging = Ca::new("staging");
    ca.trust(&staging);
    for (own, reason) in [
        (ca.issue(Proxy, "p"), "the node role is required"),
        (ca.issue(Client, "c"), "extended key usage"),
        (staging.issue(Node, "n"), "belongs to cluster"),
    ] {
        let mut state = Arc::into_inner(ca.server().state()).unwrap();
        let [roots, cert, key] =
            [ca.path("bundle"), own.cert, own.key].map(|it| PemFile::read(&it, "a file").unwrap());
        let verifier = Verifier::new(roots.roots().unwrap(), state.roles.clone(), Required::Optional);
        state.client_port = verifier.into_server_config(cert.with_key(&key).unwrap());
        assert_rejected(connect(&ca.client(None), state.into(), false), reason, "rejected the local");
    }
    let options = ClientOptions { server_name: Some("db2".to_owned()), ..ca.client(None).options().clone() };
    let outcome = connect(&options.load().unwrap().unwrap(), ca.server().state(), false);
    assert_rejected(outcome, "not valid for host db2", "host name");
}

#[test]
fn certificate_has_exactly_one_role() {
    let patterns = ["db-*.corp", "spiffe://corp/proxy/*", "*.apps.corp"].map(|it| vec![it.to_owned()]);
    let mut roles = Roles { cluster: ClusterName::Exactly("prod".to_owned()), patterns };
    let template = Certificate::read_all(&Ca::new("prod").path("ca.crt")).unwrap().remove(0);
    let certificate = |names: &str| {
        let (uris, dns_names) =
            names.split_whitespace().map(str::to_owned).partition(|it| it.contains("://"));
        Certificate { uris, dns_names, ..template.clone() }
    };
    for (names, expected) in [
        ("other db-1.corp", Some((Node, "db-1.corp"))),
        ("", None),
        ("spiffe://corp/proxy/a", Some((Proxy, "spiffe://corp/proxy/a"))),
        ("pay.apps.corp", Some((Client, "pay.apps.corp"))),
        ("db-1.corp lockstep://prod/client/a", Some((Client, "a"))),
        ("db-1.corp pay.apps.corp", None),
        ("db-1.evil.corp db-1.corp.evil db-.corp *.apps.corp spiffe://corp/proxy/a/b", None),
        ("db-1.corp lockstep://staging/node/a", None),
        ("lockstep://prod/client/a lockstep://prod/node/a", None),
        ("lockstep://prod/node/", None),
        ("lockstep://prod/node/a/b", None),
        ("lockstep://prod/admin/a", None),
        ("lockstep://prod/client/\x1b", None),
    ] {
        let found = roles.identify(&certificate(names)).ok();
        assert_eq!(found.as_ref().map(|it| (it.role, &*it.name)), expected, "{names}");
    }
    roles.cluster = ClusterName::Unnamed;
    assert!(roles.identify(&certificate("lockstep://prod/node/a")).is_err());
}

#[test]
fn broken_files_keep_the_previous_ones_and_do_not_block_the_deny_list() {
    let ca = Ca::new("prod");
    let foreign = Ca::new("prod");
    let mut server = ca.server();
    let client = ca.client(Some(ca.issue(Client, "a")));
    assert!(!server.reload() && server.warning().is_empty());
    for (own, reason) in [
        (foreign.issue(Node, "n"), "not signed by a trusted CA"),
        (ca.issue(Client, "c"), "the node role is required"),
        (Paths { key: ca.path("a.key"), ..ca.issue(Node, "n") }, "does not match"),
        (Paths { cert: ca.path("denied"), key: ca.path("a.key") }, "no PEM certificate"),
    ] {
        fs::copy(own.cert, ca.path("n1.crt")).unwrap();
        fs::copy(own.key, ca.path("n1.key")).unwrap();
        assert!(!server.reload() && server.warning().contains(reason), "{}", server.warning());
        assert!(connect(&client, server.state(), false).is_ok());
    }
    let fingerprint = Certificate::read_all(&ca.path("a.crt")).unwrap()[0].fingerprint;
    fs::write(ca.path("denied"), format!("{fingerprint} # stolen\n")).unwrap();
    assert!(server.reload());
    fs::write(ca.path("denied"), "\nAB:CD\n").unwrap();
    assert!(!server.reload() && server.warning().contains("line 2"));
    fs::write(ca.path("a.key"), "").unwrap();
    assert!(client.reload().is_err());
    assert_rejected(connect(&client, server.state(), false), "deny-list", "deny-list");
    ca.issue(Client, "a");
    client.reload().unwrap();
    assert!(connect(&client, server.state(), false).is_ok());
}

#[test]
fn every_complete_record_is_delivered_however_it_is_split() {
    let (mut client, mut server) = pair();
    for (len, chunk) in [(1, 1), (300, 2), (70_000, 7), (200_000, 16_384), (200_000, usize::MAX)] {
        let sent: Vec<u8> = (0..=250).cycle().take(len).collect();
        let mut bytes = sent.clone();
        let mut received = Vec::new();
        client.encrypt(&mut bytes);
        assert!(bytes.capacity() < len + 1_024);
        bytes.chunks(chunk).for_each(|chunk| server.decrypt(chunk, &mut received).unwrap());
        assert!(received == sent);
    }
    let mut bytes = b"last".to_vec();
    let mut received = Vec::new();
    client.encrypt(&mut bytes);
    bytes.extend_from_within(..);
    assert!(server.decrypt(&bytes, &mut received).is_err(), "a replayed record is invalid");
    assert_eq!(received, b"last");
    server.encrypt(&mut received);
}

#[test]
fn key_updates_work_but_a_flood_of_them_fails() {
    let (mut client, mut server) = pair();
    let mut update_and_send = |len| {
        let mut bytes = vec![0; len];
        client.connection.refresh_traffic_keys().unwrap();
        client.encrypt(&mut bytes);
        server.decrypt(&bytes, &mut Vec::new())?;
        server.encrypt(&mut bytes);
        client.decrypt(&bytes, &mut Vec::new())
    };
    assert!((0..40).all(|_| update_and_send(20_000).is_ok()));
    assert!((0..40).any(|_| update_and_send(24).is_err()));
}

#[test]
fn oversized_handshake_is_rejected() {
    let mut inbound = Inbound::new(Some(Ca::new("prod").server().state()), false);
    // Each 4 KiB record continues a ClientHello of 60 KiB.
    let mut record = vec![0x16, 3, 1, 0x10, 0, 1, 0, 0xf0, 0];
    record.resize(5 + 4_096, 0);
    let error = (0..9).find_map(|_| inbound.on_bytes(&record, &mut Vec::new()).err()).unwrap();
    assert!(error.to_string().contains("exceeds 32 KiB"), "{error}");
}

#[test]
fn handshakes_avoid_p384_by_default() {
    let groups = &crate::verifier::PROVIDER.kx_groups;
    assert!(groups.iter().all(|group| group.name() != rustls::NamedGroup::secp384r1));
    let ca = Ca::new("prod");
    for path in [ca.path("ca.key"), ca.issue(Node, "n1").key] {
        let key = rcgen::KeyPair::from_pem(&fs::read_to_string(path).unwrap()).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}
