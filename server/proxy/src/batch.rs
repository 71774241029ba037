//! Acquires and releases, which arrive alone or in batches (`docs/design/proxy.md`).
//!
//! The calls of a batch share a session, and so a cell. None waits for a lock or backs off, so all have their
//! results at about the same time, and one response can carry them.

use lockstep_client::{FencingToken, RequestId};
use lockstep_relay::{Acquired, Caller, SessionHandle};

use crate::limits::{BATCH_CALLS_MAX, REQUEST_BYTES, REQUEST_WORK};
use crate::problem::Problem;
use crate::service::Api;
use crate::upstream::{Pending, Upstream};
use crate::{convert, v1};

/// A request that can be part of a batch.
pub(crate) trait Call {
    /// The upstream's result.
    type Outcome;
    type Reply;

    fn session(&self) -> &str;

    fn request_id(&self) -> u64;

    fn submit(
        self,
        upstream: &Upstream,
        caller: &Caller,
        session: &SessionHandle,
    ) -> Result<Pending<Self::Outcome>, Problem>;

    fn reply(outcome: Self::Outcome) -> Result<Self::Reply, Problem>;
}

impl Call for v1::AcquireRequest {
    type Outcome = Acquired;
    type Reply = v1::AcquireResponse;

    fn session(&self) -> &str {
        &self.session
    }

    fn request_id(&self) -> u64 {
        self.request_id
    }

    fn submit(
        self,
        upstream: &Upstream,
        caller: &Caller,
        session: &SessionHandle,
    ) -> Result<Pending<Acquired>, Problem> {
        let v1::AcquireRequest { session: _, name, request_id, mode, permits, wait_ms, value, options } =
            self;
        let lock = convert::lock_request(name, convert::mode(mode, permits)?, wait_ms, options, value);
        Ok(upstream.acquire(caller, session, RequestId(request_id), lock))
    }

    fn reply(acquired: Acquired) -> Result<v1::AcquireResponse, Problem> {
        convert::acquired(acquired)
    }
}

impl Call for v1::ReleaseRequest {
    type Outcome = bool;
    type Reply = v1::ReleaseResponse;

    fn session(&self) -> &str {
        &self.session
    }

    fn request_id(&self) -> u64 {
        self.request_id
    }

    fn submit(
        self,
        upstream: &Upstream,
        caller: &Caller,
        session: &SessionHandle,
    ) -> Result<Pending<bool>, Problem> {
        let acquire_id = (self.request_id != 0).then_some(RequestId(self.request_id));
        Ok(upstream.release(caller, session, &self.name, FencingToken(self.token), acquire_id))
    }

    fn reply(released: bool) -> Result<v1::ReleaseResponse, Problem> {
        Ok(v1::ReleaseResponse { released })
    }
}

impl Api {
    /// Makes a call that has a request of its own.
    pub(crate) async fn call<C: Call>(&self, call: C) -> Result<C::Reply, Problem> {
        let session = call.session().parse()?;
        let pending = call.submit(self.upstream(), &self.caller, &session)?;
        C::reply(pending.await?)
    }

    /// Makes the calls of a batch in order, and passes each one's reply or error to `to_result`.
    ///
    /// Fails only if the batch is malformed, and then makes no call.
    pub(crate) async fn call_batch<C: Call, R>(
        &self,
        calls: Vec<C>,
        to_result: fn(Option<C::Reply>, Option<v1::CallError>) -> R,
    ) -> Result<Vec<R>, Problem> {
        self.connection.meter.charge(calls.len() * REQUEST_WORK);
        let session = validate(&calls)?;
        let upstream = self.upstream().batched();
        let submit = |call: C| {
            self.permit.grow(REQUEST_BYTES)?;
            call.submit(&upstream, &self.caller, &session)
        };
        let submitted: Vec<_> = calls.into_iter().map(submit).collect();

        let mut results = Vec::with_capacity(submitted.len());
        let mut is_accepted = false;
        for pending in submitted {
            let result = async { C::reply(pending?.await?) }.await;
            is_accepted |= result.is_ok();
            results.push(match result {
                Ok(reply) => to_result(Some(reply), None),
                Err(problem) => to_result(None, Some(self.failed(problem).into())),
            });
        }
        // Anyone can get a response that has only errors.
        if is_accepted {
            self.connection.verify(&self.permit);
        }
        Ok(results)
    }
}

/// Returns the session of a well-formed batch.
fn validate(calls: &[impl Call]) -> Result<SessionHandle, Problem> {
    if !(1..=BATCH_CALLS_MAX).contains(&calls.len()) {
        let count = calls.len();
        return Err(Problem::invalid(format!("a batch must have 1 to {BATCH_CALLS_MAX} calls, got {count}")));
    }
    let session = calls[0].session();
    if calls.iter().any(|call| call.session() != session) {
        return Err(Problem::invalid("all calls of a batch must have the same `session`"));
    }
    if calls[0].request_id() == 0 || !calls.is_sorted_by(|a, b| a.request_id() < b.request_id()) {
        return Err(Problem::invalid(
            "each call of a batch needs a `request_id` above that of the previous one",
        ));
    }
    Ok(session.parse()?)
}
