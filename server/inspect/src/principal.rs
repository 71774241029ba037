//! A check of the principals that people write into a policy or a configuration.

/// Checks that an entry of a list of principals can match a caller.
///
/// # Errors
///
/// Fails if the entry is itself a list, or has a name that no certificate can have.
pub fn check_single_principal(entry: &str) -> Result<(), &'static str> {
    let is_principal = |part: &str| ["cert:", "token:", "sha256:"].iter().any(|kind| part.starts_with(kind));
    if entry.split([',', ';', ' ']).skip(1).any(is_principal) {
        return Err(
            "one string has several principals; quote each on its own, as in [\"cert:a\", \"cert:b\"]",
        );
    }
    if entry.starts_with("cert:") && !entry.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("a certificate's name has only visible ASCII characters, and no spaces");
    }
    if entry.starts_with("cert:") && entry.contains('*') {
        return Err("`*` is no wildcard here; list each certificate's name");
    }
    Ok(())
}
