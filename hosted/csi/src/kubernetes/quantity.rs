//! Sizes as the API server prints them: an integer with a suffix, such as `1536Mi` or `5G`.

use serde_json::Value;

/// The bytes of a quantity, rounded up. `None` if it is missing, malformed or too large.
pub(crate) fn bytes(quantity: &Value) -> Option<i64> {
    let text = quantity.as_str()?.trim_start_matches('+');
    let end = text.find(|it: char| !it.is_ascii_digit() && it != '.').unwrap_or(text.len());
    let (number, suffix) = text.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let place = |suffixes: &[&str]| suffixes.iter().position(|it| *it == suffix);
    let binary = place(&["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]);
    let (factor, exponent) =
        match (binary, place(&["n", "u", "m", "", "k", "M", "G", "T", "P", "E"])) {
            (Some(place), _) => (1024 << (10 * place), 0),
            (_, Some(place)) => (1, 3 * place as i32 - 9),
            (None, None) => (1, suffix.strip_prefix(['e', 'E'])?.parse().ok()?),
        };
    let digits = format!("{whole}{fraction}").parse::<u128>().ok()?.checked_mul(factor)?;
    let exponent = exponent.checked_sub(fraction.len().try_into().ok()?)?;
    let scale = 10_u128.checked_pow(exponent.unsigned_abs())?;
    if exponent < 0 { digits.div_ceil(scale) } else { digits.checked_mul(scale)? }.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::bytes;

    #[test]
    fn all_forms_are_rounded_up() {
        for (text, expected) in [
            ("7", 7),
            ("1536Mi", 3 << 29),
            ("1.5Gi", 3 << 29),
            ("5G", 5_000_000_000),
            ("1181116006400m", 1_181_116_007),
            ("12e6", 12_000_000),
            ("1E", 10_i64.pow(18)),
            ("1n", 1),
        ] {
            assert_eq!(bytes(&text.into()), Some(expected), "{text}");
        }
        for text in ["", "Gi", "-1", "1GB", "8Ei", "1e99", "1.2.3", "1.0e-2147483648"] {
            assert_eq!(bytes(&text.into()), None, "{text}");
        }
    }
}
