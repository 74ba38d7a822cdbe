//! Mounts of one snapshot, and mounts that hide some.

use super::site;
use crate::clones::fill;
use crate::process::until;

const USER: &str = "setpriv --reuid 7 --regid 7 --clear-groups";

#[test]
fn mounted_snapshot_has_the_live_numbers_and_is_held() {
    let Some(site) = site() else { return };
    // find takes the numbers from the listing.
    let numbers = |at| site.sh(&format!("cd {at}; find . -printf '%i %p\n'; stat -c %i . dir/a"));
    let live = numbers("one");
    site.sh("mkdir snap; $O snapshot create one s --public; $O snapshot create one t; rm one/dir/a
        mkdir one/.outrider-snapshot; $O snapshot mount two s snap");
    assert_eq!(numbers("snap"), live);
    let device = site.sh("stat -c %d snap");
    site.sh(&format!("$O reload snap; {USER} cmp good snap/dir/a; $O df snap; $O status snap"));
    assert_eq!(numbers("snap"), live);
    for (command, message) in [
        ("touch snap/dir/a", "Read-only"),
        ("$O snapshot delete one s", "/snap"),
        ("$O snapshot mount one t snap", "already mounted"),
        ("$O snapshot mount one t one", "already mounted"),
        ("$O snapshot mount one u snap", "no snapshot"),
        ("$O ino-path 1 snap", "in a snapshot"),
        ("$O export add --read-only snap/dir/a socket", "in a mounted snapshot"),
        ("$O clone snap/dir/a one/b", "in a mounted snapshot"),
    ] {
        site.fails(command, message);
    }
    site.sh("$O umount snap; $O snapshot delete one s");
    fill(&site.volume);
    let again = site.sh("$O snapshot mount volume t snap; cmp good snap/dir/a; stat -c %d snap");
    assert!(again.ends_with(&device) || !site.sh("findmnt one").contains("fuseblk"));
    site.fails("$O snapshot delete --force one t; cat snap/dir/a", "Stale file handle");
    site.sh("$O umount snap");
    site.finish();
}

#[test]
fn mounted_snapshot_stays_private_and_within_the_subdirectory() {
    let Some(site) = site() else { return };
    site.sh("mkdir snap; ln -s dir one/home; $O snapshot create one link; rm one/home
        mv one/dir one/home; $O snapshot create one s --private");
    let (home, _) = site.volume.mount_with("home", "subdir=home");
    site.fails("$O snapshot mount home link snap", "/home cannot be opened");
    site.sh("$O snapshot delete one link; $O snapshot mount home s snap; cmp good snap/a");
    site.fails(&format!("{USER} stat snap/a"), "Permission denied");
    site.sh("$O umount snap");
    home.stop();
    site.finish();
}

#[test]
fn snapdir_hides_snapshots_from_root_and_doctor_asks_for_it() {
    let Some(site) = site() else { return };
    site.sh("$O snapshot create one s --public; $O snapshot create one secret");
    let [public, none] =
        ["public", "none"].map(|it| site.volume.mount_with(it, &format!("snapdir={it}")).0);
    assert_eq!(site.sh("$O reload public >&2; ls public/.snapshots"), "s\n");
    site.fails("stat public/.snapshots/secret", "No such file");
    site.fails("stat none/.snapshots", "No such file");
    site.sh("$O scrub --data --rate 1T public 2>&1 | grep 'snapdir hides'");
    site.sh("ln -s /bin/sh ganesha.nfsd");
    // On a busy host, doctor may give up on the processes, and says so.
    let doctor = || site.sh("./ganesha.nfsd -c '$O doctor volume; :' 3<one 4<public");
    let said = until("doctor warns", || Some(doctor()).filter(|it| it.contains("nfs-ganesha")));
    assert_eq!(said.matches("nfs-ganesha exports").count(), 1, "{said}");
    public.stop();
    none.stop();
    site.finish();
}
