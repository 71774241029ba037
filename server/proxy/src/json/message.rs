//! The proto3 JSON form of messages. `generator` writes the code for their fields.

use std::borrow::Cow;
use std::fmt::{self, Formatter};
use std::marker::PhantomData;

use serde::Deserialize;
use serde::de::{Error, MapAccess, Visitor};

trait Fields: Default {
    /// Reads the value of the field `name`, or returns false if there is no such field. A null changes nothing.
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error>;
}

/// A field's name, which needs a copy only if it has escapes.
#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

struct MessageVisitor<T>(PhantomData<T>);

impl<'de, T: Fields> Visitor<'de> for MessageVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<T, A::Error> {
        let mut message = T::default();
        while let Some(Name(name)) = map.next_key()? {
            if !message.read(&name, &mut map)? {
                return Err(Error::custom(format!("unrecognized field name '{name}'")));
            }
        }
        Ok(message)
    }
}

#[allow(unused_mut, unused_variables, unreachable_code, clippy::all, reason = "generated")]
mod generated {
    use serde::de::MapAccess;
    use serde::ser::SerializeMap;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{Fields, MessageVisitor, PhantomData};
    use crate::json::scalar::{Base64, Choice, Named, Unsigned};
    use crate::v1;

    include!("../../generated/json.rs");
}
