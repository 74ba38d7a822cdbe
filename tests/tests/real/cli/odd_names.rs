//! Escaping of labels, host names and paths in all output.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{Process, program, unused_port};
use crate::volume::{Mount, Volume};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};
use std::process::Command;

/// Unescaped, this would clear the screen in two ways, reverse the text, and start a new line.
const ODD: &str = "odd\x1b[2J\u{9b}2J\u{202e}\r\nforged";

fn assert_text(printed: &str) {
    assert!(printed.contains("odd"), "the name is not in {printed:?}");
    let acts =
        printed.contains(['\x1b', '\u{9b}', '\u{202e}', '\r']) || printed.contains("\nforged");
    assert!(!acts, "{printed:?}");
}

fn shown(words: &[&str]) -> String {
    let output = Command::new(program()).args(words).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_text(&printed);
    printed
}

#[test]
fn names_are_escaped_in_output_logs_and_metrics() {
    let Some(volume) = Volume::empty() else { return };
    let paths = [volume.at("dev").join(ODD), volume.at(ODD), volume.at(ODD).join(ODD)];
    let [device, at, file] = paths.each_ref().map(|path| path.to_str().unwrap());
    shown(&["mkfs", "-s", "64M", "-Q", &format!("0,127.0.0.1,{}", unused_port()), device]);
    shown(&["tune", "-L", ODD, device]);
    shown(&["status", device]);
    let mut server =
        Process::start(Command::new(program()).args(["server", "--slot", "0", device]));
    server.expect_line("listens at");
    let rename = r#"printf %s "$0" >/proc/sys/kernel/hostname; exec "$@""#;
    let mut host = Command::new("unshare");
    host.args(["--uts", "sh", "-c", rename, ODD]).arg(program()).args(["mount", "-f", device, at]);
    let mut mount = Mount { process: Process::start(&mut host), at: at.into() };
    assert_text(&mount.process.lines_until("is mounted at").join("\n"));
    symlink(ODD, file).unwrap();
    File::open(at).unwrap().sync_all().unwrap();
    for command in ["status", "df", "metrics"] {
        shown(&[command, at]);
    }
    shown(&["stat", file]);
    let ino = fs::symlink_metadata(file).unwrap().ino().to_string();
    let found: Value = shown(&["ino-path", "--json", &ino, at]).parse().unwrap();
    assert_eq!(found["paths"][0], ODD, "JSON loses nothing");
    mount.stop();
    server.stop();
    for command in ["print", "probe", "check", "mkfs", "umount", ODD] {
        shown(&[command, device]);
    }
    shown(&["print", device, "items"]);
}
