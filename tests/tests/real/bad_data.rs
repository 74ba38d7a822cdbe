//! The volume's list of files with corrupt or unreadable data.
//!
//! Needs root and /dev/fuse.

use crate::checksums::{Site, corrupt, locate};
use crate::cli::json::compare;
use crate::cli::offline_data::{assert_fails, sh};
use crate::faulty_device::{Fault, FaultyDevice};
use crate::process::until;
use crate::volume::Volume;
use outrider_core::format::admin_block::AdminBlock;
use outrider_core::format::layout::ADMIN_BLKNOS;
use outrider_hosted::sys::host::clock_ms;
use rustix::fs::{XattrFlags, fsetxattr};
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::FileExt;
use zerocopy::{FromZeros, IntoBytes};

const MIB: u64 = 1 << 20;
const EIO: &str = "Input/output error";

fn list(volume: &Volume) -> Value {
    compare(&["bad-data", "list"], &volume.device(), &[])
}

/// A listed file's path. That of a version in a snapshot follows the snapshot's name and a colon.
fn name(file: &Value) -> String {
    match file["snapshot"].as_str() {
        Some(snapshot) => format!("{snapshot}:{}", file["snapshot_path"].as_str().unwrap_or("?")),
        None => file["path"].as_str().unwrap_or("?").to_owned(),
    }
}

/// Waits until the list has exactly the files with these [names](name), and the verdict agrees.
#[track_caller]
fn await_listed(volume: &Volume, names: &[&str]) {
    until(&format!("{names:?} are listed"), || {
        let status = volume.status();
        let files = status["bad_data"]["files"].as_array().unwrap();
        let mut listed = Vec::from_iter(files.iter().map(name));
        listed.sort();

        let conditions = status["conditions"].as_array().unwrap();
        let holds = conditions.iter().any(|condition| condition["name"] == "bad-data");
        (listed == names && holds != names.is_empty()).then_some(())
    });
}

/// Lists the file `bad` through a mount that ends, so that none of its reports comes later.
fn meet_bad(site: &Site) {
    let (reader, _) = site.volume.mount("reader");
    site.fails("cat reader/bad >/dev/null", EIO);
    await_listed(&site.volume, &["/bad"]);
    reader.stop();
}

/// Verifies the list, which must then have exactly these files.
#[track_caller]
fn verify(site: &Site, names: &[&str]) {
    let report = site.volume.outrider(&["bad-data", "verify", "--json", "one"]);
    let list: Value = serde_json::from_slice(&report.stdout).unwrap();
    let mut listed = Vec::from_iter(list["files"].as_array().unwrap().iter().map(name));
    listed.sort();

    assert_eq!(listed, names, "{report:?}");
    assert_eq!(report.status.code(), Some(if names.is_empty() { 0 } else { 4 }));
}

#[test]
fn file_that_a_read_only_mount_has_met_stays_listed_after_a_repair() {
    let Some(site) = Site::new(&[]) else { return };
    site.make_bad();
    let (reader, _) = site.volume.mount_with("reader", "ro");
    site.fails("cat reader/bad >/dev/null", EIO);
    await_listed(&site.volume, &["/bad"]);
    reader.stop();
    let brief = site.sh("$O status --brief two || echo $?");
    assert!(brief.contains("data in 1 file (/bad)") && brief.ends_with("\n1\n"), "{brief}");
    site.sh("$O metrics two | grep 'condition=.bad-data.*} 1$'");
    site.sh("$O status one | grep 'corrupt  *1048576  *4096  */bad'");

    let volume = site.finish();
    let said = sh(
        volume.dir(),
        "dd if=good of=volume bs=4k seek=16 count=1 conv=notrunc
        $O repair --no-undo --fenced any volume || echo $?",
    );
    assert!(said.ends_with("\n1\n"), "{said}");
    assert_eq!(list(&volume)["files"][0]["corrupt"], json!([{ "offset": MIB, "bytes": 4096 }]));
}

#[test]
fn file_is_listed_until_it_is_deleted_replaced_verified_or_accepted() {
    let Some(site) = Site::new(&[]) else { return };
    let remedies = [
        "rm one/bad",
        "cp good one/bad",
        &format!("{OVERWRITE}; $O bad-data verify two"),
        &format!("{OVERWRITE}; $O scrub --data two"),
        "$O bad-data accept volume $(stat -c %i one/bad)",
        "$O checksums off one/bad",
    ];
    require_cures(&site, &remedies);
    site.fails("$O bad-data accept one 5", "inode 5 is not listed");
    site.finish();
}

#[test]
fn file_that_an_overwrite_leaves_without_checksums_is_listed_until_it_is_verified() {
    let Some(site) = Site::new(&["-O", "^overwrite-checksums"]) else { return };
    let stays = "$O checksums add two/bad; $O scrub --data two; $O bad-data list two | grep /bad";
    require_cures(&site, &[&format!("{OVERWRITE}; {stays}; $O bad-data verify two")]);
    site.finish();
}

const OVERWRITE: &str = "dd if=good of=two/bad bs=1M conv=notrunc";

/// Requires that each of these commands takes a corrupt file off the list.
fn require_cures(site: &Site, remedies: &[&str]) {
    for remedy in remedies {
        site.sh("rm -f one/bad");
        site.make_bad();
        // After its unmount, none of its reports can follow the remedy.
        let (reader, _) = site.volume.mount("reader");
        site.sh(
            "for it in 'cat reader/bad' 'dd if=good of=reader/bad bs=4k count=200 conv=notrunc'
            do $it >/dev/null || :; done",
        );
        await_listed(&site.volume, &["/bad"]);
        let codes = "for it in 'bad-data verify' 'checksums add'
            do $O $it reader/bad >&2 || echo $?; done";
        assert_eq!(site.sh(codes), "4\n4\n");
        reader.stop();
        await_listed(&site.volume, &["/bad"]);
        site.sh(remedy);
        await_listed(&site.volume, &[]);
    }
}

#[test]
fn version_in_a_snapshot_is_listed_until_that_is_deleted() {
    let Some(site) = Site::new(&["-O", "snapshots"]) else { return };
    site.make_bad();
    site.sh("$O snapshot create one monday; cp good one/bad");
    site.scrub("one", &[]);
    assert_eq!(list(&site.volume)["files"][0]["snapshot"], "monday");
    assert_eq!(list(&site.volume)["files"][0]["path"], "/bad");
    await_listed(&site.volume, &["monday:/bad"]);
    site.sh("$O snapshot delete one monday");
    await_listed(&site.volume, &[]);
    site.finish();
}

#[test]
fn bad_blocks_stay_listed_in_the_file_that_has_got_them() {
    let Some(site) = Site::new(&["-O", "clones"]) else { return };
    let moved = "touch one/heir; $O move-blocks -f 1M -l 1M -t 64K one/bad one/heir";
    for (change, offset) in [
        ("cp --reflink=auto one/bad one/heir; rm one/bad", MIB),
        ("cp --reflink=auto two/bad two/heir; cp good two/bad", MIB),
        (moved, 64 << 10),
    ] {
        site.make_bad();
        meet_bad(&site);

        site.sh(change);
        await_listed(&site.volume, &["/heir"]);
        let corrupt = json!([{ "offset": offset, "bytes": 4096 }]);
        assert_eq!(list(&site.volume)["files"][0]["corrupt"], corrupt);
        site.sh("$O metrics two | grep 'condition=.bad-data.*} 1$'");
        verify(&site, &["/heir"]);

        site.sh("rm -f one/bad one/heir");
        verify(&site, &[]);
    }
    site.finish();
}

#[test]
fn large_volume_is_searched_for_shared_blocks_and_by_a_verification() {
    let Some(site) = Site::new(&["-O", "snapshots"]) else { return };
    for number in 0..400 {
        let file = File::create(site.path(&format!("one/{number}"))).unwrap();
        fsetxattr(file, "user.filler", &[7; 30_000], XattrFlags::empty()).unwrap();
    }
    site.make_bad();
    meet_bad(&site);

    site.sh("touch one/moved; $O move-blocks -f 1M -l 1M -t 0 one/bad one/moved");
    await_listed(&site.volume, &[]);
    verify(&site, &["/moved"]);

    site.sh("cp --reflink=auto one/moved one/heir; rm one/moved");
    await_listed(&site.volume, &["/heir"]);

    site.sh("$O snapshot create one monday; rm one/heir");
    await_listed(&site.volume, &["monday:/heir"]);
    site.finish();
}

#[test]
fn verification_finds_a_clone_that_is_not_yet_committed() {
    let Some(site) = Site::new(&["-O", "clones"]) else { return };
    site.sh("$O checksums add --unit 64K one; truncate -s 1050000 good");
    site.make_bad();
    meet_bad(&site);

    site.sh("cp --reflink=auto one/bad one/heir; rm one/bad; $O bad-data verify one || :");
    await_listed(&site.volume, &["/heir"]);

    // Once the device returns the right bytes, the clone's partial unit matches.
    site.sh("cp --reflink=auto one/heir one/sound");
    corrupt(&site.volume, "one/heir", MIB, |block| block[9] ^= 1);
    verify(&site, &[]);
    site.finish();
}

#[test]
fn accepting_one_file_leaves_the_others_with_its_blocks_listed() {
    let Some(site) = Site::new(&["-O", "clones"]) else { return };
    site.make_bad();
    site.sh("for name in a b c; do cp --reflink=auto one/bad one/$name; done");
    meet_bad(&site);
    site.sh("rm one/bad");
    await_listed(&site.volume, &["/a", "/b", "/c"]);

    site.sh("$O bad-data accept one $(stat -c %i one/a)");
    await_listed(&site.volume, &["/b", "/c"]);

    // The accepted file still has checksums, so the search meets it again.
    site.sh("rm one/c; $O checksums off one/b");
    await_listed(&site.volume, &["/a"]);
    site.finish();
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn file_that_gets_the_freed_blocks_is_not_listed() {
    let Some(site) = Site::new(&["-O", "clones"]) else { return };
    site.make_bad();
    meet_bad(&site);
    let blkno = locate(&site.volume, "one/bad", MIB);
    site.sh("rm one/bad");

    let mount = outrider_api::Volume::open(site.path("one")).unwrap();
    until("a new file has the block", || {
        site.sh("rm -f one/new; head -c 1G /dev/zero >one/new || :; sync one/new || :");
        let extents = mount.extents_of(File::open(site.path("one/new")).unwrap()).unwrap();
        let mut blocks = extents
            .iter()
            .filter_map(|extent| extent.device_block.map(|start| start..start + extent.blocks));
        blocks.any(|blocks| blocks.contains(&blkno)).then_some(())
    });

    // Another host's read commits the file.
    site.sh("head -c 1 two/new >/dev/null; $O bad-data list one");
    verify(&site, &[]);
    site.finish();
}

#[test]
fn bad_blocks_of_a_deleted_file_are_listed_in_its_snapshots() {
    let Some(site) = Site::new(&["-O", "snapshots"]) else { return };
    site.sh("cp good one/bad; $O snapshot create one sunday");
    site.make_bad();
    site.sh("$O snapshot create one monday; mv one/bad one/old; $O snapshot create one tuesday");
    site.sh("mv one/old one/bad");
    meet_bad(&site);

    site.sh("rm one/bad");
    await_listed(&site.volume, &["monday:/bad", "tuesday:/old"]);
    let brief = site.sh("$O status --brief one || :");
    let said = "(/bad in snapshot monday, /old in snapshot tuesday); check the device, delete each \
                snapshot that has";
    assert!(brief.contains(said), "{brief}");

    verify(&site, &["monday:/bad", "tuesday:/old"]);
    site.sh("$O snapshot delete one monday; $O snapshot delete one tuesday");
    await_listed(&site.volume, &[]);
    site.finish();
}

#[test]
fn entry_is_shown_while_the_files_with_its_blocks_are_unknown() {
    let Some(site) = Site::new(&["-O", "snapshots"]) else { return };
    site.make_bad();
    site.sh("$O snapshot create one monday");
    meet_bad(&site);
    let ino = site.sh("stat -c %i one/bad; rm one/bad");
    let volume = site.finish();

    // The snapshot's manifest loses its top node and the mirror of that.
    let printed = sh(volume.dir(), "$O print --json volume alloc");
    let printed: Value = serde_json::from_str(&printed).unwrap();
    let blkno = printed["alloc"]["snapshots"][0]["manifest"]["blkno"].as_u64().unwrap();
    let device = File::options().write(true).open(volume.device()).unwrap();
    device.write_all_at(&[0; 8192], blkno * 4096).unwrap();

    assert_eq!(list(&volume)["files"][0]["is_untraced"], true);
    sh(
        volume.dir(),
        &format!("$O bad-data list volume | grep 'former blocks of inode {}'", ino.trim()),
    );
}

#[test]
fn live_file_is_listed_when_the_snapshot_with_its_blocks_is_deleted() {
    let Some(site) = Site::new(&["-O", "snapshots"]) else { return };
    site.make_bad();
    site.sh("$O snapshot create one monday");
    site.fails("cat two/.snapshots/monday/bad >/dev/null", EIO);
    await_listed(&site.volume, &["monday:/bad"]);

    site.sh("$O snapshot delete one monday");
    await_listed(&site.volume, &["/bad"]);
    verify(&site, &["/bad"]);
    site.finish();
}

#[test]
fn restore_of_the_same_bad_blocks_warns_and_stays_listed() {
    let Some(site) = Site::new(&["-O", "snapshots"]) else { return };
    site.make_bad();
    site.sh("mkdir one/dir; mv one/bad one/dir; cp good one/dir; $O snapshot create one monday");
    site.fails("cat two/dir/bad >/dev/null", EIO);
    await_listed(&site.volume, &["/dir/bad"]);

    for restore in [
        "--replace --in-place -r one/.snapshots/monday/dir one/dir",
        "--replace one/.snapshots/monday/dir/bad one/dir/bad",
        "--replace -r one/.snapshots/monday/dir one/dir",
        "--replace --in-place one/.snapshots/monday/dir/bad one/dir/bad",
    ] {
        let said = site.sh(&format!("$O clone {restore} 2>&1"));
        assert!(said.contains("one/dir/bad has the corrupt or unreadable blocks"), "{said}");
        assert_eq!(said.lines().count(), 1, "{said}");
        site.sh("{ $O bad-data verify one || :; } | grep ' /dir/bad$'");
    }

    assert_eq!(site.sh("$O clone one/dir/good one/copy 2>&1"), "");
    site.finish();
}

#[test]
fn bad_sector_stays_listed_in_a_clone() {
    let Some(volume) = Volume::with("256M", 1, &["-O", "clones"]) else { return };
    let device = FaultyDevice::over(&volume.device(), &Fault::None);
    let volume = volume.on(&device.path());
    let mut server = volume.serve();
    let (mount, _) = volume.mount_with("m", "datacache=0");
    sh(volume.dir(), "head -c 1M /dev/urandom >m/log; cp --reflink=auto m/log m/heir; sync m/log");
    device.set_fault(Fault::Unreadable([locate(&volume, "m/log", 8192)].into()));
    assert_fails(volume.dir(), "dd if=m/log of=/dev/null bs=4k iflag=direct status=none", EIO);
    await_listed(&volume, &["/log"]);

    sh(volume.dir(), "rm m/log");
    await_listed(&volume, &["/heir"]);
    assert_eq!(volume.outrider(&["bad-data", "verify", "m"]).status.code(), Some(4));

    device.set_fault(Fault::None);
    volume.succeeds(&["bad-data", "verify", "m"]);
    mount.stop();
    server.stop();
}

#[test]
fn files_without_room_count_until_a_scrub_has_listed_all() {
    let Some(site) = Site::new(&[]) else { return };
    let (writer, _) = site.volume.mount("writer");
    site.sh("for it in $(seq 130); do echo $it >writer/$it; done; sync writer/130");
    (1..=130)
        .for_each(|it| corrupt(&site.volume, &format!("writer/{it}"), 0, |block| block[0] ^= 1));
    site.scrub("writer", &[]);
    site.sh("rm $(seq -f writer/%g 129)");
    writer.stop();
    assert_eq!(list(&site.volume)["has_more"], true);
    site.scrub("one", &[]);
    assert_eq!(list(&site.volume)["has_more"], false);
    await_listed(&site.volume, &["/130"]);
    site.finish();
}

#[test]
fn time_of_a_scrub_of_the_metadata_is_stored() {
    let volume = Volume::unprivileged(1);
    let (mut server, began_ms) = (volume.serve(), clock_ms());
    volume.succeeds(&["scrub", "volume"]);
    server.stop();
    let (mut block, device) = (AdminBlock::new_zeroed(), File::open(volume.device()).unwrap());
    device.read_exact_at(block.as_mut_bytes(), ADMIN_BLKNOS[0].0 * 4096).unwrap();
    let metadata_s = u64::from(block.metadata_scrubbed_s.get());
    assert!((began_ms / 1000..=clock_ms() / 1000).contains(&metadata_s));
    assert_eq!(block.scrubbed_ms.get(), 0, "the data was not verified");
}

#[test]
fn bad_sector_is_listed_on_a_volume_without_checksums() {
    let Some(volume) = Volume::with("64M", 1, &["-O", "^checksums"]) else { return };
    let device = FaultyDevice::over(&volume.device(), &Fault::None);
    let volume = volume.on(&device.path());
    let mut server = volume.serve();
    let (mount, _) = volume.mount_with("m", "datacache=0");
    sh(volume.dir(), "head -c 10000 /dev/urandom >m/log; sync m/log");
    device.set_fault(Fault::Unreadable([locate(&volume, "m/log", 8192)].into()));
    assert_fails(volume.dir(), "/bin/echo line >>m/log", EIO);
    await_listed(&volume, &["/log"]);
    assert_eq!(volume.outrider(&["bad-data", "verify", "m"]).status.code(), Some(4));
    device.set_fault(Fault::None);
    volume.succeeds(&["bad-data", "verify", "m"]);
    mount.stop();
    server.stop();
}

#[test]
fn accept_takes_a_path_in_a_mount() {
    let Some(site) = Site::new(&[]) else { return };
    site.sh("cp good one/bad; cp good one/sound; sync one");
    corrupt(&site.volume, "one/bad", 0, |block| block[9] ^= 1);
    site.fails("cat two/bad", "Input/output error");
    until("it is listed", || site.sh("$O bad-data list one || :").contains("/bad").then_some(()));

    site.fails("$O bad-data accept one good", "or its inode number");
    site.fails("$O bad-data accept one two/sound", "is not listed");
    site.sh("$O bad-data accept volume two/bad | grep 'no bad data'; rm one/bad");
    site.finish();
}
