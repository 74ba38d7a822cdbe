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

/// Parts of unknown titles that suggest the columns of names, bytes and inodes.
const HINTS: [&[&str]; 3] = [
    &["name", "account", "path", "user", "group", "project", "uid", "gid", "owner", "login"],
    &["byte", "size", "space", "disk", "storage", "capacity"],
    &["inode", "file", "count", "object", "entries"],
];
/// Parts of titles that suggest another unit, or a figure that is not the limit.
const OTHER_FIGURES: [&str; 14] = [
    "block", "sector", "kilo", "mega", "giga", "tera", "bibyte", "thousand", "million", "000", "%",
    "soft", "used", "usage",
];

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
    /// The header has one tab between its titles, as a spreadsheet saves it.
    has_single_tabs: bool,
}

impl Columns {
    pub(super) const USUAL: Columns =
        Columns { positions: [0, 1, 2, 3], count: 4, separator: None, has_single_tabs: false };

    /// The layout that a line announces, if it is a header.
    pub(super) fn of_header(line: &str) -> Option<Result<Columns, String>> {
        let (titles, separator) = Columns::titles(line)?;
        let usual = |why| may_be_usual(&titles, separator).then_some(Columns::USUAL).ok_or(why);
        let has_single_tabs =
            separator.is_none() && line.matches('\t').count() >= 3 && !line.contains("\t\t");

        let columns = Columns::of_titles(&titles, separator).or_else(usual);
        Some(columns.map(|columns| Columns { has_single_tabs, ..columns }))
    }

    /// The titles in a line and their separator, if it is a header.
    fn titles(line: &str) -> Option<(Vec<&str>, Option<char>)> {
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
        is_header.then_some((titles, separator))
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
        Ok(Columns {
            positions: [kind, name, bytes, inodes],
            count,
            separator,
            has_single_tabs: false,
        })
    }

    /// Refuses a comment that may not be one: a failed cell, or the titles in another order.
    pub(super) fn check_comment(&self, line: &str) -> Result<(), String> {
        if let Some(cell) = FAILED_CELLS.iter().find(|cell| line.starts_with(**cell)) {
            return Err(format!("{cell} is a spreadsheet's error; correct that cell"));
        }
        let text = (line.len() <= LINE_BYTES_MAX).then(|| line.trim_start_matches('#'));
        match text.and_then(Columns::titles).map(|(titles, by)| Columns::of_titles(&titles, by)) {
            Some(Ok(named)) if named.positions != self.positions => {
                Err("a comment cannot reorder the columns; remove the # or the line".to_owned())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether only tabs separate a line's fields. With more than the header has, they align it.
    fn has_cells(&self, line: &str) -> bool {
        let cells = split(line, Some('\t')).len();
        self.has_single_tabs && cells <= self.count && self.positions.iter().all(|at| *at < cells)
    }

    /// The kind, name, bytes and inodes in a line, unless it is blank.
    pub(super) fn fields<'l>(&self, line: &'l str) -> Result<Option<[&'l str; 4]>, String> {
        // The kind is a plain word, so a line that begins with it shows its own separator.
        let rest = line.trim_start_matches(|c: char| c.is_alphabetic() || c == '"').trim_start();
        let own = rest.chars().next().filter(|c| matches!(c, ',' | ';'));
        let separator = if self.positions[0] == 0 { own } else { self.separator };
        let fields = split(line, separator.or_else(|| self.has_cells(line).then_some('\t')));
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

/// Whether a header begins with `kind`, and suggests no other order or unit than the usual one.
fn may_be_usual(titles: &[&str], separator: Option<char>) -> bool {
    // Between spaces, a title may have several words, so only their order is known.
    let has_positions = separator.is_some() || titles.len() <= Columns::USUAL.count;
    let mut last = 0;
    let fits = |(position, title): (usize, &&str)| {
        let title = title.to_ascii_lowercase();
        let suggested = suggested_columns(&title);
        let fitting = suggested.iter().find(|at| match has_positions {
            true => **at == position || position >= Columns::USUAL.count && !matches!(at, 2 | 3),
            false => **at >= last,
        });
        last = fitting.copied().unwrap_or(last);
        (suggested.is_empty() || fitting.is_some()) && (position < 2 || !is_other_figure(&title))
    };
    titles[0].eq_ignore_ascii_case("kind") && titles.iter().enumerate().skip(1).all(fits)
}

/// The indexes in [`TITLES`] that a title in lower case may stand for.
fn suggested_columns(title: &str) -> Vec<usize> {
    let has_any = |parts: &[&str]| parts.iter().any(|it| !it.is_empty() && title.contains(it));
    let hinted = (1..).zip(HINTS).filter(|(_, hints)| has_any(hints)).map(|(at, _)| at);
    // A "user quota" is no name, and a "limit" may be either.
    let is_limit = has_any(&QUALIFIERS);
    let known = column(title).filter(|_| !is_limit && !title.is_empty());
    hinted.filter(|at| *at != 1 || !is_limit).chain(known).collect()
}

/// Whether a title in lower case suggests that its numbers are not plain limits.
fn is_other_figure(title: &str) -> bool {
    let is_unit = |word: &str| {
        ["k", "m", "g", "t", "p"].into_iter().any(|prefix| {
            let ends_in = |unit| word.ends_with(&format!("{prefix}{unit}"));
            let rest = word.strip_prefix(prefix);
            matches!(rest, Some("" | "i" | "byte" | "bytes")) || ends_in("b") || ends_in("ib")
        })
    };
    OTHER_FIGURES.iter().any(|part| title.contains(part))
        || title.split(|c: char| !c.is_alphabetic()).any(is_unit)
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
