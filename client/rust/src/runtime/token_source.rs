//! Reads a bearer token from a file, and reads it again after a rotation.

use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, Mutex};

use lockstep_client_core::SharedToken;
use lockstep_wire::policy::BearerToken;
use tracing::field::display;

use crate::runtime::log::log;
use crate::runtime::text_file::read_text;

/// A fixed bearer token, or the one last read from a file. Clones share reloads.
#[derive(Clone, Debug)]
pub struct TokenSource {
    pub(crate) token: SharedToken,
    /// Locked during a reload. `None` for a fixed token.
    pub(crate) file: Option<Arc<Mutex<TokenFile>>>,
}

#[derive(Debug)]
pub(crate) struct TokenFile {
    path: PathBuf,
    is_broken: bool,
}

impl TokenSource {
    /// The token from the last successful read.
    pub fn current(&self) -> BearerToken {
        self.token.current()
    }

    /// Reads a token from a file.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or the token is malformed.
    pub fn from_file(path: &Path) -> io::Result<TokenSource> {
        let mut source = TokenSource::from(read(path)?);
        // A pipe can be read only once, and the process may change its working directory.
        if path.is_file() {
            let file = TokenFile { path: std::path::absolute(path)?, is_broken: false };
            source.file = Some(Arc::new(Mutex::new(file)));
        }
        Ok(source)
    }

    /// Reads the file again, unless another thread is doing so. Blocks on the file system. If the file is
    /// unreadable or malformed, logs one warning and keeps the previous token.
    pub fn reload(&self) {
        let Some(Ok(mut file)) = self.file.as_deref().map(Mutex::try_lock) else { return };
        let result = read(&file.path);
        let was_broken = std::mem::replace(&mut file.is_broken, result.is_err());
        match result {
            Ok(token) => self.token.replace(token),
            Err(_) if was_broken => {}
            Err(error) => {
                log!(WARN, error = display(error); "cannot reload the token file; using the previous token");
            }
        }
    }
}

impl From<BearerToken> for TokenSource {
    fn from(token: BearerToken) -> TokenSource {
        TokenSource { token: token.into(), file: None }
    }
}

impl FromStr for TokenSource {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<TokenSource, &'static str> {
        parse(text).map(TokenSource::from)
    }
}

fn parse(text: &str) -> Result<BearerToken, &'static str> {
    text.trim_start_matches('\u{feff}').parse()
}

fn read(path: &Path) -> io::Result<BearerToken> {
    parse(&read_text(path)?).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_file_keeps_the_previous_token() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let [old, new] = [1, 2].map(|byte| BearerToken::from_random([byte; 32]));
        std::fs::write(&file, old.expose()).unwrap();
        let source = TokenSource::from_file(file.path()).unwrap();
        for (text, expected) in [("", &old), (new.expose(), &new)] {
            std::fs::write(&file, text).unwrap();
            source.clone().reload();
            assert_eq!(&source.current(), expected);
        }
    }
}
