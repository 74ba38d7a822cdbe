//! The result of one check.

use crate::cli::help::wrap;
use outrider_hosted::sys::escape::plain;
use serde_json::{Value, json};

/// The column at which a remark's sentences begin.
const INDENT: usize = 24;

/// How much a remark matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Level {
    Ok,
    /// A limitation that applies, or a choice that has a price.
    Note,
    /// The check could not be made.
    Unknown,
    /// It works, but a failure will cost more than it should.
    Warning,
    /// It does not work, or endangers data.
    Error,
}

impl Level {
    fn name(self) -> &'static str {
        match self {
            Level::Ok => "ok",
            Level::Note => "note",
            Level::Unknown => "unknown",
            Level::Warning => "warning",
            Level::Error => "error",
        }
    }

    /// A remark of this level.
    pub(super) fn remark(self, check: &'static str, finding: &str, remedy: &str) -> Remark {
        Remark { level: self, check, finding: finding.to_owned(), remedy: Some(remedy.to_owned()) }
    }
}

/// A finding. Only one that is [ok](Remark::ok) has no remedy.
#[derive(Debug)]
pub(super) struct Remark {
    level: Level,
    check: &'static str,
    finding: String,
    remedy: Option<String>,
}

impl Remark {
    pub(super) fn ok(check: &'static str, finding: &str) -> Remark {
        Remark { level: Level::Ok, check, finding: finding.to_owned(), remedy: None }
    }

    pub(super) fn level(&self) -> Level {
        self.level
    }

    pub(super) fn value(&self, subject: &str) -> Value {
        json!({
            "subject": subject,
            "check": self.check,
            "level": self.level.name(),
            "finding": self.finding,
            "remedy": self.remedy,
        })
    }

    /// Appends it as lines of text.
    pub(super) fn write(&self, text: &mut String) {
        let mut lines = String::new();
        wrap(&mut lines, &plain(&self.finding), INDENT);
        if let Some(remedy) = &self.remedy {
            wrap(&mut lines, &format!("Remedy: {}", plain(remedy)), INDENT);
        }
        let head = format!("  {:9}{}", self.level.name(), self.check);
        *text += &format!("{head:INDENT$}{}", lines.trim_start());
    }
}
