//! Snapshots as operations see them: the directories `.snapshots`, and the rules within a view.
//!
//! The reader supplies the items of a [view](View) under its own inode numbers, so operations read
//! them like any others. A `.snapshots` has no items: its inode and entries are made from the list.
//!
//! # Invariants
//!
//! * Each attempt passes [`admit_lock`](OpAttempt::admit_lock) for each inode that it uses. So
//!   nothing changes a snapshot, and no read of one begins once the mount knows it as closing.
//! * A read that has begun ends under the list that it began with, because it holds a buffer. The
//!   leader frees no block of that snapshot before then.
//! * A real entry named `.snapshots` hides the views of its directory.
//! * A snapshot that the mount does not [show](ShownSnapshots) cannot be entered by number either.
//! * A caller that may enter private snapshots sees the mode [`PRIVATE_VIEWS_MODE`] on each
//!   `.snapshots`. That caller may be a service that reads for others, and checks the modes itself.
//! * A program in a snapshot gains no privileges: it may have a flaw that was since corrected.

use super::read::{Copied, FoundEntry};
use super::{OpAttempt, ROOT, Stop, Wait};
use crate::client::op::query::Query;
use crate::client::op::{Op, OpError, OpenAccess, Question, Verdict};
use crate::format::Ino;
use crate::format::item::{Dirent, FileKind, Inode, Name, Time, ValueBuf};
use crate::format::key::{FIRST_POS, ItemKey};
use crate::format::snapshots::{DIRECTORY_NAME, Era, InoKind, Snapshot, VIEW_ALIGNMENT, View};
use crate::lock::{GROUP_KEYS, Mode};
use crate::mutant;

/// The mode that `stat` reports for a `.snapshots` in which the caller can enter private
/// snapshots. A kernel must not check other callers against it: they may enter the public ones.
pub const PRIVATE_VIEWS_MODE: u16 = 0o700;
const SET_ID: u16 = 0o6000;

const _: () = assert!(VIEW_ALIGNMENT == GROUP_KEYS);

/// The snapshots that a mount shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ShownSnapshots {
    /// All, but private ones only to the administrator.
    #[default]
    All,
    /// Those that are not private.
    Public,
    /// No snapshot.
    None,
    /// Only the view with this top directory, and no live file. Every name in the root leads to it.
    /// The mount holds its snapshot.
    Only(Ino),
}

impl ShownSnapshots {
    /// The top directory, for a mount of one snapshot.
    #[must_use]
    pub fn top(self) -> Option<Ino> {
        if let ShownSnapshots::Only(top) = self { Some(top) } else { None }
    }

    fn includes(self, view: &View) -> bool {
        match self {
            ShownSnapshots::All => true,
            ShownSnapshots::Public => !view.is_private,
            ShownSnapshots::None => false,
            ShownSnapshots::Only(top) => view.top() == top,
        }
    }
}

/// A snapshot's position in the listing of a `.snapshots`.
fn position(era: Era) -> u64 {
    FIRST_POS + u64::from(era.0)
}

impl OpAttempt<'_, '_, '_, '_> {
    /// What this number stands for.
    pub(super) fn kind_of(&self, ino: Ino) -> InoKind {
        if self.cx.has_snapshots { InoKind::of(ino) } else { InoKind::Live }
    }

    /// The snapshots that are ready.
    fn snapshots(&self) -> Result<&[Snapshot], Stop> {
        let known = &self.cx.reader.as_ref().ok_or(Wait::Snapshots)?.snapshots;
        let has_begun = self.task.holds_buffer();
        mutant!(BegunReadAwaitsList => let has_begun = false);
        let list = if has_begun { known.last_known() } else { known.ready() };
        list.ok_or(Wait::Snapshots.into())
    }

    /// The views of a live directory, oldest first.
    fn views_of(&self, dir: Ino) -> Result<impl Iterator<Item = (&Snapshot, View)>, Stop> {
        let (all, shown) = (self.snapshots()?.iter(), self.cx.shown_snapshots);
        Ok(all.filter_map(move |it| Some((it, it.view_of(dir).filter(|it| shown.includes(it))?))))
    }

    /// The view that has this inode, if it is one of a snapshot.
    pub(super) fn snapshot_view(&self, ino: Ino) -> Result<Option<View>, Stop> {
        if self.kind_of(ino) != InoKind::InView {
            return Ok(None);
        }
        View::find(self.snapshots()?, ino).map(Some).ok_or(OpError::Stale.into())
    }

    /// The live inode that this one shows, or is.
    pub(super) fn twin(&self, ino: Ino) -> Result<Ino, Stop> {
        Ok(self.snapshot_view(ino)?.map_or(ino, |view| view.twin(ino)))
    }

    /// Fails unless an inode may be locked in this mode.
    pub(super) fn admit_lock(&self, ino: Ino, mode: Mode) -> Result<(), Stop> {
        mutant!(SnapshotWritable => let mode = Mode::Read);
        if mode != Mode::Read && self.kind_of(ino) != InoKind::Live {
            return Err(OpError::ReadOnly.into());
        }
        self.snapshot_view(ino).map(drop)
    }

    /// Makes the checks that an operation needs only in a snapshot.
    pub(super) fn check_snapshot_access(&mut self, op: &Op) -> Result<(), Stop> {
        let (Op::Lookup { dir: ino, .. }
        | Op::Find { ino, .. }
        | Op::Open { ino, .. }
        | Op::Opendir { ino }
        | Op::Readlink { ino }
        | Op::Getxattr { ino, .. }
        | Op::Listxattr { ino }
        | Op::Query(Query::Path { ino, .. } | Query::Names { ino, .. })) = *op
        else {
            return Ok(());
        };
        let Some(view) = self.snapshot_view(ino)? else { return self.check_live_access(ino, op) };
        match op {
            _ if !self.may_enter(&view)? => Err(OpError::AccessDenied.into()),
            _ if op.writes() => Err(OpError::ReadOnly.into()),
            // Back references name live directories.
            Op::Query(_) => Err(OpError::NotSupported.into()),
            Op::Open { how, .. } if how.access == OpenAccess::Execute => {
                mutant!(OldPrivilegesGranted => return Ok(()));
                self.lock_inodes(&[(ino, Mode::Read)])?;
                match self.inode(ino)?.permissions & SET_ID != 0 || self.has_capabilities(ino)? {
                    true => Err(OpError::AccessDenied.into()),
                    false => self.refuse_offline(ino),
                }
            }
            Op::Open { .. } => self.refuse_offline(ino),
            _ => Ok(()),
        }
    }

    /// The same for a live inode, on a mount of one snapshot or of a copy of the device.
    fn check_live_access(&mut self, ino: Ino, op: &Op) -> Result<(), Stop> {
        let leads_to_top = ino == ROOT && !matches!(op, Op::Opendir { .. });
        if !leads_to_top && self.cx.shown_snapshots.top().is_some() {
            return Err(OpError::AccessDenied.into());
        }

        let is_old =
            self.cx.reader.as_ref().is_some_and(|reader| reader.snapshots.is_live_tree_old);
        if is_old && matches!(op, Op::Open { .. }) { self.refuse_offline(ino) } else { Ok(()) }
    }

    /// Fails for a snapshot's file that has offline data. If only the reads failed, a copy would
    /// have truncated its target by then, and tar would store zeros.
    fn refuse_offline(&mut self, ino: Ino) -> Result<(), Stop> {
        mutant!(OldOfflineFileOpened => return Ok(()));
        self.lock_inodes(&[(ino, Mode::Read)])?;
        if self.inode(ino)?.is_offline() { Err(OpError::NoData.into()) } else { Ok(()) }
    }

    fn may_enter(&self, view: &View) -> Result<bool, Stop> {
        mutant!(PrivateSnapshotShown => return Ok(true));
        let is_shown = self.cx.shown_snapshots.includes(view);
        mutant!(HiddenSnapshotEntered => let is_shown = true);
        Ok(is_shown && (!view.is_private || self.may_enter_private()?))
    }

    fn may_enter_private(&self) -> Result<bool, Stop> {
        match self.caller.checked {
            true => Ok(self.ask(Question::Administrator)? == Verdict::Yes),
            false => Ok(self.is_root()),
        }
    }

    /// Whether this is a `.snapshots` in which the caller may enter private snapshots, now or
    /// later. A service caches the mode, so it must not change with the first of them.
    pub(super) fn leads_to_private_view(&self, ino: Ino) -> Result<bool, Stop> {
        mutant!(PrivacyNotInMode => return Ok(false));
        let is_views = matches!(self.kind_of(ino), InoKind::Views(_));
        let shows_private = self.cx.shown_snapshots == ShownSnapshots::All;
        Ok(is_views && shows_private && self.may_enter_private()?)
    }

    /// The inode of a directory's `.snapshots`, while it has views.
    pub(super) fn views_inode(&self, dir: Ino) -> Result<Option<Inode>, Stop> {
        let changed = self.cx.reader.as_ref().and_then(|reader| reader.snapshots.changed);
        let time = |newest: &Snapshot| changed.unwrap_or(Time { sec: newest.spec.time_s, nsec: 0 });
        Ok(self.views_of(dir)?.zip(3..).last().map(|((newest, _), nlink)| Inode {
            permissions: 0o555,
            nlink,
            next_readdir_pos: position(Era::NEVER),
            ..Inode::empty(FileKind::Directory, time(newest))
        }))
    }

    /// The entry that has this name but no item: a `.snapshots`, or a view in one.
    pub(super) fn snapshot_entry(
        &self,
        dir: Ino,
        name: Name<'_>,
    ) -> Result<Option<FoundEntry>, Stop> {
        let is_named = |it: &str| it.as_bytes() == name.bytes();
        let ino = match self.kind_of(dir) {
            InoKind::Live if self.cx.shown_snapshots.top().is_some() => {
                self.views_of(dir)?.next().map(|(_, view)| view.top())
            }
            InoKind::Live if self.cx.has_snapshots && is_named(DIRECTORY_NAME) => {
                self.views_of(dir)?.next().map(|(_, view)| view.parent())
            }
            InoKind::Views(dir) => {
                match self.views_of(dir)?.find(|(it, _)| is_named(it.spec.name.as_str())) {
                    Some((_, view)) if !self.may_enter(&view)? => Err(OpError::AccessDenied)?,
                    found => found.map(|(_, view)| view.top()),
                }
            }
            InoKind::Live | InoKind::InView => None,
        };
        Ok(ino.map(|ino| FoundEntry { ino, hash: 0, pos: 0, kind: FileKind::Directory }))
    }

    /// The first entry of a directory's `.snapshots` from this position on that the caller may see.
    pub(super) fn view_entry_at<'b>(
        &self,
        dir: Ino,
        from: u64,
        room: &'b mut ValueBuf,
    ) -> Result<Option<Copied<'b>>, Stop> {
        for (snapshot, view) in self.views_of(dir)? {
            let (ino, pos) = (view.top(), position(snapshot.era));
            if pos >= from && self.may_enter(&view)? {
                let name = Name::parse(snapshot.spec.name.as_str().as_bytes());
                let name = name.expect("a snapshot's name is valid as that of an entry");
                let value =
                    Dirent { ino, hash: 0, pos, kind: FileKind::Directory, name }.emit(room);
                return Ok(Some(Copied {
                    key: ItemKey::Readdir { dir: view.parent(), pos },
                    value,
                }));
            }
        }
        Ok(None)
    }
}
