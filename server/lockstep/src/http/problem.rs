//! The error responses of the dashboard's API and the metrics.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use lockstep_client::Error;
use lockstep_wire::Status;
use serde_json::{Value, json};

/// An error response. It is also an extension of that response, for the audit log.
#[derive(Clone, Debug)]
pub(super) struct Problem(pub(super) StatusCode, pub(super) String);

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        match error {
            Error::Rejected { status: Status::Unauthenticated, detail, .. } => {
                Problem(StatusCode::UNAUTHORIZED, detail)
            }
            Error::Rejected { status: Status::Denied, detail, .. } => Problem(StatusCode::FORBIDDEN, detail),
            Error::Rejected { status: Status::QuotaExceeded, detail, .. } => {
                Problem(StatusCode::TOO_MANY_REQUESTS, detail)
            }
            Error::Invalid { detail, .. } => Problem(StatusCode::BAD_REQUEST, detail),
            Error::Unavailable { last_error, .. } => Problem(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("no reply from the cell's leader ({last_error})"),
            ),
            other => Problem(StatusCode::SERVICE_UNAVAILABLE, other.to_string()),
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let challenge =
            (self.0 == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        let body = json_response(&json!({ "error": self.1 }));
        (self.0, challenge, axum::Extension(self), body).into_response()
    }
}

pub(super) fn json_response(json: &Value) -> Response {
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    (headers, json.to_string()).into_response()
}
