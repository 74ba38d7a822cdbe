//! Mount options: parsing of the `-o` list. To add one, give it a field and a row of the table.
//!
//! # Invariants
//!
//! * An unknown option is rejected. If it were ignored, that would be noticed only when it is
//!   needed.

mod table;

use super::rejoin::RejoinPolicy;
use crate::duration;
use crate::sys::log::{Directives, Level};
use crate::sys::mountinfo::SNAPSHOT_ROOT;
use outrider_core::client::fs::{ShownSnapshots, SyncPolicy};
use outrider_core::format::quorum::Slot;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use table::Effect;
pub use table::{MOUNT_OPTIONS, MountOption};

/// The behaviour of requests while no server is reachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoServer {
    /// Requests wait indefinitely.
    Wait,
    /// Requests fail once no server has been reachable for this long.
    Fail(Duration),
}

/// Declares each field of [`MountOptions`] together with its default.
macro_rules! fields {
    ($( $(#[$doc:meta])* $name:ident: $type:ty = $default:expr, )*) => {
        /// Parsed mount options.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct MountOptions { $( $(#[$doc])* pub $name: $type, )* }

        impl Default for MountOptions {
            fn default() -> MountOptions {
                MountOptions { $( $name: $default, )* }
            }
        }
    };
}

fields! {
    /// Change the flags of an existing mount.
    remount: bool = false,
    /// The mount is read-only.
    read_only: bool = false,
    /// The volume is an unused copy, and is read without a server.
    serverless: bool = false,
    /// Reads verify the checksums of file data.
    verify: bool = true,
    /// The volume may be one that a repair has closed.
    admits_closed: bool = false,
    /// The device may be a replica that another host updates.
    admits_any_owner: bool = false,
    /// Other hosts reach the volume through this host's layers, and run none of their own.
    has_shared_layers: bool = false,
    /// Large copies share blocks, if the volume has the feature `clones`.
    clones_copies: bool = true,
    /// The directory of the volume to mount, instead of its root.
    subdir: Option<PathBuf> = None,
    /// The snapshots that the mount shows.
    snapshots: ShownSnapshots = ShownSnapshots::All,
    /// Users other than the mounting user have access.
    allow_other: bool = true,
    /// Device files cannot be opened.
    nodev: bool = true,
    /// Set-user-ID has no effect.
    nosuid: bool = false,
    /// Nothing can be executed.
    noexec: bool = false,
    /// Reads update access times, by Linux's `relatime` rule.
    relatime: bool = false,
    /// Directories are exempt from that.
    nodiratime: bool = false,
    /// The changes that are durable before their call returns.
    sync_policy: SyncPolicy = SyncPolicy::None,
    /// Whether to mount as `fuseblk`. By default a writable mount does where it can.
    fuseblk: Option<bool> = None,
    /// How long sync(2), syncfs(2) and umount(2) wait for the mount.
    sync_timeout: Duration = Duration::from_secs(30),
    /// SELinux options, each as `name="label"`.
    contexts: Vec<String> = Vec::new(),
    /// The option `acl` was given. Whether ACLs work depends on the volume alone.
    acl: bool = false,
    /// flock(2) and fcntl(2) locks are cluster-wide rather than local to this host.
    cluster_locks: bool = true,
    /// Syncs go to a journal if the volume has that feature; otherwise each commits a transaction.
    journal: bool = true,
    /// Freed space is discarded in the background.
    discard: bool = false,
    /// The connection to the leader is encrypted even if the volume does not require it.
    encrypt: bool = true,
    /// The behaviour without a server. With [`None`], requests wait, but the initial connection has
    /// a timeout.
    no_server: Option<NoServer> = None,
    /// Requests that meet offline data fail instead of waiting.
    fails_offline: bool = false,
    /// The behaviour after an eviction.
    rejoin: RejoinPolicy = RejoinPolicy::Auto,
    /// The quorum slot of the embedded server.
    quorum_slot: Option<Slot> = None,
    /// The fencing program of the embedded server. Requires `quorum_slot`.
    fence: Option<PathBuf> = None,
    /// The embedded server's limit for a courtesy client. Requires `quorum_slot`.
    courtesy_ms: Option<u32> = None,
    /// Run a watchdog process.
    watchdog: bool = true,
    /// The kernel caches dentries and attributes.
    cache: bool = true,
    /// With `cache`, whether the page cache serves all read-only opens or none. By default it
    /// serves snapshots, immutable files and programs.
    page_cache: Option<bool> = None,
    /// The size of the mount's own cache of file data, in MiB. By default it uses free memory.
    data_cache_mib: Option<u16> = None,
    /// The size of its cache of metadata blocks, in MiB. By default it follows the memory.
    metadata_cache_mib: Option<u16> = None,
    /// Allow idmapped mounts, as containers use.
    idmap: bool = false,
    /// The address of the metrics exporter.
    metrics: Option<SocketAddr> = None,
    /// The log level set by `verbose` or `quiet`.
    log_level: Option<Level> = None,
    /// The log filter, applied after `verbose` or `quiet`.
    log: Option<Directives> = None,
}

/// An invalid mount option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OptionError {
    /// The option is unknown.
    Unknown(String),
    /// The option's value is invalid or missing.
    Value(String),
    /// The first option requires the second.
    Requires(&'static str, &'static str),
    /// `ro` conflicts with an embedded server, which writes to the device.
    ReadOnlyServer,
    /// `snapshot` conflicts with `rw`.
    WritableSnapshot,
    /// `noverify` requires `ro`.
    WritableUnverified,
    /// The option is known but not supported.
    Unsupported(String),
}

impl std::fmt::Display for OptionError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            OptionError::Unknown(option) => {
                write!(f, "unknown mount option {option}; see outrider mount --help")
            }
            OptionError::Value(option) => {
                write!(f, "invalid value in mount option {option}; ")?;
                if let Some(known) = option.split('=').next().and_then(MountOption::find) {
                    let summary = known.help.split(". ").next().unwrap_or_default();
                    let (forms, summary) =
                        (known.forms.join(" or "), summary.trim_end_matches('.'));
                    write!(f, "expected {forms} ({summary}); ")?;
                }
                f.write_str("see outrider mount --help")
            }
            OptionError::Requires(option, other) => {
                write!(f, "mount option {option} requires {other}=NR, because it is for a server")
            }
            OptionError::ReadOnlyServer => f.write_str(
                "ro conflicts with quorum_slot_nr, because a server writes to the volume; use \
                 outrider server to run a server without a mount",
            ),
            OptionError::WritableSnapshot => f.write_str(
                "snapshot conflicts with rw; to write to a copy, give it its own servers with \
                 outrider tune -Q",
            ),
            OptionError::WritableUnverified => f.write_str(
                "noverify needs a mount that starts with ro; to read one corrupt file on a \
                 writable mount, use outrider checksums off",
            ),
            OptionError::Unsupported(option) => {
                write!(f, "mount option {option} is not supported yet; mount without it")
            }
        }
    }
}

impl std::error::Error for OptionError {}

/// Options of other file systems that are refused.
const UNSUPPORTED: [&str; 4] = ["sync", "mand", "strictatime", "lazytime"];

/// Options that are ignored: they describe every mount, or are meant for other readers of fstab.
const IGNORED: &[&str] = &[
    "defaults",
    "auto",
    "noauto",
    "user",
    "nouser",
    "users",
    "owner",
    "group",
    "nofail",
    "_netdev",
    "async",
    "seclabel",
    "nostrictatime",
    "nolazytime",
    "iversion",
    "noiversion",
    "loud",
    "silent",
];

/// Prefixes of ignored options that are meant for other programs.
const IGNORED_PREFIXES: [&str; 3] = ["x-", "X-", "comment="];

impl MountOptions {
    /// Parses a comma-separated list. Of two conflicting options, the last wins. `snapshot` implies
    /// `ro` and conflicts with `rw`. Unknown options are ignored with `sloppy`, and with `remount`,
    /// for which mount(8) adds the options from the mount table.
    ///
    /// # Errors
    ///
    /// For the first invalid option.
    pub fn parse(list: &str, sloppy: bool) -> Result<MountOptions, OptionError> {
        let mut options = MountOptions::default();
        let remount = split(list).any(|option| option == "remount");
        let mut wants_rw = false;
        for option in split(list) {
            match option {
                "rw" => wants_rw = true,
                "ro" => wants_rw = false,
                _ => {}
            }
            match options.take(option) {
                Err(OptionError::Unknown(_)) if sloppy || remount => {}
                result => result?,
            }
        }
        if remount {
            return Ok(options);
        }
        if options.serverless && wants_rw {
            return Err(OptionError::WritableSnapshot);
        }
        options.read_only |= options.serverless || options.snapshots.top().is_some();
        if !options.verify && !options.read_only {
            return Err(OptionError::WritableUnverified);
        }
        if options.fence.is_some() && options.quorum_slot.is_none() {
            return Err(OptionError::Requires("fence", "quorum_slot_nr"));
        }
        if options.courtesy_ms.is_some() && options.quorum_slot.is_none() {
            return Err(OptionError::Requires("courtesy_ms", "quorum_slot_nr"));
        }
        if options.read_only && options.quorum_slot.is_some() {
            return Err(OptionError::ReadOnlyServer);
        }
        Ok(options)
    }

    /// The directory of the file system that appears at the mount point, unless that is its root.
    #[must_use]
    pub fn mounted_directory(&self) -> Option<PathBuf> {
        if self.snapshots.top().is_none() {
            return self.subdir.clone();
        }
        let below = self.subdir.iter().flat_map(|it| it.iter()).filter(|part| *part != "/");
        Some(Path::new(SNAPSHOT_ROOT).iter().chain(below).collect())
    }

    fn take(&mut self, option: &str) -> Result<(), OptionError> {
        let (name, value) = match option.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (option, None),
        };
        if UNSUPPORTED.contains(&name) {
            return Err(OptionError::Unsupported(name.to_owned()));
        }
        match (MountOption::find(name).map(|known| known.effect), value) {
            (Some(Effect::Flag(set)), None) => set(self, name),
            (Some(Effect::Value(set)), value) => set(self, name, value.unwrap_or_default())
                .ok_or_else(|| OptionError::Value(option.to_owned()))?,
            (Some(Effect::Flag(_)) | None, _) => self.ignore(option)?,
        }
        Ok(())
    }

    fn ignore(&self, option: &str) -> Result<(), OptionError> {
        let known = IGNORED.contains(&option)
            || IGNORED_PREFIXES.iter().any(|prefix| option.starts_with(prefix));
        if known { Ok(()) } else { Err(OptionError::Unknown(option.to_owned())) }
    }
}

/// Splits a list at the commas that are outside double quotes. Unbalanced quotes protect nothing.
fn split(list: &str) -> impl Iterator<Item = &str> {
    let (is_balanced, mut is_quoted) = (list.matches('"').count().is_multiple_of(2), false);
    let options = list.split(move |character| {
        is_quoted ^= is_balanced && character == '"';
        character == ',' && !is_quoted
    });
    options.map(str::trim).filter(|option| !option.is_empty())
}

/// A value without the quotes that protect its commas.
fn unquoted(value: &str) -> Option<&str> {
    let label = value.strip_circumfix('"', '"').unwrap_or(value);
    (!label.is_empty() && !label.contains('"')).then_some(label)
}

fn no_server(value: &str) -> Option<NoServer> {
    if value == "wait" {
        return Some(NoServer::Wait);
    }
    let seconds = duration::seconds(value.strip_prefix("eio:")?).ok()?;
    Some(NoServer::Fail(Duration::from_secs(seconds.into())))
}

#[cfg(test)]
mod tests {
    use super::{MountOptions, NoServer, OptionError};
    use crate::sys::log::Level;
    use outrider_core::format::quorum::Slot;
    use std::time::Duration;

    fn parse(list: &str) -> Result<MountOptions, OptionError> {
        MountOptions::parse(list, false)
    }

    #[test]
    fn fstab_options_are_accepted() {
        let list = "defaults,_netdev,noatime,x-systemd.requires=a,nofail,comment=b,,ro";
        let expected = MountOptions { read_only: true, ..MountOptions::default() };
        assert_eq!(parse(list), Ok(expected));
        assert_eq!(parse(""), Ok(MountOptions::default()));
        assert_eq!(parse("ro,nosuid,suid,rw"), Ok(MountOptions::default()));
    }

    #[test]
    fn locks_are_cluster_wide_by_default() {
        for (list, expected) in
            [("", true), ("locallocks", false), ("locallocks,clusterlocks", true)]
        {
            assert_eq!(parse(list).unwrap().cluster_locks, expected, "{list}");
        }
    }

    #[test]
    fn verbose_and_quiet_set_log_level() {
        for (list, expected) in
            [("", None), ("verbose", Some(Level::Info)), ("verbose,quiet", Some(Level::Warning))]
        {
            assert_eq!(parse(list).unwrap().log_level, expected, "{list}");
        }
        assert!(parse("quiet=1").is_err());
    }

    #[test]
    fn log_options_accumulate_and_are_validated() {
        let parsed = parse("log=lock=trace+info,ro,log=net=debug").unwrap();
        assert_eq!(parsed.log.unwrap().to_string(), "info,lock=trace,net=debug");
        for wrong in ["log", "log=", "log=loud", "log=locks=debug"] {
            assert_eq!(parse(wrong), Err(OptionError::Value(wrong.to_owned())));
        }
    }

    #[test]
    fn last_watchdog_option_counts() {
        for (list, expected) in [("", true), ("nowatchdog", false), ("nowatchdog,watchdog", true)] {
            assert_eq!(parse(list).unwrap().watchdog, expected, "{list}");
        }
    }

    #[test]
    fn nodev_is_the_default() {
        for (list, nodev) in [("", true), ("dev", false), ("dev,nodev", true), ("suid", true)] {
            assert_eq!(parse(list).unwrap().nodev, nodev, "{list}");
        }
    }

    #[test]
    fn noserver_is_wait_or_timeout() {
        let fail = |seconds| Some(NoServer::Fail(Duration::from_secs(seconds)));
        for (list, expected) in [
            ("noserver=wait", Ok(Some(NoServer::Wait))),
            ("noserver=eio:30", Ok(fail(30))),
            ("noserver=eio:", Err("noserver=eio:")),
            ("noserver=eio:-1", Err("noserver=eio:-1")),
            ("noserver", Err("noserver")),
        ] {
            let expected = expected.map_err(|option| OptionError::Value(option.to_owned()));
            assert_eq!(parse(list).map(|options| options.no_server), expected);
        }
    }

    #[test]
    fn snapshot_implies_ro() {
        let expected =
            MountOptions { read_only: true, serverless: true, ..MountOptions::default() };
        for list in ["snapshot", "ro,snapshot", "rw,ro,snapshot", "snapshot,defaults,noatime"] {
            assert_eq!(parse(list), Ok(expected.clone()), "{list}");
        }
        for list in ["snapshot,rw", "rw,snapshot", "ro,snapshot,rw"] {
            assert_eq!(parse(list), Err(OptionError::WritableSnapshot), "{list}");
        }
        assert_eq!(parse("snapshot,quorum_slot_nr=0"), Err(OptionError::ReadOnlyServer));
        assert!(parse("snapshot=1").is_err());
    }

    #[test]
    fn metrics_address_defaults_to_loopback() {
        for (value, at) in [
            ("9477", "127.0.0.1:9477"),
            ("10.0.0.1:9477", "10.0.0.1:9477"),
            ("[::]:9477", "[::]:9477"),
        ] {
            let parsed = parse(&format!("metrics={value}")).unwrap();
            assert_eq!(parsed.metrics, Some(at.parse().unwrap()));
        }
        for wrong in ["metrics", "metrics=", "metrics=host:1", "metrics=70000", "metrics=::1"] {
            assert_eq!(parse(wrong), Err(OptionError::Value(wrong.to_owned())));
        }
    }

    #[test]
    fn selinux_labels_may_contain_quoted_commas() {
        let parsed = parse(r#"context=a,ro,fscontext=u:r:t:s0,context="u:r:t:s0:c1,c2",noexec"#);
        let parsed = parsed.unwrap();
        assert_eq!(parsed.contexts, [r#"fscontext="u:r:t:s0""#, r#"context="u:r:t:s0:c1,c2""#]);
        assert!(parsed.read_only && parsed.noexec);
        assert!(!parse(r#"rootcontext="a,remount,b""#).unwrap().remount);
        assert!(parse(r#"comment=5",ro"#).unwrap().read_only);
        for wrong in
            ["context", "defcontext=", r#"context="""#, r#"context="a"#, r#"context=a"b,c""#]
        {
            assert_eq!(parse(wrong), Err(OptionError::Value(wrong.to_owned())));
        }
    }

    #[test]
    fn subdir_may_contain_quoted_commas() {
        assert_eq!(parse(r#"subdir="a,b/c",ro"#).unwrap().subdir, Some("a,b/c".into()));
        assert!(parse("subdir").is_err() && parse("subdir=").is_err());
    }

    #[test]
    fn rejoin_takes_a_policy() {
        assert_eq!(parse("rejoin=never").unwrap().rejoin, super::RejoinPolicy::Never);
        assert_eq!(parse("rejoin=always,rejoin=auto").unwrap(), MountOptions::default());
        assert!(parse("rejoin").is_err() && parse("rejoin=yes").is_err());
    }

    #[test]
    fn options_of_local_file_systems_are_accepted() {
        let expected = MountOptions { acl: true, ..MountOptions::default() };
        assert_eq!(parse("acl,user_xattr,seclabel"), Ok(expected));
        assert!(parse("noacl").is_err() && parse("nouser_xattr").is_err());
    }

    #[test]
    fn sync_timeout_is_a_positive_number_of_seconds() {
        assert_eq!(parse("sync_timeout=5").unwrap().sync_timeout, Duration::from_secs(5));
        for wrong in ["sync_timeout", "sync_timeout=0", "sync_timeout=-1", "sync_timeout=1ms"] {
            assert_eq!(parse(wrong), Err(OptionError::Value(wrong.to_owned())));
        }
    }

    #[test]
    fn sizes_and_times_take_units() {
        for (typed, plain) in [
            ("metacache=1G,datacache=512MiB", "metacache=1024,datacache=512"),
            ("sync_timeout=30s,noserver=eio:2m", "sync_timeout=30,noserver=eio:120"),
            ("quorum_slot_nr=0,courtesy_ms=1s", "quorum_slot_nr=0,courtesy_ms=1000"),
        ] {
            assert_eq!(parse(typed).unwrap(), parse(plain).unwrap());
        }
        for wrong in ["1048576", "8388608", "64G", "4M", "1GB"] {
            let error = parse(&format!("metacache={wrong}")).unwrap_err().to_string();
            assert!(
                error.contains("expected metacache=MIB") && error.contains("from 8"),
                "{error}"
            );
        }
    }

    #[test]
    fn fence_requires_quorum_slot() {
        let parsed = parse("fence=/bin/true,quorum_slot_nr=2").unwrap();
        assert_eq!(parsed.fence, Some("/bin/true".into()));
        let alone = parse("fence=/bin/true");
        assert_eq!(alone, Err(OptionError::Requires("fence", "quorum_slot_nr")));
        for wrong in ["fence", "fence=", "fence=true"] {
            assert_eq!(parse(wrong), Err(OptionError::Value(wrong.to_owned())));
        }
    }

    #[test]
    fn courtesy_requires_quorum_slot() {
        assert_eq!(parse("courtesy_ms=0,quorum_slot_nr=2").unwrap().courtesy_ms, Some(0));
        let alone = parse("courtesy_ms=0");
        assert_eq!(alone, Err(OptionError::Requires("courtesy_ms", "quorum_slot_nr")));
        assert_eq!(parse("courtesy_ms=1x"), Err(OptionError::Value("courtesy_ms=1x".to_owned())));
    }

    #[test]
    fn unknown_options_are_rejected_unless_sloppy() {
        assert_eq!(parse("ro,subvol=7"), Err(OptionError::Unknown("subvol=7".to_owned())));
        assert_eq!(parse("ro=1"), Err(OptionError::Unknown("ro=1".to_owned())));
        assert_eq!(parse("sync"), Err(OptionError::Unsupported("sync".to_owned())));
        let remount = parse("user_id=0,quorum_slot_nr=0,remount,ro").unwrap();
        assert!(remount.remount && remount.read_only);
        assert_eq!(MountOptions::parse("subvol=7", true), Ok(MountOptions::default()));
        assert!(MountOptions::parse("quorum_slot_nr=x", true).is_err());
        assert!(MountOptions::parse("quorum_slot_nr=7", true).is_err());
        assert_eq!(parse("quorum_slot_nr=6").unwrap().quorum_slot, Slot::new(6));
        assert_eq!(parse("quorum_slot_nr=6,ro"), Err(OptionError::ReadOnlyServer));
    }
}
