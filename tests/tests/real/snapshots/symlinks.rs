//! Symlinks in the paths of root's commands.

use super::site;
use crate::clones::AS_USER;

#[test]
fn root_follows_only_its_own_symlinks_and_sources_stay_in_their_snapshots() {
    let Some(site) = site() else { return };
    site.sh("mkdir at; ln -s one/user outside; cd one; mkdir -p dir/sub ann/roots safe
        ln -s dir user; ln -s user chain; ln -s . dir/public; ln -s ../../dir ann/roots/link
        for it in ann safe; do ln -s ../dir $it/link; done; chown -h 9 user ann
        ln -s $PWD/dir absolute; ln -s ../../dir up; ln -s loop loop
        $O snapshot create . s --public");
    let refused = |it: &str| site.fails(&format!("$O {it}"), "symlink that a user may have made");
    for link in
        ["chain", "dir/public", "ann/link", "ann/roots/link", ".snapshots/s/user", "../outside"]
    {
        refused(&format!("clone one/{link}/a one/new"));
    }
    [
        "clone one/dir/a one/user/new",
        "clone -r --replace one/.snapshots/s/dir/sub one/user/sub",
        "export add one/user/a socket",
        "quota set one/user --bytes 1G",
        "quota project one/user/sub 7",
        "checksums off one/user/a",
        "release -V 1 one/user/a",
        "stage -V $($O seal one/dir/a) one/user/a one/dir/a",
        "move-blocks -f 0 -l 4K -t 4M one/dir/a one/user/a",
        "mount -q -o subdir=user/sub volume at",
    ]
    .into_iter()
    .for_each(refused);
    site.sh("$O archive pin one/user/a 2>&1 | grep 'symlink that a user'");
    for (program, link) in [("$O", "absolute"), ("$O", "up"), (AS_USER, "absolute")] {
        let script = format!("{program} clone one/.snapshots/s/{link}/a one/dir/new");
        site.fails(&script, "leaves its snapshot");
    }
    site.fails("cd one/.snapshots/s; $O clone up/a ../../new", "leaves its snapshot");
    site.fails(
        "$O snapshot mount one s at 2>&1; trap '$O umount at' EXIT; $O clone at/absolute/a one/new",
        "in a mounted snapshot",
    );
    site.fails("$O clone one/loop one/new", "Too many levels");
    site.sh(&format!(
        "$O clone one/.snapshots/s/safe/link/a one/absolute/b; {AS_USER} clone one/user/a one/user/c
        cd one/.snapshots/s; $O clone dir/a ../../dir/d"
    ));
    assert_eq!(site.sh("echo $(ls -A two/dir)"), "a b c d public sub\n");
    site.finish();
}
