//! `lockstep token`: creates and hashes bearer tokens. A token is never printed.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use lockstep_client::TokenSource;
use lockstep_wire::policy::BearerToken;

use crate::exit;
use crate::output::{print, print_stderr};

/// Create bearer tokens for authentication.
#[derive(Args, Debug)]
pub struct TokenArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Write a new token to a file, and print its hash for the policy.
    Create {
        /// File to create, readable only by its owner.
        file: PathBuf,
    },
    /// Print the hash of an existing token.
    Hash {
        /// File that contains the token.
        file: PathBuf,
    },
}

pub(crate) fn run(args: &TokenArgs) -> u8 {
    let (verb, file, token) = match &args.action {
        Action::Create { file } => ("create", file, create(file)),
        Action::Hash { file } => ("read", file, TokenSource::from_file(file).map(|source| source.current())),
    };
    match token {
        Ok(token) => {
            print(&token.hash().to_string());
            0
        }
        Err(error) => {
            print_stderr(&format!("cannot {verb} {}: {error}", file.display()));
            exit::FAILED
        }
    }
}

fn create(path: &Path) -> io::Result<BearerToken> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
    let token = BearerToken::from_random(bytes);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    writeln!(file, "{}", token.expose())?;
    file.sync_all().map(|()| token)
}
