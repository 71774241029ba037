//! Lock names and their routing to cells (`docs/design/lock-table.md`).
//!
//! A [`Name`] is a UTF-8 path `/ls/<namespace>/...` of at most 512 bytes, without empty segments or control
//! characters. Names are compared bytewise, so `job`, `job1` and `job/1` are unrelated locks.

use std::fmt;

use crate::CellId;
use crate::limit::NAME_BYTES_MAX;

/// A validated lock name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name<'a>(&'a str);

/// An error from parsing a lock name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameError {
    /// The name is longer than 512 bytes.
    TooLong {
        /// The actual length.
        bytes: usize,
    },
    /// The name does not start with `/ls/`.
    NotAbsolute,
    /// No segment follows the namespace.
    NamespaceOnly,
    /// The name contains `//` or ends with `/`.
    EmptySegment,
    /// The name contains a control character, such as a newline.
    ControlCharacter,
    /// The name is not valid UTF-8.
    NotUtf8,
}

impl fmt::Display for NameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NameError::TooLong { bytes } => {
                write!(f, "lock name must be at most {NAME_BYTES_MAX} bytes long, got {bytes} bytes")
            }
            NameError::NotAbsolute => f.write_str("lock name must start with /ls/, as in /ls/demo/job"),
            NameError::NamespaceOnly => f.write_str(
                "lock name must have a namespace and at least one more segment, as in /ls/demo/job",
            ),
            NameError::EmptySegment => f.write_str("lock name must not contain // or end with /"),
            NameError::ControlCharacter => f.write_str("lock name must not contain control characters"),
            NameError::NotUtf8 => f.write_str("lock name must be valid UTF-8"),
        }
    }
}

impl std::error::Error for NameError {}

impl<'a> Name<'a> {
    /// Validates a lock name.
    ///
    /// # Errors
    /// Returns the first rule that the name violates.
    pub fn parse(text: &'a str) -> Result<Name<'a>, NameError> {
        if text.len() > NAME_BYTES_MAX {
            return Err(NameError::TooLong { bytes: text.len() });
        }
        let path = text.strip_prefix("/ls/").ok_or(NameError::NotAbsolute)?;
        if path.split('/').any(str::is_empty) {
            return Err(NameError::EmptySegment);
        }
        if !path.contains('/') {
            return Err(NameError::NamespaceOnly);
        }
        if path.chars().any(char::is_control) {
            return Err(NameError::ControlCharacter);
        }
        Ok(Name(text))
    }

    /// Validates a lock name given as bytes.
    ///
    /// # Errors
    /// Fails like [`Name::parse`], or if the bytes are not valid UTF-8.
    pub fn parse_bytes(bytes: &'a [u8]) -> Result<Name<'a>, NameError> {
        Name::parse(std::str::from_utf8(bytes).map_err(|_| NameError::NotUtf8)?)
    }

    /// Returns the full path.
    pub fn as_str(self) -> &'a str {
        self.0
    }

    /// Returns the segment after `/ls/`, the unit of routing, quotas and permissions.
    pub fn namespace(self) -> &'a str {
        self.0["/ls/".len()..].split('/').next().expect("a parsed name has a namespace")
    }

    /// Returns the cell that owns this lock in a cluster of `cells` cells, unless its namespace was moved.
    pub fn cell(self, cells: u16) -> CellId {
        cell_of(self.namespace(), cells)
    }
}

/// Returns a lock name that routes to the same cell as `path`.
///
/// This is `path` itself if it is a valid name. For a bare namespace it is a name inside the namespace.
pub fn routing_name(path: &str) -> String {
    match Name::parse(path) {
        // The error about a long path must state its own length.
        Ok(_) | Err(NameError::TooLong { .. }) => path.to_owned(),
        Err(_) if path.starts_with("/ls/") => format!("{path}/x"),
        Err(_) => path.to_owned(),
    }
}

/// Returns the cell that owns a namespace until it is moved: `crc32(namespace) % cells`.
///
/// # Panics
/// Panics if `cells` is 0.
pub fn cell_of(namespace: &str, cells: u16) -> CellId {
    NamespaceHash::of(namespace).cell(cells)
}

/// The CRC-32 of a namespace, from which [`cell_of`] derives its cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NamespaceHash(pub u32);

newtypes!(NamespaceHash);

impl NamespaceHash {
    /// Hashes a namespace.
    pub fn of(namespace: &str) -> NamespaceHash {
        NamespaceHash(crc32fast::hash(namespace.as_bytes()))
    }

    /// Returns the namespace's initial cell.
    ///
    /// # Panics
    /// Panics if `cells` is 0.
    pub fn cell(self, cells: u16) -> CellId {
        CellId(u16::try_from(self.0 % u32::from(cells)).expect("a remainder is below its divisor"))
    }
}

/// Checks that `namespace` is one path segment, with room for a lock name.
///
/// # Errors
/// Returns the rule that it violates.
pub fn validate_namespace(namespace: &str) -> Result<(), &'static str> {
    match Name::parse(&format!("/ls/{namespace}/x")) {
        Ok(name) if name.namespace() == namespace => Ok(()),
        _ => Err("namespace: must be one segment of a lock name, such as demo in /ls/demo/job"),
    }
}

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// Finds a namespace owned by `cell`, for callers that distribute load manually. The result is `prefix`, with
/// a number appended if necessary.
///
/// # Panics
/// Panics if `cell` is out of range.
pub fn namespace_in_cell(prefix: &str, cell: CellId, cells: u16) -> String {
    assert!(cell.0 < cells, "cell {cell} is out of range for {cells} cells");
    let candidates =
        std::iter::once(prefix.to_owned()).chain((0..).map(|number| format!("{prefix}{number}")));
    let mut matching = candidates.filter(|namespace| cell_of(namespace, cells) == cell);
    matching.next().expect("every cell owns some namespace")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_names_are_accepted() {
        for text in ["/ls/demo/job", "/ls/demo/job1", "/ls/demo/job/1", "/ls/ä/ö", "/ls/a/b c"] {
            assert_eq!(Name::parse(text).map(Name::as_str), Ok(text));
        }
        assert_eq!(Name::parse("/ls/pay/ledger/7").unwrap().namespace(), "pay");
        let longest = format!("/ls/n/{}", "x".repeat(NAME_BYTES_MAX - 6));
        assert_eq!(longest.len(), NAME_BYTES_MAX);
        assert!(Name::parse(&longest).is_ok());
    }

    #[test]
    fn invalid_names_are_rejected() {
        let long = format!("/ls/n/{}", "x".repeat(NAME_BYTES_MAX - 5));
        for (text, error) in [
            ("", NameError::NotAbsolute),
            ("job", NameError::NotAbsolute),
            ("/ls", NameError::NotAbsolute),
            ("/ls/", NameError::EmptySegment),
            ("/ls/demo", NameError::NamespaceOnly),
            ("/ls/demo/", NameError::EmptySegment),
            ("/ls//job", NameError::EmptySegment),
            ("/ls/demo//job", NameError::EmptySegment),
            ("/ls/demo/job/", NameError::EmptySegment),
            ("/ls/demo/a\nb", NameError::ControlCharacter),
            (long.as_str(), NameError::TooLong { bytes: NAME_BYTES_MAX + 1 }),
        ] {
            assert_eq!(Name::parse(text), Err(error), "{text:?}");
        }
        assert_eq!(Name::parse_bytes(b"/ls/demo/\xff"), Err(NameError::NotUtf8));
    }

    /// Routing must never change: existing logs and clients in other languages depend on it.
    #[test]
    fn namespace_routing_is_stable() {
        let cells = ["demo", "pay", "shop", "ä"].map(|namespace| cell_of(namespace, 8).0);
        assert_eq!(cells, [0, 4, 2, 3]);
        assert_eq!(Name::parse("/ls/pay/ledger/7").unwrap().cell(8), cell_of("pay", 8));
        assert_eq!(cell_of("pay", 1), CellId(0));
    }

    #[test]
    fn every_cell_owns_a_namespace() {
        assert_eq!(namespace_in_cell("load", CellId(0), 1), "load");
        for cells in [2, 8, 64] {
            for cell in (0..cells).map(CellId) {
                let namespace = namespace_in_cell("load", cell, cells);
                assert!(cell_of(&namespace, cells) == cell && namespace.starts_with("load"), "{namespace}");
            }
        }
    }

    #[test]
    fn namespaces_spread_over_the_cells() {
        for pattern in ["team-", "svc", "shop-eu-"] {
            let mut counts = [0; 8];
            for number in 0..800 {
                counts[usize::from(cell_of(&format!("{pattern}{number}"), 8).0)] += 1;
            }
            assert!(counts.iter().all(|count| (50..=150).contains(count)), "{pattern}: {counts:?}");
        }
    }
}
