//! Hostile, truncated and contradictory catalogs.

use super::model::{Process, World, rebuilt};
use crate::catalog::{Catalog, Changes, Entry, Header};
use crate::names::{Serial, Text};
use crate::rebuild::plan::DISPLACED;
use crate::store::Store;
use crate::volume::{Ino, ROOT};

const FILE: u32 = 0o100_644;
const DIRECTORY: u32 = 0o040_755;
const SYMLINK: u32 = 0o120_777;

fn serial(number: u64) -> Serial {
    Serial { term: 1, number }
}

fn emit(number: u64, entries: &[Entry]) -> Vec<u8> {
    let (name, parent) = (serial(number), (number > 1).then(|| serial(number - 1)));
    let (archive, base) = ("a".into(), Some(serial(1)));
    let header = Header {
        outrider_catalog: 2,
        archive,
        name,
        parent,
        base,
        time_ms: 0,
        volume: None,
        fsid: None,
        elapsed_ms: None,
    };
    Catalog::emit(&header, &Changes::default(), entries.iter())
}

fn entry(ino: Ino, mode: u32, parent: Ino, name: &[u8]) -> Entry {
    let target = Text(if mode == SYMLINK { b"/etc".to_vec() } else { Vec::new() });
    Entry { ino, mode, links: vec![(parent, Text(name.to_vec()))], target, ..Entry::default() }
}

fn refusal(bytes: &[u8]) -> String {
    Catalog::parse(serial(1), bytes).unwrap_err().to_string()
}

#[test]
fn any_name_survives() {
    let all: Vec<u8> = (1..=255).filter(|byte| *byte != b'/').collect();
    let names = [&all[..], b"...", b"..a", b"a\nb", b"%41", "\u{e9}\u{85}".as_bytes(), b"\xc3"];
    let entries: Vec<Entry> =
        (2..).zip(names).map(|(ino, it)| entry(ino, FILE, ROOT, it)).collect();
    assert_eq!(Catalog::parse(serial(1), &emit(1, &entries)).unwrap().entries, entries);
}

#[test]
fn hostile_lines_are_refused_with_their_number() {
    let good = entry(2, FILE, ROOT, b"good");
    let names: [&[u8]; 8] =
        [b"..", b".", b"", b"../x", b"/etc", b"a\0", &[b'a'; 256], b".outrider-archive"];
    let own = vec![(Text(b"scoutfs.hide.archive.copy.9".to_vec()), Text::default())];
    let others = [
        good.clone(),
        entry(ROOT, SYMLINK, ROOT, b"root"),
        entry(0, FILE, ROOT, b"zero"),
        entry(3, 0o644, ROOT, b"no type"),
        Entry { links: Vec::new(), ..entry(3, DIRECTORY, ROOT, b"") },
        Entry { xattrs: own, ..entry(3, FILE, ROOT, b"forged") },
        Entry { mtime: (0, 1 << 30), ..entry(3, FILE, ROOT, b"time") },
    ];
    for bad in names.map(|name| entry(3, FILE, ROOT, name)).into_iter().chain(others) {
        let refusal = refusal(&emit(1, &[good.clone(), bad.clone()]));
        assert!(refusal.starts_with("object catalog/000001-00000001: line 4: "), "{bad:?}");
    }
    assert!(refusal(&emit(2, &[])).contains("line 1: wrong name"));
}

#[test]
fn every_truncation_and_changed_byte_is_refused() {
    let bytes = emit(1, &[entry(2, SYMLINK, ROOT, b"a")]);
    for at in 0..bytes.len() {
        let line = bytes[..at.saturating_sub(1)].split(|byte| *byte == b'\n').count();
        assert!(refusal(&bytes[..at]).ends_with(&format!("{line}: the catalog is truncated here")));
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert!(refusal(&changed).contains(": line "));
    }
}

#[test]
fn contradictions_displace_inodes_and_drop_none() {
    let older = [
        entry(2, FILE, ROOT, b"name"),
        entry(3, FILE, ROOT, b"old"),
        entry(4, DIRECTORY, ROOT, b"link"),
        entry(5, FILE, 4, b"kept"),
    ];
    let newer = [
        entry(3, FILE, ROOT, b"name"),
        entry(6, SYMLINK, ROOT, b"link"),
        entry(7, FILE, 6, b"passwd"),
        entry(8, DIRECTORY, 9, b"cycle"),
        entry(9, DIRECTORY, 8, b"cycle"),
        entry(10, DIRECTORY, 99, b"no parent"),
        entry(11, SYMLINK, ROOT, b"displaced-000001-00000002"),
    ];
    let world = World::new();
    for (number, entries) in [(1, &older[..]), (2, &newer)] {
        Process::new(&world).put(&serial(number).object(), emit(number, entries).into()).unwrap();
    }
    let parents: Vec<Ino> = rebuilt(&world).unwrap().values().map(|it| it.links[0].0).collect();
    let lost = DISPLACED;
    assert_eq!(parents, [lost, ROOT, lost, 4, ROOT, lost, 9, lost, lost, lost]);
    Process::new(&world).put("owner", "".into()).unwrap();
    Process::new(&world).delete(&serial(1).object()).unwrap();
    assert!(rebuilt(&world).unwrap_err().to_string().ends_with("00000001: is missing"));
}
