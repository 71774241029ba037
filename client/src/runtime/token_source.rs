//! A bearer token that can be replaced while clients use it.

use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};

use crate::BearerToken;

/// A fixed bearer token, or the one last read from a file. Clones share reloads.
#[derive(Clone, Debug)]
pub struct TokenSource(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Locked during a reload. `None` for a fixed token.
    file: Option<Mutex<PathBuf>>,
    token: Mutex<BearerToken>,
}

impl TokenSource {
    /// Reads a token from a file.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or the token is malformed.
    pub fn from_file(path: &Path) -> io::Result<TokenSource> {
        let token = Mutex::new(read(path)?);
        // A pipe can be read only once, and the process may change its working directory.
        let file = path.is_file().then(|| std::path::absolute(path)).transpose()?;
        Ok(TokenSource(Arc::new(Shared { file: file.map(Mutex::new), token })))
    }

    /// The token from the last successful read.
    pub fn current(&self) -> BearerToken {
        self.0.token.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn has_file(&self) -> bool {
        self.0.file.is_some()
    }

    /// Reads the file again, unless another thread is doing so. Blocks on the file system. If the file is
    /// unreadable or malformed, logs a warning and keeps the previous token.
    pub fn reload(&self) {
        let Some(Ok(path)) = self.0.file.as_ref().map(Mutex::try_lock) else { return };
        match read(&path) {
            Ok(token) => *self.0.token.lock().unwrap_or_else(PoisonError::into_inner) = token,
            Err(error) => tracing::warn!(%error, "cannot reload the token file; using the previous token"),
        }
    }
}

fn read(path: &Path) -> io::Result<BearerToken> {
    std::fs::read_to_string(path)?.trim_start_matches('\u{feff}').parse().map_err(io::Error::other)
}

impl From<BearerToken> for TokenSource {
    fn from(token: BearerToken) -> TokenSource {
        TokenSource(Arc::new(Shared { file: None, token: Mutex::new(token) }))
    }
}

impl FromStr for TokenSource {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<TokenSource, &'static str> {
        text.parse::<BearerToken>().map(TokenSource::from)
    }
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
