//! Rates, rounding and number formatting.

pub(crate) fn rate(count: u64, seconds: f64) -> f64 {
    if seconds > 0.0 { count as f64 / seconds } else { 0.0 }
}

/// Rounds to the nearest `u32`, saturating.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
pub(crate) fn rounded(value: f64) -> u32 {
    value.round() as u32
}

/// Rounds up to a `u32`, saturating.
pub(crate) fn rounded_up(value: f64) -> u32 {
    rounded(value.ceil())
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "counts are not negative")]
pub(crate) fn format_count(count: f64) -> String {
    if count > 0.0 && count < 10.0 { format!("{count:.1}") } else { grouped(count.round() as u64) }
}

/// Formats a number with thousands separators.
pub(crate) fn grouped(count: impl Into<u64>) -> String {
    let digits = count.into().to_string();
    let mut text = String::new();
    for (at, digit) in digits.char_indices() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a count with its noun, as in `1 core` or `2,000 clients`.
pub(crate) fn counted(count: impl Into<u64>, noun: &str) -> String {
    match count.into() {
        1 => format!("1 {noun}"),
        count => format!("{} {noun}s", grouped(count)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_are_separated() {
        assert_eq!([999_u64, 1_000, 1_234_567].map(grouped), ["999", "1,000", "1,234,567"]);
    }

    #[test]
    fn nouns_agree_with_their_count() {
        assert_eq!([1_u64, 2_000].map(|count| counted(count, "core")), ["1 core", "2,000 cores"]);
    }
}
