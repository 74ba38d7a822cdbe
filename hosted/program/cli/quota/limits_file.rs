//! The file of `outrider quota set --from`: one account per line.
//!
//! ```text
//! # kind   name         bytes  inodes
//! user     alice        10G    100000
//! group    2000         1T     none
//! project  /data/build  500G   -
//! ```
//!
//! # Invariants
//!
//! * A file reads the same with any line endings, a byte order mark, UTF-16, blank lines, a header,
//!   or fields separated by tabs, commas or semicolons, as spreadsheets save them.
//! * A header gives the order of the columns for the lines after it. Its titles are exact.
//! * A line that has any other form is an error, never a guess.
//! * No file, not even an endless one, takes unbounded memory or gives a long message.

mod header;

use super::names::{check_limitable, parse_account, parse_blocks, parse_inodes};
use header::{Columns, Splitter};
use outrider_core::format::Ino;
use outrider_core::format::account::{Account, AccountKind};
use outrider_util::text::decode;
use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

const FILE_BYTES_MAX: usize = 64 << 20;
/// A line has room for the longest path.
const LINE_BYTES_MAX: usize = 8 << 10;
/// The characters that are kept at each end of a long message.
const MESSAGE_END_CHARS: usize = 120;

/// What a line limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Account(Account),
    /// A directory that is not yet the top of a project.
    NewProject(Ino),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Account(account) => account.fmt(f),
            Subject::NewProject(_) => f.write_str("the directory"),
        }
    }
}

/// The limits that a line gives an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Line {
    /// Its number, from 1.
    pub(super) number: usize,
    pub(super) subject: Subject,
    pub(super) blocks: u64,
    pub(super) inodes: u64,
}

/// Finds the project of the directory with this path.
pub(super) type FindProject<'a> = &'a dyn Fn(&str) -> Result<Subject, String>;

/// Reads a file, unless it is too large to be a list of limits.
pub(super) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut file)?;
    if file.len() > FILE_BYTES_MAX {
        let mib = FILE_BYTES_MAX >> 20;
        return Err(io::Error::other(format!("it has over {mib} MiB; name a list of limits")));
    }
    Ok(file)
}

/// Parses a file. An error has the number of the first bad line.
pub(super) fn parse(file: &[u8], project: FindProject<'_>) -> Result<Vec<Line>, (usize, String)> {
    let text = decode(file);
    let (mut lines, mut seen) = (Vec::new(), BTreeMap::new());
    let mut columns = Columns::USUAL;
    let mut splitter = Splitter::new();
    for (line, number) in text.lines().zip(1..) {
        let line = line.trim_start_matches('\u{feff}').trim();
        let bad = |why| (number, shorten(why));
        if line.starts_with('#') {
            columns.check_comment(&mut splitter, line).map_err(bad)?;
            continue;
        }
        if line.len() > LINE_BYTES_MAX {
            let kib = LINE_BYTES_MAX >> 10;
            return Err((number, format!("it has over {kib} KiB; write one account per line")));
        }
        if let Some(header) = Columns::of_header(&mut splitter, line) {
            columns = header.map_err(bad)?;
            continue;
        }
        let Some(fields) = columns.fields(&mut splitter, line).map_err(bad)? else { continue };
        let line = parse_line(number, &fields, project).map_err(bad)?;
        if let Some(first) = seen.insert(line.subject, number) {
            return Err((number, format!("{} is also in line {first}; remove one", line.subject)));
        }
        lines.push(line);
    }
    Ok(lines)
}

/// Cuts the middle out of a message that quotes a long field. The remedy is at its end.
fn shorten(message: String) -> String {
    let starts = || message.char_indices().map(|(at, _)| at);
    match (starts().nth(MESSAGE_END_CHARS), starts().nth_back(MESSAGE_END_CHARS)) {
        (Some(from), Some(to)) if from < to => format!("{}...{}", &message[..from], &message[to..]),
        _ => message,
    }
}

fn parse_line(
    number: usize,
    fields: &[String; 4],
    project: FindProject<'_>,
) -> Result<Line, String> {
    let [kind, name, blocks, inodes] = fields.each_ref().map(String::as_str);
    let known = AccountKind::ALL.into_iter().find(|known| kind.eq_ignore_ascii_case(known.name()));
    let subject = match known.ok_or_else(|| format!("{kind:?} is not user, group or project"))? {
        AccountKind::Project if name.starts_with('/') => project(name)?,
        kind => Subject::Account(check_limitable(parse_account(kind, name)?)?),
    };
    Ok(Line { number, subject, blocks: parse_blocks(blocks)?, inodes: parse_inodes(inodes)? })
}

#[cfg(test)]
mod tests {
    use super::{Account, Subject, parse};

    const CLEAN: &str = "user 1000 10G 500\ngroup 2000 none 7\nproject \"/a b\" 4097 -\n";

    type Limit = (Subject, u64, u64);

    fn limits(file: &[u8]) -> Result<Vec<Limit>, (usize, String)> {
        let project = |path: &str| Ok(Subject::Account(Account::project(path.len() as u32)));
        let lines = parse(file, &project)?;
        Ok(lines.iter().map(|line| (line.subject, line.blocks, line.inodes)).collect())
    }

    #[test]
    fn files_as_editors_and_spreadsheets_save_them_read_like_a_clean_one() {
        let expected = vec![
            (Subject::Account(Account::user(1000)), 10 << 18, 500),
            (Subject::Account(Account::group(2000)), 0, 7),
            (Subject::Account(Account::project(4)), 2, 0),
        ];
        let csv = "Kind,Name,Bytes,Inodes\n\"User\",1000,10G,500,\n,,,\ngroup, 2000, 0, 7\n\
                   project,/a b,4097,none";
        let texts = [
            CLEAN.to_owned(),
            CLEAN.replace('\n', "\r\n"),
            CLEAN.replace('\n', "\r"),
            format!("\u{feff}{CLEAN}"),
            format!("\n# limits\n{}", CLEAN.replace('\n', "  # note\n \n\n")),
            CLEAN.replace("00 ", "00\t\t").trim_end().to_owned(),
            csv.to_owned(),
            format!("Kind\tName\tBytes\tInodes\n{CLEAN}"),
            format!("# kind name bytes inodes\n# kind of urgent\n{CLEAN}"),
            "kind name inodes bytes\nuser 1000 500 10G\ngroup 2000 7 -\nproject 4 - 4097".into(),
            "name;comment;kind;inodes;bytes\n1000;a, b;user;500;10G\n2000;;group;7;-\n\
             /a b;;project;-;4097"
                .into(),
            csv.replace(',', ";"),
        ];
        for text in texts {
            assert_eq!(limits(text.as_bytes()).as_ref(), Ok(&expected), "{text:?}");
            let utf16 = "\u{feff}".encode_utf16().chain(text.encode_utf16());
            let utf16: Vec<u8> = utf16.flat_map(u16::to_le_bytes).collect();
            assert_eq!(limits(&utf16).as_ref(), Ok(&expected), "{text:?}");
        }
    }

    #[test]
    fn quoted_field_stays_as_it_is() {
        for (line, path) in [
            ("project \"/a\u{3000}b\tc\" 1G 7", "/a\u{3000}b\tc"),
            ("project, \"/a,b\", 1G, 7", "/a,b"),
            ("project; \"/a; \"\"b\"\"\" ;1G;7", "/a; \"b\""),
            ("name, kind, inodes, bytes, comment\n/a, project, 7, 1G, \"Smith, Ann\"", "/a"),
        ] {
            let project = |found: &str| {
                assert_eq!(found, path);
                Ok(Subject::Account(Account::project(5)))
            };
            assert_eq!(parse(line.as_bytes(), &project).map(|lines| lines.len()), Ok(1), "{line}");
        }
    }

    #[test]
    fn cells_between_single_tabs_stay_in_their_columns() {
        for row in ["user,1500,,25000,4711", "user,7,1G,5,two words", "project,/a b,1G,5"] {
            let commas = format!("kind,name,bytes,inodes,comment\n{row}\n");
            assert_eq!(limits(commas.replace(',', "\t").as_bytes()), limits(commas.as_bytes()));
        }

        for header in ["kind\tname\tbytes\tinodes", "kind\tname\t\tbytes\tinodes\tcomment"] {
            let aligned = format!("{header}\nuser\t1000\t\t10G\t500");
            assert_eq!(limits(aligned.as_bytes()), limits(b"user 1000 10G 500"), "{header}");
        }
    }

    #[test]
    fn header_with_another_title_is_refused() {
        for header in [
            "kind,uid,bytes,inodes",
            "Kind,Name,Disk space,Files",
            "kind;Benutzer;Platz;Dateien",
            "kind user name max files max bytes",
            "kind\tname\tSize (GB)\tinodes",
            "type,name,bytes,inodes",
        ] {
            let (number, why) = limits(format!("{header}\n{CLEAN}").as_bytes()).expect_err(header);
            assert!(number == 1 && why.contains("unknown column"), "{header}: {why}");
        }
        assert!(limits(b"kind name inodes bytes\n# kind of urgent").is_ok());
    }

    #[test]
    fn bad_line_is_refused_with_its_number() {
        assert_eq!(limits(b"kind name bytes inodes comment\nuser 5 10 1 000").unwrap_err().0, 2);
        for (line, why) in [
            ("user 5 1G", "expected KIND"),
            ("user,5,1G,1,000", "expected KIND"),
            ("user 5 +1G 0", "has a sign"),
            ("user 5 1G +7", "has a sign"),
            ("kind,name,soft,hard", "unknown column"),
            ("kind,name,size (GiB),inodes", "unknown column"),
            ("name,kind,bytes", "each of"),
            ("kind,name,inodes", "each of"),
            ("kind,name,bytes,inodes,bytes", "each of"),
            ("# kind name inodes bytes", "remove the #"),
            ("# kind name files size", "may mean another order"),
            ("#N/A,user,1G,7", "correct that cell"),
            ("user,5,,7", "not a size"),
            ("user 5 1G 1,000", "not a number of inodes"),
            ("user 5 1,5G 0", "not a size"),
            ("user 5 1GB 0", "ambiguous"),
            ("user 5 9000P 0", "too large"),
            ("person 5 1G 0", "not user, group or project"),
            ("user no-such-user 1G 0", "no user"),
            ("user 4294967296 1G 0", "no user"),
            ("user root 1G 0", "has no limits"),
            ("project 0 1G 0", "not a project"),
            ("group 2000 1G 0", "also in line 2"),
        ] {
            let file = format!("{CLEAN}\n{line}\n").replace('\n', "\r\n");
            let error = limits(file.as_bytes()).expect_err(line);
            assert!(error.0 == 5 && error.1.contains(why), "{line}: {error:?}");
        }
    }
}
