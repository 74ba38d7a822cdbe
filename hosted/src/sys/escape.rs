//! What others have named (volumes, hosts, files), as text that does nothing to where it is shown.
//!
//! # Invariants
//!
//! * No name moves a cursor, begins a line, or turns round what follows it.
//! * What would is written as JSON escapes it, so JSON that went through here says the same.
//!
//! What this module deliberately doesn't know: where a name comes from.

use std::fmt::{Display, Write};

/// Controls, separators of lines, and what changes the direction of writing.
fn acts(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// This as one line.
pub fn plain(what: impl Display) -> String {
    escape(&what.to_string(), acts)
}

/// Lines, which stay lines.
#[must_use]
pub fn plain_lines(lines: &str) -> String {
    escape(lines, |c| acts(c) && !matches!(c, '\n' | '\t'))
}

fn escape(text: &str, must: impl Fn(char) -> bool) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match must(c) {
            true => write!(shown, "\\u{:04x}", u32::from(c)).expect("a string takes all"),
            false => shown.push(c),
        }
    }
    shown
}
