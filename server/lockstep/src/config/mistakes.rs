//! Settings that can be followed, but hardly mean what their author intended.
//!
//! They fail `serve --check` and `init`. A node with data only warns, so that no upgrade can stop it.

use std::path::{Path, PathBuf};

use lockstep_inspect::principal::check_single_principal;

use super::{ConfigFile, InvalidKey};
use crate::backup::url::ObjectUrl;

pub(super) const UNEXPANDED: &str = "only a shell expands `~` and `$`";

pub(super) fn is_unexpanded(path: &Path) -> bool {
    matches!(path.as_os_str().as_encoded_bytes(), [b'~' | b'$', ..])
}

pub(super) fn find(file: &ConfigFile) -> Vec<InvalidKey> {
    let mut mistakes = Vec::new();
    let mut add = |key: &str, reason: &str| mistakes.push((key.to_owned(), reason.to_owned()));
    if is_unexpanded(&file.data) {
        let actual = resolve(&file.data).components().as_path().display().to_string();
        let advice = "give that path, or stop the node, move that directory, and give its new path";
        add("data", &format!("{UNEXPANDED}, so the node's directory is {actual}; {advice}"));
    }
    for reason in file.admins.iter().filter_map(|admin| check_single_principal(admin).err()) {
        add("admins", reason);
    }
    let backup = |key: &str| file.backup.as_ref()?.get(key)?.as_str();
    for key in ["interval", "timeout"] {
        let mut units = backup(key).unwrap_or_default().split(|it: char| !it.is_alphabetic());
        if units.any(|unit| unit == "M") {
            add(&format!("backup.{key}"), "the unit `M` means months; write `m` for minutes, or `months`");
        }
    }
    let url = backup("url").and_then(|url| url.parse::<ObjectUrl>().ok()).filter(ObjectUrl::is_local);
    if url.is_some_and(|url| resolve(Path::new(&url.key)).starts_with(resolve(&file.data))) {
        add("backup.url", super::BACKUPS_INSIDE_DATA);
    }
    mistakes
}

/// Returns the absolute form of a path, without links or `..` in the part that exists.
fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolved = |known: &Path| Some(known.canonicalize().ok()?.join(path.strip_prefix(known).ok()?));
    path.ancestors().find_map(resolved).unwrap_or(path)
}
