//! Routes calls, and follows namespaces that move (`docs/design/moves.md`).
//!
//! A session stays in its cell, which its handle names. Other calls go to the newest known route.

use lockstep_client_core::retry::{Attempts, Effect, Sender};
use lockstep_client_core::{CallId, Time};
use lockstep_wire::route::Route;
use lockstep_wire::{CellId, Status};

use crate::{Call, Error, Operation, Relay, State};

impl Relay {
    pub(crate) fn route(&self, operation: &Operation) -> CellId {
        match (operation, operation.session()) {
            (Operation::ListLocks { path, page }, _) if path.is_empty() => page.cell,
            (_, Some(session)) => session.cell,
            (_, None) => self.routes.cell_of_namespace(operation.namespace()),
        }
    }

    /// Handles a redirect of a request or of a running watch.
    pub(crate) fn on_moved(&mut self, id: CallId, route: Route, now: Time) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        let namespace = call.operation.namespace();
        self.routes.learn(&format!("/ls/{namespace}"), route);
        if call.operation.session().is_some() {
            let detail = "the namespace was moved; close this session and open a new one";
            return self.finish(id, Err(Error::new(Status::SessionMoved, detail)));
        }
        let is_adoption_pending = self.routes.cell_of_namespace(namespace) == call.cell;
        if let (Operation::Watch { cursor, .. }, State::Watching) = (&mut call.operation, call.state) {
            *cursor = None;
            call.attempts = Attempts::new(Sender::Relay, Effect::Read);
            call.deadline = now.plus_ms(self.config.call_timeout_ms);
        }
        call.position = None;
        if is_adoption_pending { self.delay(id, 0, now) } else { self.enqueue(id) }
    }
}

impl Call {
    /// Whether the next request is a read that finds the namespace's cell. Without it, a proxy that has an
    /// old route could keep opening sessions that only another proxy finds to be useless.
    pub(crate) fn must_locate(&self, cells: u16) -> bool {
        cells > 1 && !self.is_located && matches!(self.operation, Operation::OpenSession { .. })
    }
}
