//! The file that a guest gets after the image's path has changed.

use super::guest::{Guest, READ, WRITE};
use super::{IOERR, SIZE, Site};
use crate::process::{TIMEOUT, until};
use crate::volume::Volume;
use std::io::Read;
use std::os::unix::net::UnixStream;

/// Defines `new FILE BYTE`, which creates an image of twice the size that begins with that byte.
const NEW: &str = "cd two; set -e; new() { printf $2 >$1; truncate -s 16M $1; }";

fn first_byte(guest: &mut Guest) -> Option<char> {
    guest.run(READ, 0, &[0; 512]).ok().map(|data| data[0].into())
}

fn assert_outdated(site: &Site, why: &str) {
    let mut socket = UnixStream::connect(site.path("one.sock")).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(socket.read(&mut [0]).unwrap(), 0);
    until(why, || site.listed("one")["problem"].as_str()?.contains(why).then_some(()));
    let status = site.volume.outrider(&["status", "--brief", "one"]);
    let text = String::from_utf8(status.stdout).unwrap();
    assert!(text.contains("is outdated") && status.status.code() == Some(1), "{text}");
}

#[test]
fn each_new_guest_gets_the_file_at_the_path_and_can_migrate_with_it() {
    let Some(site) = Site::new() else { return };
    site.sh("mkdir one/dir; mv one/image one/dir; ln -s dir/image one/image");
    let sockets = ["one", "two"].map(|mount| site.export(mount, &[]));
    for (change, byte) in [
        ("new dir/new a; mv dir/new dir/image", 'a'),
        ("mv dir/image dir/broken; new dir/image b", 'b'),
        ("mv dir old; mkdir dir; new dir/image c", 'c'),
        ("ln -sf ./dir/../old/broken image", 'a'),
    ] {
        site.sh(&format!("{NEW}; {change}"));
        let mut guest = Guest::on(&sockets[0]);
        assert_eq!((first_byte(&mut guest), guest.capacity), (Some(byte), 2 * SIZE));
        guest.run(WRITE, SIZE, &[1; 512]).unwrap();
        // Otherwise this process would count as the QEMU that had the previous file there.
        drop(guest);
        first_byte(&mut Guest::on(&sockets[1])).unwrap();
        let mut guest = Guest::on(&sockets[0]);
        first_byte(&mut guest).unwrap();
        site.volume.succeeds(&["reload", "one"]);
        guest.stop();
        guest.connect(&sockets[1]);
        assert_eq!(first_byte(&mut guest), Some(byte), "{change}");
    }
    site.await_state("one", "listening");
    site.one.crash();
    site.sh("ln -sf $PWD/one/old/image two/image");
    assert_eq!(first_byte(&mut Guest::on(&sockets[0])), Some('b'));
    site.finish_after_crash();
}

#[test]
fn guest_keeps_its_file_and_never_continues_on_the_replacement() {
    let Some(site) = Site::new() else { return };
    for options in [&[][..], &["--read-only"], &["--shared"]] {
        for mount in ["two", "one"] {
            site.sh(&format!("{NEW}; new new a; mv new image"));
            let mut guest = Guest::on(&site.export("one", options));
            first_byte(&mut guest).unwrap();
            site.sh(&format!("{NEW}; new new b; mv new image"));
            assert_eq!(first_byte(&mut guest), Some('a'));
            match mount {
                "two" => guest.stop(),
                _ => site.volume.succeeds(&["export", "remove", "-f", "one.sock"]),
            }
            guest.connect(&site.export(mount, options));
            assert_eq!(first_byte(&mut guest), None, "{options:?} on {mount}");
            assert!(site.listed(mount)["reason"].as_str().unwrap().contains("replaced"));
            site.volume.succeeds(&["export", "add", "one/image", "third.sock"]);
            guest.stop();
            guest.connect(&site.path("third.sock"));
            assert_eq!(first_byte(&mut guest), None, "after a further migration");
            drop(guest);
            site.volume.succeeds(&["export", "remove", "third.sock"]);
        }
    }
    site.finish();
}

#[test]
fn path_without_a_trusted_image_closes_connections_and_shows_in_status() {
    let Some(site) = Site::new() else { return };
    let socket = site.export("one", &[]);
    for (change, why) in [
        ("new other a", "leads to no file"),
        ("mkdir image", "no regular file"),
        ("ln -s other image; chown -h 9 image", "a user may have made"),
        ("ln -s image image", "loops"),
        ("echo >image", "multiple of 512"),
        ("ln -s ../volume image", "leaves the mount"),
        ("mkdir -m 777 d; ln -s ../other d/link; ln -s d/link image", "a user may have made"),
        ("ln -s /other image", "leaves the mount"),
    ] {
        site.sh(&format!("{NEW}; rm -rf image; {change}"));
        assert_outdated(&site, why);
    }
    site.sh("mv two/other two/image");
    assert_eq!(first_byte(&mut Guest::on(&socket)), Some('a'));
    site.await_state("one", "listening");
    site.finish();
}

#[test]
fn running_guest_gets_the_new_path_of_its_image() {
    let Some(site) = Site::new() else { return };
    let mut guest = Guest::on(&site.export("one", &[]));
    guest.run(WRITE, 0, &[b'a'; 512]).unwrap();
    site.sh(&format!("{NEW}; mv image moved; new image b"));
    assert_outdated(&site, "must not migrate");
    site.volume.succeeds(&["export", "add", "one/moved", "one.sock"]);
    site.await_state("one", "running");
    site.volume.succeeds(&["export", "add", "two/moved", "two.sock"]);
    guest.stop();
    guest.connect(&site.path("two.sock"));
    assert_eq!(first_byte(&mut guest), Some('a'));
    site.finish();
}

#[test]
fn idle_export_lets_a_replaced_image_go() {
    let Some(site) = Site::new() else { return };
    site.sh("fallocate -l 128M one/image");
    site.export("one", &[]);
    site.sh(&format!("{NEW}; new new a; mv new image"));
    until("its space is free", || {
        site.sh("fallocate -l 128M two/other || echo").is_empty().then_some(())
    });
    site.finish();
}

#[test]
fn export_of_a_deleted_snapshot_is_lost_and_can_be_removed() {
    let volume = Volume::with("256M", 1, &["-O", "snapshots"]);
    let Some(site) = volume.and_then(|it| Site::on(it, None, "rw")) else { return };
    site.volume.succeeds(&["snapshot", "create", "--private", "two", "s"]);
    site.volume.succeeds(&["export", "add", "--read-only", "one/.snapshots/s/image", "one.sock"]);
    let mut guest = Guest::on(&site.path("one.sock"));
    first_byte(&mut guest).unwrap();
    site.volume.succeeds(&["snapshot", "delete", "--wait", "two", "s"]);
    assert_eq!(guest.run(READ, 0, &[0; 512]), IOERR);
    site.await_state("one", "lost");
    assert!(site.listed("one")["problem"].as_str().unwrap().contains("snapshot has been deleted"));
    site.volume.succeeds(&["reload", "one"]);
    site.volume.succeeds(&["snapshot", "create", "two", "s"]);
    site.volume.succeeds(&["export", "add", "--read-only", "two/.snapshots/s/image", "two.sock"]);
    guest.stop();
    guest.connect(&site.path("two.sock"));
    assert_eq!(first_byte(&mut guest), None);
    site.await_state("one", "listening");
    site.volume.succeeds(&["export", "remove", "one.sock"]);
    site.finish();
}
