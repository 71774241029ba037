//! A `lockstep proxy` in front of a local cluster.

use std::io;
use std::net::SocketAddr;

use crate::cluster::Cluster;
use crate::process::{Process, error_message};
use crate::{WAIT_TIMEOUT, wait_until};

impl Cluster {
    /// Starts a proxy on a free port, with TLS if the cluster has it.
    ///
    /// # Errors
    /// Fails if the proxy exits before it listens.
    pub fn start_proxy(&self, extra_arguments: &[String]) -> io::Result<(Process, SocketAddr)> {
        if self.tls.is_some() {
            self.cert("certs", "proxy proxy --force --host 127.0.0.1");
        }
        let endpoints: Vec<String> = self.endpoints().iter().map(ToString::to_string).collect();
        let words =
            ["proxy", "--listen", "127.0.0.1:0", "--endpoints", &endpoints.join(",")].map(str::to_owned);
        let mut proxy = Process::start([&words, &self.tls_flags("proxy")[..], extra_arguments].concat());
        let address = wait_until("the proxy listens", WAIT_TIMEOUT, || {
            if !proxy.is_running() {
                return Some(Err(io::Error::other(error_message(&proxy.stderr()).to_owned())));
            }
            proxy.stdout().split_once('\n')?.0.split_once("://")?.1.parse().ok().map(Ok)
        })?;
        Ok((proxy, address))
    }
}
