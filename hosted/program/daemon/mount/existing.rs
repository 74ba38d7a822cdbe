//! Detection of a mount that is already there.
//!
//! The kernel refuses to mount a disk on top of itself. Each FUSE mount is a new file system to the
//! kernel, so the program has to check that.

use super::follow::topmost;
use outrider_core::client::fs::ShownSnapshots;
use outrider_hosted::mount::MountOptions;
use outrider_hosted::sys::mountinfo::MountEntry;
use outrider_hosted::sys::mountinfo::marker::FoundMarker;
use outrider_hosted::sys::procfs::Process;
use std::path::Path;

/// A mount of the same volume, or of the same directory of it, at the same place.
pub(crate) struct Existing {
    entry: MountEntry,
    /// The options of its process, if that can be found.
    options: Option<MountOptions>,
}

impl Existing {
    /// The topmost mount at `dir`, if it is the volume on `device`, or this directory of it.
    pub(crate) fn find(device: &Path, subdir: Option<&Path>, dir: &Path) -> Option<Existing> {
        let entry = topmost(device, dir)?;
        let options = options_of(&entry);
        // The mount table has the path with its links resolved.
        let named = options.as_ref().and_then(|options| options.subdir.as_deref());
        let is_same = entry.root == Path::new("/").join(subdir.unwrap_or(Path::new("")))
            || (subdir.is_some() && named == subdir);
        is_same.then_some(Existing { entry, options })
    }

    /// Whether it has these options. A restriction may have been added by a remount, and must not
    /// have been lifted by one. The log's settings and the spelling of the directory do not count.
    pub(crate) fn has_options(&self, wanted: &MountOptions) -> bool {
        let essence = |options: &MountOptions| MountOptions {
            subdir: None,
            log: None,
            log_level: None,
            read_only: false,
            noexec: false,
            nosuid: false,
            nodev: false,
            ..options.clone()
        };
        let has = |flag| self.entry.flags.split(',').any(|it| it == flag);
        let restrictions = |options: &MountOptions| {
            [options.read_only, options.noexec, options.nosuid, options.nodev]
        };
        let original = self.options.as_ref().map_or([false; 4], restrictions);
        let mut flags = ["ro", "noexec", "nosuid", "nodev"]
            .into_iter()
            .zip(restrictions(wanted).into_iter().zip(original));
        flags.all(|(flag, (is_wanted, was_given))| if is_wanted { has(flag) } else { !was_given })
            && self.options.as_ref().is_none_or(|options| essence(options) == essence(wanted))
    }
}

/// Whether a mount is known to hide snapshots from root.
pub(crate) fn hides_snapshots(mount: &MountEntry) -> bool {
    options_of(mount).is_some_and(|it| it.snapshots != ShownSnapshots::All)
}

fn options_of(mount: &MountEntry) -> Option<MountOptions> {
    MountOptions::parse(&option_list(mount)?, true).ok()
}

/// The options on the command line of a mount's process.
pub(crate) fn option_list(mount: &MountEntry) -> Option<String> {
    let pid = FoundMarker::find(mount)?.pid.as_raw_pid().cast_unsigned();
    let arguments = Process::listed(pid).arguments();
    let lists = arguments.array_windows().filter_map(|[before, word]| match before.as_str() {
        "-o" => Some(word.as_str()),
        _ => word.strip_prefix("-o").filter(|list| !list.is_empty()),
    });
    let implied = arguments.get(1).filter(|command| *command == "salvage").map(|_| "ro,snapshot");
    Some(lists.chain(implied).collect::<Vec<_>>().join(","))
}
