//! What programs see of snapshots, and which users may see it.

use super::site;
use crate::cli::closed::{AS_NFSD, OTHERS};
use crate::clones::shares;
use crate::needs::Need;
use crate::process::until;
use outrider_api::{self as api, Error};
use rustix::fs::Dir;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;

const USER: &str = OTHERS[0];

#[test]
fn snapshot_is_read_only_and_a_user_restores_from_it_by_cloning() {
    let Some(site) = site() else { return };
    let (sub, _) = site.volume.mount_with("sub", "subdir=dir");
    site.sh("echo old >one/dir/small; install -m 600 good one/secret; install /bin/true one/plain
        install -m 4755 /bin/true one/setid; $O snapshot create one s --public --at sub
        echo new 1<>two/dir/small; chmod 644 two/secret; ln -s two/.snapshots/s s");
    assert_eq!(site.sh("ls -A sub; cat sub/.snapshots/s/small"), "a\nsmall\nold\n");
    site.sh(&format!(
        "{USER} cp s/dir/small two/dir/back; {USER} s/plain; cmp s/dir/small sub/back"
    ));
    assert!(shares(&site, ["s/dir/small", "two/dir/back"], 0));
    site.fails(&format!("{USER} cat s/secret"), "Permission denied");
    site.fails("s/setid || exit 1", "Permission denied");
    for change in [
        "touch s/plain",
        "rm s/plain",
        "mkdir s/new",
        "cp good s/plain",
        "chmod 0 s/dir",
        "ln s/plain two/link",
        "mv two/plain s/new",
        "mkdir two/.snapshots/new",
        "rmdir two/.snapshots/s",
    ] {
        site.fails(change, "Read-only");
    }
    site.sh("$O stat s/plain; $O checksums show s/dir/a; df s/ two/.snapshots; flock s/plain true
        ls -laR two/.snapshots; tar -C s --xattrs -cf /dev/zero .");
    site.fails("$O quota set s/dir --bytes 1M", "in a snapshot");
    assert_eq!(site.sh("$O ino-path $(stat -c %i s/dir) two"), ".snapshots/s/dir\n");
    for query in ["changes", "statfs", "walk-inodes meta_seq 0 -1", "ino-path 1"] {
        site.fails(&format!("$O {query} s"), "describes the live volume");
    }
    let volume = api::Volume::open(site.path("s")).unwrap();
    assert_eq!(volume.seal(volume.ino_at(site.path("s/plain")).unwrap()), Err(Error::ReadOnly));
    drop(volume);
    sub.stop();
    site.finish();
}

#[test]
fn open_listing_and_file_outlast_a_reload_and_follow_a_deletion() {
    let Some(site) = site() else { return };
    site.sh("[ ! -e two/.snapshots ]; $O snapshot create one s; ls two/.snapshots two/.snapshots");
    let mut dir = Dir::new(File::open(site.path("two/.snapshots")).unwrap()).unwrap();
    let mut count = move || {
        dir.rewind();
        dir.by_ref().map(Result::unwrap).count() - 2
    };
    let file = File::open(site.path("two/.snapshots/s/dir/a")).unwrap();
    assert_eq!([count(), count()], [1, 1]);
    site.sh("$O snapshot create one t");
    assert_eq!(count(), 2);
    site.sh("$O reload two; echo new 1<>two/dir/a; cmp good two/.snapshots/s/dir/a");
    file.read_exact_at(&mut [0], 0).unwrap();
    site.sh("$O snapshot delete one s; [ ! -e two/.snapshots/s ]");
    assert_eq!(count(), 1);
    assert_eq!(site.sh("$O snapshot create one s; head -1 two/.snapshots/s/dir/a"), "new\n");
    assert_eq!(file.read_at(&mut [0], 0).unwrap_err().kind(), ErrorKind::StaleNetworkFileHandle);
    drop((file, count));
    site.finish();
}

#[test]
fn private_snapshot_refuses_others_whatever_the_kernel_has_cached() {
    let Some(site) = Need::Python.is_met().then(site).flatten() else { return };
    site.sh("$O snapshot create one --public open; $O snapshot create one own
        ls -lR one/.snapshots one/.snapshots; cmp good one/.snapshots/own/dir/a");
    for other in OTHERS {
        assert_eq!(site.sh(&format!("{other} ls one/.snapshots")), "open\n");
        site.fails(&format!("{other} cat one/.snapshots/own/dir/a"), "Permission denied");
        site.fails(&format!("cd one/.snapshots/own/dir; {other} cat a"), "Permission denied");
    }
    site.sh(&format!("{AS_NFSD} one/.snapshots/open/dir/a"));
    site.fails(&format!("{AS_NFSD} one/.snapshots/own/dir/a"), "Permission denied");
    site.finish();
}

#[test]
fn revoked_right_lasts_only_in_a_snapshot_that_was_made_public() {
    let Some(site) = site() else { return };
    site.sh("$O snapshot create one manual; $O snapshot auto one; chmod 600 one/dir/a");
    for name in site.sh("ls two/.snapshots").lines() {
        site.fails(&format!("{USER} cat two/.snapshots/{name}/dir/a"), "Permission denied");
    }

    // A schedule that is stored as public stays so.
    site.sh("$O snapshot auto one --public; $O snapshot prune one --prefix auto --keep 0
        chmod 644 one/dir/a; $O snapshot auto one; chmod 600 one/dir/a");
    site.sh(&format!("{USER} sh -c 'cmp good two/.snapshots/auto-*/dir/a'"));

    let doctor = || site.sh("$O doctor --json volume || :");
    let said =
        until("doctor answers", || Some(doctor()).filter(|said| said.contains("are public")));
    assert!(
        said.contains("are public: auto-") && said.contains("schedule creates public"),
        "{said}"
    );
    site.finish();
}

#[test]
fn root_sees_privacy_in_the_mode_while_users_read_public_snapshots() {
    const ROUNDS: usize = 300;
    let Some(site) = site() else { return };
    site.sh("chmod 751 one; $O snapshot create one open --public");
    // A service would keep a wider mode when the first private snapshot appears.
    assert_eq!(site.sh("stat -c %a two/.snapshots"), "700\n");
    assert_eq!(site.sh(&format!("{USER} stat -c %a two/.snapshots")), "555\n");
    site.sh("$O snapshot create one own");
    assert_eq!(site.sh("stat -c %a two/.snapshots two/.snapshots/own"), "700\n751\n");

    // The kernel must not check the user against the mode that it has just shown to root.
    let modes = site.sh(&format!(
        "while [ ! -e done ]; do stat -c %a $(yes two/.snapshots | head -50); done | sort -u &
        trap 'touch done; wait' EXIT
        {USER} head -qc0 $(yes two/.snapshots/open/dir/a | head -{ROUNDS})"
    ));
    assert_eq!(modes, "700\n");
    site.finish();
}

#[test]
fn file_handle_works_on_another_mount_until_its_snapshot_is_deleted() {
    let Some(site) = Need::Python.is_met().then(site).flatten() else { return };
    site.sh(r#"$O snapshot create one s; rm one/dir/a; python3 -c 'import ctypes, errno, os
libc, handle = ctypes.CDLL(None, use_errno=True), ctypes.create_string_buffer(b"\x80", 136)
path, two = b"one/.snapshots/s/dir/a", os.open("two", 0)
assert libc.name_to_handle_at(-100, path, handle, ctypes.byref(ctypes.c_int()), 0) == 0
assert open(libc.open_by_handle_at(two, handle, 0), "rb").read() == open("good", "rb").read()
assert os.system("$O snapshot delete one s") == 0
assert (libc.open_by_handle_at(two, handle, 0), ctypes.get_errno()) == (-1, errno.ESTALE)'"#);
    site.finish();
}
