//! The options that choose the state to bring back.

use crate::catalog::{Catalog, Header};
use crate::daemon::now_ms;
use crate::error::{Error, Result};
use crate::history::{self, Horizon};
use crate::names::Serial;
use crate::store::Store;
use chrono::{DateTime, Local, NaiveDate, NaiveDateTime};

/// A state of the volume.
#[derive(Debug, clap::Args)]
#[group(id = "choice", multiple = false)]
pub(crate) struct Choice {
    /// The state at this time, such as '2026-03-01 14:30' or '2h ago' [default: the last]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<u64>,
    /// The state of this catalog.
    #[arg(long, value_name = "NAME")]
    catalog: Option<Serial>,
}

impl Choice {
    pub(super) fn is_given(&self) -> bool {
        self.at.is_some() || self.catalog.is_some()
    }

    pub(crate) fn head(&self, store: &dyn Store) -> Result<Header> {
        let current = || {
            let none =
                || Error::Refused("the target has no complete catalog; check its name".into());
            history::current(store)?.ok_or_else(none)
        };
        let head = match (self.catalog, self.at) {
            (Some(name), _) => Catalog::read(store, name)?.header,
            (None, Some(time_ms)) => history::at(store, current()?.name, time_ms)?,
            (None, None) => current()?,
        };
        Horizon::read(store)?.check(&head).map(|()| head)
    }
}

/// Parses a point in time into milliseconds since the Unix epoch.
fn parse_time(text: &str) -> std::result::Result<u64, String> {
    if let Ok(age) = humantime::parse_duration(text.trim_end_matches(" ago")) {
        return Ok(now_ms().saturating_sub(age.as_millis().try_into().unwrap_or(u64::MAX)));
    }
    let spaced = text.replacen('T', " ", 1);
    let local = |format| NaiveDateTime::parse_from_str(&spaced, format).ok();
    let midnight = || NaiveDate::parse_from_str(text, "%F").ok()?.and_hms_opt(0, 0, 0);
    let local = local("%F %T%.f").or_else(|| local("%F %R")).or_else(midnight);
    let local = local.and_then(|time| time.and_local_timezone(Local).earliest());
    let zoned =
        DateTime::parse_from_rfc3339(text).or_else(|_| DateTime::parse_from_str(text, "@%s%.f"));
    let millis =
        local.map(|it| it.timestamp_millis()).or(zoned.ok().map(|it| it.timestamp_millis()));
    millis.and_then(|millis| millis.try_into().ok()).ok_or_else(|| {
        "give a time such as '2026-03-01 14:30', 2026-03-01T13:30:00Z, @1772371800 or '2h ago'"
            .into()
    })
}

#[cfg(test)]
mod tests {
    use super::{now_ms, parse_time};

    #[test]
    fn time_has_several_forms() {
        for text in ["2026-03-01T13:30:00Z", "2026-03-01 14:30:00+01:00", "@1772371800"] {
            assert_eq!(parse_time(text), Ok(1_772_371_800_000), "{text}");
        }
        assert_eq!(parse_time("@1772371800.25"), Ok(1_772_371_800_250));
        let midnight = parse_time("2026-03-01").unwrap();
        for text in ["2026-03-01 00:01", "2026-03-01T00:01:00"] {
            assert_eq!(parse_time(text), Ok(midnight + 60_000), "{text}");
        }
        assert!(parse_time("2h ago").unwrap() <= now_ms() - 7_200_000);
        for text in ["", "yesterday", "1772371800", "2026-13-01", "1960-01-01"] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }
}
