//! The keep-alive stream. Each request is relayed once, so a silent caller's sessions expire.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, Stream, StreamExt};
use lockstep_client::Status;
use lockstep_relay::Renewed;
use tokio::task::coop::{Unconstrained, unconstrained};
use tokio::time::{Instant, Sleep, sleep};
use tonic::{Code, Streaming};

use crate::budget::Permit;
use crate::limits::{RENEWAL_BYTES, STREAM_IDLE_INTERVAL, UNVERIFIED_STREAM_INTERVAL};
use crate::problem::Problem;
use crate::service::Api;
use crate::upstream::Pending;
use crate::v1::{KeepAliveError, KeepAliveStreamRequest, KeepAliveStreamResponse};

pub(crate) struct KeepAlives {
    api: Api,
    /// Becomes the stream's final status once no more requests are read.
    input: Result<Streaming<KeepAliveStreamRequest>, Option<tonic::Status>>,
    renewals: FuturesUnordered<Renewal>,
    shutting_down: BoxFuture<'static, ()>,
    idle_timer: Pin<Box<Sleep>>,
    is_idle: bool,
}

struct Renewal {
    sequence: u64,
    /// A batch completes thousands at once. With tokio's budget, all would be polled again for every 128.
    result: Unconstrained<Pending<Renewed>>,
    _permit: Permit,
}

impl Future for Renewal {
    type Output = (u64, Result<Renewed, Problem>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.result.poll_unpin(context).map(|result| (self.sequence, result.map_err(Problem::from)))
    }
}

impl KeepAlives {
    pub(crate) fn new(api: Api, input: Streaming<KeepAliveStreamRequest>) -> KeepAlives {
        let mut shutting_down = api.connection.shared.shutting_down.subscribe();
        let interval =
            if api.permit.is_verified() { STREAM_IDLE_INTERVAL } else { UNVERIFIED_STREAM_INTERVAL };
        KeepAlives {
            api,
            input: Ok(input),
            renewals: FuturesUnordered::new(),
            shutting_down: Box::pin(async move {
                drop(shutting_down.wait_for(|is_shutting_down| *is_shutting_down).await)
            }),
            idle_timer: Box::pin(sleep(interval)),
            is_idle: true,
        }
    }

    fn submit(&self, request: &KeepAliveStreamRequest) -> Result<Renewal, Problem> {
        let _permit = self.api.permit.admit(RENEWAL_BYTES)?;
        let result = self.api.upstream().keep_alive(&self.api.caller, &request.session.parse()?);
        Ok(Renewal { sequence: request.sequence, result: unconstrained(result), _permit })
    }

    fn reply(&mut self, sequence: u64, result: Result<Renewed, Problem>) -> KeepAliveStreamResponse {
        let mut reply = KeepAliveStreamResponse { sequence, ..Default::default() };
        match result.map_err(|problem| self.api.failed(problem)) {
            Ok(renewed) => {
                if std::mem::take(&mut self.is_idle) {
                    self.api.connection.verify(&self.api.permit);
                    self.api.caller.flow = self.api.permit.flow();
                }
                reply.valid_ms = renewed.validity.valid_ms;
                reply.waited_ms = renewed.validity.waited_ms;
                reply.change_counter = renewed.changes.into();
            }
            Err(problem) => {
                // A stream cannot change its credentials, so its caller needs a new one after a rotation.
                if problem.code == Code::Unauthenticated {
                    self.input = Err(Some(problem.clone().into()));
                }
                let Problem { code, reason, detail, .. } = problem;
                reply.error =
                    Some(KeepAliveError { code: code as u32, reason: reason.to_owned(), message: detail });
            }
        }
        reply
    }

    /// Completes with the reason to stop reading requests.
    fn poll_interruption(&mut self, context: &mut Context<'_>) -> Poll<&'static str> {
        if self.shutting_down.poll_unpin(context).is_ready() {
            return Poll::Ready("the proxy is shutting down; open a new stream");
        }
        loop {
            ready!(self.idle_timer.poll_unpin(context));
            if std::mem::replace(&mut self.is_idle, true) {
                return Poll::Ready("the stream renewed no session; open a new one");
            }
            self.idle_timer.as_mut().reset(Instant::now() + STREAM_IDLE_INTERVAL);
        }
    }
}

impl Stream for KeepAlives {
    type Item = tonic::Result<KeepAliveStreamResponse>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Poll::Ready(Some((sequence, result))) = this.renewals.poll_next_unpin(context) {
                return Poll::Ready(Some(Ok(this.reply(sequence, result))));
            }
            let input = match &mut this.input {
                Ok(input) => input,
                Err(status) if this.renewals.is_empty() => return Poll::Ready(status.take().map(Err)),
                Err(_) => return Poll::Pending,
            };
            match input.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(request))) => match this.submit(&request) {
                    Ok(renewal) => this.renewals.push(renewal),
                    Err(problem) => {
                        return Poll::Ready(Some(Ok(this.reply(request.sequence, Err(problem)))));
                    }
                },
                Poll::Ready(end) => this.input = Err(end.and_then(Result::err)),
                Poll::Pending => {
                    let detail = ready!(this.poll_interruption(context));
                    this.input = Err(Some(Problem::new(Status::ShuttingDown, detail).into()));
                }
            }
        }
    }
}
