//! The spellings of a point in time: an age, and what stat(1), date(1) and journalctl(1) print.

use crate::daemon::now_ms;
use chrono::{DateTime, Datelike, Local, NaiveDate, NaiveDateTime};
use std::process::Command;

/// Those of stat(1), and of date(1) in the English locales. Each may be followed by a zone.
const FORMATS: [&str; 11] = [
    "%F %T%.f",
    "%FT%T%.f",
    "%F %R",
    "%FT%R",
    "%a %F %T%.f",
    "%a %b %e %T %Y",
    "%a %b %e %r %Y",
    "%a %e %b %T %Y",
    "%a %e %b %Y %T",
    "%a %e %b %Y %r",
    "%a, %e %b %Y %T",
];
const EXAMPLES: &str =
    "give a time such as '2026-03-01 14:30', 2026-03-01T13:30:00Z, @1772371800 or '2h ago'";

/// Returns milliseconds since the Unix epoch.
pub(super) fn parse(text: &str) -> Result<u64, String> {
    if let Ok(age) = humantime::parse_duration(text.trim_end_matches(" ago")) {
        return Ok(now_ms().saturating_sub(age.as_millis().try_into().unwrap_or(u64::MAX)));
    }
    let is_zone = |word: &&str| {
        word.starts_with(['+', '-'])
            || word.len() > 2 && word.bytes().all(|it| it.is_ascii_uppercase())
    };
    let (zones, words): (Vec<&str>, Vec<&str>) = text.split_whitespace().partition(is_zone);
    // A fraction can follow a comma.
    let rest = words.join(" ").replace(',', ".").replace(". ", ", ");
    let millis = match zones[..] {
        [] => match (with_offset(&rest), naive(&rest)) {
            (None, Some(time)) => Some(only_local(time)?),
            (millis, _) => millis,
        },
        ["UTC" | "GMT"] => with_offset(&format!("{rest}Z")),
        [offset] if offset.starts_with(['+', '-']) => with_offset(&format!("{rest}{offset}")),
        [zone] if let Some(time) = naive(&rest) => {
            let other = || format!("{zone} is not this host's zone; give its offset, as in +0100");
            Some(
                local(time)
                    .into_iter()
                    .find(|millis| is_local_zone(zone, *millis))
                    .ok_or_else(other)?,
            )
        }
        _ => None,
    };
    millis.and_then(|millis| millis.try_into().ok()).ok_or_else(|| EXAMPLES.into())
}

fn with_offset(text: &str) -> Option<i64> {
    let parse = |format: &&str| DateTime::parse_from_str(text, &format!("{format}%#z")).ok();
    let time = FORMATS.iter().find_map(parse).or(DateTime::parse_from_rfc3339(text).ok());
    Some(time.or(DateTime::parse_from_str(text, "@%s%.f").ok())?.timestamp_millis())
}

/// A time without a zone.
fn naive(text: &str) -> Option<NaiveDateTime> {
    let parse = |text: &str, format: &str| NaiveDateTime::parse_from_str(text, format).ok();
    let midnight = || NaiveDate::parse_from_str(text, "%F").ok()?.and_hms_opt(0, 0, 0);
    // A log has no year, and no entry of tomorrow.
    let (today, logged) = (Local::now().date_naive(), "%Y %b %e %T%.f");
    let in_year = |back| parse(&format!("{} {text}", today.year() - back), logged);
    let of_log = || (0..2).filter_map(in_year).find(|time| time.date() <= today);
    FORMATS.iter().find_map(|format| parse(text, format)).or_else(midnight).or_else(of_log)
}

/// The instants at which the local clocks showed a time: two if they were turned back then.
fn local(time: NaiveDateTime) -> Vec<i64> {
    let both = time.and_local_timezone(Local).map(|time| time.timestamp_millis());
    let mut instants = Vec::from_iter(both.earliest().into_iter().chain(both.latest()));
    instants.dedup();
    instants
}

fn only_local(time: NaiveDateTime) -> Result<i64, String> {
    let cause = match local(time)[..] {
        [millis] => return Ok(millis),
        [] => "skipped that time",
        _ => "showed that time twice",
    };
    Err(format!("the clocks of this host's zone {cause}; add its offset, as in +0100"))
}

/// Whether date(1) prints this zone for a time. An abbreviation can stand for several zones.
fn is_local_zone(zone: &str, millis: i64) -> bool {
    let output = Command::new("date").arg(format!("--date=@{}", millis / 1000)).arg("+%Z").output();
    output.is_ok_and(|output| output.stdout.trim_ascii() == zone.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::{Local, now_ms, parse};

    #[test]
    fn time_has_several_forms() {
        for text in [
            "2026-03-01T13:30:00Z",
            "2026-03-01 14:30:00+01:00",
            "@1772371800",
            "2026-03-01 14:30:00.000000000 +0100",
            "2026-03-01T10:00:00-0330",
            "2026-03-01T14:30:00,000000000+01:00",
            "2026-03-01 13:30 UTC",
            "Sun 2026-03-01 13:30:00 UTC",
            "Sun Mar  1 13:30:00 UTC 2026",
            "Sun Mar  1 04:30:00 PM +03 2026",
            "Sun 01 Mar 2026 01:30:00 PM GMT",
            "Sun, 01 Mar 2026 14:30:00 +0100",
        ] {
            assert_eq!(parse(text), Ok(1_772_371_800_000), "{text}");
        }
        for text in ["@1772371800.25", &crate::clock::shown(1_772_371_800_250)] {
            assert_eq!(parse(text), Ok(1_772_371_800_250));
        }
        let midnight = parse("2026-03-01").unwrap();
        for text in ["2026-03-01 00:01", "2026-03-01T00:01:00"] {
            assert_eq!(parse(text), Ok(midnight + 60_000), "{text}");
        }
        let now = Local::now();
        let [logged, full] = ["%b %d %T", "%F %T"].map(|it| parse(&now.format(it).to_string()));
        assert_eq!(logged, full);
        assert!(parse("2h ago").unwrap() <= now_ms() - 7_200_000);
        assert!(parse("2026-03-01 14:30 XYZT").unwrap_err().contains("offset"));
        for text in ["", "yesterday", "1772371800", "2026-13-01", "1960-01-01"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
