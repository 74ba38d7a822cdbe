//! File handles, as NFS servers use them. A handle resolves to the same file on every host, and
//! after a remount.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::needs::Need;
use crate::volume::Volume;
use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::Command;

fn handles<const N: usize>(args: [&OsStr; N]) -> String {
    let script = Path::new(tests_dir!()).join("scripts/handles.py");
    let output = Command::new("python3").arg(script).args(args).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

fn handle(of: &Path) -> String {
    handles(["get".as_ref(), of.as_ref()])
}

fn read(at: &Path, handle: &str) -> String {
    handles(["read".as_ref(), at.as_ref(), handle.as_ref()])
}

#[test]
fn handle_resolves_on_every_host_until_deletion() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    fs::create_dir_all(here.join("a/b")).unwrap();
    fs::write(here.join("a/b/file"), "it").unwrap();
    let (file, dir) = (handle(&here.join("a/b/file")), handle(&here.join("a/b")));
    one.stop();
    // The other host's kernel has never cached these inodes.
    assert_eq!(read(&there, &file), "it");
    assert_eq!(read(&there, &dir), format!("{} file", there.join("a/b").display()));

    let (one, here) = volume.mount("one");
    fs::rename(there.join("a/b"), there.join("moved")).unwrap();
    assert_eq!(read(&here, &dir), format!("{} file", here.join("moved").display()));
    fs::remove_dir_all(there.join("moved")).unwrap();
    for gone in [file, dir] {
        assert_eq!(read(&here, &gone), "ESTALE");
    }
    one.stop();
    two.stop();
    server.stop();
}
