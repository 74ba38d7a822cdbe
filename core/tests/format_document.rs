//! The generator of the pages in `docs/internals/format` that list records and messages, and the
//! test that they are current.
//!
//! Offsets, sizes and numbers come from the compiled definitions. Meanings come from the doc
//! comments in `core/src/format`, which are read as text.
//! `OUTRIDER_BLESS=1 cargo test --test format_document` rewrites the pages.

use outrider_core::format::wire::message::{Bytes, Structure};
use outrider_core::format::wire::{self, ErrorCode, Kind, Party, Window, greeting};
use outrider_core::format::{
    admin_block, bad_data, block, btree, extent, health_block, incident, item, journal, key, marks,
    parity, quorum, quota, records, references, replica, root, run, settings, snapshots,
    super_block, tags,
};
use std::path::{Path, PathBuf};

macro_rules! structures {
    ($($record:ty),* $(,)?) => { &[$( Structure::of::<$record>() ),*] };
}

/// The sections of the page of disk records.
const DISK: &[(&str, &[Structure])] = &[
    (
        "Fixed blocks",
        structures![
            block::BlockHeader,
            super_block::SuperBlock,
            super_block::ClusterLimits,
            super_block::VoterSlot,
            quorum::QuorumBlock,
            root::RootBlock,
            extent::Extent,
            settings::SettingsRecord,
        ],
    ),
    (
        "Trees",
        structures![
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
            references::SharedRecord,
            references::HoldRecord,
            snapshots::SnapshotKey,
            snapshots::SnapshotRecord,
            snapshots::SnapshotSpecRecord,
        ],
    ),
    (
        "Items",
        structures![
            key::KeyBytes,
            item::TimeRecord,
            item::InodeRecord,
            item::DirentRecord,
            item::XattrRecord,
            item::ExtentRecord,
            marks::MarkRecord,
            marks::MarkWords,
            quota::LimitsRecord,
            quota::UsageRecord,
            tags::TotalRecord,
        ],
    ),
    ("Runs", structures![run::RunHeader, run::RunItemHeader, parity::ParityHeader]),
    (
        "Journals",
        structures![journal::EntryHeader, journal::EvictionEpochBlock, journal::EvictionEpoch],
    ),
    (
        "The admin block",
        structures![admin_block::AdminBlock, bad_data::BadRangeRecord, snapshots::ScheduleRecord],
    ),
    (
        "The health block",
        structures![
            health_block::HealthBlock,
            health_block::StoredHealth,
            incident::IncidentList,
            incident::Incident,
            health_block::LostBlock,
            health_block::KnownReplica,
            health_block::ReplicaReport,
        ],
    ),
    (
        "Replicas",
        structures![
            replica::ReplicaRecord,
            replica::CountersRecord,
            replica::UpdateRecord,
            replica::VerifyRecord,
            replica::AnnexRecord,
            replica::FindingsRecord,
        ],
    ),
];

/// The sections of the page of the records that make up a connection.
const CONNECTION: &[(&str, &[Structure])] = &[
    (
        "Framing",
        structures![
            wire::RecordHeader,
            wire::CipherHeader,
            wire::FrameHeader,
            wire::blocks::PackedHeader
        ],
    ),
    (
        "Greeting",
        structures![greeting::Hello, greeting::Challenge, greeting::Proof, greeting::Welcome],
    ),
];

/// The sections of the page of payloads. Each has the header and the records of one module.
const PAYLOADS: &[(&str, &str)] = &[
    ("Locks", "wire/message/lock.rs"),
    ("File locks", "wire/message/file_lock.rs"),
    ("Declarations", "file_set.rs"),
    ("Exposed files and relocation", "wire/message/relocation.rs"),
    ("Space, runs and roots", "wire/message/space.rs"),
    ("Compaction", "wire/message/compact.rs"),
    ("Pins", "wire/message/pin.rs"),
    ("Bad blocks", "wire/message/bad_block.rs"),
    ("Bad data", "bad_data.rs"),
    ("Settings", "wire/message/settings.rs"),
    ("Quotas", "wire/message/quota.rs"),
    ("Trimming", "wire/message/trim.rs"),
    ("Unsharing", "wire/message/unshare.rs"),
    ("Waiters", "wire/message/waiter.rs"),
    ("Reservations", "wire/message/reservation.rs"),
    ("Fencing", "wire/message/fenced.rs"),
    ("Freezing", "wire/message/freeze.rs"),
    ("Snapshots", "wire/message/snapshots.rs"),
    ("Mounted snapshots", "wire/message/snapshot_mount.rs"),
    ("Status", "wire/message/status.rs"),
    ("Health", "wire/message/health.rs"),
    ("Trouble", "wire/message/trouble.rs"),
    ("Activity", "wire/message/activity.rs"),
    ("Client information", "wire/message/client_info.rs"),
];

#[test]
fn disk_records_page_is_current() {
    let intro = "The layout of each record on the device. [The format](disk.md) has the \
                 conventions, and says where\nthe records are and when they are valid.";
    check("disk-records.md", "On-disk format: records", intro, &sections(DISK));
}

#[test]
fn wire_records_page_is_current() {
    let intro = "The layout of the records that make up a connection. [The protocol](wire.md) says \
                 how they are used.";
    let mut body = sections(CONNECTION);
    body.extend(["## Errors".to_owned(), errors()]);
    check("wire-records.md", "Wire protocol: records and errors", intro, &body);
}

#[test]
fn wire_messages_page_is_current() {
    let intro = "[The protocol](wire.md) covers framing, sessions and feature bits. The numbers of \
                 errors are listed\nwith [the records](wire-records.md#errors). A payload that is \
                 a single number has 8 bytes. The others\nhave [their own page](wire-payloads.md).";
    check("wire-messages.md", "Wire protocol: messages", intro, &kinds());
}

#[test]
fn wire_payloads_page_is_current() {
    let intro = "The layout of the records in [the messages](wire-messages.md).";
    check("wire-payloads.md", "Wire protocol: payloads", intro, &payloads());
}

/// Compares a page with its expected paragraphs, or rewrites it when blessing.
fn check(file: &str, title: &str, intro: &str, body: &[String]) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/internals/format").join(file);
    let note = "<!-- Generated from core/src/format. Edit that, not this page. -->";
    let expected = format!("# {title}\n\n{note}\n\n{intro}\n\n{}\n", body.join("\n\n"));
    if std::env::var_os("OUTRIDER_BLESS").is_some() {
        std::fs::write(&path, &expected).expect("the page can be written");
    }
    assert!(
        std::fs::read_to_string(&path).expect("the page exists") == expected,
        "{file} is out of date; run `OUTRIDER_BLESS=1 cargo test --test format_document`"
    );
}

fn sections(sections: &[(&str, &[Structure])]) -> Vec<String> {
    let sources = sources(&format_dir());
    let mut body = Vec::new();
    for (title, structures) in sections {
        body.push(format!("## {title}"));
        body.extend(structures.iter().map(|structure| record(structure, &sources)));
    }
    body
}

/// The table of all kinds, and a description of each.
fn kinds() -> Vec<String> {
    let source = read(&format_dir().join("wire/message.rs"));
    let mut rows = vec![
        "| kind | number | sender | window | one term only | request bytes | reply bytes |".into(),
        "|---|---|---|---|---|---|---|".to_owned(),
    ];
    let mut descriptions = Vec::new();
    for kind in Kind::ALL {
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
        let (request, reply) = (size(kind.request_bytes()), size(kind.answer_bytes()));
        let number = kind as u16;
        rows.push(format!(
            "| {kind:?} | {number} | {sender} | {window} | {term} | {request} | {reply} |"
        ));
        let entry = format!("{kind:?} = {number},");
        let description = doc_comment(&source, &entry);
        for Structure { name, .. } in kind.records().into_iter().flatten() {
            assert!(description.contains(&format!("`{name}`")), "{kind:?} does not mention {name}");
        }
        descriptions.push(format!("### {kind:?}\n\n{description}"));
    }
    let window = "The window limits outstanding requests: *one* of this kind, or a *shared* limit \
                  negotiated in the\ngreeting.";
    let mut body = vec!["## Kinds of messages".to_owned(), rows.join("\n"), window.to_owned()];
    body.extend(descriptions);
    body
}

fn size(Bytes { min, max }: Bytes) -> String {
    if min == max { max.to_string() } else { format!("{min} to {max}") }
}

/// The records of all requests and replies, each in the section of its module.
fn payloads() -> Vec<String> {
    let sources = sources(&format_dir());
    let mut left: Vec<&Structure> = Vec::new();
    for structure in Kind::ALL.into_iter().flat_map(Kind::records).flatten() {
        if !left.contains(&structure) {
            left.push(structure);
        }
    }
    let mut body = Vec::new();
    for (title, file) in PAYLOADS {
        let source = read(&format_dir().join(file));
        let header = source.lines().map_while(|line| line.strip_prefix("//!"));
        let summary = markdown(header.take_while(|line| !line.starts_with(" #")));
        body.extend([format!("## {title}"), summary.trim_end().to_owned()]);
        let mut here: Vec<&Structure>;
        (here, left) = left.into_iter().partition(|next| source.contains(&definition(next)));
        here.sort_by_key(|structure| source.find(&definition(structure)));
        body.extend(here.into_iter().map(|structure| record(structure, &sources)));
    }
    assert!(left.is_empty(), "add the modules of these records to PAYLOADS: {left:?}");
    body
}

fn errors() -> String {
    let mut rows = vec!["| number | name | means |\n|---|---|---|".to_owned()];
    let row = |code: &ErrorCode| format!("| {} | `{code:?}` | {code} |", code.to_wire());
    rows.extend(ErrorCode::ALL.iter().map(row));
    rows.push(format!("| others, and {} | `Unknown` | unknown |", ErrorCode::Unknown.to_wire()));
    rows.join("\n")
}

/// The start of the line that defines a record.
fn definition(structure: &Structure) -> String {
    format!("pub struct {} [", structure.name)
}

/// The heading, description and table of a record, whose fields must fill it without gaps.
fn record(structure: &Structure, sources: &[String]) -> String {
    let Structure { name, bytes, fields } = structure;
    let start = definition(structure);
    let source = sources.iter().find(|source| source.contains(&start)).expect(name);
    let (_, rest) = source.split_once(&start).expect(name);
    let mut lines = vec![
        format!("### {name} ({bytes} bytes)\n\n{}\n", doc_comment(source, &start)),
        "| offset | bytes | field | meaning |\n|---|---|---|---|".to_owned(),
    ];
    let mut end = 0;
    for field in *fields {
        assert_eq!(field.offset, end, "{name} {}", field.name);
        let meaning = doc_comment(rest, &format!("{}:", field.name));
        let meaning = meaning.trim_end_matches('.').replace('\n', " ").replace('|', "\\|");
        lines.push(format!("| {end} | {} | {} | {meaning} |", field.bytes, field.name));
        end += field.bytes;
    }
    assert_eq!(end, *bytes, "{name}");
    lines.join("\n")
}

/// The doc comment above the first line that starts with `start`.
fn doc_comment(source: &str, start: &str) -> String {
    let lines: Vec<&str> = source.lines().map(str::trim_start).collect();
    let end = lines.iter().position(|line| line.starts_with(start)).expect(start);
    let above = lines[..end].iter().rev().skip_while(|line| line.starts_with("#["));
    let comment: Vec<&str> = above.map_while(|line| line.strip_prefix("///")).collect();
    assert!(!comment.is_empty(), "`{start}` has no doc comment");
    markdown(comment.into_iter().rev())
}

/// Joins the lines of a comment, and replaces each of rustdoc's links with its text.
fn markdown<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    let lines: Vec<&str> = lines.map(|line| line.trim_prefix(' ')).collect();
    let comment = lines.join("\n");
    let (mut text, mut rest) = (String::new(), comment.as_str());
    while let Some((before, link)) = rest.split_once('[') {
        let (label, after) = link.split_once(']').expect("a link ends");
        text.extend([before, label]);
        let target = after.strip_prefix('(').and_then(|target| target.split_once(')'));
        rest = target.map_or(after, |(_, after)| after);
    }
    text + rest
}

fn format_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/format")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).expect("the source can be read")
}

/// The text of each file below a directory.
fn sources(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).expect("the directory can be listed");
    let paths = entries.map(|entry| entry.expect("the directory can be listed").path());
    paths.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![read(&path)] }).collect()
}
