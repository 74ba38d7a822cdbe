//! Escaping of untrusted names (volumes, hosts, files) for terminals and logs.
//!
//! # Invariants
//!
//! * No name can move the cursor, start a line or reverse the text that follows it.
//! * Such characters are written as JSON escapes, so escaping JSON text does not change its value.

use std::fmt::{Display, Write};

/// Whether this is a control character, a line separator or a bidirectional override.
pub(crate) fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the text as a single line.
pub fn plain(what: impl Display) -> String {
    escape(&what.to_string(), is_unsafe)
}

/// Escapes the text, but keeps newlines and tabs.
#[must_use]
pub fn plain_lines(lines: &str) -> String {
    escape(lines, |c| is_unsafe(c) && !matches!(c, '\n' | '\t'))
}

fn escape(text: &str, needs_escape: impl Fn(char) -> bool) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match needs_escape(c) {
            true => {
                write!(shown, "\\u{:04x}", u32::from(c)).expect("writing to a String cannot fail");
            }
            false => shown.push(c),
        }
    }
    shown
}
