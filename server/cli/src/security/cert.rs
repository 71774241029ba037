//! `lockstep cert`: a minimal certificate authority.

use std::fs::{File, Metadata};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use lockstep_tls::issue::{self, Paths, Subject};
use lockstep_tls::{Certificate, format_time};
use lockstep_wire::transport::CertificateRole;

use crate::exit;
use crate::output::{escape, print, print_stderr};

type Outcome = Result<String, Box<dyn std::error::Error>>;

/// Create a CA and TLS certificates, or inspect them.
///
/// See docs/ops/tls.md for set-up and rotation.
#[derive(Args, Debug)]
pub struct CertArgs {
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Debug, Subcommand)]
enum CertCommand {
    /// Create a certificate authority: ca.crt and ca.key.
    Ca {
        /// Cluster name, such as `prod`. Keep it the same when you replace the CA.
        cluster: String,
        /// Directory for the CA.
        #[arg(long, value_name = "DIR", default_value = "certs")]
        dir: PathBuf,
        /// Lifetime of the CA.
        #[arg(long, value_name = "DURATION", default_value = "10y", value_parser = humantime::parse_duration)]
        valid_for: Duration,
    },
    /// Issue a node certificate: NAME.crt and NAME.key.
    Node {
        #[command(flatten)]
        issue: IssueArgs,
        /// The DNS names and IP addresses that clients connect to, including the advertised one.
        #[arg(long, value_name = "HOST,...", value_delimiter = ',', required = true)]
        host: Vec<String>,
    },
    /// Issue a proxy certificate. It can act as any principal that has a client certificate.
    Proxy {
        #[command(flatten)]
        issue: IssueArgs,
        /// The DNS names and IP addresses that callers connect to.
        #[arg(long, value_name = "HOST,...", value_delimiter = ',', required = true)]
        host: Vec<String>,
    },
    /// Issue a client certificate for the principal cert:NAME.
    Client(IssueArgs),
    /// Show the names, expiry and fingerprint of the certificates in a file.
    Show {
        /// PEM file.
        file: PathBuf,
        /// Print only a deny-list entry, for the first certificate that is not a CA's.
        #[arg(long)]
        fingerprint: bool,
    },
}

#[derive(Args, Debug)]
struct IssueArgs {
    /// Name of the certificate and its files.
    name: String,
    /// Directory with ca.crt and ca.key.
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    /// Directory for the new files (default: --dir).
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Lifetime of the certificate, limited by that of the CA.
    #[arg(long, value_name = "DURATION", default_value = "1y", value_parser = humantime::parse_duration)]
    valid_for: Duration,
    /// Replace existing files. The previous certificate stays valid, so its deny-list entry is printed first.
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(args: CertArgs) -> u8 {
    match execute(args.command) {
        Ok(text) => {
            print(&text);
            0
        }
        Err(error) => {
            print_stderr(&error.to_string());
            exit::FAILED
        }
    }
}

fn execute(command: CertCommand) -> Outcome {
    match command {
        CertCommand::Ca { cluster, dir, valid_for } => created(&issue::create_ca(&dir, &cluster, valid_for)?),
        CertCommand::Node { issue, host } => issue.run(CertificateRole::Node, &host),
        CertCommand::Proxy { issue, host } => issue.run(CertificateRole::Proxy, &host),
        CertCommand::Client(issue) => issue.run(CertificateRole::Client, &[]),
        CertCommand::Show { file, fingerprint: false } => show(&file),
        CertCommand::Show { file, fingerprint: true } => {
            let entry = deny_list_entry(&file)?;
            // The last line of a deny-list may be a comment, which would swallow an appended entry.
            let line_break = if stdout_ends_mid_line() { "\n" } else { "" };
            Ok(format!("{line_break}{entry}"))
        }
    }
}

/// Returns the line that denies the first certificate in `file` that is not a CA's.
fn deny_list_entry(file: &Path) -> Outcome {
    let certificate = Certificate::read_all(file)?.into_iter().find(|it| !it.is_ca).ok_or_else(|| {
        format!(
            "{} has only CA certificates, which a deny-list cannot deny; name the certificate of a \
             client, proxy or node, or see \"Rotate the CA\" in docs/ops/tls.md",
            file.display()
        )
    })?;
    Ok(format!("{} # {}", certificate.fingerprint, escape(&certificate.subject)))
}

/// Prints the deny-list entry of a certificate that is about to be replaced. It goes to stderr, so that stdout has
/// only the new fingerprint.
fn report_replaced(file: &Path) {
    print_stderr(&match deny_list_entry(file) {
        Ok(entry) => format!(
            "the previous {} stays valid. If its key was stolen, add this line to the deny-list:\n{entry}",
            file.display()
        ),
        Err(error) => format!("cannot print the fingerprint of the previous certificate: {error}"),
    });
}

/// Whether stdout is a file whose last line is not known to be terminated.
fn stdout_ends_mid_line() -> bool {
    // The shell opens the file only for writing, so it must be opened again.
    let path = Path::new("/dev/stdout");
    let file = path.metadata().ok().filter(Metadata::is_file);
    let Some(offset) = file.and_then(|file| file.len().checked_sub(1)) else { return false };
    let mut last = [0];
    File::open(path).and_then(|file| file.read_exact_at(&mut last, offset)).is_err() || last != *b"\n"
}

impl IssueArgs {
    fn run(&self, role: CertificateRole, hosts: &[String]) -> Outcome {
        if Paths::new(&self.dir, "ca").existing().is_none() {
            return Err(
                format!("no CA in {}; run `lockstep cert ca` or set --dir", self.dir.display()).into()
            );
        }
        let out = self.out.as_ref().unwrap_or(&self.dir);
        let previous = Paths::new(out, &self.name);
        if let Some(path) = previous.existing().filter(|_| !self.force) {
            return Err(format!("{} already exists; to replace it, pass --force", path.display()).into());
        }
        if previous.cert.exists() {
            report_replaced(&previous.cert);
        }
        let subject = Subject { role, name: &self.name, hosts, valid_for: self.valid_for };
        created(&issue::issue(&self.dir, &subject, out)?)
    }
}

fn created(Paths { cert, key }: &Paths) -> Outcome {
    Ok(format!("wrote {} and {}\n{}", cert.display(), key.display(), show(cert)?))
}

fn show(file: &Path) -> Outcome {
    let describe = |certificate: Certificate| {
        let addresses = certificate.addresses.iter().map(ToString::to_string).collect();
        format!(
            "subject:     {}\nissuer:      {}\nnames:       {}\nexpires:     {}\nfingerprint: {}\n\n",
            escape(&certificate.subject),
            escape(&certificate.issuer),
            escape(&[certificate.uris, certificate.dns_names, addresses].concat().join(", ")),
            format_time(certificate.not_after),
            certificate.fingerprint,
        )
    };
    Ok(Certificate::read_all(file)?.into_iter().map(describe).collect())
}
