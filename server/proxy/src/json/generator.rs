//! Generates `generated/json.rs` from the descriptors. The test in `v1` runs it.
//!
//! `pbjson` and serde's derive would refuse requests that the API accepts, such as one that repeats a field.

use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};

pub(crate) fn generate(pool: &DescriptorPool) -> String {
    let header = "// Generated from lockstep.proto by src/json/generator.rs.\n".to_owned();
    std::iter::once(header).chain(pool.all_messages().map(|it| message(&it))).collect()
}

fn message(message: &MessageDescriptor) -> String {
    let name = message.name();
    let writes: String = message.fields().map(|field| format!("        {}\n", write(&field))).collect();
    let reads: String = message.fields().map(|field| format!("            {}\n", read(&field))).collect();
    format!(
        "
impl Serialize for v1::{name} {{
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {{
        let mut map = serializer.serialize_map(None)?;
{writes}        map.end()
    }}
}}

impl<'de> Deserialize<'de> for v1::{name} {{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {{
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }}
}}

impl Fields for v1::{name} {{
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {{
        match name {{
{reads}            _ => return Ok(false),
        }}
        Ok(true)
    }}
}}
"
    )
}

/// Writes a field even if it has its default value, unless it can be absent.
fn write(field: &FieldDescriptor) -> String {
    let name = field.name();
    let value = match field.kind() {
        Kind::Bool | Kind::String | Kind::Uint32 | Kind::Message(_) => "it".to_owned(),
        Kind::Uint64 => "&Unsigned(*it)".to_owned(),
        Kind::Bytes => "&Base64(it)".to_owned(),
        Kind::Enum(it) => {
            format!("&Named(v1::{}::try_from(*it).ok().map(|it| it.as_str_name()), *it)", it.name())
        }
        kind => panic!("{name} has the type {kind:?}, which needs a JSON form"),
    };
    let entry = format!("map.serialize_entry({name:?}, {value})?;");
    if field.supports_presence() {
        format!("if let Some(it) = &self.{name} {{ {entry} }}")
    } else {
        format!("{{ let it = &self.{name}; {entry} }}")
    }
}

fn read(field: &FieldDescriptor) -> String {
    let name = field.name();
    let (pattern, next) = match field.kind() {
        Kind::Uint32 | Kind::Uint64 => ("Unsigned(it)", "next_value()".to_owned()),
        Kind::Bytes => ("Base64(it)", "next_value()".to_owned()),
        Kind::Enum(it) => (
            "it",
            format!("next_value_seed(Choice(|it| v1::{}::from_str_name(it).map(i32::from)))", it.name()),
        ),
        _ => ("it", "next_value()".to_owned()),
    };
    let alias = if field.json_name() == name { String::new() } else { format!(" | {:?}", field.json_name()) };
    let value = if field.supports_presence() { "Some(it)" } else { "it" };
    format!("{name:?}{alias} => if let Some({pattern}) = map.{next}? {{ self.{name} = {value}; }},")
}
