//! The output of the operator's commands.

use crate::error::{Context, Result};
use crate::volume::claims::{LOST_OWNER, Record};
use outrider_api::escape::plain;
use std::io::Write;

/// A directory's name, its owner, its size, and a last column.
pub(super) fn row(name: String, record: Option<Record>, last: Option<String>) -> [String; 4] {
    let (bytes, owner) = record.map_or((0, None), |it| (it.bytes, it.owner));
    let owner = owner.filter(|it| *it != LOST_OWNER);
    let owner = owner.map(|(namespace, name)| format!("{namespace}/{name}"));
    let [owner, last] = [owner, last].map(|text| text.map_or("-".to_owned(), plain));
    [name, owner, bytes.to_string(), last]
}

/// Prints rows that begin as those of [`row`] do.
pub(super) fn print<const COLUMNS: usize>(rows: &[[String; COLUMNS]]) -> Result<()> {
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let widths: [usize; COLUMNS] = std::array::from_fn(width);
    let cell = |(column, text): (usize, &String)| match (column, widths[column]) {
        (2, width) => format!("{text:>width$}  "),
        _ if column + 1 == COLUMNS => format!("{text}\n"),
        (_, width) => format!("{text:width$}  "),
    };
    let text: String = rows.iter().flat_map(|row| row.iter().enumerate().map(cell)).collect();
    std::io::stdout().write_all(text.as_bytes()).cannot("print the result")
}
