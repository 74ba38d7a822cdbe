//! Tables of text, with aligned columns.

use std::fmt::Write as _;
use unicode_width::UnicodeWidthStr;

/// Appends rows with aligned columns.
pub fn table(text: &mut String, rows: &[Vec<String>]) {
    let widths = column_widths(rows);
    for row in rows {
        let cells = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| cell.clone() + &" ".repeat(width - cell.width()));
        let _ = writeln!(text, "{}", cells.collect::<Vec<_>>().join("  ").trim_end());
    }
}

/// The width of each column of a table on a terminal.
pub fn column_widths(rows: &[Vec<String>]) -> Vec<usize> {
    (0..).map_while(|at| rows.iter().filter_map(|row| Some(row.get(at)?.width())).max()).collect()
}
