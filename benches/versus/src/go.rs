//! Measures a system through its Go library, with the program in `go/pairs`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use lockstep_local::process::{Process, Signal, cpu_time};

use crate::load::{Measurement, OPEN_TIMEOUT, Sample, Servers, Totals, WARM_UP};
use crate::workload::{TTL, Workload};

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The flags of `go/internal/mtls`, for a program that runs in the directory of the certificates.
pub(crate) const CERTIFICATE_FLAGS: [&str; 3] = ["-ca=ca.crt", "-cert=client.crt", "-key=client.key"];

/// Servers that have a Go library.
pub(crate) trait Target: Servers {
    /// The library's name in `go/pairs`.
    const LIBRARY: &str;

    /// Returns the address that the library connects to.
    fn endpoint(&self) -> String;

    /// Returns the directory of the client's certificate, if the endpoint requires mutual TLS.
    fn certs(&self) -> Option<PathBuf>;
}

/// Runs `workload` for `measured`, with a goroutine per client and a library client per connection.
pub(crate) fn drive<T: Target>(
    pairs: &Path,
    servers: &T,
    workload: Workload,
    measured: Duration,
) -> anyhow::Result<Measurement> {
    let mut command = Command::new(pairs);
    command.args([
        format!("-library={}", T::LIBRARY),
        format!("-endpoint={}", servers.endpoint()),
        format!("-clients={}", workload.connections()),
        format!("-ttl={TTL:?}"),
        format!("-lifetime={:?}", OPEN_TIMEOUT + measured),
    ]);
    if workload.uses_tls() {
        let certs = servers.certs().expect("the servers were started with TLS");
        command.current_dir(certs).arg("-tls").args(CERTIFICATE_FLAGS);
    }
    command.args((0..workload.clients()).map(|client| workload.lock(client)));
    let mut clients = Clients::new(Process::spawn(command));
    ensure!(clients.read_line(OPEN_TIMEOUT)? == "ready", "the Go clients did not start");

    let processes = servers.processes();
    std::thread::sleep(WARM_UP);
    let from = clients.sample(&processes)?;
    std::thread::sleep(measured);
    clients.sample(&processes)?.since(&from)
}

/// A Go program that reports in lines on its standard output.
pub(crate) struct Clients {
    pub(crate) process: Process,
    /// The length of the output that has been parsed.
    bytes_read: usize,
}

impl Clients {
    pub(crate) fn new(process: Process) -> Clients {
        Clients { process, bytes_read: 0 }
    }

    fn sample(&mut self, servers: &[u32]) -> anyhow::Result<Sample> {
        self.process.signal(Signal::USR1);
        let totals: Totals = serde_json::from_str(&self.read_line(OPEN_TIMEOUT)?)?;
        Sample::now(totals, cpu_time(self.process.id())?, servers)
    }

    pub(crate) fn read_line(&mut self, timeout: Duration) -> anyhow::Result<String> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some((line, _)) = self.process.stdout()[self.bytes_read..].split_once('\n') {
                self.bytes_read += line.len() + 1;
                return Ok(line.to_owned());
            }
            ensure!(self.process.is_running(), "the Go clients failed: {}", self.process.stderr());
            ensure!(Instant::now() < deadline, "the Go clients did not respond within {timeout:?}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
