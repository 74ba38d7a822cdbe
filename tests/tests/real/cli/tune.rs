//! `outrider tune`: the changes that it makes, and the cases that it rejects.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::unused_port;
use crate::volume::Volume;
use outrider_core::format::layout::{QUORUM_BLKNO, ROOT_BLKNO, default_mirror_ring};
use outrider_hal::BLOCK_BYTES;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

/// The `-Q` value of a slot: its address, or a new one.
fn voter(volume: &Volume, slot: u8) -> String {
    let port = volume.address(slot).unwrap().map_or_else(unused_port, |at| at.port());
    format!("{slot},127.0.0.1,{port}")
}

#[test]
fn tune_changes_slots_timeouts_and_label() {
    let volume = Volume::unprivileged(2);
    volume.serve_slot(0).stop();
    let (zero, two) = (&voter(&volume, 0), &voter(&volume, 2));
    volume.succeeds(&["tune", "-Q", zero, "-Q", two, "-L", "new", "--lease-ms", "300", "volume"]);
    let found = volume.print("super").unwrap();
    assert_eq!((&found["generation"], &found["label"]), (&2.into(), &"new".into()));
    assert_eq!(found["limits"]["lease_ms"], 300);
    assert_eq!(found["limits"]["recovery_ms"], 30_000);
    assert_eq!(volume.refuses(&["server", "--slot", "1", "volume"], "has no server in slot 1"), 1);
    let mut server = volume.serve_slot(2);
    assert_eq!(volume.outrider(&["status", "volume"]).status.code(), Some(0));
    server.stop();
    volume.serve_slot(0).stop();
    volume.succeeds(&["tune", "--recovery-ms", "9600", "--io-lifetime-ms", "9000", "volume"]);
    assert_eq!(volume.print("super").unwrap()["limits"]["io_lifetime_ms"], 9000);
    volume.serve_slot(2).stop();
    volume.check();
}

#[test]
fn invalid_changes_are_rejected() {
    let volume = Volume::unprivileged(2);
    let zero = &voter(&volume, 0);
    for (args, expected) in [
        (&["tune", "volume"][..], "no change was requested"),
        (&["tune", "-Q", zero, "-Q", "0,10.0.0.1,7", "volume"], "slot 0 is given twice"),
        (&["tune", "-Q", "7,10.0.0.1,7", "volume"], "NR must be at most 6"),
        (&["tune", "-Q", "0,0.0.0.0,7", "volume"], "clients cannot connect"),
        (&["tune", "--lease-ms", "99", "volume"], "--lease-ms must be from 100 to 60000"),
        (&["tune", "--recovery-ms", "10999", "volume"], "--recovery-ms must be at least 11000"),
        (&["tune", "--lease-ms", "40000", "volume"], "--recovery-ms must be at least 89000"),
        (&["tune", "--io-lifetime-ms", "0", "volume"], "at least 1"),
        (&["tune", "-L", "x", "--fenced", "x", "volume"], "32 hexadecimal digits"),
    ] {
        assert_eq!(volume.refuses(args, expected), 2);
    }
}

#[test]
fn volume_in_use_is_not_changed() {
    let volume = Volume::unprivileged(2);
    let mut server = volume.serve_slot(0);
    let refused = volume.outrider(&["tune", "-L", "x", "volume"]);
    let printed = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && printed.contains("in use"), "{printed}");
    assert_eq!(volume.print("super").unwrap()["generation"], 1);
    // A server that was killed on this host is certainly dead, so its claim is void.
    server.kill();
    assert_eq!(volume.print("quorum").unwrap()[0]["state"], "listening");
    let one = &voter(&volume, 1);
    volume.succeeds(&["tune", "-Q", one, "volume"]);
    let voters = volume.print("quorum").unwrap();
    assert_eq!((&voters[0]["state"], &voters[1]["state"]), (&"stopped".into(), &"blank".into()));
    volume.serve_slot(1).stop();
    volume.check();
}

#[test]
fn corrupt_spare_and_quorum_block_do_not_block_tune_of_a_file() {
    let volume = Volume::unprivileged(2);
    let file = OpenOptions::new().write(true).open(volume.device()).unwrap();
    let at = QUORUM_BLKNO.0 * BLOCK_BYTES as u64;
    file.write_all_at(&[0xff; 64], at).unwrap();
    file.write_all_at(&[0xff; 64], (64 << 20) - BLOCK_BYTES as u64).unwrap();
    assert_eq!(volume.outrider(&["check", "volume"]).status.code(), Some(4));
    volume.succeeds(&["tune", "-L", "x", "volume"]);
    // The lease in a corrupt block is unknown, so the server first waits out the maximum lease.
    volume.serve_slot(0).stop();
    volume.check();
}

/// Both copies of the newest root are corrupt. Its commit was confirmed, so no server continues
/// from the previous root unless the operator allows it.
#[test]
fn corrupt_newest_root_needs_forget_commits() {
    let volume = Volume::unprivileged(2);
    volume.serve_slot(0).stop();
    let roots = volume.print("roots").unwrap();
    let newest = roots.as_array().unwrap().iter().find(|root| root["newest"] == true).unwrap();
    let expected = &volume.print("quorum").unwrap()[0];
    assert_eq!(
        (&expected["confirmed"], &expected["confirmed_term"]),
        (&newest["commit"], &newest["term"])
    );
    volume.check();
    let file = OpenOptions::new().write(true).open(volume.device()).unwrap();
    let first = newest["blkno"].as_u64().unwrap();
    let mirror = default_mirror_ring((64 << 20) / BLOCK_BYTES as u64).0 + first - ROOT_BLKNO.0;
    for blkno in [first, mirror] {
        file.write_all_at(&[0xff; 64], blkno * BLOCK_BYTES as u64 + 100).unwrap();
    }

    let checked = volume.outrider(&["check", "volume"]);
    let found = String::from_utf8(checked.stdout).unwrap();
    assert_eq!(checked.status.code(), Some(4), "{found}");
    assert!(found.contains("E-ROOT "), "{found}");
    for slot in ["0", "1"] {
        let served = volume.outrider(&["server", "--slot", slot, "volume"]);
        let printed = String::from_utf8(served.stderr).unwrap();
        let lost = format!("commit {} was confirmed", newest["commit"]);
        assert!(!served.status.success() && printed.contains(&lost), "slot {slot}: {printed}");
    }
    // Neither slot is left claiming to lead, so no manual fence is needed.
    for slot in volume.print("quorum").unwrap().as_array().unwrap() {
        assert!(slot["state"] == "stopped" || slot["state"] == "blank", "{slot}");
    }
    volume.succeeds(&["tune", "-L", "x", "volume"]);
    assert_eq!(volume.print("quorum").unwrap()[0]["confirmed"], newest["commit"]);
    volume.succeeds(&["tune", "--forget-commits", "volume"]);
    volume.serve_slot(0).stop();
    volume.serve_slot(1).stop();
    let checked = volume.outrider(&["check", "volume"]);
    let found = String::from_utf8(checked.stdout).unwrap();
    assert!(!found.contains("E-ROOT "), "{found}");
}
