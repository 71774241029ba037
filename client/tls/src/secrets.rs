//! Recognizes a token or private key that was given in place of another setting, so that no error repeats it.

/// Fewer characters than in any line of a key, or in a token, and more than in a word of a message.
const SECRET_CHARS_MIN: usize = 32;

/// The text that starts a secret, and the characters that can follow.
struct Pattern {
    start: &'static str,
    is_part: fn(char) -> bool,
}

const PATTERNS: [Pattern; 3] = [
    Pattern { start: "lst_", is_part: |c| c.is_ascii_hexdigit() },
    Pattern { start: "PRIVATE KEY-----", is_part: is_wrapped_base64 },
    // `-----BEGIN` in Base64, as in a Kubernetes Secret.
    Pattern { start: "LS0tLS1CRUdJT", is_part: is_wrapped_base64 },
];

/// Includes the backslash of an escaped line break.
fn is_wrapped_base64(c: char) -> bool {
    c.is_ascii_alphanumeric() || c.is_ascii_whitespace() || matches!(c, '+' | '/' | '=' | '\\')
}

/// Replaces the secret part of each bearer token and PEM private key in `text`, even of a truncated one.
pub fn redact(text: &str) -> String {
    PATTERNS.iter().fold(text.to_owned(), |text, pattern| pattern.redact(&text))
}

/// Whether [`redact`] would change `text`.
pub fn has_secret(text: &str) -> bool {
    redact(text) != text
}

/// Prints a usage error or the help, without any secret in the input that it quotes. Ignores write errors.
#[cfg(feature = "clap")]
pub fn print_usage(error: &clap::Error) {
    use std::io::{Write, stderr, stdout};

    let text = error.render().to_string();
    let _ = if !has_secret(&text) {
        error.print()
    } else if error.use_stderr() {
        stderr().write_all(redact(&text).as_bytes())
    } else {
        stdout().write_all(redact(&text).as_bytes())
    };
}

impl Pattern {
    fn redact(&self, mut text: &str) -> String {
        let mut redacted = String::new();
        while let Some((before, after)) = text.split_once(self.start) {
            redacted += before;
            redacted += self.start;
            let rest = after.trim_start_matches(self.is_part);
            let part = &after[..after.len() - rest.len()];
            if part.split_whitespace().any(|word| word.len() >= SECRET_CHARS_MIN) {
                redacted += "[redacted]";
                text = rest;
            } else {
                text = after;
            }
        }
        redacted + text
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::policy::BearerToken;

    use super::*;

    #[test]
    fn tokens_and_keys_are_redacted() {
        let token = BearerToken::from_random([1; 32]);
        assert_eq!(redact(&format!("'{0}' or {0}", token.expose())), "'lst_[redacted]' or lst_[redacted]");
        let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
        let expected = "-----BEGIN PRIVATE KEY-----[redacted]-----END PRIVATE KEY----- is no file";
        for text in [key.clone(), key.replace('\n', " "), key.replace('\n', "\\n")] {
            let text = text.trim_end_matches([' ', '\n', '\\', 'n']);
            assert_eq!(redact(&format!("{text} is no file")), expected);
        }
        assert_eq!(redact(&key[..80]), "-----BEGIN PRIVATE KEY-----[redacted]");
        assert!(has_secret("LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0tCkFBQUFBQUFBQUFBQUFBQUFB"));
    }

    #[test]
    fn hashes_and_paths_are_kept() {
        let hash = BearerToken::from_random([1; 32]).hash().to_string();
        for text in [&hash, &format!("/var/lib/volumes/{}/data", &hash[7..]), "lst_backup.token", "lst_"] {
            assert!(!has_secret(text), "{text}");
        }
    }
}
