//! What an export makes of its image: other users, its space and its serial number.

use super::guest::{DISCARD, Guest, IDENTIFY, READ, WRITE};
use super::{IOERR, SIZE, Site, range};
use crate::needs::Need;
use crate::process::{Process, until};
use crate::volume::Volume;
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};

#[test]
fn guests_wait_for_a_qemu_that_writes_to_the_file() {
    let Some(site) = Need::Python.is_met().then(Site::new).flatten() else { return };
    // QEMU's lock for writing, in a process of its own.
    let script = "import fcntl, sys; f = open(sys.argv[1]); fcntl.lockf(f, fcntl.LOCK_SH, 1, 101)\n\
        print('locked', file=sys.stderr); input()";
    let mut python = Command::new("python3");
    let mut writer = Process::start(
        python.args(["-c", script]).arg(site.path("two/image")).stdin(Stdio::piped()),
    );
    writer.expect_line("locked");
    let sockets = [site.export("one", &[]), site.export("two", &["--read-only"])];
    for mut guest in sockets.map(|socket| Guest::on(&socket)) {
        assert_eq!(guest.run(READ, 0, &[0; 512]), IOERR);
    }
}

#[test]
fn fallocate_reserves_a_sparse_copy_and_an_image_in_use() {
    let Some(site) = Volume::make("256M").and_then(|it| Site::on(it, None, "rw")) else { return };
    let socket = site.export("one", &[]);
    for earlier in [None, Some(READ), Some(WRITE)] {
        // Speculative preallocation stays in its hole.
        site.sh("truncate -s 8M one/new; dd if=/dev/zero of=one/new bs=1M count=5 conv=notrunc
            mv one/new one/image");
        let mut guest = earlier.map(|_| Guest::on(&socket));
        guest
            .iter_mut()
            .zip(earlier)
            .for_each(|(it, kind)| _ = it.run(kind, 0, &[1; 512]).unwrap());
        site.sh("fallocate -l 9M two/image");
        for _ in 0..2 {
            let mut guest = guest.take().unwrap_or_else(|| Guest::on(&socket));
            guest.run(WRITE, 0, &[1; 512]).unwrap();
            until("it is reserved", || (site.listed("one")["reserved"] == true).then_some(()));
            let (kind, at, data) = range(DISCARD, 0, SIZE, 0);
            guest.run(kind, at, &data).unwrap();
            assert_eq!(site.path("two/image").metadata().unwrap().blocks() * 512, 9 << 20);
        }
    }
    site.finish();
}

#[test]
fn raw_image_is_exported_whatever_its_guest_has_written() {
    let Some(site) = Site::new() else { return };
    Guest::on(&site.export("one", &[])).run(WRITE, 0, &b"QFI\xfb".repeat(128)).unwrap();
    site.export("two", &[]);
    site.finish();
}

#[test]
fn discards_free_what_guests_have_allocated_and_keep_what_was_reserved() {
    let Some(site) = Site::new() else { return };
    let is_kept_with = |options: &[&str]| {
        let (kind, at, data) = range(DISCARD, 0, SIZE, 0);
        Guest::on(&site.export("one", options)).run(kind, at, &data).unwrap();
        site.volume.succeeds(&["export", "remove", "one.sock"]);
        assert!(site.sh("cat two/image")[..SIZE as usize] == vec![0; SIZE as usize]);
        site.path("two/image").metadata().unwrap().blocks() > 0
    };
    Guest::on(&site.export("two", &[])).run(WRITE, 0, &vec![1; SIZE as usize]).unwrap();
    assert!(!is_kept_with(&[]));
    site.sh(&format!("fallocate -l {SIZE} two/image"));
    assert!(is_kept_with(&[]) && is_kept_with(&[]));
    site.sh(&format!("truncate -s {} two/image", 2 * SIZE));
    assert!(is_kept_with(&[]));
    assert!(!is_kept_with(&["--discard", "free"]) && !is_kept_with(&["--discard", "keep"]));
    site.finish();
}

#[test]
fn serial_number_is_the_inode_number_unless_it_is_given() {
    let Some(site) = Site::new() else { return };
    let ino = site.path("one/image").metadata().unwrap().ino().to_string();
    for (mount, options, serial) in [("one", &[][..], &*ino), ("two", &["--serial", "web"], "web")]
    {
        let socket = site.export(mount, options);
        site.volume.succeeds(&["reload", mount]);
        let expected = format!("{serial:\0<20}").into_bytes();
        assert_eq!(Guest::on(&socket).run(IDENTIFY, 0, &[1; 20]), Ok(expected));
    }
    site.finish();
}
