//! A private mount namespace for one test.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use super::needs::skip;
use super::process::{Process, program};
use super::volume::Volume;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::symlink;
use std::process::{Command, Output};

/// Unmounts the copies of all volumes but those below its first argument, and executes the other
/// arguments. It reads only the mount table: some of the volumes have no server.
const DROP_COPIES: &str = r"my $own = shift; open M, '</proc/mounts';
    my @others = grep { $own eq '' or index($_, $own) != 0 }
        map { @f = split; $f[2] =~ /\.outrider$/ ? $f[1] : () } <M>;
    qx(umount -i --lazy --no-canonicalize \Q$_\E 2>&1)
        for map { s/\\(\d{3})/chr oct $1/ger } @others;
    exec @ARGV";

/// A command that runs in a new mount namespace, in which no volume is mounted. A plain
/// `unshare --mount` would keep the mounts of other tests in use, so that their unmount fails.
pub fn unshared(program: impl AsRef<OsStr>) -> Command {
    unshared_with("", program)
}

/// The same, with copies of the mounts below `dir`.
fn unshared_with(dir: &str, program: impl AsRef<OsStr>) -> Command {
    let mut unshare = Command::new("unshare");
    unshare.args(["--mount", "--propagation", "private", "perl", "-e", DROP_COPIES, dir]);
    unshare.arg(program);
    unshare
}

/// The names by which mount(8) and umount(8) look for helpers.
const TYPES: [&str; 3] = ["outrider", "fuse.outrider", "fuseblk.outrider"];

/// The namespace, with copies of the volume's current mounts. Dropping it unmounts all of them.
pub struct Namespace {
    /// The process that keeps it alive.
    pub holder: Process,
    dir: String,
}

impl Namespace {
    /// Creates the namespace.
    pub fn new(volume: &Volume) -> Namespace {
        let dir = volume.device().parent().unwrap().to_str().unwrap().to_owned();
        let script = "echo ready >&2; exec sleep infinity";
        let mut holder = Process::start(unshared_with(&dir, "sh").args(["-c", script]));
        holder.expect_line("ready");
        Namespace { holder, dir }
    }

    /// The same, with the package's helper links in `/sbin`. `None` without overlayfs.
    pub fn with_helpers(volume: &Volume) -> Option<Namespace> {
        let links = volume.at("sbin");
        for name in TYPES.iter().flat_map(|it| [format!("mount.{it}"), format!("umount.{it}")]) {
            symlink(program(), links.join(name)).unwrap();
        }
        let namespace = Namespace::new(volume);
        let overlay = "S=$(readlink -f /sbin); mount -t overlay -o lowerdir=$D/sbin:$S none $S";
        if !namespace.try_sh(overlay).status.success() {
            skip("overlayfs");
            return None;
        }
        Some(namespace)
    }

    /// A command that runs in the namespace.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut nsenter = Command::new("nsenter");
        nsenter.args(["--mount", "--target", &self.holder.id().to_string()]).arg(program);
        nsenter
    }

    /// Runs a script in it. `$D` is the volume's directory, and `$OUTRIDER` the program.
    pub fn try_sh(&self, script: &str) -> Output {
        let mut sh = self.command("timeout");
        sh.args(["100", "sh", "-ec", script]).env("D", &self.dir).env("OUTRIDER", program());
        sh.output().unwrap()
    }

    /// The same, for a script that must succeed. Returns its output.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        let output = self.try_sh(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // A daemon in the namespace would keep it, and so its own mount, alive.
        let table = fs::read_to_string(format!("/proc/{}/mounts", self.holder.id()));
        for line in table.unwrap_or_default().lines().rev() {
            if let Some(at) = line.split(' ').nth(1).filter(|at| at.starts_with(&self.dir)) {
                let _ = self.command("umount").args(["-icl", at]).status();
            }
        }
    }
}
