//! Many threads on one mount, whose requests overlap with the replies to others.
//!
//! Needs root and /dev/fuse.

use crate::process::is_alone;
use crate::volume::Volume;
use outrider_hosted::fuse::Buffer;
use rustix::fs::{FlockOperation, OFlags, flock};
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread;

const BLOCK: usize = 4096;
const THREADS: usize = 6;
const ROUNDS: usize = 100;

/// One round of calls whose results depend on the order of their requests.
fn use_own_file(dir: &Path, round: usize) {
    let (from, to) = (dir.join((round % 2).to_string()), dir.join(((round + 1) % 2).to_string()));
    fs::rename(&from, &to).unwrap();
    assert!(!from.exists());
    let mode = 0o600 | (round as u32 % 0o100);
    fs::set_permissions(&to, Permissions::from_mode(mode)).unwrap();
    assert_eq!(fs::metadata(&to).unwrap().mode() & 0o777, mode);
    for _ in 0..2 {
        // The close before it has released the lock, although it did not wait for the mount.
        flock(File::open(&to).unwrap(), FlockOperation::NonBlockingLockExclusive).unwrap();
    }
}

#[test]
fn busy_threads_keep_their_order_and_see_the_other_mounts_changes() {
    // A fork by another test would keep a locked file open after its close.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    fs::create_dir(there.join("remote")).unwrap();
    let remote = File::create(there.join("remote/file")).unwrap();
    File::create(here.join("log")).unwrap();
    let remote_size = AtomicU64::new(0);
    let work = |number: usize| {
        let dir = here.join(number.to_string());
        fs::create_dir(&dir).unwrap();
        File::create(dir.join("0")).unwrap();
        let mut log = File::options().append(true).open(here.join("log")).unwrap();
        for round in 0..ROUNDS {
            use_own_file(&dir, round);
            log.write_all(&[number as u8, round as u8]).unwrap();
            let least = remote_size.load(SeqCst);
            assert!(fs::metadata(here.join("remote/file")).unwrap().len() >= least);
        }
    };
    thread::scope(|scope| {
        let workers: Vec<_> =
            (0..THREADS).map(|number| scope.spawn(move || work(number))).collect();
        for size in (1..=20).take_while(|_| !workers.iter().all(|worker| worker.is_finished())) {
            remote.set_len(size).unwrap();
            remote_size.store(size, SeqCst);
            thread::sleep(std::time::Duration::from_millis(30));
        }
    });
    drop(remote);

    let mut rounds = [0; THREADS];
    for record in fs::read(there.join("log")).unwrap().chunks(2) {
        assert_eq!(usize::from(record[1]), rounds[usize::from(record[0])]);
        rounds[usize::from(record[0])] += 1;
    }
    assert_eq!(rounds, [ROUNDS; THREADS]);
    for number in 0..THREADS {
        let dir = there.join(number.to_string());
        fs::rename(dir.join("0"), dir.join("1")).unwrap();
        let dir = here.join(number.to_string());
        assert_eq!(["0", "1"].map(|name| dir.join(name).exists()), [false, true]);
    }
    one.stop();
    two.stop();
    server.stop();
    volume.check();
}

#[test]
fn concurrent_direct_reads_return_the_last_direct_writes() {
    const THREADS: usize = 32;
    const BLOCKS: usize = 8;
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    fs::write(here.join("image"), vec![0; THREADS * BLOCKS * BLOCK]).unwrap();
    let direct = OFlags::DIRECT.bits() as i32;
    let image = File::options().read(true).write(true).custom_flags(direct).clone();
    let image = image.open(here.join("image")).unwrap();
    // Neighbouring blocks belong to different threads.
    let offset = |number: usize, block: usize| (block * THREADS + number) * BLOCK;
    let work = |number: usize| {
        let (mut blocks, mut buffer) = (vec![vec![0; BLOCK]; BLOCKS], Buffer::new(BLOCK));
        for round in 0..4 * BLOCKS {
            let block = round * 3 % BLOCKS;
            blocks[block] = [number as u8, round as u8].repeat(BLOCK / 2);
            buffer.copy_from_slice(&blocks[block]);
            image.write_all_at(&buffer, offset(number, block) as u64).unwrap();
            for block in [(block + 1) % BLOCKS, (block + 2) % BLOCKS, block] {
                image.read_exact_at(&mut buffer, offset(number, block) as u64).unwrap();
                assert!(buffer[..] == blocks[block], "thread {number}, round {round}");
            }
        }
        blocks
    };
    let written: Vec<_> = thread::scope(|scope| {
        let workers: Vec<_> =
            (0..THREADS).map(|number| scope.spawn(move || work(number))).collect();
        workers.into_iter().map(|worker| worker.join().unwrap()).collect()
    });
    drop(image);

    let image = fs::read(there.join("image")).unwrap();
    for (number, blocks) in written.iter().enumerate() {
        for (block, bytes) in blocks.iter().enumerate() {
            assert!(image[offset(number, block)..][..BLOCK] == *bytes, "{number}, {block}");
        }
    }
    one.stop();
    two.stop();
    server.stop();
    volume.check();
}
