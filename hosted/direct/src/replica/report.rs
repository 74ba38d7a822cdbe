//! What a replica tells its source about itself.
//!
//! The operator watches the source, and the second site may have no monitoring of its own. So each
//! run ends with a *report*, which the source stores for its policy. It changes no goal, and cannot
//! make the replica younger. See `docs/operate/policy.md`.

use zerocopy::little_endian::U16;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The longest error that is sent, which is what an incident holds.
const ERROR_BYTES_MAX: usize = 96;

/// The state of a replica after a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Why the run has failed, if it was an update and has.
    pub error: Option<String>,
    /// A comparison has left differences.
    pub differs: bool,
    /// The history, if the run has kept one.
    pub history: Option<HistorySpan>,
}

/// The days for which a replica has clones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistorySpan {
    /// The days that its rules keep, which is at least 1.
    pub wanted_days: u8,
    /// The day of its oldest clone, since 1970.
    pub oldest_day: u16,
    /// That of its newest.
    pub newest_day: u16,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Header {
    differs: u8,
    wanted_days: u8,
    oldest_day: U16,
    newest_day: U16,
}

impl Report {
    pub(super) fn emit(&self, body: &mut Vec<u8>) {
        let none = HistorySpan { wanted_days: 0, oldest_day: 0, newest_day: 0 };
        let history = self.history.unwrap_or(none);
        let header = Header {
            differs: self.differs.into(),
            wanted_days: history.wanted_days,
            oldest_day: history.oldest_day.into(),
            newest_day: history.newest_day.into(),
        };
        body.extend(header.as_bytes());

        let error = self.error.as_deref().unwrap_or_default();
        body.extend(error[..error.floor_char_boundary(ERROR_BYTES_MAX)].bytes());
    }

    pub(super) fn parse(bytes: &[u8]) -> Option<Report> {
        let (header, error) = Header::read_from_prefix(bytes).ok()?;
        let error = str::from_utf8(error).ok().filter(|error| error.len() <= ERROR_BYTES_MAX)?;
        let history = HistorySpan {
            wanted_days: header.wanted_days,
            oldest_day: header.oldest_day.get(),
            newest_day: header.newest_day.get(),
        };
        (history.oldest_day <= history.newest_day).then(|| Report {
            error: Some(error.to_owned()).filter(|error| !error.is_empty()),
            differs: header.differs != 0,
            history: Some(history).filter(|history| history.wanted_days > 0),
        })
    }
}
