//! Parsing and formatting of sizes, with the binary suffixes K, M, G, T and P.

use std::num::NonZeroU64;

/// The most digits after the decimal point.
const FRACTION_DIGITS_MAX: usize = 18;

/// A size that replaces another, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewSize {
    /// `SIZE`: this size.
    Total(u64),
    /// `+SIZE`: this much more, as for lvextend(8) and truncate(1).
    More(u64),
}

impl NewSize {
    /// Parses `SIZE` or `+SIZE`.
    pub fn parse(text: &str) -> Result<NewSize, String> {
        parse(text).map(if text.starts_with('+') { NewSize::More } else { NewSize::Total })
    }

    /// The size that replaces `old`.
    #[must_use]
    pub fn applied_to(self, old: u64) -> u64 {
        match self {
            NewSize::Total(bytes) => bytes,
            NewSize::More(bytes) => old.saturating_add(bytes),
        }
    }
}

/// Refuses a sign on a value that replaces another, where it would read as "more" or "less".
pub fn unsigned(text: &str) -> Result<&str, String> {
    match text.starts_with(['+', '-']) {
        true => Err(format!("{text:?} has a sign; give the new value, not the difference")),
        false => Ok(text),
    }
}

/// Parses a size, and returns it in bytes. A fraction needs a suffix, and is rounded up to a byte.
///
/// A size that replaces another is a [`NewSize`], or must be [`unsigned`].
pub fn parse(text: &str) -> Result<u64, String> {
    let wrong =
        || format!("{text:?} is not a size; use a number with suffix K, M, G, T or P, as in 1.5G");
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let shift = match text[digits.len()..].to_ascii_uppercase().as_str() {
        "" | "B" => 0,
        "K" | "KIB" => 10,
        "M" | "MIB" => 20,
        "G" | "GIB" => 30,
        "T" | "TIB" => 40,
        "P" | "PIB" => 50,
        unit @ ("KB" | "MB" | "GB" | "TB" | "PB") => {
            let letter = &unit[..1];
            return Err(format!(
                "{text:?} is ambiguous (powers of 1000 or 1024); write {digits}{letter} for \
                 {digits} {letter}iB"
            ));
        }
        _ => return Err(wrong()),
    };
    let (whole, fraction) = match digits.split_once('.') {
        Some(_) if shift == 0 => return Err(wrong()),
        parts => parts.unwrap_or((digits, "0")),
    };
    if fraction.len() > FRACTION_DIGITS_MAX || fraction.starts_with('+') {
        return Err(wrong());
    }
    let [whole, part] = [whole, fraction].map(|digits| digits.parse::<u64>().map_err(|_| wrong()));
    let part = (u128::from(part?) << shift).div_ceil(10u128.pow(fraction.len() as u32));
    u64::try_from((u128::from(whole?) << shift) + part).map_err(|_| format!("{text} is too large"))
}

/// Parses a size for each second, with or without `/s`, that is at least `least` bytes.
pub fn parse_rate(text: &str, least: u64) -> Result<NonZeroU64, String> {
    let bytes = parse(text.trim_suffix("/s"))?;
    let rate = NonZeroU64::new(bytes).filter(|rate| rate.get() >= least);
    rate.ok_or_else(|| format!("the minimum is {} per second", show(least)))
}

/// Formats a size in the largest unit that fits, with one decimal place unless it is exact.
#[must_use]
pub fn show(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let unit = (bytes.checked_ilog2().unwrap_or(0) / 10) as usize;
    let one = 1u64 << (10 * unit);
    match bytes % one {
        0 => format!("{} {}", bytes / one, units[unit]),
        rest => {
            let tenths = u128::from(rest) * 10 / u128::from(one);
            format!("{}.{tenths} {}", bytes / one, units[unit])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{parse, show};

    #[test]
    fn decimal_suffixes_are_rejected() {
        for (text, instead) in [("100MB", "write 100M for 100 MiB"), ("2tb", "write 2T for 2 TiB")]
        {
            let error = parse(text).unwrap_err();
            assert!(error.contains(instead), "{error}");
        }
    }

    #[test]
    fn rates_may_end_in_per_second() {
        let rate = |text| super::parse_rate(text, 1024).map(u64::from).ok();
        assert_eq!(
            ["1K", "1K/s", "1023/s", "1K/m"].map(rate),
            [Some(1024), Some(1024), None, None]
        );
    }

    #[test]
    fn sizes_have_binary_suffixes() {
        assert_eq!(parse("4096"), Ok(4096));
        assert_eq!(parse("64M"), Ok(64 << 20));
        assert_eq!(parse("8GiB"), Ok(8 << 30));
        assert_eq!(parse("2t"), Ok(2 << 40));
        for wrong in ["", "M", "-1", "8X", "1 G", "99999999T", "18446744073709551616"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn sizes_with_a_suffix_may_have_a_fraction() {
        assert_eq!(parse("1.5G"), Ok(3 << 29));
        assert_eq!(parse("0.0625MiB"), Ok(64 << 10));
        assert_eq!(parse("0.1k"), Ok(103));
        for wrong in ["1.5", "1.5B", ".5G", "1.G", "1.+5G", "1.2.3G", "1,5G", "16384.0P"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn sizes_are_shown_in_the_largest_unit() {
        assert_eq!(show(0), "0 B");
        assert_eq!(show(64 << 20), "64 MiB");
        assert_eq!(show((64 << 20) + (32 << 10)), "64.0 MiB");
        assert_eq!(show(3 << 29), "1.5 GiB");
        assert_eq!(show(u64::MAX), "15.9 EiB");
    }
}
