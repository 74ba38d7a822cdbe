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

pub(super) fn print(rows: &[[String; 4]]) -> Result<()> {
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let [first, second, third] = [0, 1, 2].map(width);
    let line = |[name, owner, bytes, last]: &[String; 4]| {
        format!("{name:first$}  {owner:second$}  {bytes:>third$}  {last}\n")
    };
    let text: String = rows.iter().map(line).collect();
    std::io::stdout().write_all(text.as_bytes()).cannot("print the result")
}
