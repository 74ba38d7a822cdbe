//! Permissions between two mounts, and the attributes that need a capability.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::needs::Need;
use crate::process::program;
use crate::volume::Volume;
use rustix::fs::{XattrFlags, setxattr};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Output};

/// Options of setpriv(1) for root without capabilities, and for an ordinary user.
const POWERLESS_ROOT: &[&str] = &["--bounding-set=-all", "--inh-caps=-all"];
const USER: &[&str] = &["--reuid=1234", "--regid=1234", "--groups=50"];

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Runs a line of Python in a directory, with other credentials.
fn python(credentials: &[&str], dir: &Path, code: &str) -> Output {
    let mut command = Command::new("setpriv");
    command.args(credentials).args(["/usr/bin/python3", "-c", &format!("import os; {code}")]);
    command.current_dir(dir).output().unwrap()
}

#[track_caller]
fn assert_succeeds(output: &Output) {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[track_caller]
fn assert_denied(output: &Output) {
    assert!(String::from_utf8_lossy(&output.stderr).contains("PermissionError"), "{output:?}");
}

/// The user's credentials with one capability.
fn user_with(capability: &str) -> Vec<String> {
    let capability = ["inh-caps", "ambient-caps"].map(|set| format!("--{set}=+{capability}"));
    USER.iter().map(|word| (*word).to_owned()).chain(capability).collect()
}

fn words(owned: &[String]) -> Vec<&str> {
    owned.iter().map(String::as_str).collect()
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn user_cannot_change_an_entry_that_another_host_has_just_made() {
    if !Need::Python.is_met() {
        return;
    }
    Volume::on_two_hosts(|here, there| {
        chmod(here.parent().unwrap(), 0o755);
        let script = Path::new(tests_dir!()).join("scripts/permissions.py");
        for case in ["create", "unlink", "rmdir", "replace", "exchange", "reparent"] {
            fs::create_dir(there.join(case)).unwrap();
            let mut python = Command::new("python3");
            python.arg(&script).arg(here.join(case)).arg(there.join(case)).args([case, "25"]);
            let output = python.output().unwrap();
            assert_succeeds(&output);
            let text = String::from_utf8(output.stdout).unwrap();
            println!("{case}: {text}");
            assert!(text.starts_with("outcomes") && text.lines().count() == 1, "{case}: {text}");
        }
    });
}

#[test]
fn capabilities_and_groups_count_for_entries_from_another_host() {
    if !Need::Python.is_met() {
        return;
    }
    Volume::on_two_hosts(|here, there| {
        for (dir, mode) in
            [("sticky", 0o1777), ("open", 0o777), ("open/shared", 0o770), ("open/closed", 0o700)]
        {
            fs::create_dir(there.join(dir)).unwrap();
            chown(there.join(dir), Some(77), Some(50)).unwrap();
            chmod(&there.join(dir), mode);
        }
        fs::write(there.join("sticky/file"), "").unwrap();
        assert_succeeds(&python(USER, here, "os.rename('open/shared', 'sticky/shared')"));
        for (capability, call) in [
            ("fowner", "os.chmod('sticky/file', 0o600)"),
            ("chown", "os.chown('sticky/file', 78, 78)"),
            ("fowner", "os.unlink('sticky/file')"),
            ("dac_override", "os.rename('open/closed', 'sticky/closed')"),
        ] {
            assert_denied(&python(USER, here, call));
            // This takes the locks away from the caller's host.
            chmod(&there.join("open"), 0o777);
            assert_succeeds(&python(&words(&user_with(capability)), here, call));
        }
    });
}

#[test]
fn former_owner_cannot_remove_a_file_from_a_sticky_directory() {
    if !Need::Python.is_met() {
        return;
    }
    Volume::on_two_hosts(|here, there| {
        fs::create_dir(there.join("sticky")).unwrap();
        chmod(&there.join("sticky"), 0o1777);
        // The file and the directory are from different hosts, and so under different locks: the
        // chown invalidates the kernel's attributes of the file, but not its name.
        fs::create_dir(here.join("sticky/home")).unwrap();
        fs::write(here.join("sticky/home/file"), "").unwrap();
        fs::rename(here.join("sticky/home/file"), here.join("sticky/file")).unwrap();
        chown(there.join("sticky/file"), Some(1234), None).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(200));
        assert_eq!(here.join("sticky/file").metadata().unwrap().uid(), 1234);
        chown(there.join("sticky/file"), Some(0), None).unwrap();
        assert_denied(&python(USER, here, "os.unlink('sticky/file')"));
    });
}

#[test]
fn attributes_about_other_inodes_need_a_capability() {
    if !Need::Python.is_met() {
        return;
    }
    Volume::on_two_hosts(|here, there| {
        fs::write(there.join("private-name"), "").unwrap();
        let ino = there.join("private-name").metadata().unwrap().ino();
        let path = format!("outrider.path.{ino}.0.0");
        let reader = user_with("dac_read_search");
        for name in
            [&path, "outrider.walk.meta_seq.0.0.9.9", "outrider.locks.0", "outrider.file_locks.0"]
        {
            let read = |prefix: &str| format!("os.getxattr('.', '{prefix}{name}')");
            for credentials in [POWERLESS_ROOT, USER] {
                assert_denied(&python(credentials, here, &read("")));
                assert!(!python(credentials, here, &read("trusted.")).status.success(), "{name}");
            }
            assert_succeeds(&python(&words(&reader), here, &read("")));
            assert_succeeds(&python(&[], here, &read("trusted.")));
        }
        // Without the first capability the command falls back on the prefix that the kernel checks.
        let mut command = Command::new("setpriv");
        command.args(["--bounding-set=-dac_read_search", "--inh-caps=-all"]).arg(program());
        let output = command.args(["ino-path", &ino.to_string()]).arg(here).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "private-name\n", "{output:?}");
    });
}

#[test]
fn root_without_capabilities_lists_no_trusted_attributes() {
    if !Need::Python.is_met() {
        return;
    }
    Volume::on_two_hosts(|here, there| {
        for name in ["trusted.secret", "user.plain"] {
            setxattr(there, name, b"", XattrFlags::empty()).unwrap();
        }
        let list =
            |credentials| python(credentials, here, "print(*sorted(os.listxattr('.')))").stdout;
        assert_eq!(list(POWERLESS_ROOT), b"user.plain\n");
        assert_eq!(list(&[]), b"trusted.secret user.plain\n");
    });
}
