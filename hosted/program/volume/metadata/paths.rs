//! The paths and extents of inodes for reports, read from a device that may be in use.
//!
//! A mount would need the cluster lock of the very file that hosts are waiting for. It would add to
//! the contention, block behind a hung holder, and make the leader evict a courtesy client.
//!
//! # Invariants
//!
//! * A caller gets names only with `CAP_DAC_READ_SEARCH`, with which it can list every directory.
//! * The lookups end after [`BUDGET`], even if the device hangs. A name that is uncommitted,
//!   unreadable or late is unknown.

use crate::failure::Failure;
use crate::volume::metadata::lookups::Lookups;
use outrider_core::client::fs::ROOT;
use outrider_core::format::Ino;
use outrider_core::format::bad_data::{BadRange, Fault};
use outrider_core::format::btree::TreeRoot;
use outrider_core::format::item::{Dirent, FileExtent, Inode, Mapping};
use outrider_core::format::key::{FileBlock, ItemKey, Key};
use outrider_core::lock::{GROUP_KEYS, LockName, Scope};
use outrider_direct::read::manifest::Manifest;
use outrider_direct::read::walk::Tree;
use outrider_hosted::sys::timed_call::RepeatedCall;
use rustix::thread::{CapabilitySet, capabilities};
use std::path::Path;
use std::time::{Duration, Instant};

/// The time for all lookups of one report.
const BUDGET: Duration = Duration::from_secs(2);
/// The most components of a path, which ends a cycle in corrupt metadata.
const DEPTH_MAX: usize = 2048;

/// The names of one report. Paths begin with `/`, which is the volume's root.
pub(crate) struct Paths<'d> {
    device: &'d Path,
    /// Set at the first lookup.
    until: Option<Instant>,
    commit: Option<Commit>,
}

impl<'d> Paths<'d> {
    /// Reads nothing yet.
    pub(crate) fn new(device: &'d Path) -> Paths<'d> {
        Paths { device, until: None, commit: None }
    }

    /// The first path of an inode.
    pub(crate) fn of(&mut self, ino: Ino) -> Option<String> {
        self.first_of(ino, ino)
    }

    /// The first path that an inode has in the snapshot with this manifest, by its live number.
    pub(crate) fn in_snapshot(&mut self, manifest: TreeRoot, ino: Ino) -> Option<String> {
        if !may_see_names() {
            return None;
        }
        self.look_up(move |Commit { lookups, .. }| {
            first_path(lookups, &lookups.manifest(&manifest, Tree::SnapshotManifest)?, ino)
        })?
    }

    /// The path of the first inode under a lock.
    pub(crate) fn under(&mut self, lock: LockName) -> Option<String> {
        match lock.scope() {
            Scope::Inode(ino) => self.of(ino),
            Scope::Group(ino) => self.first_of(ino, Ino(ino.0 + (GROUP_KEYS - 1))),
            Scope::Index(..) | Scope::Tags | Scope::Private(_) | Scope::Rename => None,
        }
    }

    /// Whether a live file has a name, and still has a block of this range. `None` if unknown.
    pub(crate) fn has(&mut self, range: BadRange) -> Option<bool> {
        self.look_up(move |commit| commit.has(&range))
    }

    /// Whether an inode other than the root has a name. `None` if unknown.
    pub(crate) fn exists(&mut self, ino: Ino) -> Option<bool> {
        self.look_up(move |commit| Ok(link(&commit.lookups, &commit.manifest, ino, ino)?.is_some()))
    }

    fn first_of(&mut self, first: Ino, last: Ino) -> Option<String> {
        if !may_see_names() {
            return None;
        }
        self.look_up(move |commit| path(&commit.lookups, &commit.manifest, first, last))?
    }

    fn look_up<T: Send + 'static>(
        &mut self,
        find: impl Fn(&Commit) -> Result<T, Failure> + Copy + Send + 'static,
    ) -> Option<T> {
        static LOOKUP: RepeatedCall = RepeatedCall::new();
        let until = *self.until.get_or_insert_with(|| Instant::now() + BUDGET);
        // A busy leader may reuse the blocks being read; a retry uses a newer root.
        (0..3).take_while(|_| Instant::now() < until).find_map(|_| {
            let (commit, device) = (self.commit.take(), self.device.to_owned());
            let look_up = move || {
                let commit = commit.or_else(|| Commit::newest(&device, until))?;
                Some((find(&commit).ok()?, commit))
            };
            let left = until.saturating_duration_since(Instant::now());
            let (found, commit) = LOOKUP.with_timeout(left, look_up).ok()??;
            self.commit = Some(commit);
            Some(found)
        })
    }
}

fn may_see_names() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::DAC_READ_SEARCH))
}

/// What a lock covers, in words.
pub(crate) fn describe(lock: LockName) -> String {
    match lock.scope() {
        Scope::Inode(ino) => format!("inode {}", ino.0),
        Scope::Group(ino) => format!("inodes {}-{}", ino.0, ino.0 + (GROUP_KEYS - 1)),
        Scope::Index(..) if lock == LockName::LIMITS => "quota limits".to_owned(),
        Scope::Index(..) => "an index of inodes".to_owned(),
        Scope::Tags => "tagged attributes".to_owned(),
        Scope::Private(client) => format!("items of client {client}"),
        Scope::Rename => "renames between directories".to_owned(),
    }
}

/// The first path of an inode in a manifest, if it has one.
pub(crate) fn first_path(
    lookups: &Lookups,
    manifest: &Manifest,
    ino: Ino,
) -> Result<Option<String>, Failure> {
    path(lookups, manifest, ino, ino)
}

fn path(
    lookups: &Lookups,
    manifest: &Manifest,
    mut first: Ino,
    mut last: Ino,
) -> Result<Option<String>, Failure> {
    let mut names = Vec::new();
    while !(first..=last).contains(&ROOT) {
        let link = link(lookups, manifest, first, last)?.filter(|_| names.len() < DEPTH_MAX);
        let Some((dir, name)) = link else { return Ok(None) };
        names.push(name);
        (first, last) = (dir, dir);
    }
    names.reverse();
    Ok(Some(format!("/{}", names.join("/"))))
}

/// The directory and the name of the first link to one of these inodes.
fn link(
    lookups: &Lookups,
    manifest: &Manifest,
    first: Ino,
    last: Ino,
) -> Result<Option<(Ino, String)>, Failure> {
    let keys = Key::backref(first, Ino(0), 0)..=Key::backref(last, Ino(u64::MAX), u64::MAX);
    lookups.find(manifest, keys, |key, value| {
        let ItemKey::Backref { dir, .. } = key else { return Ok(None) };
        let name = Dirent::parse(value)?.name;
        Ok(Some((dir, String::from_utf8_lossy(name.bytes()).into_owned())))
    })
}

/// The items of one commit.
struct Commit {
    lookups: Lookups,
    manifest: Manifest,
}

impl Commit {
    fn newest(device: &Path, until: Instant) -> Option<Commit> {
        let lookups = Lookups::open(device, Some(until)).ok()?;
        let top = lookups.volume.newest_root().ok()?.fields().manifest;
        Some(Commit { manifest: lookups.manifest(&top, Tree::Manifest).ok()?, lookups })
    }

    fn has(&self, range: &BadRange) -> Result<bool, Failure> {
        let key = Key::inode(range.ino);
        let inode = self
            .lookups
            .find(&self.manifest, key..=key, |_, value| Inode::parse(value).map(Some))?;
        let has_data = inode.is_some_and(|it| it.nlink > 0 && it.online_blocks > 0);
        if !has_data || range.fault == Fault::More {
            return Ok(has_data);
        }
        let keys = Key::extent(range.ino, range.first)..=Key::extent(range.ino, FileBlock::MAX);
        let found = self.lookups.find(&self.manifest, keys, |key, value| {
            let ItemKey::Extent { last, .. } = key else { return Ok(None) };
            let extent = FileExtent::parse(last, value)?;
            let (first, end) = (extent.first(), last.0 + 1);
            let is_mapped = matches!(extent.mapping, Mapping::Data(data)
                if range.is_mapped_by(first, data.at, end - first.0));
            Ok((is_mapped || end >= range.end()).then_some(is_mapped))
        });
        Ok(found? == Some(true))
    }
}
