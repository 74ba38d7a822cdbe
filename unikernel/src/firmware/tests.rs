//! Tests of the parsers, on machines with valid and with mutated tables.

extern crate std;

use super::{
    Area, Areas, Error, Memory, MemoryMap, OPTIONS_BYTES_MAX, PAGE_BYTES, Settings, Source, fw_cfg,
    multiboot, pvh, settings, smbios,
};
use proptest::collection::vec;
use proptest::prelude::{Just, ProptestConfig, any, prop_oneof, proptest};
use proptest::sample::{Index, select};
use std::string::String;
use std::vec::Vec;

const MIB: u64 = 1 << 20;
const IMAGE: Area = Area { start: MIB, end: 2 * MIB };
const UUID: [u8; 16] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];

// The addresses of the tables.
const INFO: u64 = 0xf_0000;
const LINE: u64 = 0xf_1000;
const MAP: u64 = 0xf_2000;
const EFI: u64 = 0xf_3000;
const ENTRY: u64 = 0xf_4010;
const TABLE: u64 = 0xf_5000;
/// The items of `fw_cfg` are kept in memory too, each at 256 times its key after this.
const ITEMS: u64 = 0xf_8000;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Loader {
    Pvh,
    Bios,
    Uefi,
}

const LOADERS: [Loader; 3] = [Loader::Pvh, Loader::Bios, Loader::Uefi];

struct Machine {
    loader: Loader,
    memory: Vec<u8>,
    /// The offsets in `memory` that belong to a table.
    used: Vec<usize>,
}

impl Memory for Machine {
    fn read(&self, addr: u64, bytes: usize) -> Option<&[u8]> {
        self.memory.get(addr.checked_sub(INFO)? as usize..)?.get(..bytes)
    }
}

struct Device<'a>(&'a Machine, u64);

impl fw_cfg::Device for Device<'_> {
    fn select(&mut self, key: u16) {
        self.1 = ITEMS + 256 * u64::from(key);
    }

    fn read(&mut self, bytes: &mut [u8]) {
        match self.0.read(self.1, bytes.len()) {
            Some(item) => bytes.copy_from_slice(item),
            None => bytes.fill(0),
        }
        self.1 += bytes.len() as u64;
    }
}

fn longs(values: &[u64]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

fn tag(kind: u64, body: &[u8]) -> Vec<u8> {
    let mut tag = [&longs(&[kind | (8 + body.len() as u64) << 32]), body].concat();
    tag.resize(tag.len().next_multiple_of(8), 0);
    tag
}

/// The options, their sources and the UUID.
type Found = (String, Vec<Source>, Option<[u8; 16]>);

impl Machine {
    fn new(loader: Loader, line: &str) -> Machine {
        let memory = std::vec![0; smbios::BIOS_AREA.1];
        let mut machine = Machine { loader, memory, used: Vec::new() };
        let (map, line) = (longs(&[MIB, 31 * MIB, 1]), [line.as_bytes(), &[0]].concat());
        if loader == Loader::Pvh {
            machine.put(INFO, &longs(&[u64::from(pvh::MAGIC) | 1 << 32, 0, 0, LINE, 0, MAP, 1]));
            machine.put(LINE, &line);
            machine.put(MAP, &map);
            return machine;
        }
        let own = match loader == Loader::Uefi {
            true => tag(12, &longs(&[EFI])),
            false => tag(8, &longs(&[0xb_8000, 80 << 32, (2 << 40) + 25])),
        };
        let tags =
            [tag(1, &line), tag(6, &[longs(&[24]), map].concat()), own, tag(0, &[])].concat();
        machine.put(INFO, &[longs(&[8 + tags.len() as u64]), tags].concat());
        machine.put(EFI, b"IBI SYST");
        machine.put(EFI + 104, &longs(&[1, EFI + 120]));
        machine
    }

    fn put(&mut self, addr: u64, bytes: &[u8]) {
        let at = (addr - INFO) as usize;
        self.memory[at..][..bytes.len()].copy_from_slice(bytes);
        self.used.extend(at..at + bytes.len());
    }

    fn with_smbios(mut self, version: usize, serial: &str, oem: &str) -> Machine {
        let system = [1, 24, 0, 0, 1, 0, 0, 2, 3, 2, 1, 0, 5, 4, 7, 6];
        let system =
            [&system, &UUID[8..], b"outrider:maker\0", serial.as_bytes(), b"\0\0"].concat();
        let table = [&system[..], &[11, 5, 1, 0, 3], oem.as_bytes(), &[0, 0, 127, 4, 2, 0, 0, 0]];
        let table = table.concat();
        let bytes = table.len() as u64;
        let (mut entry, sum_at) = match version {
            2 => ([&b"_SM_\0\x1f\x02\x08"[..], &longs(&[0, bytes << 48, TABLE])].concat(), 4),
            _ => ([&b"_SM3_\0\x18\x03"[..], &longs(&[bytes << 32, TABLE])].concat(), 5),
        };
        entry[sum_at] = entry.iter().fold(0, |sum: u8, &byte| sum.wrapping_sub(byte));
        self.put(TABLE, &table);
        self.put(ENTRY, &entry);
        self.put(EFI + 120, &[&smbios::GUIDS[3 - version][..], &longs(&[ENTRY])].concat());
        self
    }

    fn with_file(mut self, text: &str) -> Machine {
        let bytes = (text.len() as u32).to_be_bytes();
        self.put(ITEMS, b"QEMU");
        self.put(ITEMS + 0x1900, &2u32.to_be_bytes());
        self.put(ITEMS + 0x1904, &[&bytes, &[0, 0x20, 0, 0], settings::FILE, b"2"].concat());
        self.put(ITEMS + 0x1944, &[&bytes, &[0, 0x21, 0, 0], settings::FILE].concat());
        self.put(ITEMS + 0x2100, text.as_bytes());
        self
    }

    fn with_all(loader: Loader, line: &str, version: usize) -> Machine {
        let machine = Machine::new(loader, line).with_file("a\nb\n");
        machine.with_smbios(version, "outrider:c", "outrider:d\0foreign \u{e9}\0outrider: e")
    }

    fn boot(&self) -> Result<Found, Error> {
        let handover = match self.loader {
            Loader::Pvh => pvh::parse(self, INFO)?,
            Loader::Bios | Loader::Uefi => multiboot::parse(self, INFO)?,
        };
        handover.map.areas(IMAGE)?;
        let (mut buffer, mut sources) = ([0; OPTIONS_BYTES_MAX], Vec::new());
        let mut found = |source, _: &str| sources.push(source);
        let Settings { options, uuid } =
            Settings::gather(&handover, self, &mut Device(self, 0), &mut buffer, &mut found)?;
        Ok((options.into(), sources, uuid))
    }
}

fn areas(entries: &[[u64; 3]]) -> Result<Areas, Error> {
    MemoryMap::new(&longs(entries.as_flattened()), 24)?.areas(IMAGE)
}

#[test]
fn firmware_sources_are_joined() {
    let sources = [Source::FwCfg, Source::SerialNumber, Source::OemString, Source::OemString];
    for loader in LOADERS {
        for (version, line) in [(2, ""), (3, " virtio_mmio.device=512@0xfeb00e00:12")] {
            let found = Machine::with_all(loader, line, version).boot();
            assert_eq!(found, Ok(("a b c d e".into(), sources.into(), Some(UUID))), "{loader:?}");
        }
        assert_eq!(Machine::new(loader, "").boot(), Ok(Found::default()));
    }
}

#[test]
fn command_line_hides_the_firmware() {
    for loader in LOADERS {
        let found = Machine::with_all(loader, "slot=1", 2).boot();
        assert_eq!(found, Ok(("slot=1".into(), [Source::CommandLine].into(), None)));
    }
}

#[test]
fn prefix_may_vary_and_only_plain_options_may_lack_it() {
    for (line, serial, oem, options) in [
        ("outrider:slot=1", "1", "2", "slot=1"),
        ("", " Outrider:slot=1", "2", "slot=1"),
        ("", "slot=1", "2", "slot=1"),
        ("", "ip=of-another-program", "outrider:slot=2", "slot=2"),
        ("", "ds=nocloud", "2", ""),
    ] {
        let machine = Machine::new(Loader::Bios, line).with_smbios(2, serial, oem);
        assert_eq!(machine.boot().unwrap().0, options);
    }
}

#[test]
fn unset_uuid_identifies_no_machine() {
    for byte in [0, 0xff] {
        let mut machine = Machine::with_all(Loader::Bios, "", 2);
        machine.put(TABLE + 8, &[byte; 16]);
        assert_eq!(machine.boot().unwrap().2, None);
    }
}

#[test]
fn long_or_binary_options_are_rejected() {
    let (most, more) = ("x".repeat(OPTIONS_BYTES_MAX), "x".repeat(OPTIONS_BYTES_MAX + 1));
    for loader in LOADERS {
        assert_eq!(Machine::new(loader, &most).boot().unwrap().0, most);
        assert_eq!(Machine::new(loader, &more).boot(), Err(Error::TooLong(Source::CommandLine)));
    }
    let file = |text| Machine::new(Loader::Bios, "").with_file(text);
    assert_eq!(file(&more).boot(), Err(Error::TooLong(Source::FwCfg)));
    assert_eq!(file("a\0b").boot(), Err(Error::NotText(Source::FwCfg)));
    let both = file(&most).with_smbios(2, "1", "outrider:a");
    assert_eq!(both.boot(), Err(Error::TooLong(Source::OemString)));
}

#[test]
fn corrupt_table_is_named() {
    for (addr, byte, error) in [
        (INFO + 12, 0, Error::Multiboot),
        (EFI, 0, Error::Efi),
        (ENTRY + 8, 1, Error::Smbios),
        (TABLE + 1, 3, Error::Smbios),
        (ITEMS + 0x1900, 1, Error::FwCfg),
        (ITEMS + 0x1949, 1, Error::FwCfg),
    ] {
        let mut machine = Machine::with_all(Loader::Uefi, "", 3);
        machine.put(addr, &[byte]);
        assert_eq!(machine.boot(), Err(error));
    }
}

#[test]
fn fragments_of_memory_are_merged_around_reserved_areas() {
    let mut map: Vec<_> = (0..100).rev().map(|index| [index * MIB, MIB, 1]).collect();
    map.extend([[8 * MIB, 1, 4], [1 << 32, 16 * MIB, 1]]);
    let largest = Area { start: 8 * MIB + PAGE_BYTES, end: 100 * MIB };
    assert_eq!(areas(&map), Ok([Area { start: IMAGE.end, end: 8 * MIB }, largest]));
}

#[test]
fn invalid_map_or_map_without_the_image_is_rejected() {
    assert_eq!(areas(&[[2 * MIB, 16 * MIB, 1]]), Err(Error::NoMemory));
    assert_eq!(areas(&[]), Err(Error::NoMemory));
    assert_eq!(areas(&[[MIB, u64::MAX, 1]]), Err(Error::MemoryMap));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases * 32))]

    #[test]
    fn fuzzed_tables_give_text_or_an_error(
        loader in select(&LOADERS[..]),
        version in 2..4usize,
        changes in vec((any::<Index>(), 1..9usize, prop_oneof![0..33u8, Just(255), 0u8..]), 1..4),
    ) {
        let mut machine = Machine::with_all(loader, "", version);
        for (index, bytes, byte) in changes {
            machine.memory[*index.get(&machine.used)..][..bytes].fill(byte);
        }
        if let Ok((options, ..)) = machine.boot() {
            assert!(options.bytes().all(|byte| (b' '..=b'~').contains(&byte)));
        }
    }

    #[test]
    fn fuzzed_map_gives_only_free_pages(entries in vec((0..64u64, 0..24u64, 0..4u64), 0..12)) {
        const UNIT: u64 = PAGE_BYTES / 2;
        let entry = |(at, size, kind)| [IMAGE.end + at * UNIT, size * UNIT, u64::min(kind, 1)];
        let mut map: Vec<_> = entries.into_iter().map(entry).collect();
        map.push([0, IMAGE.end + PAGE_BYTES, 1]);
        let has =
            |addr, kind| map.iter().any(|e| e[2] == kind && (e[0]..e[0] + e[1]).contains(&addr));
        let is_free = |page: u64| [page, page + UNIT].iter().all(|&at| has(at, 1) && !has(at, 0));
        assert_eq!(areas(&map).is_ok(), is_free(IMAGE.end));
        if let Ok([first, other]) = areas(&map) {
            assert!(first.start == IMAGE.end && first.end <= other.start);
            for Area { start, end } in [first, other] {
                assert!((start | end).is_multiple_of(PAGE_BYTES) && !is_free(end));
                assert!((start..end).step_by(PAGE_BYTES as usize).all(is_free));
            }
        }
    }
}
