//! Text that fits a number of columns, by the width of its characters on a terminal.

use crate::output::{column_widths, table};
use unicode_width::UnicodeWidthStr;

/// No cell is made narrower, so figures and their headings stay whole.
const CELL_WIDTH_MIN: usize = 12;
const ELLIPSIS: &str = "..";

/// Appends a table whose widest cells are shortened. What is still too wide is truncated.
pub(super) fn narrow_table(text: &mut String, mut rows: Vec<Vec<String>>, columns: usize) {
    let widths = column_widths(&rows);
    let total = |most: usize| widths.iter().map(|it| most.min(*it) + 2).sum::<usize>();
    let most = (CELL_WIDTH_MIN..=columns).rfind(|most| total(*most) <= columns + 2);
    rows.iter_mut().flatten().for_each(|cell| shorten(cell, most.unwrap_or(CELL_WIDTH_MIN)));
    let mut whole = String::new();
    table(&mut whole, &rows);
    text.extend(whole.lines().flat_map(|line| [start(line, columns), "\n"]));
}

/// Cuts out the middle. Names of hosts and files differ mostly at their ends.
fn shorten(cell: &mut String, width: usize) {
    if cell.width() > width {
        let head = start(cell, width / 3).to_owned() + ELLIPSIS;
        let tails = cell.char_indices().rev().map(|(at, _)| &cell[at..]);
        let tail = tails.take_while(|tail| head.width() + tail.width() <= width).last();
        *cell = head + tail.unwrap_or_default();
    }
}

/// The longest start of at most this width, but at least one character.
fn start(line: &str, width: usize) -> &str {
    let mut rest = line.char_indices().skip(1);
    let excess = rest.find(|(at, c)| line[..at + c.len_utf8()].width() > width);
    excess.map_or(line, |(at, _)| &line[..at])
}

/// The lines that a text takes on the terminal.
pub(super) fn wrap(text: &str, columns: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for mut rest in text.lines() {
        while rest.width() > columns {
            let line = start(rest, columns);
            lines.push(line.to_owned());
            rest = &rest[line.len()..];
        }
        lines.push(rest.to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::{UnicodeWidthStr, narrow_table, wrap};
    use crate::output::heading;

    #[test]
    fn wide_characters_fit_any_terminal_and_names_keep_their_ends() {
        let path = format!("/{}/e\u{301}nd", "\u{6587}".repeat(60));
        let rows = vec![
            heading(["HOST", "WRITE MiB/s", "PATH"]),
            heading(["gke-production-default-pool-1a2b3c4d-x7k2#12", "1234.5", &path]),
        ];
        for columns in 2..200 {
            let mut text = String::new();
            narrow_table(&mut text, rows.clone(), columns);
            assert!(text.lines().all(|line| line.width() <= columns), "{text}");
            let has_ends = text.contains("k2#12  1234.5") && text.ends_with("/e\u{301}nd\n");
            assert!(has_ends || columns < 40, "{text}");
            assert_eq!(text.contains(&path), columns >= 184, "{text}");
            let lines = wrap(&path, columns);
            assert!(lines.concat() == path && lines.iter().all(|line| line.width() <= columns));
        }
    }
}
