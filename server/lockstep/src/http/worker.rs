//! A thread for one kind of expensive request, so that the thread of the probes never runs them.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use axum::http::StatusCode;
use lockstep_wire::policy::{BearerToken, TokenHash};
use lockstep_wire::transport::Transport;
use tokio::runtime::{Builder, Handle};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::problem::Problem;

/// Number of one caller's requests that run at once. A page of the dashboard makes two, and they are slow
/// while a cell is unavailable.
const CALLER_REQUESTS_MAX: usize = 4;
/// How long a further request waits. It leaves time to respond within the lifetime of the connection.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);

/// The unverified credentials that decide a request's permissions, or its host if it has none.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) enum Caller {
    Token([u8; 32]),
    Certificate(String),
    Host(Option<IpAddr>),
}

impl Caller {
    pub(super) fn new(transport: &Transport, token: Option<&BearerToken>) -> Caller {
        match (token.map(BearerToken::hash), &transport.certificate) {
            (Some(TokenHash(hash)), _) => Caller::Token(hash),
            (None, Some(certificate)) => Caller::Certificate(certificate.name.clone()),
            (None, None) => Caller::Host(transport.remote.map(|remote| remote.ip())),
        }
    }
}

/// A thread that runs until the process exits.
#[derive(Debug)]
pub(super) struct Worker {
    runtime: Handle,
    /// The permits of the callers that have a request.
    callers: Mutex<HashMap<Caller, Weak<Semaphore>>>,
}

impl Worker {
    /// Fails if the thread or its runtime cannot be created.
    pub(super) fn start(name: &str) -> io::Result<Worker> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let worker = Worker { runtime: runtime.handle().clone(), callers: Mutex::default() };
        let run = move || runtime.block_on(std::future::pending::<()>());
        std::thread::Builder::new().name(name.to_owned()).spawn(run)?;
        Ok(worker)
    }

    /// Runs `work` on the thread. Dropping the future cancels it.
    ///
    /// Fails if the caller's earlier requests take too long.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        caller: Caller,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Problem> {
        let permits = self.permits(caller);
        let Ok(permit) = tokio::time::timeout(QUEUE_TIMEOUT, permits.acquire_owned()).await else {
            let detail = "too many concurrent requests have these credentials; retry later";
            return Err(Problem(StatusCode::SERVICE_UNAVAILABLE, detail.to_owned()));
        };
        let work = async move {
            let _permit = permit;
            work.await
        };
        let mut task = JoinSet::new();
        task.spawn_on(work, &self.runtime);
        Ok(task.join_all().await.remove(0))
    }

    fn permits(&self, caller: Caller) -> Arc<Semaphore> {
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        // The port's limit of connections keeps this short.
        callers.retain(|_, permits| permits.strong_count() > 0);
        callers.get(&caller).and_then(Weak::upgrade).unwrap_or_else(|| {
            let permits = Arc::new(Semaphore::new(CALLER_REQUESTS_MAX));
            callers.insert(caller, Arc::downgrade(&permits));
            permits
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn work_runs_on_another_thread() {
        let worker = Worker::start("worker").unwrap();
        let name = async { std::thread::current().name().map(str::to_owned) };
        assert_eq!(worker.run(Caller::Host(None), name).await.unwrap().as_deref(), Some("worker"));
    }

    #[tokio::test]
    async fn caller_waits_only_for_its_own_requests() {
        let worker = Worker::start("worker").unwrap();
        let busy = || Caller::Token([1; 32]);
        let mut endless = Vec::new();
        for _ in 0..CALLER_REQUESTS_MAX {
            let mut request = Box::pin(worker.run(busy(), std::future::pending::<()>()));
            assert!(request.as_mut().now_or_never().is_none());
            endless.push(request);
        }
        worker.run(Caller::Token([2; 32]), async {}).await.unwrap();
        tokio::time::pause();
        assert_eq!(worker.run(busy(), async {}).await.unwrap_err().0, StatusCode::SERVICE_UNAVAILABLE);
        tokio::time::resume();
        endless.pop();
        worker.run(busy(), async {}).await.unwrap();
    }
}
