//! The paths of working directories and of open ones, after another host's rename.
//!
//! The kernel checks a cached name only when a path leads through it. getcwd(3) and `..` go up
//! instead, so they would keep the old path for ever, which may by now be another directory's. But
//! when a lookup finds a directory under a new name, the kernel moves it there. So the mount has it
//! look the present path up.
//!
//! # Invariants
//!
//! * After a lookup that has reached the directory, locks cover each name on its path. So a rename
//!   of any causes an invalidation, and each invalidation causes another run.
//! * A run that has failed for any directory is repeated.
//! * The old name is dropped only if the directory was removed. That makes getcwd(3) fail.

use super::{Job, Run};
use crate::fuse::{Buffer, Replies, wall_clock};
use crate::mount::dispatch::{ClientHandle, Dispatcher};
use crate::mount::inbox::Inbox;
use crate::sync::locked;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::query::{Link, NameRecord, Query};
use outrider_core::client::op::{Caller, Op, OpBuffer, OpError, Request};
use outrider_core::format::Ino;
use outrider_core::format::item::NAME_BYTES_MAX;
use outrider_core::format::snapshots::InoKind;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;
use std::time::Duration;
use zerocopy::FromBytes;

/// An open directory is followed from this age on, which spares those of a walk through a tree.
const OPEN_AGE_MIN: Duration = Duration::from_millis(500);
/// Most open directories that are followed.
const OPEN_MAX: usize = 256;

/// A directory's parent and name, unless it has been removed.
type Place = Option<(Ino, Box<[u8]>)>;

impl<H: ClientHandle> Dispatcher<H> {
    /// Records that another host may now rename directories whose names the kernel has.
    pub(in crate::mount::dispatch) fn expect_renames(&self) {
        self.directories.want(Job::FollowRenames);
    }

    /// Brings the kernel's paths up to date.
    pub(super) fn follow_renames(&self) -> Run {
        let may_follow = |replies: &&Replies| Replies::may_call_own_files() && replies.is_live();
        let Some(replies) = self.replies.get().filter(may_follow) else { return Run::default() };
        let (mut dirs, cost) = replies.working_directories();

        let mut must_repeat = false;
        for (dir, opened) in locked(&self.directories.open).opened().take(OPEN_MAX) {
            if opened.elapsed() < OPEN_AGE_MIN {
                must_repeat = true;
            } else {
                dirs.insert(dir);
            }
        }

        dirs.retain(|dir| *dir != ROOT && InoKind::of(*dir) == InoKind::Live);
        let mut places = BTreeMap::new();
        for dir in dirs {
            must_repeat |= !match self.path_of(dir, &mut places) {
                Ok(Some(names)) => replies.look_up(names, dir),
                Ok(None) => replies.drop_name_of(dir),
                Err(_) => false,
            };
        }
        Run { cost, must_repeat }
    }

    /// The names from the root down to a directory, unless that has been removed.
    fn path_of(
        &self,
        mut dir: Ino,
        places: &mut BTreeMap<Ino, Place>,
    ) -> Result<Option<Vec<Box<[u8]>>>, OpError> {
        let mut names = Vec::new();
        while dir != ROOT {
            if let Entry::Vacant(unknown) = places.entry(dir) {
                unknown.insert(self.place_of(dir)?);
            }
            let Some((parent, name)) = &places[&dir] else {
                // A directory that has a name has a parent, unless a rename came in between.
                return if names.is_empty() { Ok(None) } else { Err(OpError::Stale) };
            };
            names.push(name.clone());
            dir = *parent;

            // Renames between the queries can make it seem that there is a loop.
            if names.len() > places.len() {
                return Err(OpError::Stale);
            }
        }
        names.reverse();
        Ok(Some(names))
    }

    fn place_of(&self, dir: Ino) -> Result<Place, OpError> {
        let inbox = Arc::new(Inbox::new().map_err(|_| OpError::NoMemory)?);
        let op = Op::Query(Query::Names { ino: dir, from: Link::FIRST });
        let buf = Buffer::new(size_of::<NameRecord>() + NAME_BYTES_MAX);
        let buffer = Some(OpBuffer { buf, len: 0 });
        let request = Request { caller: Caller::new(0, 0, 0), now: wall_clock(), op, buffer };

        let id = self.submit_internal(&inbox, request);
        let (result, bytes) = self.await_internal(&inbox, id, || false);
        result?;

        let Ok((record, rest)) = NameRecord::read_from_prefix(&bytes) else { return Ok(None) };
        let name = rest.get(..record.len.get() as usize).ok_or(OpError::Io)?;
        Ok(Some((Ino(record.ino.get()), name.into())))
    }
}
