//! Encrypted connections: what a relay sees of them, and the feature `wire-encryption`.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::online::{json, outrider};
use crate::process::unused_port;
use crate::volume::Volume;
use outrider_cluster::proxy::Proxy;
use std::fs;
use std::net::SocketAddr;

const NAME: &str = "confidential-file-name";
const HOST_PATH: &str = "confidential-mount-point";
const FILES: usize = 60;

/// Captures the traffic of two mounts that create files in turn, and of `status`.
fn capture(options: &str, before_file: impl Fn(&Proxy, usize)) -> Option<Vec<u8>> {
    let volume = Volume::make("128M")?;
    let listen = SocketAddr::from(([127, 0, 0, 1], unused_port()));
    let proxy = Proxy::new(volume.address(0).unwrap().unwrap(), listen).unwrap();
    let mut server = volume.serve_with(&[&format!("--listen={listen}")]);
    let capture = proxy.capture(|| {
        let mounts = [HOST_PATH, "other"].map(|name| volume.mount_with(name, options));
        for number in 0..FILES {
            before_file(&proxy, number);
            let name = format!("{NAME}-{number}");
            let [here, there] = [number, number + 1].map(|at| mounts[at % 2].1.join(&name));
            fs::write(here, &name).unwrap();
            assert_eq!(fs::read_to_string(there).unwrap(), name);
        }
        assert_eq!(fs::read_dir(&mounts[0].1).unwrap().count(), FILES);
        assert_ne!(count(&volume.outrider(&["status", "volume"]).stdout, HOST_PATH), 0);
        mounts.into_iter().for_each(|(mount, _)| mount.stop());
    });
    server.stop();
    volume.check();
    Some(capture)
}

fn count(bytes: &[u8], text: &str) -> usize {
    bytes.windows(text.len()).filter(|it| *it == text.as_bytes()).count()
}

/// Which clients have an encrypted connection, according to both forms of `status`.
fn encrypted(volume: &Volume) -> Vec<bool> {
    let leader = &json(&volume.device(), &["status", "--json", "PATH"])["leader"];
    assert_eq!(leader["encrypted"], true);
    let mounts = leader["mounts"].as_array().unwrap().iter();
    let flags: Vec<bool> = mounts.map(|it| it["encrypted"].as_bool().unwrap()).collect();
    let text = outrider(&volume.device(), &["status", "PATH"], 0);
    let rows = text.lines().filter(|line| line.ends_with("  active"));
    let cells = rows.map(|row| row.split_whitespace().nth_back(1).unwrap());
    assert!(cells.eq(flags.iter().map(|it| if *it { "yes" } else { "no" })), "{text}");
    flags
}

#[test]
fn capture_has_names_only_without_encryption() {
    for (options, has_names) in [("rw", false), ("noencrypt", true)] {
        let Some(bytes) = capture(options, |_, _| ()) else { return };
        let (records, names) = (count(&bytes, "ORnw"), count(&bytes, NAME));
        println!("{options}: {} bytes, {records} records, {names} file names", bytes.len());
        assert!(records > FILES);
        assert_eq!([names > 0, count(&bytes, HOST_PATH) > 0], [has_names; 2]);
    }
}

#[test]
fn mounts_lose_nothing_when_records_are_corrupted() {
    capture("rw", |proxy, number| {
        if number % 15 == 5 {
            proxy.corrupt();
        }
    });
}

#[test]
fn enabling_is_refused_while_a_mount_does_not_encrypt() {
    let Some(volume) = Volume::make("128M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, _)) = (volume.mount("one"), volume.mount_with("two", "noencrypt"));
    volume.await_paths();
    assert_eq!(encrypted(&volume), [true, false]);
    let enable = ["enable", "wire-encryption", "volume"];
    volume.fails(&enable, "two) does not encrypt its connection; unmount it, and omit noencrypt");
    two.stop();
    volume.succeeds(&enable);
    let (two, there) = volume.mount_with("two", "noencrypt");
    outrider(&here, &["reload", "PATH"], 0);
    fs::write(here.join("file"), "text").unwrap();
    assert_eq!(fs::read(there.join("file")).unwrap(), b"text");
    assert_eq!(encrypted(&volume), [true, true]);
    one.stop();
    two.stop();
    server.stop();
    volume.check();
}

#[test]
fn mkfs_and_tune_can_require_encryption() {
    for mkfs in [&["-O", "wire-encryption"][..], &[]] {
        let Some(volume) = Volume::with("64M", 1, mkfs) else { return };
        if mkfs.is_empty() {
            volume.succeeds(&["tune", "-O", "wire-encryption", "volume"]);
        }
        let mut server = volume.serve();
        let (mount, _) = volume.mount_with("one", "noencrypt");
        assert_eq!(encrypted(&volume), [true]);
        mount.stop();
        server.stop();
        volume.check();
    }
}
