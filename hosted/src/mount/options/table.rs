//! The table of mount options, from which the parser, the help and the reference page come.

use super::{MountOptions, no_server, unquoted};
use crate::mount::rejoin::RejoinPolicy;
use crate::sys::log::Level;
use crate::{duration, size};
use outrider_core::client::fs::{ShownSnapshots, SyncPolicy};
use outrider_core::format::Ino;
use outrider_core::format::quorum::Slot;
use outrider_core::format::snapshots::InoKind;
use outrider_util::metrics_http::parse_address;
use std::time::Duration;

/// A mount option, with its opposite and its other names.
#[derive(Debug)]
pub struct MountOption {
    /// The ways to write it. A word in capitals stands for a value.
    pub forms: &'static [&'static str],
    /// What applies without it; empty if that goes without saying.
    pub default: &'static str,
    /// Its description, in whole sentences.
    pub help: &'static str,
    pub(super) effect: Effect,
}

/// What an option changes, given the name by which it was written.
#[derive(Debug, Clone, Copy)]
pub(super) enum Effect {
    Flag(fn(&mut MountOptions, &str)),
    /// Also takes the value, which may be empty. Returns `None` if that is invalid.
    Value(fn(&mut MountOptions, &str, &str) -> Option<()>),
}

impl MountOption {
    /// The option that has this name.
    pub(super) fn find(name: &str) -> Option<&'static MountOption> {
        let has_name = |form: &&str| form.split('=').next() == Some(name);
        MOUNT_OPTIONS.iter().find(|option| option.forms.iter().any(has_name))
    }
}

/// The meaning of a word, if it is one of these.
fn choose<T: Copy>(word: &str, choices: &[(&str, T)]) -> Option<T> {
    choices.iter().find(|(name, _)| *name == word).map(|(_, meaning)| *meaning)
}

/// A number of MiB, or a size with a suffix, which is rounded up.
fn mebibytes(value: &str) -> Option<u16> {
    match value.ends_with(char::is_alphabetic) {
        true => size::parse(value).ok()?.div_ceil(1 << 20).try_into().ok(),
        false => value.parse().ok(),
    }
}

/// All mount options, in the order of the help.
pub const MOUNT_OPTIONS: &[MountOption] = &[
    MountOption {
        forms: &["ro", "rw"],
        default: "rw",
        help: "Read-only or writable.",
        effect: Effect::Flag(|it, name| it.read_only = name == "ro"),
    },
    MountOption {
        forms: &["snapshot"],
        default: "",
        help: "Read an unused copy of a volume without a server. Implies ro, and conflicts with \
               rw, except for the rw that mount(8) adds by default.",
        effect: Effect::Flag(|it, _| it.serverless = true),
    },
    MountOption {
        forms: &["verify", "noverify"],
        default: "verify",
        help: "Whether reads verify the checksums of file data. noverify returns corrupt data, \
               and a replica's known bad data, without an error. It needs ro or snapshot. A \
               remount does not change this.",
        effect: Effect::Flag(|it, name| it.verify = name == "verify"),
    },
    MountOption {
        forms: &["closed"],
        default: "",
        help: "Mount a volume that a repair has closed. First stop the services that read its \
               files as root for their users.",
        effect: Effect::Flag(|it, _| it.admits_closed = true),
    },
    MountOption {
        forms: &["anyowner"],
        default: "",
        help: "With snapshot, mount a replica that another host has last updated. Use that for a \
               copy of its device, or after you have stopped its updates.",
        effect: Effect::Flag(|it, _| it.admits_any_owner = true),
    },
    MountOption {
        forms: &["sharedlayers"],
        default: "",
        help: "Mount beside other hosts although the device has a layer that keeps state, such as \
               a thin volume. Use that only if this host serves the device to all others.",
        effect: Effect::Flag(|it, _| it.has_shared_layers = true),
    },
    MountOption {
        forms: &["clone", "noclone"],
        default: "clone",
        help: "Whether copy_file_range(2), and so cp, clones large files on a volume with the \
               feature clones. A remount does not change this.",
        effect: Effect::Flag(|it, name| it.clones_copies = name == "clone"),
    },
    MountOption {
        forms: &["subdir=PATH"],
        default: "the volume's root",
        help: "Mount this directory of the volume. Needs root. Put a path with commas in double \
               quotes.",
        effect: Effect::Value(|it, _, value| {
            it.subdir = Some(unquoted(value)?.into());
            Some(())
        }),
    },
    MountOption {
        forms: &["snapdir=all", "snapdir=public", "snapdir=none"],
        default: "snapdir=all",
        help: "The snapshots that .snapshots has. With public, not even root can read private \
               ones, and a service that reads as root for its users can serve the others. A \
               remount does not change this.",
        effect: Effect::Value(|it, _, value| {
            use ShownSnapshots::{All, None, Public};
            it.snapshots = choose(value, &[("all", All), ("public", Public), ("none", None)])?;
            Some(())
        }),
    },
    MountOption {
        forms: &["snaproot=INODE"],
        default: "",
        help: "Mount the snapshot that has this inode number in the root's .snapshots. outrider \
               snapshot mount sets this. It implies ro, and replaces snapdir.",
        effect: Effect::Value(|it, _, value| {
            let top = Ino(value.parse().ok()?);
            (InoKind::of(top) == InoKind::InView).then(|| it.snapshots = ShownSnapshots::Only(top))
        }),
    },
    MountOption {
        forms: &["remount"],
        default: "",
        help: "Change ro, nodev, nosuid and noexec of an existing mount; the last three stay \
               unless they are named. A mount that started with ro cannot become writable.",
        effect: Effect::Flag(|it, _| it.remount = true),
    },
    MountOption {
        forms: &["suid", "nosuid"],
        default: "suid",
        help: "Whether set-user-ID and set-group-ID bits take effect.",
        effect: Effect::Flag(|it, name| it.nosuid = name == "nosuid"),
    },
    MountOption {
        forms: &["exec", "noexec"],
        default: "exec",
        help: "Whether files can be executed.",
        effect: Effect::Flag(|it, name| it.noexec = name == "noexec"),
    },
    MountOption {
        forms: &["dev", "nodev"],
        default: "nodev, but dev through mount(8)",
        help: "Whether device files can be opened.",
        effect: Effect::Flag(|it, name| it.nodev = name == "nodev"),
    },
    MountOption {
        forms: &["allow_other", "noallow_other"],
        default: "allow_other",
        help: "Whether users other than the one that mounted have access.",
        effect: Effect::Flag(|it, name| it.allow_other = name == "allow_other"),
    },
    MountOption {
        forms: &["idmap", "noidmap"],
        default: "noidmap",
        help: "Whether idmapped mounts are allowed, as containers use them. Needs Linux 6.12.",
        effect: Effect::Flag(|it, name| it.idmap = name == "idmap"),
    },
    MountOption {
        forms: &["noatime", "norelatime", "relatime", "atime"],
        default: "noatime",
        help: "With relatime or atime, reads update access times by the relatime rule. A remount \
               does not change this.",
        effect: Effect::Flag(|it, name| it.relatime = !name.starts_with("no")),
    },
    MountOption {
        forms: &["diratime", "nodiratime"],
        default: "diratime",
        help: "Whether that includes directories.",
        effect: Effect::Flag(|it, name| it.nodiratime = name == "nodiratime"),
    },
    MountOption {
        forms: &["dirsync"],
        default: "",
        help: "A call that changes a directory returns when that is durable: creating, linking, \
               renaming and removing. A remount does not change this.",
        effect: Effect::Flag(|it, _| it.sync_policy = it.sync_policy.max(SyncPolicy::Directories)),
    },
    MountOption {
        forms: &["wsync"],
        default: "",
        help: "The same, and also for attributes, extended attributes, truncation and \
               fallocate(2), but not for writes. nfs-ganesha needs this.",
        effect: Effect::Flag(|it, _| it.sync_policy = SyncPolicy::Metadata),
    },
    MountOption {
        forms: &["context=LABEL", "fscontext=LABEL", "defcontext=LABEL", "rootcontext=LABEL"],
        default: "",
        help: "SELinux labels, which are passed to the kernel. Put a label with commas in double \
               quotes.",
        effect: Effect::Value(|it, name, value| {
            let label = unquoted(value)?;
            it.contexts.retain(|other| other.split('=').next() != Some(name));
            it.contexts.push(format!("{name}=\"{label}\""));
            Some(())
        }),
    },
    MountOption {
        forms: &["acl", "user_xattr"],
        default: "",
        help: "Accepted without effect: access control lists are a feature of the volume, and \
               user attributes always work.",
        effect: Effect::Flag(|it, name| it.acl |= name == "acl"),
    },
    MountOption {
        forms: &["noserver=wait", "noserver=eio:SECONDS"],
        default: "requests wait, but mounting fails after 60 s",
        help: "What happens while no server is reachable. With wait, requests and mounting both \
               wait without a limit. With eio, they fail after this time.",
        effect: Effect::Value(|it, _, value| {
            it.no_server = Some(no_server(value)?);
            Some(())
        }),
    },
    MountOption {
        forms: &["offline=wait", "offline=error"],
        default: "offline=wait",
        help: "Whether a request for offline data waits until that is staged, or fails with \
               ENODATA.",
        effect: Effect::Value(|it, _, value| {
            it.fails_offline = choose(value, &[("wait", false), ("error", true)])?;
            Some(())
        }),
    },
    MountOption {
        forms: &["rejoin=auto", "rejoin=strict", "rejoin=always", "rejoin=never"],
        default: "rejoin=auto",
        help: "What happens after an eviction. Except with never, the mount joins again, and \
               files that were open for writing or locked fail with EIO until they are closed. \
               Until then, auto lets a process that has lost a lock, and its children, change \
               nothing, and refuses all changes in the locked file's project or, without one, \
               by the holder's user; strict lets no process change anything; always restricts \
               nothing else. With never, every request fails with EIO, and a crashed mount is not \
               restarted.",
        effect: Effect::Value(|it, _, value| {
            use RejoinPolicy::{Always, Auto, Never, Strict};
            let policies =
                [("auto", Auto), ("strict", Strict), ("always", Always), ("never", Never)];
            it.rejoin = choose(value, &policies)?;
            Some(())
        }),
    },
    MountOption {
        forms: &["sync_timeout=SECONDS"],
        default: "30",
        help: "How long sync, syncfs and umount(2) wait for the mount, such as 30 or 2m.",
        effect: Effect::Value(|it, _, value| {
            let seconds = duration::seconds(value).ok().filter(|seconds| *seconds > 0)?;
            it.sync_timeout = Duration::from_secs(seconds.into());
            Some(())
        }),
    },
    MountOption {
        forms: &["fuseblk", "nofuseblk"],
        default: "fuseblk for a writable mount, where that is possible",
        help: "Mount with a loop device, which sync needs, or fail; or use none.",
        effect: Effect::Flag(|it, name| it.fuseblk = Some(name == "fuseblk")),
    },
    MountOption {
        forms: &["journal", "nojournal"],
        default: "journal, if the volume has that feature",
        help: "Whether fsync writes to the client's journal, or waits for the leader.",
        effect: Effect::Flag(|it, name| it.journal = name == "journal"),
    },
    MountOption {
        forms: &["discard", "nodiscard"],
        default: "nodiscard",
        help: "Whether freed space is given back to the device within seconds.",
        effect: Effect::Flag(|it, name| it.discard = name == "discard"),
    },
    MountOption {
        forms: &["encrypt", "noencrypt"],
        default: "encrypt",
        help: "Whether to encrypt the connection to the leader, if that supports it. With the \
               volume feature wire-encryption, noencrypt has no effect. A remount cannot change \
               this option.",
        effect: Effect::Flag(|it, name| it.encrypt = name == "encrypt"),
    },
    MountOption {
        forms: &["clusterlocks", "locallocks"],
        default: "clusterlocks",
        help: "Whether flock and fcntl locks hold on all hosts, or only among the processes of \
               this one.",
        effect: Effect::Flag(|it, name| it.cluster_locks = name == "clusterlocks"),
    },
    MountOption {
        forms: &["cache", "nocache"],
        default: "cache",
        help: "Whether the kernel caches dentries, attributes and the pages of programs until \
               another host changes them.",
        effect: Effect::Flag(|it, name| it.cache = name == "cache"),
    },
    MountOption {
        forms: &["pagecache", "nopagecache"],
        default: "for files that are not being changed, snapshots and programs",
        help: "Whether the page cache serves read(2) for all read-only opens, or for none. \
               With pagecache, a file that is still being written is read through it too, and \
               its appends then wait for its readers. With nopagecache, every read is a request \
               to the mount.",
        effect: Effect::Flag(|it, name| it.page_cache = Some(name == "pagecache")),
    },
    MountOption {
        forms: &["datacache=MIB"],
        default: "64, and free memory up to 1/4 of the memory of the host or the cgroup",
        help: "Memory for file data that was read or written recently, up to 65535 MiB, such as \
               512 or 1G. It is locked, and the mount then uses no free memory for file data. \
               With 0, the mount only reads ahead.",
        effect: Effect::Value(|it, _, value| {
            it.data_cache_mib = Some(mebibytes(value)?);
            Some(())
        }),
    },
    MountOption {
        forms: &["metacache=MIB"],
        default: "1/64 of the memory of the host or the cgroup, from 32 to 1024",
        help: "Memory for metadata blocks that were read recently, from 8 to 65535 MiB, such as \
               512 or 1G. A million files in use need about 300.",
        effect: Effect::Value(|it, _, value| {
            it.metadata_cache_mib = Some(mebibytes(value).filter(|mib| *mib >= 8)?);
            Some(())
        }),
    },
    MountOption {
        forms: &["quorum_slot_nr=NR"],
        default: "",
        help: "Also run the server of this quorum slot. Conflicts with ro.",
        effect: Effect::Value(|it, _, value| {
            it.quorum_slot = Some(Slot::new(value.parse().ok()?)?);
            Some(())
        }),
    },
    MountOption {
        forms: &["fence=PROGRAM"],
        default: "",
        help: "The absolute path of that server's fencing program; see outrider server --fence.",
        effect: Effect::Value(|it, _, value| {
            it.fence = Some(value.starts_with('/').then(|| value.into())?);
            Some(())
        }),
    },
    MountOption {
        forms: &["courtesy_ms=MS"],
        default: "600000",
        help: "When that server evicts an unresponsive client without a conflict; see outrider \
               server --courtesy-ms.",
        effect: Effect::Value(|it, _, value| {
            it.courtesy_ms = Some(duration::milliseconds(value).ok()?);
            Some(())
        }),
    },
    MountOption {
        forms: &["watchdog", "nowatchdog"],
        default: "watchdog",
        help: "Whether to run a watchdog. Without one, a mount that was paused may return stale \
               data.",
        effect: Effect::Flag(|it, name| it.watchdog = !name.starts_with("no")),
    },
    MountOption {
        forms: &["metrics=ADDRESS:PORT"],
        default: "",
        help: "Serve the metrics of the mount and the volume at http://ADDRESS:PORT/metrics. A \
               port alone listens on 127.0.0.1.",
        effect: Effect::Value(|it, _, value| {
            it.metrics = Some(parse_address(value).ok()?);
            Some(())
        }),
    },
    MountOption {
        forms: &["verbose", "quiet"],
        default: "",
        help: "Also log routine events, or log only warnings and errors. This applies to an \
               embedded server too.",
        effect: Effect::Flag(|it, name| {
            it.log_level = Some(if name == "verbose" { Level::Info } else { Level::Warning });
        }),
    },
    MountOption {
        forms: &["log=FILTER"],
        default: "notice",
        help: "The log filter, as for outrider log-level, with + in place of each comma. This \
               applies to an embedded server too.",
        effect: Effect::Value(|it, _, value| {
            it.log = Some(it.log.unwrap_or_default().and(value).ok()?);
            Some(())
        }),
    },
];

#[cfg(test)]
mod tests {
    use super::{MOUNT_OPTIONS, MountOptions};

    #[test]
    fn every_form_parses() {
        let examples = [
            ("=NR", "=1"),
            ("INODE", "562949953421313"),
            ("SECONDS", "5"),
            ("ADDRESS:PORT", "9477"),
            ("FILTER", "debug"),
            ("noverify", "noverify,ro"),
            ("=MIB", "=8"),
            ("=MS", "=0,quorum_slot_nr=1"),
            ("=PROGRAM", "=/bin/true,quorum_slot_nr=1"),
        ];
        for form in MOUNT_OPTIONS.iter().flat_map(|option| option.forms) {
            let list = examples.iter().fold((*form).to_owned(), |it, (a, b)| it.replace(a, b));
            assert!(MountOptions::parse(&list, false).is_ok(), "{list}");
        }
    }
}
