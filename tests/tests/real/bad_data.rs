//! The volume's list of files with corrupt or unreadable data.
//!
//! Needs root and /dev/fuse.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use crate::checksums::{Site, corrupt, locate};
use crate::cli::json::compare;
use crate::cli::offline_data::{assert_fails, sh};
use crate::faulty_device::{Fault, FaultyDevice};
use crate::process::until;
use crate::volume::Volume;
use outrider_core::format::admin_block::AdminBlock;
use outrider_core::format::layout::ADMIN_BLKNOS;
use outrider_hosted::sys::host::clock_ms;
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::FileExt;
use zerocopy::{FromZeros, IntoBytes};

const MIB: u64 = 1 << 20;
const EIO: &str = "Input/output error";

fn list(volume: &Volume) -> Value {
    compare(&["bad-data", "list"], &volume.device(), &[])
}

/// Waits until the list has exactly these paths, and the verdict agrees.
#[track_caller]
fn await_listed(volume: &Volume, paths: &[&str]) {
    until(&format!("{paths:?} are listed"), || {
        let status = volume.status();
        let files = status["bad_data"]["files"].as_array().unwrap().iter();
        let holds =
            status["conditions"].as_array().unwrap().iter().any(|it| it["name"] == "bad-data");
        (files.map(|it| &it["path"]).eq(paths) && holds != paths.is_empty()).then_some(())
    });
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
    let overwrite = "dd if=good of=two/bad bs=1M conv=notrunc";
    let stays = "$O checksums add two/bad; $O scrub --data two; $O bad-data list two | grep /bad";
    for remedy in [
        "rm one/bad",
        "cp good one/bad",
        &format!("{overwrite}; {stays}; $O bad-data verify two"),
        "$O bad-data accept volume $(stat -c %i one/bad)",
        "$O checksums off one/bad",
    ] {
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
    site.fails("$O bad-data accept one 5", "inode 5 is not listed");
    site.finish();
}

#[test]
fn version_in_a_snapshot_is_listed_until_that_is_deleted() {
    let Some(site) = Site::new(&["-O", "snapshots"]) else { return };
    site.make_bad();
    site.sh("$O snapshot create one monday; cp good one/bad");
    site.scrub("one", &[]);
    assert_eq!(list(&site.volume)["files"][0]["snapshot"], "monday");
    await_listed(&site.volume, &["/bad"]);
    site.sh("$O snapshot delete one monday");
    await_listed(&site.volume, &[]);
    site.finish();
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
fn time_of_a_scrub_is_stored() {
    let volume = Volume::unprivileged(1);
    let (mut server, began_ms) = (volume.serve(), clock_ms());
    volume.succeeds(&["scrub", "volume"]);
    server.stop();
    let (mut block, device) = (AdminBlock::new_zeroed(), File::open(volume.device()).unwrap());
    device.read_exact_at(block.as_mut_bytes(), ADMIN_BLKNOS[0].0 * 4096).unwrap();
    assert!((began_ms..=clock_ms()).contains(&block.scrubbed_ms.get()));
}

#[test]
fn bad_sector_is_listed_on_a_volume_without_checksums() {
    let Some(volume) = Volume::with("64M", 1, &["--compat", "0.3"]) else { return };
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
