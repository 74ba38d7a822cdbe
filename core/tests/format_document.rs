//! Compares the format pages in `docs/internals/format` with the code. Every record must have a
//! table with the same fields, offsets and sizes, and every message kind a row.
//!
//! `OUTRIDER_BLESS=1 cargo test --test format_document` regenerates the derived
//! cells. The descriptions of fields and messages are written by hand.

use outrider_core::format::wire::message::{Bytes, Structure};
use outrider_core::format::wire::{self, ErrorCode, Kind, Party, Window, greeting};
use outrider_core::format::{
    block, btree, extent, item, journal, key, parity, quorum, records, root, run, super_block,
};
use std::fmt::Write as _;

/// The table of one record: a heading, then a row for each field, meanings taken from `document`.
fn section(structure: &Structure, document: &str) -> String {
    let heading = format!("### {} ({} bytes)", structure.name, structure.bytes);
    let old = old_section(document, structure.name);
    let mut text =
        format!("{heading}\n\n| offset | bytes | field | meaning |\n|---|---|---|---|\n");
    for field in structure.fields {
        let meaning = old.and_then(|old| old_meaning(old, field.name)).unwrap_or("?");
        writeln!(text, "| {} | {} | {} | {meaning} |", field.offset, field.bytes, field.name)
            .expect("writing to a string cannot fail");
    }
    text
}

fn old_section<'d>(document: &'d str, name: &str) -> Option<&'d str> {
    let start = document.find(&format!("### {name} ("))?;
    let rest = &document[start..];
    let end = rest[3..].find("\n#").map_or(rest.len(), |end| end + 4);
    Some(&rest[..end])
}

fn old_meaning<'d>(section: &'d str, field: &str) -> Option<&'d str> {
    let row = section.lines().find(|row| row.split('|').nth(3).map(str::trim) == Some(field))?;
    row.split('|').nth(4).map(str::trim)
}

fn old_table(section: &str) -> String {
    let table = section
        .lines()
        .take_while(|line| line.starts_with("###") || line.starts_with('|') || line.is_empty());
    let mut text: String = table.map(|line| format!("{line}\n")).collect();
    text.truncate(text.trim_end().len());
    text.push('\n');
    text
}

/// Fields follow each other without gaps and fill the structure.
fn assert_every_byte_has_a_name(structure: &Structure) {
    let mut end = 0;
    for field in structure.fields {
        assert_eq!(field.offset, end, "{} {}", structure.name, field.name);
        end += field.bytes;
    }
    assert_eq!(end, structure.bytes);
}

macro_rules! structures {
    ($name:ident: $($record:ty),* $(,)?) => {
        fn $name() -> Vec<Structure> {
            vec![$( Structure::of::<$record>() ),*]
        }
    };
}

structures! { fixed_blocks:
    block::BlockHeader,
    super_block::SuperBlock,
    super_block::ClusterLimits,
    super_block::VoterSlot,
    quorum::QuorumBlock,
    root::RootBlock,
    extent::Extent,
    outrider_core::format::settings::SettingsRecord,
}

structures! { trees:
    btree::BlockRef,
    btree::TreeRoot,
    btree::NodeHeader,
    btree::NodeItemHeader,
    records::BlockKey,
    records::LengthKey,
    records::Length,
    records::ManifestKey,
    records::ManifestEntry,
    records::ZoneRange,
    records::ClientKey,
    records::ClientRecord,
    records::LoanKey,
    records::OpenSeqKey,
    records::OpenSeq,
    records::FreedKey,
    records::QuarantineKey,
}

structures! { items:
    key::KeyBytes,
    item::TimeRecord,
    item::InodeRecord,
    item::DirentRecord,
    item::XattrRecord,
    item::ExtentRecord,
    outrider_core::format::quota::LimitsRecord,
    outrider_core::format::quota::UsageRecord,
    outrider_core::format::tags::TotalRecord,
    run::RunHeader,
    run::RunItemHeader,
    parity::ParityHeader,
}

structures! { journals:
    journal::EntryHeader,
    journal::EvictionEpoch,
    journal::EvictionEpochBlock,
}

structures! { conversation:
    wire::RecordHeader,
    wire::FrameHeader,
    wire::blocks::PackedHeader,
    greeting::Hello,
    greeting::Challenge,
    greeting::Proof,
    greeting::Welcome,
}

/// The structures in requests and replies.
fn messages() -> Vec<Structure> {
    let mut all = Vec::new();
    for structure in Kind::ALL.into_iter().flat_map(Kind::records).flatten() {
        if !all.contains(structure) {
            all.push(*structure);
        }
    }
    all
}

#[test]
fn documents_match_structures() {
    check("disk.md", |document| sections(&fixed_blocks(), document));
    check("trees.md", |document| sections(&trees(), document));
    check("items.md", |document| sections(&items(), document));
    check("journal.md", |document| sections(&journals(), document));
    check("wire.md", |document| {
        let mut all = sections(&conversation(), document);
        all.push(table("ErrorCode", ERRORS, document, errors));
        all
    });
    check("wire-messages.md", |document| {
        let mut all = sections(&messages(), document);
        all.push(table("Kind", KINDS, document, kinds));
        all
    });
}

/// A section's name, its current text if it exists, and its expected text.
type Section = (String, Option<String>, String);

fn sections(structures: &[Structure], document: &str) -> Vec<Section> {
    let section = |structure| {
        assert_every_byte_has_a_name(structure);
        let old = old_section(document, structure.name).map(old_table);
        (structure.name.to_owned(), old, section(structure, document))
    };
    structures.iter().map(section).collect()
}

/// The table with this header, which ends at an empty line, and its expected text.
fn table(name: &str, head: &str, document: &str, new: fn(&str) -> String) -> Section {
    let start = document.find(head).unwrap_or_else(|| panic!("there is a table of {name}"));
    let end = document[start..].find("\n\n").map_or(document.len(), |end| start + end + 1);
    let old = &document[start..end];
    (name.to_owned(), Some(old.to_owned()), new(old))
}

/// The header of the table of kinds.
const KINDS: &str = "| kind | number | sender | window | one term only | request | bytes \
                     | answer | bytes |\n|---|---|---|---|---|---|---|---|---|\n";

/// Generates the table of kinds, keeping the descriptions from `old`.
fn kinds(old: &str) -> String {
    let mut text = KINDS.to_owned();
    for kind in Kind::ALL {
        let name = format!("{kind:?}");
        let cells = |row: &'_ str| row.split('|').map(|cell| cell.trim().to_owned()).collect();
        let row = old.lines().map(cells).find(|row: &Vec<String>| row[1] == name);
        let described = |cell: usize| row.as_ref().map_or("?", |row| &row[cell]);
        let sender = match (kind.sender(), kind.is_for_admin()) {
            (Party::Client, false) => "client",
            (Party::Client, true) => "client, admin",
            (Party::Server, _) => "server",
        };
        let window = match kind.window() {
            Window::One => "one",
            Window::Shared => "shared",
        };
        let term = if kind.is_term_scoped() { "yes" } else { "no" };
        let number = kind as u16;
        write!(text, "| {name} | {number} | {sender} | {window} | {term} ")
            .expect("writing to a string");
        let parts = [(6, kind.request_bytes()), (8, kind.answer_bytes())];
        for ((cell, bytes), structures) in parts.into_iter().zip(kind.records()) {
            for structure in structures {
                let named = described(cell).contains(&format!("`{}`", structure.name));
                assert!(
                    named || described(cell) == "?",
                    "{name}: the row does not mention {}",
                    structure.name
                );
            }
            write!(text, "| {} | {} ", described(cell), size(bytes)).expect("writing to a string");
        }
        text.push_str("|\n");
    }
    text
}

fn size(Bytes { min, max }: Bytes) -> String {
    if min == max { max.to_string() } else { format!("{min} to {max}") }
}

/// The header of the table of errors.
const ERRORS: &str = "| number | means |\n|---|---|\n";

/// The table of errors.
fn errors(_: &str) -> String {
    let rows = ErrorCode::ALL.iter().map(|code| format!("| {} | {code} |\n", code.to_wire()));
    let unknown = format!("| others, and {} | unknown |\n", ErrorCode::Unknown.to_wire());
    format!("{ERRORS}{}{unknown}", rows.collect::<String>())
}

/// Compares the sections of a document with their expected text, or rewrites them when blessing.
fn check(file: &str, sections: impl Fn(&str) -> Vec<Section>) {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../docs/internals/format")
        .join(file);
    let mut document = std::fs::read_to_string(&path).expect("the document exists");
    let bless = std::env::var_os("OUTRIDER_BLESS").is_some();
    let mut wrong = Vec::new();
    for (name, old, new) in sections(&document) {
        if old.as_deref() == Some(new.as_str()) && !new.contains("| ? |") {
            continue;
        }
        if bless {
            document = match old {
                Some(old) => document.replace(&old, &new),
                None => format!("{document}\n{new}"),
            };
        }
        wrong.push(format!("{name}: {file} should say\n\n{new}"));
    }
    if bless {
        std::fs::write(&path, &document).expect("the document can be written");
        return;
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
