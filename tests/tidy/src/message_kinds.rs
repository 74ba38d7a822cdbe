//! A message kind is declared once, and named only by its sender and its handler.

use super::{Finding, blank_comments_and_strings, is_test_path, line_of, without_tests, words};
use std::collections::BTreeSet;

/// The file with the table of all kinds.
const TABLE: &str = "core/src/format/wire/message.rs";

/// The enums that have a variant for every kind.
const SETS: &[&str] =
    &["Kind::", "ClientRequest::", "ServerAnswer::", "ServerRequest::", "ClientAnswer::"];

/// Maximum number of lines, and of files, that name one kind. Do not raise them: a `match` over
/// every kind means that the table lacks a column.
const LINES_MAX: usize = 8;
const FILES_MAX: usize = 4;

/// Kinds with higher limits. Do not raise these either.
const MORE: &[(&str, usize, usize)] =
    &[("Transaction", 10, 5), ("Loan", 11, 5), ("Compacted", 10, 4)];

/// The declared kinds, and the places in the product that name one.
#[derive(Default)]
pub struct KindUses {
    kinds: Vec<(usize, String)>,
    /// The name, the file, the line.
    lines: BTreeSet<(String, String, usize)>,
}

impl KindUses {
    /// Reads a file, given by its path from the workspace's root.
    pub fn read(&mut self, path: &str, text: &str) {
        let is_product = ["core/src/", "hosted/src/", "hosted/program/", "unikernel/src/"];
        if !is_product.iter().any(|dir| path.starts_with(dir)) || is_test_path(path) {
            return;
        }
        let code = blank_comments_and_strings(text);
        let code = without_tests(&code);
        if path == TABLE {
            self.kinds = declared(code);
        }
        for set in SETS {
            for (at, _) in code.match_indices(set) {
                let name = words(&code[at + set.len()..]).next().unwrap_or_default();
                self.lines.insert((name.to_owned(), path.to_owned(), line_of(code, at)));
            }
        }
    }

    /// The kinds that too many places name.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (line, kind) in &self.kinds {
            let own = MORE.iter().find(|(name, ..)| name == kind);
            let (lines_max, files_max) =
                own.map_or((LINES_MAX, FILES_MAX), |(_, lines, files)| (*lines, *files));
            let named = self.lines.iter().filter(|(name, ..)| name == kind);
            let files: BTreeSet<&String> = named.clone().map(|(_, path, _)| path).collect();
            let (lines, files) = (named.count(), files.len());
            if lines > lines_max || files > files_max {
                let what = format!(
                    "{kind} is named in {lines} lines of {files} files, more than {lines_max} of \
                     {files_max}: what depends on the kind belongs in the table"
                );
                findings.push(Finding { path: TABLE.to_owned(), line: *line, what });
            }
        }
        findings
    }
}

/// The kinds that a table declares, `Name = number, ...`, each with its line.
fn declared(code: &str) -> Vec<(usize, String)> {
    let entry = |(index, line): (usize, &str)| {
        let (name, rest) = line.trim().split_once(" = ")?;
        let is_entry = rest.starts_with(|c: char| c.is_ascii_digit()) && !name.contains(' ');
        is_entry.then(|| (index + 1, name.to_owned()))
    };
    code.lines().enumerate().filter_map(entry).collect()
}
