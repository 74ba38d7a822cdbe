//! The limitations that follow from a mount's options and type.

use super::facts::Mount;
use super::remark::{Level, Remark};
use outrider_hosted::fuse::FORWARDS_SYNC;
use outrider_hosted::mount::rejoin::RejoinPolicy;
use outrider_hosted::sys::kernel::Kernel;

/// The remarks on one mount.
pub(super) fn of_mount(mount: &Mount, kernel: &Kernel) -> Vec<Remark> {
    let Some(options) = mount.options() else {
        let remedy = "Run this command as root, in the pid namespace of the mount.";
        return vec![Level::Unknown.remark("options", "Its process cannot be examined.", remedy)];
    };
    let (is_live, writes) = (!options.serverless, !options.read_only);
    let lacks_page = kernel.is_before(FORWARDS_SYNC) && !mount.has_sync_page;
    let misses_sync = mount.kind != "fuseblk.outrider" || lacks_page;
    let all = [
        (
            !options.verify,
            Level::Warning,
            "With noverify, programs read corrupt data without an error.",
            "Use noverify only to rescue what is left of corrupt files.",
        ),
        (
            is_live && !options.watchdog,
            Level::Warning,
            "With nowatchdog, a mount that was paused may return stale data, and one \
             that has crashed is not restarted.",
            "Mount without nowatchdog.",
        ),
        (
            is_live && !options.cluster_locks,
            Level::Warning,
            "flock and fcntl locks apply only on this host, so they do not exclude \
             programs on others.",
            "Mount with the default options for locks.",
        ),
        (
            writes && options.rejoin == RejoinPolicy::Always,
            Level::Note,
            "With rejoin=always, a program can change files after an eviction has cost \
             it its locks.",
            "Mount with rejoin=auto or rejoin=strict.",
        ),
        (
            is_live && options.page_cache == Some(true),
            Level::Note,
            "With pagecache, an append to a file that is being read waits for its readers.",
            "Mount without pagecache, which still caches the files that are at rest.",
        ),
        (
            is_live && !options.encrypt,
            Level::Note,
            "With noencrypt, metadata crosses the network in the clear, unless the \
             volume has the feature wire-encryption.",
            "Mount without noencrypt.",
        ),
        (
            writes && misses_sync,
            Level::Warning,
            "sync and syncfs do not wait for this mount, so a crash right after them can \
             lose a second of changes.",
            "Unmount it, and mount it again as root with fuseblk. Until then use fsync or \
             `sync PATH`.",
        ),
    ];
    let applying = all.into_iter().filter(|(applies, ..)| *applies);
    let remarks: Vec<_> = applying
        .map(|(_, level, finding, remedy)| level.remark("options", finding, remedy))
        .collect();
    match remarks.is_empty() {
        true => vec![Remark::ok("options", "Its options and type add no limitation.")],
        false => remarks,
    }
}
