//! The output of the operator's commands.

use crate::error::{Context, Result};
use crate::volume::claims::{LOST_OWNER, Record};
use outrider_hosted::table::{column_widths, table};
use outrider_util::escape::plain;
use std::io::Write;

/// The column that is aligned to the right.
const SIZE: usize = 2;

/// A directory's name, its owner, its size, and a last column.
pub(super) fn row(name: String, record: Option<Record>, last: Option<String>) -> [String; 4] {
    let (bytes, owner) = record.map_or((0, None), |it| (it.bytes, it.owner));
    let owner = owner.filter(|it| *it != LOST_OWNER);
    let owner = owner.map(|(namespace, name)| format!("{namespace}/{name}"));
    let [owner, last] = [owner, last].map(|text| text.map_or("-".to_owned(), plain));
    [name, owner, bytes.to_string(), last]
}

/// Prints a heading, and rows that begin as those of [`row`] do.
pub(super) fn print<const COLUMNS: usize>(rows: &[[String; COLUMNS]]) -> Result<()> {
    let mut rows: Vec<Vec<String>> = rows.iter().map(|row| row.to_vec()).collect();
    let width = column_widths(&rows)[SIZE];
    for row in &mut rows {
        row[SIZE] = format!("{:>width$}", row[SIZE]);
    }

    let mut text = String::new();
    table(&mut text, &rows);
    std::io::stdout().write_all(text.as_bytes()).cannot("print the result")
}
