//! Compares the generated codec with `prost-reflect`, which implements the proto3 JSON mapping.

use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, SerializeOptions};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::v1;

/// Each field gets each of these values, whatever its type.
const VALUES: &str = r#"
    null true false 0 -0 -0.0 1 3 99 -1 1.0 1.5 1e3 1e-3 1e30 2147483648 4294967295 4294967296 4294967295.0
    4294967296.0 18446744073709551615 18446744073709551616 -9223372036854775809 01 NaN
    "" "0" "7" "+7" "-7" "-0" "07" "7.0" "1e3" "\u0037" "4294967296" "18446744073709551615" "18446744073709551616"
    "true" "é\n\"" "\ud800" "aGk=" "aGk" "aGk==" "aGl" "a" "+/+/" "-_-_" "+/-_" "-_+/" "aGk=\n"
    "MODE_SHARED" "mode_shared" "MODE_UNSPECIFIED" "OUTCOME_QUEUED" "END_REASON_MAX_HOLD"
    [] [null] [1] ["a","b"] [{}] [{},{}] [[]] {} {"unknown":null} {"":1}
"#;

fn values(field: &FieldDescriptor) -> Vec<String> {
    let mut values: Vec<String> = VALUES.split_whitespace().map(str::to_owned).collect();
    if let Kind::Message(part) = field.kind() {
        let parts = part.fields().flat_map(|field| documents(&field));
        values.extend(parts.map(|part| if field.is_list() { format!("[{part}]") } else { part }));
    }
    values
}

/// Returns messages that set one field, under each spelling of its name, and more than once.
fn documents(field: &FieldDescriptor) -> Vec<String> {
    let (name, alias) = (field.name(), field.json_name());
    let escaped = format!("\\u{:04x}{}", name.as_bytes()[0], &name[1..]);
    // Reflection takes a repeated `optional` field for two members of a oneof. Only responses have such fields.
    let first = if field.containing_oneof().is_some() { "null" } else { r#""1""# };
    let forms = |value| {
        [
            format!(r#"{{"{name}":{value}}}"#),
            format!(r#"{{"{alias}":{value},"{escaped}":null}}"#),
            format!(r#"{{"{name}":{first},"{alias}":{value}}}"#),
        ]
    };
    values(field).into_iter().flat_map(forms).collect()
}

fn compare<T: DeserializeOwned + Serialize>(pool: &DescriptorPool) {
    let name = std::any::type_name::<T>().rsplit("::").next().unwrap();
    let descriptor = pool.get_message_by_name(&format!("lockstep.v1.{name}")).unwrap();
    let options = SerializeOptions::new().use_proto_field_name(true).skip_default_fields(false);
    let whole = VALUES.split_whitespace().map(str::to_owned);
    for document in descriptor.fields().flat_map(|field| documents(&field)).chain(whole) {
        let mut input = serde_json::Deserializer::from_str(&document);
        let reference = DynamicMessage::deserialize(descriptor.clone(), &mut input).ok();
        let expected = reference.filter(|_| input.end().is_ok()).map(|message| {
            let mut output = serde_json::Serializer::new(Vec::new());
            message.serialize_with_options(&mut output, &options).unwrap();
            String::from_utf8(output.into_inner()).unwrap()
        });
        let actual = serde_json::from_str::<T>(&document).map(|it| serde_json::to_string(&it).unwrap());
        assert_eq!(actual.ok(), expected, "{name}: {document}");
    }
}

/// These messages and their parts have every kind of field.
#[test]
fn codec_accepts_refuses_and_writes_what_reflection_does() {
    let pool = DescriptorPool::decode(v1::DESCRIPTORS).unwrap();
    compare::<v1::AcquireBatchRequest>(&pool);
    compare::<v1::AcquireLeaseRequest>(&pool);
    compare::<v1::WatchRequest>(&pool);
    compare::<v1::AcquireResult>(&pool);
    compare::<v1::CloseSessionResponse>(&pool);
    compare::<v1::CancelResponse>(&pool);
    compare::<v1::Change>(&pool);
}

#[test]
fn errors_say_what_was_expected() {
    for (document, expected) in [
        (r#"{"wait_ms":-1}"#, "integer `-1`, expected a 32-bit unsigned integer or decimal string at line 1"),
        (r#"{"wait_ms":4294967296}"#, "integer `4294967296`, expected a 32-bit unsigned integer"),
        (r#"{"request_id":"x"}"#, "string, expected a 64-bit unsigned integer"),
        (r#"{"name":1}"#, "expected a string"),
        (r#"{"value":"!"}"#, "invalid base64"),
        (r#"{"mode":"shared"}"#, "unrecognized enum value 'shared'"),
        (r#"{"options":{"ttl":1}}"#, "unrecognized field name 'ttl'"),
    ] {
        let error = serde_json::from_str::<v1::AcquireRequest>(document).unwrap_err().to_string();
        assert!(error.contains(expected), "{document}: {error}");
    }
}
