//! The columns of a limits file, and the header that names them.

use super::LINE_BYTES_MAX;
use csv_core::{Reader, ReaderBuilder};
use outrider_core::format::account::AccountKind;

/// The titles of the columns, in the usual order.
const TITLES: [&str; 4] = ["kind", "name", "bytes", "inodes"];
/// The titles of the columns that are not read.
const UNREAD: [&str; 2] = ["comment", ""];
/// The values that a spreadsheet saves for failed formulas. They look like comments.
const FAILED_CELLS: [&str; 6] = ["#N/A", "#REF!", "#VALUE!", "#NAME?", "#DIV/0!", "#NUM!"];

/// What separates the fields of a line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Separator {
    Comma,
    Semicolon,
    /// A single tab, as a spreadsheet saves it.
    Tab,
    /// Any amount of white space.
    Space,
}

impl Separator {
    /// The comma or semicolon that follows a line's first word, which is a kind or a title.
    fn after_word(line: &str) -> Option<Separator> {
        let rest = line.trim_start_matches(|c: char| c.is_alphabetic() || c == '"').trim_start();
        match rest.chars().next() {
            Some(',') => Some(Separator::Comma),
            Some(';') => Some(Separator::Semicolon),
            _ => None,
        }
    }
}

/// A parser for each [`Separator`]. Building one takes much longer than reading a line.
pub(super) struct Splitter([Reader; 4]);

impl Splitter {
    pub(super) fn new() -> Splitter {
        Splitter(b",;\t ".map(|delimiter| ReaderBuilder::new().delimiter(delimiter).build()))
    }

    fn split(&mut self, line: &str, separator: Separator) -> Vec<String> {
        let is_spaced = separator == Separator::Space;
        let line = with_plain_spacing(line, is_spaced);
        let reader = &mut self.0[separator as usize];
        let mut bytes = vec![0; line.len() + 1];
        let mut ends = vec![0; line.len() + 1];

        // The call without input ends the last field.
        reader.reset();
        let (_, _, len, count) = reader.read_record(line.as_bytes(), &mut bytes, &mut ends);
        let (_, _, _, last) = reader.read_record(&[], &mut bytes[len..], &mut ends[count..]);

        let ends = &ends[..count + last];
        let fields = [0].iter().chain(ends).zip(ends).map(|(start, end)| &bytes[*start..*end]);
        let fields = fields.filter(|field| !is_spaced || !field.is_empty());
        fields.map(|field| String::from_utf8_lossy(field).trim().into()).collect()
    }
}

/// A line as the parser needs it: one kind of white space if that separates the fields, and
/// otherwise no blank before an opening quote. What is inside quotes stays as it is.
fn with_plain_spacing(line: &str, is_spaced: bool) -> String {
    let plain = |(index, part): (usize, &str)| match index % 2 == 1 {
        true => part.to_owned(),
        false if is_spaced => part.replace(char::is_whitespace, " "),
        false => part.trim_end_matches(' ').to_owned(),
    };
    Vec::from_iter(line.split('"').enumerate().map(plain)).join("\"")
}

/// Whether a comment looks like a header, whatever its further titles are.
fn has_form_of_header(text: &str) -> bool {
    let is_separator = |c: char| c.is_whitespace() || matches!(c, ',' | ';');
    let words = Vec::from_iter(text.split(is_separator).filter(|word| !word.is_empty()));
    let begins_usually =
        words.iter().zip(&TITLES[..2]).all(|(word, title)| word.eq_ignore_ascii_case(title));
    begins_usually && matches!(words.len(), 4 | 5)
}

/// The layout of the lines.
pub(super) struct Columns {
    /// The position of each of [`TITLES`].
    positions: [usize; 4],
    /// The number of columns up to the last title.
    count: usize,
    separator: Separator,
}

impl Columns {
    pub(super) const USUAL: Columns =
        Columns { positions: [0, 1, 2, 3], count: 4, separator: Separator::Space };

    /// The layout that a line announces, if it is a header.
    pub(super) fn of_header(
        splitter: &mut Splitter,
        line: &str,
    ) -> Option<Result<Columns, String>> {
        let has_single_tabs = line.matches('\t').count() >= 3 && !line.contains("\t\t");
        let white = if has_single_tabs { Separator::Tab } else { Separator::Space };
        let separator = Separator::after_word(line).unwrap_or(white);
        let mut titles = splitter.split(line, separator);
        titles.truncate(titles.iter().take_while(|title| !title.starts_with('#')).count());

        let has = |word: &str| titles.iter().any(|title| title.eq_ignore_ascii_case(word));
        let has_kind = AccountKind::ALL.iter().any(|kind| has(kind.name()));
        let is_header = titles.first()?.eq_ignore_ascii_case(TITLES[0])
            || TITLES.into_iter().any(has) && !has_kind;
        is_header.then(|| Columns::of_titles(&titles, separator))
    }

    fn of_titles(titles: &[String], separator: Separator) -> Result<Columns, String> {
        let form = "a header names each of kind, name, bytes and inodes once, and may add comment";
        let mut found: [Vec<usize>; TITLES.len()] = Default::default();
        for (position, title) in titles.iter().enumerate() {
            let is_title = |known: &&str| title.eq_ignore_ascii_case(known);
            match TITLES.iter().position(is_title) {
                Some(column) => found[column].push(position),
                None if UNREAD.iter().any(is_title) => {}
                None => return Err(format!("unknown column {title:?}; {form}")),
            }
        }

        let [&[kind], &[name], &[bytes], &[inodes]] = found.each_ref().map(Vec::as_slice) else {
            return Err(form.to_owned());
        };
        let count = titles.iter().rposition(|title| !title.is_empty()).map_or(0, |last| last + 1);
        Ok(Columns { positions: [kind, name, bytes, inodes], count, separator })
    }

    /// Refuses a comment that may not be one: a failed cell, or the titles in another order.
    pub(super) fn check_comment(&self, splitter: &mut Splitter, line: &str) -> Result<(), String> {
        if let Some(cell) = FAILED_CELLS.iter().find(|cell| line.starts_with(**cell)) {
            return Err(format!("{cell} is a spreadsheet's error; correct that cell"));
        }
        let text = (line.len() <= LINE_BYTES_MAX).then(|| line.trim_start_matches('#').trim());
        match text.and_then(|text| Columns::of_header(splitter, text)) {
            Some(Ok(named)) if named.positions != self.positions => {
                Err("a comment cannot reorder the columns; remove the # or the line".to_owned())
            }
            Some(Err(why)) if text.is_some_and(has_form_of_header) => {
                Err(format!("this comment may mean another order of the columns: {why}"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The kind, name, bytes and inodes in a line, unless it is blank.
    pub(super) fn fields(
        &self,
        splitter: &mut Splitter,
        line: &str,
    ) -> Result<Option<[String; 4]>, String> {
        let fields = self.split(splitter, line);
        if fields.iter().all(String::is_empty) {
            return Ok(None);
        }

        // In `1 000`, the second group of digits would be taken for the comment.
        let is_group =
            |field: &&String| field.len() == 3 && field.bytes().all(|byte| byte.is_ascii_digit());
        let after_limits = self.positions[2..].iter().map(|at| at + 1);
        let mut comments =
            after_limits.filter(|at| *at < self.count && !self.positions.contains(at));
        if let Some(group) = comments.find_map(|at| fields.get(at).filter(is_group)) {
            return Err(format!("{group:?} may be part of a limit; write it without separators"));
        }

        let extra = fields.get(self.count..).unwrap_or_default();
        let has_extra = !extra.iter().all(String::is_empty) && !extra[0].starts_with('#');
        if self.is_complete(&fields) && !has_extra {
            return Ok(Some(self.positions.map(|at| fields[at].clone())));
        }
        Err(match self.positions == Columns::USUAL.positions {
            true => "expected KIND NAME BYTES INODES, as in: user alice 10G none".to_owned(),
            false => format!("expected the {} columns of the header", self.count),
        })
    }

    fn split(&self, splitter: &mut Splitter, line: &str) -> Vec<String> {
        // A line that begins with its kind shows its own separator.
        let own = Separator::after_word(line);
        let separator = match self.separator {
            Separator::Tab if self.positions[0] == 0 => own.unwrap_or(Separator::Tab),
            _ if self.positions[0] == 0 => own.unwrap_or(Separator::Space),
            separator => separator,
        };

        // More tabs than the header has only align the line.
        let fields = splitter.split(line, separator);
        let fits = fields.len() <= self.count && self.is_complete(&fields);
        match separator == Separator::Tab && !fits {
            true => splitter.split(line, Separator::Space),
            false => fields,
        }
    }

    fn is_complete(&self, fields: &[String]) -> bool {
        self.positions.iter().all(|at| *at < fields.len())
    }
}
