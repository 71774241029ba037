//! The API's errors, and their gRPC and HTTP forms.

use std::collections::HashMap;
use std::time::Duration;

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use lockstep_client::{EndReason, FencingToken, Status};
use lockstep_relay::Error;
use lockstep_wire::{ClusterId, Retry};
use serde_json::json;
use tonic::Code;
use tonic_types::{ErrorDetails, StatusExt};

use crate::limits::MEMORY_SETTING;
use crate::v1;

pub(crate) const WRONG_CLUSTER: &str = "WRONG_CLUSTER";
/// The suggested delay if the cell gave none.
const RETRY_AFTER_MS: u32 = 100;
/// A message can quote the request, and errors are not charged by size.
const DETAIL_BYTES_MAX: usize = 768;

/// A failed request.
#[derive(Clone, Debug)]
pub(crate) struct Problem {
    /// A stable name for programs.
    pub(crate) reason: &'static str,
    pub(crate) code: Code,
    pub(crate) http: StatusCode,
    pub(crate) detail: String,
    /// Set if repeating the request is safe and may succeed.
    retry_after_ms: Option<u32>,
}

impl Problem {
    pub(crate) fn new(status: Status, detail: impl Into<String>) -> Problem {
        let is_retryable = matches!(status.retry(), Retry::Anywhere | Retry::SameRequestId);
        let (code, http) = match status {
            Status::Invalid => (Code::InvalidArgument, StatusCode::BAD_REQUEST),
            Status::Unauthenticated => (Code::Unauthenticated, StatusCode::UNAUTHORIZED),
            Status::Denied => (Code::PermissionDenied, StatusCode::FORBIDDEN),
            Status::Unsupported => (Code::Unimplemented, StatusCode::NOT_FOUND),
            Status::SessionExpired | Status::SessionUnknown | Status::Lost | Status::StaleToken => {
                (Code::NotFound, StatusCode::GONE)
            }
            Status::Limit => (Code::FailedPrecondition, StatusCode::UNPROCESSABLE_ENTITY),
            Status::QuotaExceeded | Status::Overloaded => {
                (Code::ResourceExhausted, StatusCode::TOO_MANY_REQUESTS)
            }
            Status::NoSpace => (Code::ResourceExhausted, StatusCode::INSUFFICIENT_STORAGE),
            _ if is_retryable => (Code::Unavailable, StatusCode::SERVICE_UNAVAILABLE),
            _ => (Code::FailedPrecondition, StatusCode::CONFLICT),
        };
        let retry_after_ms = is_retryable.then_some(RETRY_AFTER_MS);
        let mut detail = detail.into();
        if detail.len() > DETAIL_BYTES_MAX {
            detail = detail.chars().take(DETAIL_BYTES_MAX).collect();
        }
        Problem { reason: status.name(), code, http, detail, retry_after_ms }
    }

    pub(crate) fn invalid(detail: impl Into<String>) -> Problem {
        Problem::new(Status::Invalid, detail)
    }

    /// A malformed request for which HTTP has a more specific status than 400.
    pub(crate) fn malformed(http: StatusCode, detail: impl Into<String>) -> Problem {
        Problem { http, ..Problem::invalid(detail) }
    }

    pub(crate) fn overloaded(pool: &str) -> Problem {
        let detail = format!(
            "the caller's share of the proxy's `{pool}` pool is full; not executed, retry later, or raise \
             {MEMORY_SETTING}"
        );
        Problem::new(Status::Overloaded, detail)
    }

    pub(crate) fn late(limit: Duration) -> Problem {
        let detail = format!("the request did not arrive within {limit:?}; not executed, safe to retry");
        let problem = Problem::malformed(StatusCode::REQUEST_TIMEOUT, detail);
        Problem { reason: "REQUEST_TIMEOUT", code: Code::Unavailable, retry_after_ms: Some(0), ..problem }
    }

    /// Not a 5xx, for which a load balancer could take the proxy away from its own cluster's callers.
    pub(crate) fn wrong_cluster(served: ClusterId, expected: ClusterId) -> Problem {
        let detail = format!(
            "this proxy serves cluster {served}, but the client expects cluster {expected}; remove its \
             address, or correct LOCKSTEP_CLUSTER_ID"
        );
        let problem = Problem::malformed(StatusCode::MISDIRECTED_REQUEST, detail);
        Problem { reason: WRONG_CLUSTER, code: Code::FailedPrecondition, ..problem }
    }

    pub(crate) fn lost(token: FencingToken, reason: EndReason) -> Problem {
        let detail = match token.0 {
            0 => "this lease key has ended without a grant; acquire the lock with a new key".to_owned(),
            _ => format!(
                "the hold with token {token} has ended ({}); stop any work that depends on it, \
                 and acquire the lock with a new key or request id",
                reason.name()
            ),
        };
        Problem::new(Status::Lost, detail)
    }

    /// Returns the RFC 9457 document.
    pub(crate) fn to_json(&self) -> String {
        let mut document = json!({
            "title": self.http.canonical_reason(),
            "status": self.http.as_u16(),
            "reason": self.reason,
            "detail": self.detail,
        });
        if let Some(delay) = self.retry_after_ms {
            document["retry_after_ms"] = delay.into();
        }
        document.to_string()
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        let detail = match error.status {
            _ if !error.detail.is_empty() => error.detail,
            Status::SessionExpired | Status::SessionUnknown => {
                "the session has ended and its locks are lost; open a new session".to_owned()
            }
            status => status.name().to_lowercase().replace('_', " "),
        };
        let mut problem = Problem::new(error.status, detail);
        problem.retry_after_ms = problem.retry_after_ms.map(|delay| delay.max(error.retry_after_ms));
        problem
    }
}

impl From<Problem> for tonic::Status {
    fn from(problem: Problem) -> tonic::Status {
        let mut details = ErrorDetails::with_error_info(problem.reason, "lockstep", HashMap::new());
        if let Some(delay) = problem.retry_after_ms {
            details.set_retry_info(Some(Duration::from_millis(delay.into())));
        }
        tonic::Status::with_error_details(problem.code, problem.detail, details)
    }
}

impl From<Problem> for v1::CallError {
    fn from(problem: Problem) -> v1::CallError {
        v1::CallError {
            reason: problem.reason.to_owned(),
            detail: problem.detail,
            status: problem.http.as_u16().into(),
            retry_after_ms: problem.retry_after_ms,
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let content_type = [(header::CONTENT_TYPE, "application/problem+json")];
        let mut response = (self.http, content_type, self.to_json() + "\n").into_response();
        let headers = response.headers_mut();
        if let Some(delay) = self.retry_after_ms {
            headers.insert(header::RETRY_AFTER, delay.div_ceil(1_000).into());
        }
        if self.http == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_retryable_errors_are_unavailable_or_suggest_a_delay() {
        for &status in Status::ALL {
            let problem = Problem::from(Error { status, detail: String::new(), retry_after_ms: 700 });
            let is_retryable = matches!(status.retry(), Retry::Anywhere | Retry::SameRequestId);
            assert!(is_retryable || problem.http.is_client_error(), "{problem:?}");
            let error = tonic::Status::from(problem);
            assert!(is_retryable || error.code() != Code::Unavailable, "{error}");
            assert_eq!(error.get_details_error_info().unwrap().reason, status.name());
            let delay = error.get_details_retry_info().and_then(|info| info.retry_delay);
            assert_eq!(delay, is_retryable.then_some(Duration::from_millis(700)));
        }
    }
}
