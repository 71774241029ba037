//! Building and parsing lock names.

use lockstep_wire::Name;

use crate::error::Error;

/// Escapes arbitrary bytes into exactly one segment of a lock name. Distinct inputs give distinct segments.
///
/// All bytes except ASCII letters, digits and `-._~` are percent-encoded, and an empty input becomes `%`. A
/// whole name is limited to 512 bytes, so hash long inputs instead.
///
/// ```
/// let name = format!("/ls/shop/users/{}", lockstep_client::escape_segment("anna/cart"));
/// assert_eq!(name, "/ls/shop/users/anna%2Fcart");
/// ```
pub fn escape_segment(segment: impl AsRef<[u8]>) -> String {
    let mut escaped = String::new();
    for &byte in segment.as_ref() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    if escaped.is_empty() { "%".to_owned() } else { escaped }
}

pub(crate) fn parse_name(name: &str) -> Result<Name<'_>, Error> {
    Name::parse(name)
        .map_err(|error| Error::Invalid { operation: format!("{name:?}"), detail: error.to_string() })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn escaped_segments_are_valid_and_distinct() {
        let texts = ["", "%2F", "%25", "a/b", "\u{85}"].map(escape_segment);
        let mut seen = BTreeSet::new();
        for segment in (0..=u8::MAX).map(|byte| escape_segment([byte])).chain(texts) {
            assert_eq!(Name::parse(&format!("/ls/{segment}/job")).unwrap().namespace(), segment);
            assert!(seen.insert(segment));
        }
    }
}
