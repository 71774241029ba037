//! Derives the OpenAPI document from the proto file's descriptors and comments.

use prost_reflect::{
    FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, MethodDescriptor, ServiceDescriptor,
};
use serde_json::{Map, Value, json};

use crate::json;

pub(crate) fn document(service: &ServiceDescriptor) -> Value {
    let mut builder = Builder { file: service.parent_file(), schemas: Map::new() };
    let paths: Map<_, _> = service
        .methods()
        .filter_map(|method| Some((json::path(&method)?, json!({ "post": builder.operation(&method) }))))
        .collect();
    let description = builder.comment(service.path());
    let problem = json!({
        "type": "object",
        "description": "An error, as in RFC 9457.",
        "required": ["title", "status", "reason", "detail"],
        "properties": {
            "title": { "type": "string" },
            "status": { "type": "integer" },
            "reason": { "type": "string", "description": "A stable name, such as `SESSION_EXPIRED`." },
            "detail": { "type": "string", "description": "A description for people." },
            "retry_after_ms": {
                "type": "integer",
                "description": "Set if it is safe to repeat the request.",
            },
        },
    });
    builder.schemas.insert("Problem".to_owned(), problem);
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Lockstep", "version": env!("CARGO_PKG_VERSION"), "description": description },
        "paths": paths,
        "security": [{ "token": [] }, {}],
        "components": {
            "schemas": builder.schemas,
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
    })
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

fn response(description: &str, media_type: &str, schema: &Value) -> Value {
    json!({ "description": description, "content": { media_type: { "schema": schema } } })
}

/// A message is part of either requests or responses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Request,
    Response,
}

struct Builder {
    file: FileDescriptor,
    schemas: Map<String, Value>,
}

impl Builder {
    fn comment(&self, path: &[i32]) -> String {
        let mut locations =
            self.file.file_descriptor_proto().source_code_info.iter().flat_map(|it| &it.location);
        let comment = locations.find(|it| it.path == path).map_or("", |it| it.leading_comments());
        comment.lines().map(str::trim).collect::<Vec<_>>().join("\n")
    }

    fn operation(&mut self, method: &MethodDescriptor) -> Value {
        let input = self.message(&method.input(), Direction::Request);
        let output = self.message(&method.output(), Direction::Response);
        let problem = |description| response(description, "application/problem+json", &reference("Problem"));
        let mut responses = json!({
            "200": response("Success.", json::CONTENT_TYPE, &output),
            "4XX": problem("The request was rejected."),
            "5XX": problem("The cluster is unavailable or full. It is safe to repeat the request."),
        });
        if method.is_server_streaming() {
            let name = method.output().name().to_owned();
            let description =
                format!("Server-sent events, each with a `{name}`. An `error` event has a `Problem`.");
            // Tools disagree on whether this schema describes the stream or one event, so it allows anything.
            responses["200"] = response(&description, "text/event-stream", &json!({}));
        }
        if method.output().get_field_by_name("outcome").is_some() {
            responses["423"] = response(
                "The lock was not granted. See `outcome` and `detail`: the request may still be queued.",
                json::CONTENT_TYPE,
                &output,
            );
        }
        json!({
            "operationId": method.name(),
            "description": self.comment(method.path()),
            "requestBody": { "required": true, "content": { json::CONTENT_TYPE: { "schema": input } } },
            "responses": responses,
        })
    }

    /// Defines a message's schema, and returns a reference to it.
    fn message(&mut self, message: &MessageDescriptor, direction: Direction) -> Value {
        let mut properties = Map::new();
        let mut required = Vec::new();
        for field in message.fields() {
            let mut schema = self.field(&field, direction);
            let comment = self.comment(field.path());
            let is_required = match direction {
                Direction::Request => comment.starts_with("Required."),
                Direction::Response => !field.supports_presence(),
            };
            if direction == Direction::Request && !is_required {
                // The JSON mapping treats null as unset.
                schema = json!({ "anyOf": [schema, { "type": "null" }] });
            }
            if is_required {
                required.push(field.name().to_owned());
            }
            schema["description"] = comment.into();
            properties.insert(field.name().to_owned(), schema);
        }
        let schema = json!({
            "type": "object",
            "description": self.comment(message.path()),
            "properties": properties,
            "required": required,
            "additionalProperties": direction == Direction::Response,
        });
        self.schemas.insert(message.name().to_owned(), schema);
        reference(message.name())
    }

    fn field(&mut self, field: &FieldDescriptor, direction: Direction) -> Value {
        let schema = match field.kind() {
            Kind::Bool => json!({ "type": "boolean" }),
            Kind::String => json!({ "type": "string" }),
            Kind::Bytes => json!({ "type": "string", "format": "byte", "contentEncoding": "base64" }),
            Kind::Uint32 => {
                json!({ "type": "integer", "format": "int64", "minimum": 0, "maximum": u32::MAX })
            }
            Kind::Uint64 => json!({ "type": "string", "pattern": "^[0-9]{1,20}$" }),
            Kind::Message(message) => self.message(&message, direction),
            Kind::Enum(enumeration) => {
                let names: Vec<_> = enumeration.values().map(|value| value.name().to_owned()).collect();
                let values = enumeration
                    .values()
                    .map(|it| format!("\n* `{}`: {}", it.name(), self.comment(it.path())));
                let description = self.comment(enumeration.path()) + "\n" + &values.collect::<String>();
                let schema = json!({ "type": "string", "enum": names, "description": description });
                self.schemas.insert(enumeration.name().to_owned(), schema);
                reference(enumeration.name())
            }
            kind => unreachable!("the API has no field of type {kind:?}"),
        };
        if field.is_list() { json!({ "type": "array", "items": schema }) } else { schema }
    }
}
