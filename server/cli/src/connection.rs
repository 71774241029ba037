//! The flags that say how to reach a cluster. Files are loaded during parsing, so a bad one is a usage error.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use lockstep_client::internal::{cluster_id_from_env, is_endpoint};
use lockstep_client::{Credentials, TlsOptions};
use lockstep_inspect::cluster::{Cluster, TIMEOUT_MIN};

use crate::output::{print_foreign_nodes, print_stderr};

/// Cluster connection options.
#[derive(Args)]
struct ClusterFlags {
    /// Comma-separated cluster endpoints; the other members are discovered. If LOCKSTEP_CLUSTER_ID is set,
    /// nodes of other clusters are skipped.
    #[arg(
        long,
        global = true,
        help_heading = "Connection options",
        env = "LOCKSTEP_ENDPOINTS",
        value_delimiter = ',',
        default_value = "127.0.0.1:7400",
        value_parser = parse_endpoint,
        value_name = "HOST:PORT,..."
    )]
    endpoints: Vec<String>,
    /// Timeout for reaching the cluster.
    #[arg(
        long,
        global = true,
        help_heading = "Connection options",
        default_value = "10s",
        value_parser = parse_timeout,
        value_name = "DURATION"
    )]
    timeout: Duration,
    /// Encryption and authentication.
    #[command(flatten)]
    credentials: CredentialArgs,
}

/// The cluster that the connection options name.
#[derive(Debug)]
pub struct ClusterArgs(Cluster);

impl Deref for ClusterArgs {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl DerefMut for ClusterArgs {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.0
    }
}

impl FromArgMatches for ClusterArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = ClusterFlags::from_arg_matches(matches)?;
        let mut cluster = Cluster::new(flags.endpoints, flags.timeout, flags.credentials.0);
        cluster.expected_id = cluster_id_from_env()
            .map_err(|error| clap::Error::raw(ErrorKind::ValueValidation, format!("{error}\n")))?;
        if cluster.expected_id.is_some() {
            print_foreign_nodes();
        }
        cluster.on_silence = Some(report_silence);
        Ok(ClusterArgs(cluster))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

/// Says what the command is waiting for. Only once, because some commands connect in a loop.
fn report_silence(cluster: &Cluster) {
    static REPORTED: Once = Once::new();
    let endpoints = cluster.endpoints.join(", ");
    let timeout = humantime::format_duration(cluster.timeout);
    REPORTED
        .call_once(|| print_stderr(&format!("no response from {endpoints} yet; trying for up to {timeout}")));
}

impl Args for ClusterArgs {
    fn augment_args(command: Command) -> Command {
        ClusterFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// Credentials from flags and environment variables.
#[derive(Debug, Default)]
pub struct CredentialArgs(Credentials);

impl Deref for CredentialArgs {
    type Target = Credentials;

    fn deref(&self) -> &Credentials {
        &self.0
    }
}

impl FromArgMatches for CredentialArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let invalid = |error| clap::Error::raw(ErrorKind::ValueValidation, format!("{error}\n"));
        let tls = TlsOptions::from_arg_matches(matches)?.load().map_err(invalid)?;
        let mut credentials = Credentials::default();
        credentials.tls = tls;
        let file = matches.get_one::<PathBuf>("token-file").map(PathBuf::as_path);
        credentials
            .load_token(file)
            .map_err(|error| clap::Error::raw(ErrorKind::ValueValidation, format!("{error}\n")))?;
        Ok(CredentialArgs(credentials))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

impl Args for CredentialArgs {
    fn augment_args(command: Command) -> Command {
        let token_file = Arg::new("token-file")
            .long("token-file")
            .value_name("FILE")
            .value_parser(clap::value_parser!(PathBuf))
            .global(true)
            .help_heading("Connection options")
            .help("File with a bearer token [env: LOCKSTEP_TOKEN_FILE, or the token in LOCKSTEP_AUTH_TOKEN]");
        command.arg(token_file).args(TlsOptions::augment_args(Command::new("tls")).get_arguments())
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// Parses a `HOST:PORT` argument.
///
/// # Errors
///
/// Returns a usage message if the address is malformed.
pub fn parse_endpoint(text: &str) -> Result<String, String> {
    let text = text.trim();
    if is_endpoint(text) {
        Ok(text.to_owned())
    } else {
        Err("expected host:port without a scheme, such as 127.0.0.1:7400".to_owned())
    }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(timeout) if timeout >= TIMEOUT_MIN => Ok(timeout),
        Ok(_) => Err("must be at least 100ms".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Parses an advertised address without resolving it, since the name may only resolve on other hosts.
///
/// # Errors
///
/// Returns a usage message if the address is malformed or cannot be advertised.
pub fn parse_address(text: &str) -> Result<String, String> {
    let text = parse_endpoint(text)?;
    text.parse().map_or(Ok(()), validate_routable)?;
    Ok(text)
}

fn validate_routable(address: SocketAddr) -> Result<(), String> {
    if address.port() == 0 || address.ip().is_unspecified() {
        return Err(format!("cannot advertise {address}: use a specific host and a nonzero port"));
    }
    Ok(())
}
