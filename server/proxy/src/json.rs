//! The HTTP form of the API: the proto3 JSON mapping, with server-sent events for streams.

#[cfg(test)]
pub(crate) mod generator;
mod message;
mod scalar;
#[cfg(test)]
mod tests;

use std::convert::Infallible;

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use prost_reflect::{Kind, MessageDescriptor, MethodDescriptor};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::problem::Problem;
use crate::service::Api;
use crate::v1::Outcome;

pub(crate) const CONTENT_TYPE: &str = "application/json";

/// Returns a method's path, such as `/v1/acquire-lease`. A stream of requests has no HTTP form.
pub(crate) fn path(method: &MethodDescriptor) -> Option<String> {
    let words = method.name().chars().flat_map(|it| it.is_uppercase().then_some('-').into_iter().chain([it]));
    let name = words.skip(1).collect::<String>().to_lowercase();
    (!method.is_client_streaming()).then(|| format!("/v1/{name}"))
}

pub(crate) async fn call(
    api: Api,
    method: &MethodDescriptor,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Response, Problem> {
    // A web page cannot send this type to another origin without a preflight, which always fails.
    let media_type =
        headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    if !media_type.is_some_and(|it| it.trim().eq_ignore_ascii_case(CONTENT_TYPE)) {
        let detail = "send `content-type: application/json`";
        return Err(Problem::malformed(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail));
    }
    api.call_json(method, body).await
}

pub(crate) fn read<T: DeserializeOwned>(method: &MethodDescriptor, body: &[u8]) -> Result<T, Problem> {
    serde_json::from_slice(body).map_err(|error| {
        let fields = describe_fields(&method.input());
        Problem::invalid(format!("invalid JSON request: {error}; the fields are {fields}"))
    })
}

/// Lists a message's fields, with the values of its enums and the fields of its parts.
fn describe_fields(message: &MessageDescriptor) -> String {
    let fields = message.fields().map(|field| match field.kind() {
        Kind::Message(part) => format!("{} {{{}}}", field.name(), describe_fields(&part)),
        Kind::Enum(choices) => {
            // 0 is the unspecified value.
            let values = choices.values().filter(|value| value.number() != 0);
            let names: Vec<_> = values.map(|value| value.name().to_owned()).collect();
            format!("{} ({})", field.name(), names.join(" | "))
        }
        _ => field.name().to_owned(),
    });
    fields.collect::<Vec<_>>().join(", ")
}

/// Appends a message as one line.
fn write(message: &impl Serialize, mut out: Vec<u8>) -> Vec<u8> {
    serde_json::to_writer(&mut out, message).expect("valid JSON");
    out.push(b'\n');
    out
}

/// An acquire without a grant gets 423, so that a script that checks only the status stays safe.
pub(crate) fn reply(response: &impl Serialize, outcome: Option<i32>) -> Response {
    let is_locked = outcome.is_some_and(|outcome| outcome != i32::from(Outcome::Granted));
    let status = if is_locked { StatusCode::LOCKED } else { StatusCode::OK };
    (status, [(header::CONTENT_TYPE, CONTENT_TYPE)], write(response, Vec::new())).into_response()
}

pub(crate) fn events<T: Serialize + 'static>(messages: BoxStream<'static, Result<T, Problem>>) -> Response {
    let events = messages.map(|message| {
        let mut event = match message {
            Ok(message) => write(&message, b"data: ".into()),
            Err(problem) => format!("event: error\ndata: {}\n", problem.to_json()).into(),
        };
        event.push(b'\n');
        event
    });
    let body = Body::from_stream(events.map(Ok::<_, Infallible>));
    ([("content-type", "text/event-stream"), ("x-accel-buffering", "no")], body).into_response()
}
