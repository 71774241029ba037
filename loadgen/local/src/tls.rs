//! Mutual TLS for a local cluster, set up with `lockstep cert`.

use std::fs;
use std::path::{Path, PathBuf};

use lockstep_tls::ClientOptions;

use crate::cluster::Cluster;
use crate::process::run;

impl Cluster {
    /// Issues the certificates `node-<id>` and `admin`, and adds a `[tls]` table with `extra_config` to every
    /// node. All of them trust `bundle.crt`. Call this before starting the nodes.
    pub fn enable_tls(&mut self, extra_config: &str) {
        self.cert("certs", "ca local");
        self.configure_tls(extra_config);
    }

    /// Like [`Cluster::enable_tls`], with a copy of the CA in `directory`.
    pub fn enable_tls_with_ca(&mut self, directory: &Path) {
        fs::create_dir(self.tls_file("")).expect("failed to create a directory");
        for name in ["ca.crt", "ca.key"] {
            fs::copy(directory.join(name), self.tls_file(name)).expect("failed to copy the CA");
        }
        self.configure_tls("");
    }

    fn configure_tls(&mut self, extra_config: &str) {
        self.issue_all("certs");
        let [ca, bundle] = ["ca.crt", "bundle.crt"].map(|name| self.tls_file(name));
        fs::copy(ca, &bundle).expect("failed to copy the CA");
        for node in &self.nodes {
            let config = fs::read_to_string(&node.config).expect("failed to read the config");
            let table = format!("{}{extra_config}\n", self.tls_table(node.id));
            fs::write(&node.config, config + &table).expect("failed to write the config");
        }
        self.tls = self.tls_options("admin").load().expect("the client's files are valid");
    }

    /// Returns the `[tls]` table of node `id`.
    pub fn tls_table(&self, id: u16) -> String {
        let [cert, key] = ["crt", "key"].map(|kind| self.tls_file(&format!("node-{id}.{kind}")));
        format!("[tls]\nca = {:?}\ncert = {cert:?}\nkey = {key:?}\n", self.tls_file("bundle.crt"))
    }

    /// Issues or replaces the certificates of the nodes and of `admin`. See [`Cluster::cert`] for `ca`.
    pub fn issue_all(&self, ca: &str) {
        for node in &self.nodes {
            self.cert(ca, &format!("node node-{} --force --host {}", node.id, node.client.ip()));
        }
        self.cert(ca, "client admin --force");
    }

    /// Runs `lockstep cert` with the CA in the cluster's subdirectory `ca`. Certificates go to `certs`.
    #[track_caller]
    pub fn cert(&self, ca: &str, command: &str) {
        let mut words: Vec<PathBuf> = format!("cert {command} --dir").split(' ').map(PathBuf::from).collect();
        words.push(self.directory.path().join(ca));
        if !command.starts_with("ca ") {
            words.extend(["--out".into(), self.tls_file("")]);
        }
        let (status, _, stderr) = run(words);
        assert!(status.success(), "{stderr}");
    }

    /// Returns the path of a file in `certs`.
    pub fn tls_file(&self, name: &str) -> PathBuf {
        self.directory.path().join("certs").join(name)
    }

    /// Returns the options of a client that presents the certificate `name`.
    pub fn tls_options(&self, name: &str) -> ClientOptions {
        let [cert, key] = ["crt", "key"].map(|kind| Some(self.tls_file(&format!("{name}.{kind}"))));
        let mut options = ClientOptions::default();
        options.ca = Some(self.tls_file("bundle.crt"));
        options.cert = cert;
        options.key = key;
        options
    }

    /// Returns the flags for a command that needs `cluster_admin`, which only a node's certificate always has.
    pub fn cluster_admin_flags(&self) -> Vec<String> {
        self.tls_flags(&format!("node-{}", self.nodes[0].id))
    }

    /// Like [`Cluster::tls_options`], as command-line flags. Empty for a plaintext cluster.
    pub fn tls_flags(&self, name: &str) -> Vec<String> {
        let ClientOptions { ca, cert, key, .. } = self.tls_options(name);
        let flags = [("ca", ca), ("cert", cert), ("key", key)].into_iter().filter(|_| self.tls.is_some());
        flags.filter_map(|(flag, path)| Some(format!("--tls-{flag}={}", path?.display()))).collect()
    }
}
