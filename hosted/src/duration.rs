//! Parsing of times: a number in the option's own unit, or with a unit as in `500ms` and `5m`.

const DAY_MS: u64 = 86_400_000;
/// The suffixes, each with its length in milliseconds.
const UNITS: [(&str, u64); 6] =
    [("ms", 1), ("s", 1000), ("m", 60_000), ("min", 60_000), ("h", 3_600_000), ("d", DAY_MS)];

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
    let with_unit = |(suffix, ms): &(&str, u64)| {
        let time_ms = text.strip_suffix(suffix)?.parse::<u64>().ok()?.checked_mul(*ms)?;
        u32::try_from(time_ms / unit_ms).ok().filter(|_| time_ms.is_multiple_of(unit_ms))
    };
    text.parse().ok().or_else(|| UNITS.iter().find_map(with_unit)).ok_or_else(|| {
        format!("expected whole {units}: an integer, alone or with the unit ms, s, m, h or d")
    })
}

#[cfg(test)]
mod tests {
    use super::{days, milliseconds, seconds};

    #[test]
    fn times_are_converted_exactly_or_refused() {
        assert_eq!(["60", "60s", "1m", "1min", "60000ms"].map(|it| seconds(it).unwrap()), [60; 5]);
        assert_eq!((milliseconds("2s"), days("336h")), (Ok(2000), Ok(14)));
        for wrong in ["", "s", "-1", "1.5", "1500ms", "5M", "4294967296", "50000d"] {
            assert!(seconds(wrong).is_err(), "{wrong}");
        }
    }
}
