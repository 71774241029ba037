//! A bearer token that can be replaced while clients use it.

use std::path::PathBuf;
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};

use lockstep_wire::policy::BearerToken;

/// A fixed bearer token, or the one last read from a file. Clones share reloads.
#[derive(Clone, Debug)]
pub struct TokenSource {
    token: Arc<Mutex<BearerToken>>,
    /// The file that the runtime reloads, locked during a reload. `None` for a fixed token.
    pub(crate) file: Option<Arc<Mutex<PathBuf>>>,
}

impl TokenSource {
    /// The token from the last successful read.
    pub fn current(&self) -> BearerToken {
        self.token.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn replace(&self, token: BearerToken) {
        *self.token.lock().unwrap_or_else(PoisonError::into_inner) = token;
    }
}

impl From<BearerToken> for TokenSource {
    fn from(token: BearerToken) -> TokenSource {
        TokenSource { token: Arc::new(Mutex::new(token)), file: None }
    }
}

impl FromStr for TokenSource {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<TokenSource, &'static str> {
        text.parse::<BearerToken>().map(TokenSource::from)
    }
}
