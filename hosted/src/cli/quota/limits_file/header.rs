//! The columns of a limits file, and the header that names them.

use super::LINE_BYTES_MAX;
use outrider_core::format::account::AccountKind;

/// The titles of each column, in the usual order. The last column is optional, and is not read.
const TITLES: [&[&str]; 5] = [
    &["kind", "type"],
    &["name", "id", "account", "path", "user", "group", "project"],
    &["bytes", "byte", "size", "space", "limit", "quota"],
    &["inodes", "inode", "files", "file"],
    &["comment", "comments", "note", "notes", "remarks", ""],
];
/// Words that may accompany a title, as in `max_files`.
const QUALIFIERS: [&str; 5] = ["limit", "quota", "max", "hard", ""];

/// The starts of the values that a spreadsheet saves for failed formulas.
const FAILED_CELLS: [&str; 6] = ["#N/A", "#REF!", "#VALUE!", "#NAME?", "#DIV/0!", "#NUM!"];

/// The layout of the lines.
pub(super) struct Columns {
    /// The positions of kind, name, bytes and inodes.
    positions: [usize; 4],
    /// The number of columns up to the last title.
    count: usize,
    /// The header's separator; `None` for white space.
    separator: Option<char>,
}

impl Columns {
    pub(super) const USUAL: Columns =
        Columns { positions: [0, 1, 2, 3], count: 4, separator: None };

    /// The layout that a line announces, if it is a header.
    pub(super) fn of_header(line: &str) -> Option<Result<Columns, String>> {
        let separator = line.chars().take_while(|c| *c != '#').find(|c| matches!(c, ',' | ';'));
        // Between tabs, a title may have several words.
        let has_tabs = line.matches('\t').count() >= 3;
        let mut titles = split(line, separator.or(has_tabs.then_some('\t')));
        titles.retain(|title| separator.is_some() || !title.is_empty());
        titles.truncate(titles.iter().take_while(|title| !title.starts_with('#')).count());
        let has = |word: &str| titles.iter().any(|title| title.eq_ignore_ascii_case(word));
        let is_header = TITLES[0].iter().any(|title| has(title))
            && !AccountKind::ALL.iter().any(|kind| has(kind.name()));
        let is_header =
            is_header || titles.first().is_some_and(|it| it.eq_ignore_ascii_case("kind"));
        is_header.then(|| Columns::of_titles(&titles, separator))
    }

    fn of_titles(titles: &[&str], separator: Option<char>) -> Result<Columns, String> {
        let form = "a header names each of kind, name, bytes and inodes once";
        let mut found: [Vec<usize>; TITLES.len()] = Default::default();
        for (position, title) in titles.iter().enumerate() {
            let unknown = || format!("unknown column {title:?}; {form}");
            found[column(title).ok_or_else(unknown)?].push(position);
        }
        let [&[kind], &[name], &[bytes], &[inodes], _] = found.each_ref().map(Vec::as_slice) else {
            return Err(form.to_owned());
        };
        let count = titles.iter().rposition(|title| !title.is_empty()).map_or(0, |last| last + 1);
        Ok(Columns { positions: [kind, name, bytes, inodes], count, separator })
    }

    /// Refuses a comment that may not be one: a failed cell, or the titles in another order.
    pub(super) fn check_comment(&self, line: &str) -> Result<(), String> {
        if let Some(cell) = FAILED_CELLS.iter().find(|cell| line.starts_with(**cell)) {
            return Err(format!("{cell} is a spreadsheet's error; correct that cell"));
        }
        let text = (line.len() <= LINE_BYTES_MAX).then(|| line.trim_start_matches('#'));
        match text.and_then(Columns::of_header) {
            Some(Ok(named)) if named.positions != self.positions => {
                Err("a comment cannot reorder the columns; remove the # or the line".to_owned())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The kind, name, bytes and inodes in a line, unless it is blank.
    pub(super) fn fields<'l>(&self, line: &'l str) -> Result<Option<[&'l str; 4]>, String> {
        // The kind is a plain word, so a line that begins with it shows its own separator.
        let rest = line.trim_start_matches(|c: char| c.is_alphabetic() || c == '"').trim_start();
        let own = rest.chars().next().filter(|c| matches!(c, ',' | ';'));
        let fields = split(line, if self.positions[0] == 0 { own } else { self.separator });
        let is_blank = |fields: &[&str]| fields.iter().all(|field| field.is_empty());
        if is_blank(&fields) {
            return Ok(None);
        }
        let is_group =
            |field: &&&str| field.len() == 3 && field.bytes().all(|it| it.is_ascii_digit());
        let after_limits = self.positions[2..].iter().map(|at| at + 1);
        let mut comments =
            after_limits.filter(|at| *at < self.count && !self.positions.contains(at));
        if let Some(group) = comments.find_map(|at| fields.get(at).filter(is_group)) {
            return Err(format!("{group:?} may be part of a limit; write it without separators"));
        }
        let extra = fields.get(self.count..).unwrap_or_default();
        if self.positions.iter().all(|at| *at < fields.len())
            && (is_blank(extra) || extra[0].starts_with('#'))
        {
            return Ok(Some(self.positions.map(|at| fields[at])));
        }
        Err(match self.positions == Columns::USUAL.positions {
            true => "expected KIND NAME BYTES INODES, as in: user alice 10G none".to_owned(),
            false => format!("expected the {} columns of the header", self.count),
        })
    }
}

/// The index of a title in [`TITLES`].
fn column(title: &str) -> Option<usize> {
    let title = title.to_ascii_lowercase();
    let words =
        || title.split(|c: char| !c.is_alphanumeric()).filter(|it| !QUALIFIERS.contains(it));
    TITLES.iter().position(|known| match words().next() {
        Some(_) => words().all(|word| known.contains(&word)),
        None => known.contains(&title.as_str()),
    })
}

/// Splits a line at a separator, or else at white space. Double quotes protect either.
fn split(line: &str, separator: Option<char>) -> Vec<&str> {
    let mut is_quoted = false;
    let fields = line.split(|c: char| {
        is_quoted ^= c == '"';
        !is_quoted && separator.map_or(c.is_whitespace(), |separator| c == separator)
    });
    let fields = fields.filter(|field| separator.is_some() || !field.is_empty());
    fields.map(|field| field.trim().trim_matches('"')).collect()
}
