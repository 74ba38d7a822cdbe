//! The immutable and append-only flags of chattr(1), which apply on all hosts.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::needs::Need;
use crate::volume::Volume;
use rustix::fs::{
    FallocateFlags, IFlags, XattrFlags, fallocate, ioctl_getflags, ioctl_setflags, setxattr,
};
use rustix::io::Errno;
use std::assert_matches;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, PermissionsExt, chown};
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

pub(crate) fn chattr(path: &Path, flags: IFlags) -> Result<(), Errno> {
    ioctl_setflags(File::open(path).unwrap(), flags)
}

/// The names of the calls that succeeded. The others must have failed with EPERM.
fn done<const N: usize>(tried: [(&'static str, io::Result<()>); N]) -> Vec<&'static str> {
    for (name, result) in &tried {
        let error = result.as_ref().err().map(Errno::from_io_error);
        assert_matches!(error, None | Some(Some(Errno::PERM)), "{name}: {error:?}");
    }
    tried.into_iter().filter(|(_, result)| result.is_ok()).map(|(name, _)| name).collect()
}

#[test]
fn file_flags_apply_to_already_open_files() {
    Volume::on_two_hosts(|here, there| {
        let (path, other) = (there.join("file"), there.join("other"));
        for (flags, allowed, holds) in [
            (IFlags::IMMUTABLE, &[][..], "kept"),
            (IFlags::APPEND, &["open to append", "append", "reserve"], "kept+"),
        ] {
            fs::write(&path, "kept").unwrap();
            fs::write(&other, "other").unwrap();
            let open = |append| File::options().write(true).append(append).open(&path);
            let (writer, mut appender) = (open(false).unwrap(), open(true).unwrap());
            chattr(&here.join("file"), flags).unwrap();
            assert_eq!(ioctl_getflags(&writer), Ok(flags));
            let space = |mode| Ok(fallocate(&writer, mode | FallocateFlags::KEEP_SIZE, 0, 9000)?);
            let mark = || Ok(setxattr(&path, "user.a", b"", XattrFlags::empty())?);
            let tried = [
                ("open", open(false).map(drop)),
                ("open to append", open(true).map(drop)),
                ("open and cut", fs::write(&path, "")),
                ("write", writer.write_all_at(b"x", 0)),
                ("append", appender.write_all(b"+")),
                ("cut", writer.set_len(0)),
                ("reserve", space(FallocateFlags::empty())),
                ("punch", space(FallocateFlags::PUNCH_HOLE)),
                ("zero", space(FallocateFlags::ZERO_RANGE)),
                ("date", writer.set_modified(SystemTime::UNIX_EPOCH)),
                ("chmod", writer.set_permissions(Permissions::from_mode(0o600))),
                ("chown", chown(&path, Some(5), None)),
                ("mark", mark()),
                ("link", fs::hard_link(&path, there.join("link"))),
                ("move", fs::rename(&path, there.join("moved"))),
                ("replace", fs::rename(&other, &path)),
                ("remove", fs::remove_file(&path)),
            ];
            assert_eq!(done(tried), allowed);
            assert_eq!(fs::read_to_string(here.join("file")).unwrap(), holds);
            assert_eq!(chattr(&path, IFlags::COMPRESSED), Err(Errno::OPNOTSUPP));
            assert_eq!(ioctl_getflags(&writer), Ok(flags));
            chattr(&here.join("file"), IFlags::empty()).unwrap();
            fs::remove_file(&path).unwrap();
        }
    });
}

#[test]
fn a_protected_directory_keeps_its_names() {
    Volume::on_two_hosts(|here, there| {
        for (name, flags, allowed) in [
            ("immutable", IFlags::IMMUTABLE, &["write"][..]),
            ("append-only", IFlags::APPEND, &["write", "create", "mkdir", "move in"]),
        ] {
            let (dir, other) = (there.join(name), there.join("other"));
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("old"), "").unwrap();
            fs::write(&other, "").unwrap();
            chattr(&here.join(name), flags).unwrap();
            let tried = [
                ("write", fs::write(dir.join("old"), "it")),
                ("create", fs::write(dir.join("new"), "")),
                ("mkdir", fs::create_dir(dir.join("dir"))),
                ("replace", fs::rename(&other, dir.join("old"))),
                ("move in", fs::rename(&other, dir.join("moved"))),
                ("move out", fs::rename(dir.join("old"), &other)),
                ("remove", fs::remove_file(dir.join("old"))),
                ("move it", fs::rename(&dir, there.join("away"))),
            ];
            assert_eq!(done(tried), allowed);
        }
    });
}

#[test]
fn flag_keeps_earlier_stores_to_a_mapping() {
    if !Need::Python.is_met() {
        return;
    }
    let program = "import fcntl, mmap, struct, sys\n\
        f = open(sys.argv[1], 'r+b')\n\
        m = mmap.mmap(f.fileno(), 3)\n\
        m[:] = b'new'\n\
        fcntl.ioctl(f, 0x40086602, struct.pack('l', int(sys.argv[2])))\n\
        m.flush()\n";
    Volume::on_two_hosts(|here, there| {
        for flag in [IFlags::IMMUTABLE, IFlags::APPEND].map(|flag| flag.bits().to_string()) {
            fs::write(here.join(&flag), "old").unwrap();
            let mut python = Command::new("python3");
            python.args(["-c", program]).arg(here.join(&flag)).arg(&flag);
            assert!(python.status().unwrap().success());
            assert_eq!(fs::read(there.join(&flag)).unwrap(), b"new");
        }
    });
}
