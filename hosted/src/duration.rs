//! Parsing of times: a number in the option's own unit, or with a unit as in `500ms` and `5m`.
//!
//! The units are those of the crate humantime, as in the archiver and the CSI driver.

use std::time::Duration;

const DAY_MS: u64 = 86_400_000;
/// With more digits, a sum can make humantime panic.
const DIGITS_MAX: usize = 18;

/// Parses a time in milliseconds.
pub fn milliseconds(text: &str) -> Result<u32, String> {
    parse(text, 1, "milliseconds")
}

/// Parses a time in seconds.
pub fn seconds(text: &str) -> Result<u32, String> {
    parse(text, 1000, "seconds")
}

/// Parses a time in days.
pub fn days(text: &str) -> Result<u32, String> {
    parse(text, DAY_MS, "days")
}

fn parse(text: &str, unit_ms: u64, units: &str) -> Result<u32, String> {
    let in_units = || {
        let (time_ns, unit_ns) = (with_unit(text)?.as_nanos(), u128::from(unit_ms) * 1_000_000);
        u32::try_from(time_ns / unit_ns).ok().filter(|_| time_ns.is_multiple_of(unit_ns))
    };
    text.parse().ok().or_else(in_units).ok_or_else(|| {
        format!("expected whole {units}: an integer, alone or with the unit ms, s, m, h, d or w")
    })
}

fn with_unit(text: &str) -> Option<Duration> {
    let text = text.trim_prefix('+');
    let digits = text.trim_start_matches('0').bytes().filter(u8::is_ascii_digit).count();
    // `5M` would be months, but is more likely meant as minutes or as a size.
    // And `1 0s` would be ten seconds.
    if digits > DIGITS_MAX || text.contains('M') || text.contains(char::is_whitespace) {
        return None;
    }
    humantime::parse_duration(text).ok()
}

#[cfg(test)]
mod tests {
    use super::{days, milliseconds, seconds};

    #[test]
    fn times_are_converted_exactly_or_refused() {
        assert_eq!(["60", "60s", "1m", "1min", "60000ms"].map(|it| seconds(it).unwrap()), [60; 5]);
        assert_eq!((milliseconds("2s"), days("336h")), (Ok(2000), Ok(14)));
        assert_eq!((days("1w"), seconds("1h30m"), seconds("+05s")), (Ok(7), Ok(5400), Ok(5)));
        assert_eq!(days("4294967295d"), Ok(u32::MAX));
        assert!(milliseconds("1us").is_err() && days("18446744073709551615s1000ms").is_err());
        for wrong in ["", "s", "-1", "1.5", "1500ms", "5M", "1 0s", "4294967296", "50000d"] {
            assert!(seconds(wrong).is_err(), "{wrong}");
        }
    }
}
