//! Blocks: the work that the library runs under a lock or partition.
//!
//! Unlike the user of a guard, a block has an end that the library knows. A closed client therefore keeps its
//! locks until then, and so does a client that has lost them in an outage.

use std::sync::atomic::Ordering;

use lockstep_client_core::Outcome;

use crate::api::guard::LockHandle;
use crate::driver::handle::Command;
use crate::driver::operation::ReplySender;
use crate::driver::state::BlockKind;
use crate::error::Error;

impl LockHandle {
    /// Makes the locks outlast a close until [`LockHandle::end_block`], which must follow even an error.
    ///
    /// # Errors
    /// Fails if the close came first, or the loss of a lock that the block would keep. The work must not start.
    pub(crate) fn count_block(&self, kind: BlockKind) -> Result<(), Error> {
        let mut result = Ok(());
        for hold in self.holds() {
            if kind == BlockKind::Run && !hold.state().runs.start() && result.is_ok() {
                result = Err(Error::NotHeld { name: hold.name().to_owned() });
            }
            if !hold.state().blocks.start() {
                result = Err(Error::Closed { operation: format!("starting work under {}", hold.name()) });
            }
        }
        result
    }

    /// Releases the locks that the client has kept for this block alone. `reply` is called for each.
    pub(crate) fn end_block(&self, kind: BlockKind, mut reply: impl FnMut() -> Option<ReplySender<Outcome>>) {
        let holds = self.holds();
        // The handle was already invalid, so its set could not notice this loss.
        if holds.iter().any(|hold| hold.state().is_lost_after_close.load(Ordering::Acquire)) {
            holds.iter().for_each(|hold| hold.keep_lock_delay());
        }
        for hold in holds {
            let is_last_after_loss = kind == BlockKind::Run && hold.state().runs.end();
            let is_last_after_close = hold.state().blocks.end();
            if is_last_after_loss || is_last_after_close {
                let session = hold.session();
                let command = Command::EndBlock { session: session.key(), call: hold.call(), reply: reply() };
                session.handle().notify(command);
            }
        }
    }
}
