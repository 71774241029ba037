//! Measures a system through a library in another language, with that language's `pairs` program.
//!
//! Every such program is run as `pairs LIBRARY ENDPOINTS TTL_SECONDS NAME...`. It creates an instance of the
//! library for each of the comma-separated endpoints, and a caller for each lock name. The callers take the
//! instances in turn. Once all have started, it prints its [`Totals`] as a line of JSON every 100 ms, until
//! it is killed or its output is closed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use lockstep_local::process::{Process, cpu_time};

use crate::load::{Measurement, OPEN_TIMEOUT, Sample, Servers, Totals, WARM_UP};
use crate::workload::{TTL, Workload};

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The flags of `go/internal/mtls`, for a program that runs in the directory of the certificates.
pub(crate) const CERTIFICATE_FLAGS: [&str; 3] = ["-ca=ca.crt", "-cert=client.crt", "-key=client.key"];
/// Limits a warm-up to this multiple of the measurement, so that a quick run stays quick.
const WARM_UP_FACTOR_MAX: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Language {
    Go,
    Python,
    Node,
    Java,
}

impl Language {
    /// Returns the name of the directory that has its program.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Language::Go => "go",
            Language::Python => "python",
            Language::Node => "node",
            Language::Java => "java",
        }
    }

    /// Returns how long the load runs before it is measured. A JIT compiler needs longer.
    pub(crate) fn warm_up(self, measured: Duration) -> Duration {
        let needed = match self {
            Language::Go | Language::Python => WARM_UP,
            Language::Node => Duration::from_secs(10),
            Language::Java => Duration::from_secs(30),
        };
        needed.min(measured * WARM_UP_FACTOR_MAX)
    }
}

/// A client library that a `pairs` program can use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Library {
    pub(crate) language: Language,
    /// The program's `LIBRARY` argument.
    pub(crate) name: &'static str,
}

/// Servers that a `pairs` program can load.
pub(crate) trait Target: Servers {
    /// Returns the address for the next instance of the library.
    fn endpoint(&self) -> String;

    /// Returns the directory of the client's certificate, if the endpoint requires mutual TLS.
    fn certs(&self) -> Option<PathBuf>;
}

/// Runs `workload` for `measured`, with a caller per client and an instance of the library per connection.
pub(crate) fn drive(
    pairs: &Path,
    library: Library,
    servers: &impl Target,
    workload: Workload,
    measured: Duration,
) -> anyhow::Result<Measurement> {
    let mut command = Command::new(pairs);
    if workload.uses_tls() {
        let certs = servers.certs().expect("the servers were started with TLS");
        command.current_dir(certs).arg("-tls").args(CERTIFICATE_FLAGS);
    }
    let endpoints: Vec<String> = (0..workload.connections()).map(|_| servers.endpoint()).collect();
    command.args([library.name, &endpoints.join(","), &TTL.as_secs().to_string()]);
    command.args((0..workload.clients()).map(|client| workload.lock(client)));
    let mut clients = Clients::new(Process::spawn(command));
    // Some libraries load their code and connect on first use, which must not shorten the warm-up.
    let deadline = Instant::now() + OPEN_TIMEOUT;
    while clients.read_totals()?.is_empty() {
        ensure!(Instant::now() < deadline, "no pair ended within {OPEN_TIMEOUT:?}");
    }

    let processes = servers.processes();
    std::thread::sleep(library.language.warm_up(measured));
    let from = clients.sample(&processes)?;
    std::thread::sleep(measured);
    clients.sample(&processes)?.since(&from)
}

/// A program that reports in lines on its standard output.
pub(crate) struct Clients {
    pub(crate) process: Process,
    /// The length of the output that has been parsed or skipped.
    bytes_read: usize,
}

impl Clients {
    pub(crate) fn new(process: Process) -> Clients {
        Clients { process, bytes_read: 0 }
    }

    fn sample(&mut self, servers: &[u32]) -> anyhow::Result<Sample> {
        let totals = self.read_totals()?;
        Sample::now(totals, cpu_time(self.process.id())?, servers)
    }

    /// Waits for a new line, so that the totals are current.
    fn read_totals(&mut self) -> anyhow::Result<Totals> {
        self.bytes_read = self.process.stdout().rfind('\n').map_or(0, |end| end + 1);
        Ok(serde_json::from_str(&self.read_line(OPEN_TIMEOUT)?)?)
    }

    pub(crate) fn read_line(&mut self, timeout: Duration) -> anyhow::Result<String> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some((line, _)) = self.process.stdout()[self.bytes_read..].split_once('\n') {
                self.bytes_read += line.len() + 1;
                return Ok(line.to_owned());
            }
            ensure!(self.process.is_running(), "the clients failed: {}", self.process.stderr());
            ensure!(Instant::now() < deadline, "the clients did not respond within {timeout:?}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
