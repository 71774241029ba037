//! Parses a deny-list.
//!
//! Appending to a file without a final newline joins the new entry to the last line. If that line has a
//! comment, the entry denies nothing, so it is reported.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::certificate::FINGERPRINT_PREFIX;
use crate::secrets::has_secret;
use crate::{DenyList, Error, Fingerprint, files};

/// The contents of a deny-list.
#[derive(Debug, Default)]
pub(crate) struct DenyListFile {
    pub(crate) keys: DenyList,
    /// The first line that seems to end in an appended entry, whose key no other line denies.
    joined_line: Option<usize>,
}

impl DenyListFile {
    /// Fails if the file is unreadable, or a line is malformed.
    pub(crate) fn read(path: &Path) -> Result<DenyListFile, Error> {
        let text = files::read(path, |error| unreadable(path, error))?;
        // `lines` would take a file with CR line ends for one line, most of which is a comment.
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        let mut keys = BTreeSet::new();
        for (number, line) in (1..).zip(text.lines()) {
            let (entry, comment) = line.split_once('#').unwrap_or((line, ""));
            let before_fingerprint = comment.split_once(FINGERPRINT_PREFIX).map_or("", |(before, _)| before);
            if before_fingerprint.ends_with(|last: char| !is_comment_marker(last)) {
                let reason = format!("line {number}: a fingerprint is joined to a comment; start a new line");
                return Err(Error::file(path, reason));
            }
            let entry = entry.trim();
            if !entry.is_empty() {
                keys.insert(
                    entry.parse().map_err(|error| Error::file(path, format!("line {number}: {error}")))?,
                );
            }
        }
        let hides_entry = |line: &str| joined_entries(line).any(|key| !keys.contains(&key));
        let joined_line = text.lines().position(hides_entry).map(|index| index + 1);
        Ok(DenyListFile { keys: Arc::new(keys), joined_line })
    }

    /// Describes an entry that may have been appended in vain. That is no error, because it may be a remark.
    pub(crate) fn warning(&self) -> Option<String> {
        self.joined_line.map(|number| {
            format!(
                "line {number} of the deny-list has an entry inside a comment, which denies nothing; move it to \
                 a line of its own, and start that line with `#` only if the key is to be admitted"
            )
        })
    }
}

/// The list holds no secret, so its path is quoted even without a file name extension.
fn unreadable(path: &Path, error: &io::Error) -> Error {
    const SETTING: &str = "the deny-list (`tls.deny_list` or --tls-deny-list)";
    if has_secret(&path.to_string_lossy()) {
        return files::unreadable(path, SETTING, error);
    }
    Error::file(path, format!("cannot read {SETTING}: {error}"))
}

fn is_comment_marker(character: char) -> bool {
    character == '#' || character.is_whitespace()
}

/// Returns the keys that follow other text on a line. An entry that is merely commented out follows no text, and
/// a remark has a space before the key, and no comment after it.
fn joined_entries(line: &str) -> impl Iterator<Item = Fingerprint> {
    let text = line.trim_start_matches(is_comment_marker);
    let starts = text.match_indices(FINGERPRINT_PREFIX).filter(|(start, _)| *start > 0);
    starts.filter_map(move |(start, _)| {
        let (before, entry) = text.split_at(start);
        let (fingerprint, rest) = entry.split_once(' ').unwrap_or((entry, ""));
        fingerprint.parse().ok().filter(|_| before.ends_with('#') || rest.starts_with('#'))
    })
}
