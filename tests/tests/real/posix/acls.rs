//! ACLs and user namespaces: permissions match those of a local file system, on every host.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::needs::{Need, skip};
use crate::process::{is_linux_at_least, program};
use crate::volume::Volume;
use rustix::fs::{XattrFlags, setxattr};
use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// The name of the access ACL's attribute.
pub(crate) const ACCESS: &str = "system.posix_acl_access";

/// An ACL that grants `may` to the owner and user 1234, and nothing to the owning group and others.
pub(crate) fn shared_with_1234(may: u16) -> Vec<u8> {
    let entry = |tag: u16, may: u16, id: u32| {
        [&tag.to_le_bytes()[..], &may.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    let no_id = u32::MAX;
    let entries = [
        entry(0x01, may, no_id),
        entry(0x02, may, 1234),
        entry(0x04, 0, no_id),
        entry(0x10, may, no_id),
        entry(0x20, 0, no_id),
    ];
    [vec![2, 0, 0, 0], entries.concat()].concat()
}

fn can_read(user: u32, file: &Path) -> bool {
    let mut cat = Command::new("cat");
    cat.arg(file).uid(user).gid(user).output().unwrap().status.success()
}

/// Runs a script in a new directory, and returns its output lines.
fn work(script: &str, at: &Path, numbers: &[u32]) -> Vec<String> {
    fs::create_dir(at).unwrap();
    let script = Path::new(tests_dir!()).join("scripts").join(script);
    let mut python = Command::new("python3");
    python.arg(script).arg(at).args(numbers.iter().map(u32::to_string));
    let output = python.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

/// Calls `compare` with a local directory and a mount.
fn with_local_and_mount(options: &str, compare: impl FnOnce(&Path, &Path)) {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount_with("at", options);
    let peer = volume.at("peer");
    for above in [at.parent().unwrap(), &peer] {
        fs::set_permissions(above, fs::Permissions::from_mode(0o755)).unwrap();
    }
    compare(&peer, &at);
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn root_of_a_user_namespace_owns_the_files_of_its_users() {
    if !Need::Python.is_met() {
        return;
    }
    with_local_and_mount("rw", |peer, at| {
        let work = |at: &Path| work("namespaces.py", &at.join("work"), &[]);
        let (expected, found) = (work(peer), work(at));
        assert_eq!(found, expected);
        assert!(found.contains(&"give done".to_owned()), "{found:?}");
    });
}

#[test]
fn an_id_mapped_mount_keeps_the_owners_that_a_container_sees() {
    if !Need::Python.is_met() {
        return;
    }
    if !is_linux_at_least([6, 12]) {
        return skip("Linux 6.12");
    }
    with_local_and_mount("idmap", |peer, at| {
        let mapped = |at: &Path| work("namespaces.py", &at.join("mapped"), &[1]);
        let (expected, found) = (mapped(peer), mapped(at));
        assert_eq!(found, expected);
        assert!(found.contains(&"dir 5 6 0o40700".to_owned()), "{found:?}");
        // Without an ID map, permissions are those of any other mount.
        let plain = |at: &Path| work("acls.py", &at.join("plain"), &[0, 200]);
        assert_eq!(plain(at), plain(peer));
        let asked = Command::new(program()).arg("counters").arg(at).output().unwrap();
        assert!(asked.status.success(), "{asked:?}");
    });
}

#[test]
fn acls_match_the_local_file_system() {
    if !Need::Python.is_met() {
        return;
    }
    with_local_and_mount("rw", |peer, at| {
        fs::write(peer.join("probe"), "").unwrap();
        let probed =
            setxattr(peer.join("probe"), ACCESS, &shared_with_1234(4), XattrFlags::empty());
        assert_eq!(
            probed,
            Ok(()),
            "the file system of the tests' folder has no access control lists"
        );
        for seed in 0..4 {
            let name = format!("seed-{seed}");
            let work = |at: &Path| work("acls.py", &at.join(&name), &[seed, 400]);
            let (expected, found) = (work(peer), work(at));
            for (expected, found) in expected.iter().zip(&found) {
                assert_eq!(found, expected, "seed {seed}");
            }
            assert_eq!(found.len(), expected.len());
        }
    });
}

#[test]
fn acl_applies_at_once_on_other_hosts() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    fs::set_permissions(here.parent().unwrap(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(here.join("file"), "shared").unwrap();
    fs::set_permissions(here.join("file"), fs::Permissions::from_mode(0o600)).unwrap();
    for _ in 0..5 {
        assert!(!can_read(1234, &there.join("file")));
        setxattr(here.join("file"), ACCESS, &shared_with_1234(6), XattrFlags::empty()).unwrap();
        assert!(can_read(1234, &there.join("file")));
        assert!(!can_read(1235, &there.join("file")));
        // The group bits are the mask for all named entries.
        fs::set_permissions(here.join("file"), fs::Permissions::from_mode(0o600)).unwrap();
        assert!(!can_read(1234, &there.join("file")));
        fs::set_permissions(there.join("file"), fs::Permissions::from_mode(0o660)).unwrap();
        assert!(can_read(1234, &here.join("file")));
        rustix::fs::removexattr(there.join("file"), ACCESS).unwrap();
    }
    one.stop();
    two.stop();
    server.stop();
}

#[test]
fn no_op_chown_by_the_owner_clears_set_id() {
    Volume::on_two_hosts(|here, there| {
        let file = File::create(here.join("file")).unwrap();
        chown(here.join("file"), Some(1234), Some(1234)).unwrap();
        for (user, left) in [(1234, 0o555), (0, 0o555), (4321, 0o6555)] {
            file.set_permissions(PermissionsExt::from_mode(0o6555)).unwrap();
            let mut chown = Command::new("chown");
            chown.args(["", "/proc/self/fd/0"]).stdin(file.try_clone().unwrap());
            chown.uid(user).gid(user).status().unwrap();
            let mode = there.join("file").metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o7777, left, "user {user}");
        }
    });
}
