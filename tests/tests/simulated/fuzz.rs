//! Fuzz tests of every decoder of bytes from a device, a peer or an ioctl.
//!
//! Inputs are mutations of valid data: the core's golden vectors, and the blocks and records of a
//! volume. Each test is one target with a fixed number of inputs. With `FUZZ_SECONDS` set it runs
//! for that long, from the seed in `FUZZ_SEED`. FUSE requests are fuzzed in the crate of their
//! decoder.
//!
//! # Invariants
//!
//! * Nothing panics, and no input takes a minute.
//! * Accepted messages and items are canonical: encoding them again gives the same bytes.
//! * An input is a function of the seed and its number; a failure prints it.

#![allow(clippy::unwrap_used)] // Tests fail by panicking.

use crate::storage::repair::disk::{Disk, differences, spoiled};
use crate::storage::replica::streams::Session;
use outrider_api::call::{Call, Token};
use outrider_api::{ByteRange, Ino, Restored, Time, XattrMode};
use outrider_core::client::op::XattrNameBuf;
use outrider_core::client::op::query::Link;
use outrider_core::client::op::tags::{Cursor, TagQuery};
use outrider_core::format::block::{header, seal};
use outrider_core::format::btree::{self, Node};
use outrider_core::format::item::{
    Dirent, FileExtent, Inode, Name, XattrHead, XattrName, parse_empty, parse_symlink_part,
};
use outrider_core::format::key::{FileBlock, ItemKey, Key, KeyBytes};
use outrider_core::format::layout::{QUORUM_BLKNO, SUPER_BLKNO};
use outrider_core::format::quorum::{self, Slot};
use outrider_core::format::records::{
    BlockKey, ClientPart, ClientState, Length, LengthKey, ManifestEntry, OwnerKind, Pool, extent,
    list,
};
use outrider_core::format::references::{SharedExtent, queued};
use outrider_core::format::root::Root;
use outrider_core::format::run::{Filter, Index, Items, RunBlock};
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::super_block::{Super, Unverified};
use outrider_core::format::wire::greeting::{Challenge, Hello, Proof, Welcome};
use outrider_core::format::wire::message::{
    ClientAnswer, ClientRequest, Emitter, HeldRecord, LockRecord, Payload, Refusal, ServerAnswer,
    ServerRequest, WaiterKey,
};
use outrider_core::format::wire::{ErrorCode, Frame, Kind, blocks};
use outrider_core::format::{BLOCK_BYTES, Block, BlockNo, RunId, parity};
use outrider_core::lock::{Held, ToClient, ToServer};
use outrider_direct::{Device, Error, Memory};
use outrider_hosted::mount::exports::request::{Command, DiskRequest};
use outrider_tests::check::image::check;
use outrider_tests::crash::parts::{Part, Place, parts};
use outrider_tests::crash::recovery::tree;
use outrider_tests::crash::volume::LIVELOCK;
use outrider_tests::crash::workload::BaseVolume;
use outrider_tests::fixtures::volumes::{Draft, HELD_RUN, Tree};
use outrider_tests::sim::cluster::volume::{formatted_without_redundancy, volume};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::rng::Rng;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryMmap};
use zerocopy::{FromBytes, IntoBytes};

/// Boundary values.
const EDGES: [u64; 10] =
    [0, 1, 0x7f, 0x80, 0xff, 0x7fff, 0xffff, u32::MAX as u64, i64::MAX as u64, u64::MAX];
/// Poll interval of the check for inputs that hang.
const WATCH: Duration = Duration::from_secs(60);

/// Changes some bytes of one of the seeds.
fn mutate(rng: &mut Rng, seeds: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = rng.pick(seeds).cloned().unwrap_or_default();
    for _ in 0..rng.within(1..=6) {
        let len = bytes.len() as u64;
        let at = rng.below(len.max(1)) as usize;
        match rng.below(9) {
            0 if len > 0 => bytes[at] ^= 1 << rng.below(8),
            1 if len > 0 => bytes[at] = rng.number() as u8,
            2 | 3 => {
                let edge = *rng.pick(&EDGES).unwrap();
                let edge = edge.wrapping_add(rng.below(3)).wrapping_sub(1);
                let width = 1usize << rng.below(4);
                let little = rng.below(2) == 0;
                let all = if little { edge.to_le_bytes() } else { edge.to_be_bytes() };
                let part = if little { &all[..width] } else { &all[8 - width..] };
                let end = bytes.len().min(at + width);
                bytes[at..end].copy_from_slice(&part[..end - at]);
            }
            4 => bytes.truncate(at),
            5 => bytes.extend((0..rng.below(40)).map(|byte| byte as u8)),
            6 if len > 0 => drop(bytes.remove(at)),
            7 => bytes.insert(at, rng.number() as u8),
            // Splices in a range of any seed.
            _ => {
                let other = rng.pick(seeds).cloned().unwrap_or_default();
                let from = rng.below(other.len().max(1) as u64) as usize;
                let end = other.len().min(from + 1 + rng.below(64) as usize);
                let stretch = other.get(from..end).unwrap_or_default();
                let space = bytes.len().min(at + stretch.len()) - at.min(bytes.len());
                bytes[at..at + space].copy_from_slice(&stretch[..space]);
            }
        }
    }
    bytes
}

/// Tries inputs made from the seed and their numbers.
fn fuzz<I>(
    target: &str,
    count: u64,
    mut make: impl FnMut(&mut Rng) -> I,
    mut show: impl FnMut(&I) -> String,
    mut run: impl FnMut(&I) -> bool,
) {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    let seconds = number("FUZZ_SECONDS").map(Duration::from_secs);
    let seed = number("FUZZ_SEED").unwrap_or(0);
    let root = Rng::new(seed).fork(target);
    let done = Arc::new(AtomicU64::new(0));
    let now = Arc::new(Mutex::new(String::new()));
    watch(target, &done, &now);
    let (start, mut accepted, mut inputs) = (Instant::now(), 0, 0);
    while seconds.map_or(inputs < count, |seconds| start.elapsed() < seconds) {
        let input = make(&mut root.fork(&inputs.to_string()));
        *now.lock().unwrap() = show(&input);
        match catch_unwind(AssertUnwindSafe(|| run(&input))) {
            Ok(good) => accepted += u64::from(good),
            Err(panic) => {
                eprintln!("{target}, seed {seed}, input {inputs}: {}", show(&input));
                resume_unwind(panic);
            }
        }
        inputs += 1;
        done.store(inputs, Ordering::Relaxed);
    }
    done.store(u64::MAX, Ordering::Relaxed);
    println!("{target}: {inputs} inputs, {accepted} of them accepted");
}

/// Ends the process if one input takes too long: an endless loop can't be stopped otherwise.
fn watch(target: &str, done: &Arc<AtomicU64>, now: &Arc<Mutex<String>>) {
    let (target, done, now) = (target.to_owned(), Arc::clone(done), Arc::clone(now));
    std::thread::spawn(move || {
        let mut last = done.load(Ordering::Relaxed);
        loop {
            std::thread::sleep(WATCH);
            let reached = done.load(Ordering::Relaxed);
            if reached == u64::MAX {
                return;
            }
            if reached == last {
                eprintln!("{target}: input {last} takes too long: {}", now.lock().unwrap());
                std::process::abort();
            }
            last = reached;
        }
    });
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Tries mutations of these seeds.
fn fuzz_bytes(target: &str, count: u64, seeds: &[Vec<u8>], mut run: impl FnMut(&[u8]) -> bool) {
    assert!(!seeds.is_empty(), "{target} has no seeds");
    let make = |rng: &mut Rng| mutate(rng, seeds);
    fuzz(target, count, make, |input| hex(input), |input: &Vec<u8>| run(input));
}

fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> =
        text.chars().filter_map(|digit| digit.to_digit(16)).map(|digit| digit as u8).collect();
    digits.as_chunks().0.iter().map(|[high, low]| high << 4 | low).collect()
}

/// The golden vectors of the wire: a name, then lines of bytes.
fn wire_vectors() -> BTreeMap<String, Vec<u8>> {
    let text = include_str!("../../../core/src/format/wire/golden/version1.hex");
    let mut vectors: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let mut name = String::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        match line.strip_prefix("  ") {
            Some(bytes) => vectors.entry(name.clone()).or_default().extend(unhex(bytes)),
            None => {
                line.clone_into(&mut name);
                vectors.entry(name.clone()).or_default();
            }
        }
    }
    vectors
}

/// Parses vectors given as one name and its bytes per line.
fn line_vectors(text: &str) -> Vec<Vec<u8>> {
    let bytes = |line: &str| line.split(' ').nth(1).map(unhex);
    text.lines().filter(|line| !line.starts_with('#')).filter_map(bytes).collect()
}

/// Offset of the error code in a client's compaction result.
const COMPACTED_ERROR: usize = 10;

/// Whether any kind accepts the payload. If so, it must encode to the same bytes, except that an
/// error code of a newer version becomes `Unknown`.
fn is_payload<'p, P: Payload<'p>>(bytes: &'p [u8]) -> bool {
    let mut accepted = false;
    for kind in Kind::ALL {
        let Ok(payload) = P::parse(kind, bytes) else { continue };
        assert!(payload.kind() == kind, "{kind:?} is read as another kind");
        let mut space = vec![0; bytes.len() + 64];
        let mut emitter = Emitter::new(&mut space);
        payload.emit(&mut emitter);
        let used = emitter.used();
        let mut received = bytes.to_vec();
        if kind == Kind::Compacted && space[COMPACTED_ERROR] == ErrorCode::Unknown as u8 {
            received[COMPACTED_ERROR] = ErrorCode::Unknown as u8;
        }
        assert_eq!(hex(&space[..used]), hex(&received), "{kind:?} encodes differently");
        accepted = true;
    }
    accepted
}

#[test]
fn messages() {
    let seeds: Vec<Vec<u8>> = wire_vectors().into_values().collect();
    assert!(seeds.len() > 20);
    fuzz_bytes("messages", 60_000, &seeds, |bytes| {
        let mut accepted = is_payload::<ClientRequest<'_>>(bytes);
        accepted |= is_payload::<ClientAnswer<'_>>(bytes);
        accepted |= is_payload::<ServerRequest<'_>>(bytes);
        accepted | is_payload::<ServerAnswer<'_>>(bytes)
    });
}

#[test]
fn frames_and_greetings() {
    let seeds: Vec<Vec<u8>> = wire_vectors().into_values().collect();
    fuzz_bytes("frames_and_greetings", 100_000, &seeds, |bytes| {
        let frame = Frame::parse(bytes);
        if let Ok(frame) = &frame {
            let payload = frame.message.map_or(&[][..], |message| message.payload);
            // All error codes of later versions parse as one.
            let encoded = [frame.header().as_bytes(), payload].concat();
            assert_eq!(Frame::parse(&encoded), Ok(*frame), "a frame encodes differently");
        }
        let greeting = Hello::parse(bytes).is_ok() | Challenge::parse(bytes).is_ok();
        frame.is_ok() | greeting | Proof::parse(bytes).is_ok() | Welcome::parse(bytes).is_ok()
    });
}

#[test]
fn block_frames() {
    let (mut block, mut packed) = (Block::ZERO, [0; 4200]);
    block.0[..100].fill(7);
    let len = blocks::pack(BlockNo(9), &block, &mut packed).unwrap();
    let seeds =
        [1, 3].map(|count| [blocks::HEADER.as_bytes(), &packed[..len].repeat(count)].concat());
    fuzz_bytes("block_frames", 20_000, &seeds, |bytes| {
        let Ok(Some(parsed)) = blocks::PackedBlocks::parse(bytes) else { return false };
        let mut total = size_of_val(&blocks::HEADER);
        for sent in parsed {
            let (mut block, mut packed) = (Block::ZERO, [0; 4200]);
            sent.unpack(&mut block);
            total += blocks::pack(sent.blkno(), &block, &mut packed).unwrap();
        }
        assert!(total <= bytes.len(), "the blocks have more than was sent");
        true
    });
}

#[test]
fn locks() {
    let seeds = line_vectors(include_str!("../../../core/src/lock/message/golden.txt"));
    fuzz_bytes("locks", 100_000, &seeds, |bytes| {
        let mut accepted = false;
        if let Ok((record, _)) = LockRecord::ref_from_prefix(bytes) {
            if let Ok(message) = ToServer::parse(record) {
                assert!(message.emit() == *record);
                accepted = true;
            }
            if let Ok(message) = ToClient::parse(record) {
                assert!(message.emit() == Some(*record));
                accepted = true;
            }
        }
        if let Ok((record, _)) = HeldRecord::ref_from_prefix(bytes)
            && let Ok(held) = Held::parse(record)
        {
            assert!(held.emit() == *record);
            accepted = true;
        }
        accepted
    });
}

#[test]
fn items() {
    let mut seeds = line_vectors(include_str!("../../../core/src/format/item/golden.txt"));
    seeds.extend(line_vectors(include_str!("../../../core/src/format/key/golden.txt")));
    fuzz_bytes("items", 100_000, &seeds, |bytes| {
        let mut accepted = false;
        if let Ok((key, _)) = KeyBytes::ref_from_prefix(bytes) {
            let key = Key::from(*key);
            accepted |= ItemKey::parse(&key).is_ok();
            assert!(KeyBytes::from(key).as_bytes() == &bytes[..size_of::<KeyBytes>()]);
        }
        if let Ok(extent) = FileExtent::parse(FileBlock(bytes.len() as u64 * 1000), bytes) {
            assert!(extent.emit().as_bytes() == bytes && extent.first() <= extent.last);
            accepted = true;
        }
        if let Ok(head) = XattrHead::parse(bytes) {
            assert!(head.parse_part(0, bytes).is_err(), "the first part is the head");
            accepted = true;
        }
        let target = parse_symlink_part(bytes, 0, bytes.len() as u64).is_ok();
        let name = Name::parse(bytes).is_ok() | XattrName::parse(bytes).is_ok();
        accepted |= Inode::parse(bytes).is_ok() | Dirent::parse(bytes).is_ok();
        accepted | target | name | parse_empty(bytes).is_ok()
    });
}

fn sample() -> (DiskImage, Super, Vec<Place>) {
    let beginning = BaseVolume::new().unwrap();
    let image = beginning.image().clone();
    let places = parts(&image, beginning.volume());
    (image, *beginning.volume(), places)
}

#[test]
fn records() {
    let (image, volume, places) = sample();
    let mut seeds = Vec::new();
    for place in places.iter().filter(|place| matches!(place.part, Part::Node(_))) {
        let node = Node::new(image.block(place.blkno.0));
        for index in 0..node.count() {
            let (key, value) = node.item(index);
            seeds.extend([key.to_vec(), value.to_vec()]);
        }
    }
    let blocks = volume.blocks();
    fuzz_bytes("records", 100_000, &seeds, |bytes| {
        let mut accepted = false;
        if let Ok((key, rest)) = BlockKey::ref_from_prefix(bytes)
            && let Ok((length, _)) = Length::ref_from_prefix(rest)
            && let Ok(extent) = extent(key.last, length, blocks)
        {
            assert!(extent.is_inside(blocks) && BlockKey::of(&extent) == *key);
            accepted = true;
        }
        if let Ok((key, _)) = LengthKey::ref_from_prefix(bytes)
            && let Ok(extent) = key.extent(blocks)
        {
            assert!(extent.is_inside(blocks) && LengthKey::of(&extent) == *key);
            accepted = true;
        }
        if let Ok(extents) = list(bytes) {
            assert!(extents.iter().map(|extent| extent.end().0).is_sorted());
            accepted = true;
        }
        if let Ok((entry, _)) = ManifestEntry::ref_from_prefix(bytes)
            && entry.check(blocks).is_ok()
        {
            assert!(entry.extent().is_inside(blocks));
            let _ = (entry.range(), entry.run());
            accepted = true;
        }
        let first = bytes.first().copied().unwrap_or(0);
        let numbers = Pool::parse(first).is_ok() | ClientPart::parse(first).is_ok();
        accepted | numbers | OwnerKind::parse(first).is_ok() | ClientState::parse(first).is_ok()
    });
}

/// A modified block with a valid checksum, and its location.
struct Forged {
    place: Place,
    block: Block,
}

/// One of these blocks, with some bytes changed.
fn forge(rng: &mut Rng, image: &DiskImage, volume: &Super, places: &[Place]) -> Forged {
    let place = *rng.pick(places).unwrap();
    let original = image.block(place.blkno.0);
    // Mutations start within the used part of the block.
    let used = original.0.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1;
    let part = rng.below(used as u64) as usize;
    let end = BLOCK_BYTES.min(part + 1 + rng.below(64) as usize);
    let mut block = Block(original.0);
    let changed = mutate(rng, &[block.0[part..end].to_vec()]);
    let len = changed.len().min(BLOCK_BYTES - part);
    block.0[part..part + len].copy_from_slice(&changed[..len]);
    let seq = header(original).seq.get();
    seal(&mut block, &place.part.volume(volume), place.part.magic(), place.blkno, seq);
    Forged { place, block }
}

#[test]
fn blocks() {
    let (image, volume, places) = sample();
    let make = |rng: &mut Rng| forge(rng, &image, &volume, &places);
    let show = |forged: &Forged| format!("{:?} {}", forged.place, hex(&forged.block.0));
    fuzz("blocks", 30_000, make, show, |forged| {
        let Forged { place: Place { part, blkno }, block } = forged;
        let at = |index| {
            let run = RunId(header(block).seq.get());
            RunBlock { blkno: *blkno, run, index }
        };
        // The block's index in its run follows the header.
        let index = u32::from_le_bytes(block.0[32..36].try_into().unwrap());
        match part {
            Part::Super | Part::Spare => {
                Unverified::new(block).verify(SUPER_BLKNO, volume.blocks()).is_ok()
            }
            Part::Quorum => {
                let slot = Slot::new((blkno.0 - QUORUM_BLKNO.0) as u8).unwrap();
                quorum::parse(block, &volume.volume(), QUORUM_BLKNO, slot).is_ok()
            }
            Part::Root | Part::OldRoot => {
                Root::open(block, &volume.volume(), *blkno, volume.blocks()).is_ok()
            }
            Part::Node(_) => btree::parse(block).is_ok() && walk(block),
            Part::Items => match Items::open(block, &volume.volume(), &at(index)) {
                Ok(items) => (0..items.count()).all(|index| items.get(index).0.zone < u8::MAX),
                Err(_) => false,
            },
            Part::Index => match Index::open(block, &volume.volume(), &at(index)) {
                Ok(keys) => keys.keys().iter().all(|key| keys.child(key).is_some()),
                Err(_) => false,
            },
            Part::Parity => parity::open(block, &volume.volume(), &at(index)).is_ok(),
            Part::Filter => match Filter::open(block, &volume.volume(), &at(index)) {
                Ok(filter) => (0..64).any(|hash| filter.may_contain(hash << 56)),
                Err(_) => false,
            },
        }
    });
}

/// Visits every item of an accepted node.
fn walk(block: &Block) -> bool {
    let node = Node::new(block);
    for index in 0..node.count() {
        let (key, _) = node.item(index);
        assert_eq!(node.search(key), Ok(index));
        if node.level() > 0 {
            let _ = node.child(index).blkno();
        }
    }
    node.bytes_used() <= BLOCK_BYTES
}

/// Checks a volume with several forged blocks, then mounts and reads it.
#[test]
fn volumes() {
    let (image, volume, places) = sample();
    let places: Vec<Place> =
        places.into_iter().filter(|at| !matches!(at.part, Part::Super | Part::Spare)).collect();
    let make = |rng: &mut Rng| -> Vec<Forged> {
        (0..rng.within(1..=3)).map(|_| forge(rng, &image, &volume, &places)).collect()
    };
    let show = |forged: &Vec<Forged>| {
        let block = |forged: &Forged| format!("{:?} {}\n", forged.place, hex(&forged.block.0));
        forged.iter().map(block).collect()
    };
    let mut number = 0u64;
    fuzz("volumes", 600, make, show, |forged| {
        let mut image = image.clone();
        for Forged { place, block } in forged {
            image.write(place.blkno.0, Rc::new(Block(block.0)));
        }
        number += 1;
        let clean = check(&image, &volume).is_empty();
        if number.is_multiple_of(4)
            && let Err(what) = tree(image, &volume, 9)
        {
            assert!(!what.starts_with(LIVELOCK), "{what}");
        }
        clean
    });
}

/// Repairs a volume with several forged blocks, and some that are noise. The result is clean, or
/// nothing is written.
#[test]
fn repair() {
    let plain = BaseVolume::on(formatted_without_redundancy(1)).unwrap();
    let images = [sample().0, plain.image().clone(), Draft::consistent().lay_out().image()];
    let samples = images.map(|image| {
        let volume = volume(&image).unwrap();
        (parts(&image, &volume), image, volume)
    });
    let make = |rng: &mut Rng| -> (usize, Vec<Forged>, Vec<u64>) {
        let nth = rng.below(samples.len() as u64) as usize;
        let (places, image, volume) = &samples[nth];
        let forged = (0..rng.within(1..=4)).map(|_| forge(rng, image, volume, places)).collect();
        (nth, forged, (0..rng.below(3)).map(|_| rng.pick(places).unwrap().blkno.0).collect())
    };
    let show = |(nth, forged, noise): &(usize, Vec<Forged>, Vec<u64>)| {
        let block = |forged: &Forged| format!("{:?} {}\n", forged.place, hex(&forged.block.0));
        format!("volume {nth}, noise {noise:?}\n{}", forged.iter().map(block).collect::<String>())
    };
    fuzz("repair", 200, make, show, |(nth, forged, noise)| {
        let mut image = spoiled(&samples[*nth].1, noise.iter().copied());
        for Forged { place, block } in forged {
            image.write(place.blkno.0, Rc::new(Block(block.0)));
        }
        let mut disk = Disk::new(&image);
        match disk.repair() {
            Ok(_) => assert_eq!(check(&disk.image, &volume(&disk.image).unwrap()), []),
            Err(error) => {
                assert!(!disk.is_written(), "{error}");
                println!("refused: {error}");
                return false;
            }
        }
        true
    });
}

/// Reverts a repair with an altered undo file, whose checksums may be right again. Unless they are,
/// the device is restored exactly or not written.
#[test]
fn undo_file() {
    let old = spoiled(&Draft::consistent().lay_out().image(), [SUPER_BLKNO.0]);
    let (mut repaired, mut file) = (Disk::new(&old), Memory::default());
    repaired.repair_with(&mut file).unwrap();
    let mut blocks = vec![Block::ZERO; file.blocks() as usize];
    file.read(BlockNo(0), &mut blocks).unwrap();
    // The header and the table are the only blocks that a revert interprets before it verifies.
    let (table_at, table_bytes) = (blocks.len() - 1, 64 * (blocks.len() - 3) / 2);
    let make = |rng: &mut Rng| -> (usize, Vec<u8>, bool) {
        let any = rng.below(blocks.len() as u64) as usize;
        let (at, len) = *rng.pick(&[(0, 72), (table_at, table_bytes), (any, 4096)]).unwrap();
        (at, mutate(rng, &[blocks[at].0[..len].to_vec()]), rng.below(2) == 0)
    };
    let show =
        |(at, bytes, is_forged): &(_, Vec<u8>, _)| format!("{at} {is_forged} {}", hex(bytes));
    fuzz("undo_file", 300, make, show, |(at, bytes, is_forged)| {
        let (mut blocks, mut file) = (blocks.clone(), Memory::default());
        blocks[*at].0.iter_mut().zip(bytes).for_each(|(byte, new)| *byte = *new);
        if *is_forged {
            let table_crc = crc32c::crc32c(&blocks[table_at].0[..table_bytes]);
            blocks[0].0[4..8].copy_from_slice(&table_crc.to_le_bytes());
            let crc = crc32c::crc32c(&blocks[0].0[4..]);
            blocks[0].0[..4].copy_from_slice(&crc.to_le_bytes());
        } else if bytes.len() % 7 == 0 {
            blocks.truncate(*at);
        }
        file.write(BlockNo(0), &blocks).unwrap();
        let mut disk = Disk::new(&repaired.image);
        let result = disk.revert(&file);
        match &result {
            Ok(_) => assert!(*is_forged || differences(&disk.image, &old).is_empty()),
            Err(error) => assert!(!disk.is_written(), "{error}"),
        }
        result.is_ok()
    });
}

#[test]
fn calls() {
    let (ino, range, version) = (Ino(0x401), ByteRange { at: 4096, len: 8192 }, 7);
    let name = || XattrNameBuf::parse(b"scoutfs.hide.name").unwrap();
    let (mtime, ctime, crtime) = (None, Some(Time { sec: -5, nsec: 6 }), Some(Time::default()));
    let calls = [
        Call::Stat { ino },
        Call::Extents { ino, block: 3 },
        Call::ReadLink { ino },
        Call::Getxattr { ino, name: name() },
        Call::Listxattr { ino },
        Call::Setxattr { ino, name: name(), mode: XattrMode::Replace, value: b"value" },
        Call::Removexattr { ino, name: name() },
        Call::Seal { ino },
        Call::Release { ino, range, version },
        Call::Stage { from: 1 << 20, ino, range, version },
        Call::Punch { ino, range, version },
        Call::Restore(Restored { size: 9, version, offline: true, mtime, ctime, crtime }),
        Call::Move { range, ino, to: 1 << 20 },
        Call::Tags { query: TagQuery::Search(name(), ino), from: Some(Cursor([1, 2, 3])) },
        Call::Tags { query: TagQuery::Hidden(ino), from: None },
        Call::Waiters { from: WaiterKey::FIRST },
        Call::AwaitWaiters { seen: 9, timeout_ms: 1000 },
        Call::Names { ino, from: Link { dir: ino, pos: 2 } },
        Call::Children { from: Link { dir: ino, pos: 2 } },
        Call::Refuse(Refusal { ino, first: 1, last: 2, kinds: 5, errno: 5 }),
    ];
    let seeds = calls.map(|call| {
        let bytes = call.emit(0, Token::default()).unwrap();
        assert_eq!(Call::parse(&bytes).unwrap().0, call);
        bytes[..160].to_vec()
    });
    fuzz_bytes("calls", 20_000, &seeds, |bytes| {
        let Ok((call, record)) = Call::parse(bytes) else { return false };
        let used =
            size_of_val(&record) + usize::from(record.name_len.get() + record.value_len.get());
        assert_eq!(call.emit(record.skip.get(), record.token).unwrap()[..used], bytes[..used]);
        true
    });
}

/// The input is a guest's memory: a descriptor table, an available ring, and the buffers.
#[test]
fn disk_requests() {
    const SIZE: u64 = 1 << 20;
    let descriptor =
        |at: u64, len: u64, flags: u64, next: u64| [at, len | flags << 32 | next << 48];
    let seed = |(kind, len, flags, head): (u64, u64, u64, u64)| {
        let table = [
            descriptor(80, 16, 1, 1),
            descriptor(96, len, flags, 2),
            descriptor(8191, 1, 2, 0),
            descriptor(0, 48, 4, 0),
        ];
        [table.as_flattened(), &[1 << 16 | head << 32, 0, kind, 8, 16, 8]]
            .concat()
            .as_bytes()
            .to_vec()
    };
    let seeds = [
        (0, 4096, 3, 0),
        (1, 512, 1, 3),
        (4, 0, 1, 0),
        (8, 20, 3, 0),
        (11, 16, 1, 3),
        (13, 16, 1, 0),
    ]
    .map(seed);
    let memory =
        GuestMemoryMmap::from_ranges(&[0, 4096].map(|at| (GuestAddress(at), 4096))).unwrap();
    let run = |input: &[u8]| {
        memory.write_slice(&[input, &[0; 1024]].concat(), GuestAddress(0)).unwrap();
        let mut queue = Queue::new(4).unwrap();
        queue.set_avail_ring_address(Some(64), None);
        queue.set_ready(true);
        let Some(chain) = queue.pop_descriptor_chain(&memory) else { return false };
        let is_read_only = input.len() % 2 == 1;
        let Ok(request) = DiskRequest::parse(chain, &memory, SIZE, is_read_only) else {
            return false;
        };
        assert_eq!(request.status.bytes(), 1);
        for (at, len) in request.data.parts().iter().chain(request.status.parts()) {
            memory.get_slice(*at, *len).unwrap();
        }
        let (at, len, changes) = match request.command {
            Command::Read(at) => (at, request.data.bytes() as u64, false),
            Command::Write(at) => (at, request.data.bytes() as u64, true),
            Command::Zero { at, len, .. } => (at, len, true),
            Command::Flush | Command::Identify => return true,
            Command::End(_) => return false,
        };
        assert!(len > 0 && at + len <= SIZE && !(changes && is_read_only), "{request:?}");
        true
    };
    assert!(seeds.iter().all(|seed| run(seed)));
    fuzz_bytes("disk_requests", 20_000, &seeds, run);
}

/// The records of snapshots, of held blocks and of queued references, each after its key.
#[test]
fn snapshot_records() {
    let mut draft = Draft::consistent();
    draft.add_clones();
    let layout = draft.lay_out_with_snapshots();
    let trees = [Tree::Snapshots, Tree::Shared, Tree::References].map(|it| &layout.records[&it]);
    let seeds: Vec<_> =
        trees.into_iter().flatten().map(|(key, value)| [&key[..], value].concat()).collect();
    let blocks = layout.volume.blocks();
    fuzz_bytes("snapshot_records", 50_000, &seeds, |bytes| {
        let Some(list) = bytes.get(12..) else { return false };
        let snapshot = Snapshot::parse_item(&bytes[..4], &bytes[4..]).inspect(|it| {
            assert_eq!(it.emit().as_bytes(), &bytes[4..]);
            assert!(it.view_with(it.first_ino).is_some() && it.view_with(it.end_ino()).is_none());
        });
        let shared = SharedExtent::parse(&bytes[..8], &bytes[8..], blocks)
            .inspect(|it| assert!(it.emit()[..] == bytes[8..] && it.extent.is_inside(blocks)));
        snapshot.is_ok() | shared.is_ok() | queued(list, blocks).is_ok()
    });
}

/// The check and the repair of a volume with snapshots and forged blocks.
#[test]
fn snapshot_volumes() {
    let layout = Draft::consistent().lay_out_with_snapshots();
    let (image, old) = (layout.image(), layout.volume);
    let node = |kind, nth| Place { part: Part::Node(kind), blkno: Tree::Shared.leaf().plus(nth) };
    let run = Place { part: Part::Items, blkno: BlockNo(HELD_RUN) };
    let (own, all) =
        ([node(10, 0), node(11, 1), node(12, 2), node(12, 3), run], parts(&image, &old));
    let make = |rng: &mut Rng| {
        ([&own[..], &all].map(|it| forge(rng, &image, &old, it)), rng.below(2) == 0)
    };
    let show = |(forged, drops): &([Forged; 2], bool)| {
        format!("{drops} {:?}", forged.each_ref().map(|it| (it.place, hex(&it.block.0))))
    };
    fuzz("snapshot_volumes", 200, make, show, |(forged, drops)| {
        let mut image = image.clone();
        forged.iter().for_each(|it| image.write(it.place.blkno.0, Rc::new(Block(it.block.0))));
        let is_clean = check(&image, &old).is_empty();
        let mut disk = Disk::new(&image);
        disk.options.drops_corrupt_snapshots = *drops;
        match disk.repair() {
            Ok(_) => {
                let left = check(&disk.image, &volume(&disk.image).unwrap());
                assert!(left.iter().all(|it| !drops && it.is_confined_to_snapshots()), "{left:?}");
            }
            Err(error) => {
                assert!(!disk.is_written() && !matches!(error, Error::NotClean(_)), "{error}");
            }
        }
        is_clean
    });
}

/// Frames of a replica's connection, with their bytes or with only their bodies changed.
#[test]
fn replica_frames() {
    let session = Session::record();
    let make = |rng: &mut Rng| {
        let (nth, is_sealed) = (rng.below(session.frames.len() as u64) as usize, rng.below(4) > 0);
        let frame = &session.frames[nth];
        let bytes = if is_sealed { &frame[12..frame.len() - 16] } else { frame };
        // Most of a long frame is file data.
        let (head, rest) = bytes.split_at(bytes.len().min(rng.one_of(&[64, 1500, usize::MAX])));
        (nth, is_sealed, [&mutate(rng, &[head.to_vec()]), rest].concat())
    };
    let show = |(nth, _, bytes): &(usize, bool, Vec<u8>)| {
        format!("frame {nth}: {}", hex(&bytes[..bytes.len().min(1500)]))
    };
    fuzz("replica_frames", 1000, make, show, |(nth, is_sealed, bytes)| {
        session.replay(*nth, *is_sealed, bytes)
    });
}
