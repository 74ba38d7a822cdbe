//! The checks of this host, which need no volume.

use super::remark::{Level, Remark};
use crate::daemon::fence::is_program;
use crate::health::fstab::{Entry, unmounted};
use outrider_hosted::platform::pause;
use outrider_hosted::sys::host::machine_id_in;
use outrider_hosted::sys::kernel::Kernel;
use outrider_hosted::sys::mountinfo::MountEntry;
use outrider_util::command;
use rustix::fs::{Access, access};
use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

/// The major and minor number of a Linux version.
pub(super) type Version = (u32, u32);

/// The oldest version that can mount a volume.
const OLDEST: Version = (5, 11);

/// The limitations of the versions from the first up to, but without, the second.
const LIMITATIONS: [(Version, Version, &str); 4] = [
    (OLDEST, (6, 1), "Outrider was never tested on this kernel, and O_TMPFILE fails."),
    (OLDEST, (6, 2), "The kernel cannot cache names, so each lookup is a request."),
    (OLDEST, (6, 6), "mmap with MAP_SHARED fails, and some databases need it."),
    (OLDEST, (6, 12), "Mounts cannot be id-mapped."),
];

/// Checks the host whose root directory is `root`.
pub(super) fn check(root: &Path, kernel: &Kernel) -> Vec<Remark> {
    let mut remarks = check_kernel(kernel);
    remarks.extend([fuse(root), helpers(root), udev_rule(root), machine_id(root)]);
    remarks
}

fn check_kernel(kernel: &Kernel) -> Vec<Remark> {
    let remedy = |(major, minor)| format!("Use Linux {major}.{minor} or later.");
    if kernel.is_before(OLDEST) {
        let finding = format!("Linux {} is too old to mount a volume.", kernel.0);
        return vec![Level::Error.remark("kernel", &finding, &remedy(OLDEST))];
    }
    let mut remarks = vec![Remark::ok("kernel", &format!("Linux {} is supported.", kernel.0))];
    for (from, fixed, finding) in LIMITATIONS {
        if !kernel.is_before(from) && kernel.is_before(fixed) {
            remarks.push(Level::Note.remark("kernel", finding, &remedy(fixed)));
        }
    }
    remarks
}

fn has_program(root: &Path, dirs: &[&str], name: &str) -> bool {
    dirs.iter().any(|dir| is_program(&root.join(dir).join(name)))
}

fn fuse(root: &Path) -> Remark {
    // Opening it could load the module.
    let device = root.join("dev/fuse");
    if !device.metadata().is_ok_and(|it| it.file_type().is_char_device()) {
        let remedy = "Run `modprobe fuse`. A container must be given that device.";
        Level::Error.remark("fuse", "The device /dev/fuse is missing.", remedy)
    } else if access(&device, Access::READ_OK | Access::WRITE_OK).is_err() {
        let remedy = "Mount as root, or give the device its usual mode, 0666.";
        Level::Error.remark("fuse", "This user may not open /dev/fuse.", remedy)
    } else if !has_program(root, &["bin", "usr/bin", "usr/local/bin"], "fusermount3") {
        let finding = "fusermount3 is missing, so only root can mount.";
        Level::Note.remark("fuse", finding, "Install the package fuse3.")
    } else {
        Remark::ok("fuse", "/dev/fuse and fusermount3 are present.")
    }
}

fn helpers(root: &Path) -> Remark {
    let kinds = ["outrider", "fuse.outrider", "fuseblk.outrider"];
    let all = kinds.iter().flat_map(|kind| [format!("mount.{kind}"), format!("umount.{kind}")]);
    // mount(8) searches only these directories.
    let is_missing = |name: &String| !has_program(root, &["sbin", "sbin/fs.d", "sbin/fs"], name);
    let missing: Vec<String> = all.filter(is_missing).collect();
    if missing.is_empty() {
        return Remark::ok("helpers", "The helpers of mount and umount are installed.");
    }
    let finding = format!(
        "/sbin lacks {}. mount(8), umount(8) and /etc/fstab depend on these helpers.",
        missing.join(", ")
    );
    let remedy = "Install the package outrider, or make each name a symbolic link to this \
             program.";
    Level::Warning.remark("helpers", &finding, remedy)
}

fn udev_rule(root: &Path) -> Remark {
    let dirs = ["etc", "run", "usr/local/lib", "usr/lib", "lib"];
    let mut rules = dirs
        .iter()
        .flat_map(|dir| fs::read_dir(root.join(dir).join("udev/rules.d")))
        .flatten()
        .flatten();
    if rules.any(|rule| rule.file_name().to_string_lossy().ends_with("outrider.rules")) {
        return Remark::ok("udev", "The udev rule is installed.");
    }
    let finding = "The udev rule is missing, so lsblk and installers do not show a volume's \
             type and label.";
    let remedy = "Run `outrider probe --rule > /etc/udev/rules.d/61-outrider.rules`.";
    let level = if root.join("run/udev").exists() { Level::Warning } else { Level::Note };
    level.remark("udev", finding, remedy)
}

fn machine_id(root: &Path) -> Remark {
    if machine_id_in(root).is_some() {
        return Remark::ok("machine-id", "The host has a machine id.");
    }
    let finding = "The host has no machine id. After a crash it is not recognized, and you \
             must confirm by hand that it is fenced.";
    let remedy = "Stop its mounts and servers, and run `systemd-machine-id-setup`.";
    Level::Warning.remark("machine-id", finding, remedy)
}

/// The notice that `status` and a starting node give too.
pub(super) fn pauses() -> Option<Remark> {
    let (finding, remedy) = pause::UNDETECTABLE.split_once("; ").expect("it has a remedy");
    let sentence = |text: &str| format!("{}{}.", text[..1].to_uppercase(), &text[1..]);
    pause::is_undetectable()
        .then(|| Level::Note.remark("pauses", &sentence(finding), &sentence(remedy)))
}

/// Checks the result of [`timer_units`](super::queries::timer_units).
pub(super) fn timers(units: Option<Result<String, String>>) -> Vec<Remark> {
    let table = match units {
        Some(Ok(table)) => table,
        Some(Err(why)) => {
            let finding = format!("The units of systemd cannot be listed: {why}.");
            return vec![Level::Unknown.remark("timers", &finding, "Run `systemctl list-timers`.")];
        }
        None => {
            let finding = "systemd is not running here, so no timer scrubs the volumes.";
            let remedy = "Run `outrider scrub --all --data` once a month, on one host.";
            return vec![Level::Note.remark("timers", finding, remedy)];
        }
    };
    let with_state = |state| {
        let rows = table.lines().map(str::split_whitespace);
        rows.filter_map(move |mut cells| cells.next().filter(|_| cells.nth(1) == Some(state)))
    };
    let scrub = match with_state("active").any(|unit| unit == "outrider-scrub.timer") {
        true => Remark::ok("timers", "The timer of the scrub is running."),
        false => Level::Note.remark(
            "timers",
            "The timer of the scrub is not running, so bad blocks can go unnoticed.",
            "Unless another host scrubs, run `systemctl enable --now outrider-scrub.timer`.",
        ),
    };
    let failed = with_state("failed").map(|unit| {
        let remedy = format!("`{show}` has the cause.", show = command!("journalctl -u {}", unit));
        Level::Warning.remark("timers", &format!("The last run of {unit} has failed."), &remedy)
    });
    [scrub].into_iter().chain(failed).collect()
}

/// The absent mounts. Without any mount, no volume is examined that would report them.
pub(super) fn fstab(table: &[MountEntry]) -> Vec<Remark> {
    let remark = |entry: Entry| {
        let finding = format!("{} is in /etc/fstab, but is not mounted.", entry.at.display());
        Level::Warning.remark("fstab", &finding, "Mount it, or mark it `noauto`.")
    };
    match unmounted(table) {
        Ok(entries) => entries.into_iter().map(remark).collect(),
        Err(failure) => {
            let finding = format!("The mounts of this host are unknown: {}.", failure.what);
            vec![Level::Unknown.remark("fstab", &finding, "Repair that file.")]
        }
    }
}
