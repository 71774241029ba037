//! A bearer token that can be replaced while clients use it.

use std::sync::{Arc, Mutex, PoisonError};

use lockstep_wire::policy::BearerToken;

/// The token that each new connection presents.
#[derive(Clone, Debug)]
pub struct SharedToken {
    token: Arc<Mutex<BearerToken>>,
}

impl SharedToken {
    /// Returns the latest token.
    pub fn current(&self) -> BearerToken {
        self.token.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the token in all clones.
    pub fn replace(&self, token: BearerToken) {
        *self.token.lock().unwrap_or_else(PoisonError::into_inner) = token;
    }
}

impl From<BearerToken> for SharedToken {
    fn from(token: BearerToken) -> SharedToken {
        SharedToken { token: Arc::new(Mutex::new(token)) }
    }
}
