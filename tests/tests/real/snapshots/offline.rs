//! The commands that read or repair the device of a volume with snapshots.

use super::site;
use crate::cli::offline_data::sh;
use crate::needs::Need;
use serde_json::Value;

#[test]
fn repair_drops_only_the_lost_snapshot_and_the_other_stays_usable() {
    let Some(site) = site().filter(|_| Need::Python.is_met()) else { return };
    site.sh("$O snapshot create one kept; echo new >one/dir/a; $O snapshot create one lost
        sync one; $O check --snapshots volume; $O scrub --rate 1G volume");
    let volume = site.finish();
    let run = |script: &str| sh(volume.dir(), &format!("set -e; {script}"));
    let reader = concat!(env!("CARGO_MANIFEST_DIR"), "/independent/read_volume.py");
    run(&format!("python3 {reader} volume"));
    let printed: Value = serde_json::from_str(&run("$O print --json volume alloc")).unwrap();
    let node = &printed["alloc"]["snapshots"][1]["manifest"]["blkno"];
    run(&format!(
        "dd if=/dev/zero of=volume bs=4k seek={node} count=2 conv=notrunc status=none
        $O check volume | grep '^E-SNAPSHOT-CORRUPT.*(snapshot lost)'
        $O repair -n volume | grep '^snapshot lost .* dropped'"
    ));
    let refusal = run("$O repair --no-undo volume 2>&1 || echo $?");
    assert!(refusal.ends_with("--drop-corrupt-snapshots\n4\n"), "{refusal}");

    let (copy, _) = volume.mount_with("copy", "snapshot");
    run("cmp good copy/.snapshots/kept/dir/a");
    copy.stop();
    run("mkdir saved; cp volume image; $O salvage image saved >log 2>&1; trap 'umount saved' EXIT
        cmp good saved/.snapshots/kept/dir/a");

    run("$O repair --no-undo --drop-corrupt-snapshots volume || [ $? = 1 ]");
    let mut server = volume.serve();
    let (mount, _) = volume.mount("after");
    assert_eq!(run("ls after/.snapshots"), "kept\n");
    run("head -c 20M /dev/urandom >after/b; sync after; cmp good after/.snapshots/kept/dir/a
        $O snapshot create after next; $O snapshot delete --wait after kept next");
    mount.stop();
    server.stop();
    volume.check();
}
