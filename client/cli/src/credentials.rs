//! The flags for a client's credentials. Files are loaded during parsing, so a bad one is a usage error.

use std::ops::Deref;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use lockstep_client::{Credentials, TlsOptions};

/// Credentials from flags and environment variables.
#[derive(Clone, Debug, Default)]
pub struct CredentialArgs(pub(super) Credentials);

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
        let mut credentials = Credentials { tls, token: None };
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
