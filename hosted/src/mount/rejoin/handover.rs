//! Handover of the kernel's open files to another process.

use super::handles::{FileState, Handles, OpenFile};
use super::{Phase, Rejoin, RejoinPolicy};
use crate::mount::mirror::Mirror;
use outrider_core::client::op::{Handle, RequestId};
use outrider_core::file_locks::client::{command_fields, parse_command};
use outrider_core::format::Ino;
use outrider_core::format::handover::{ImportError, Sink, Tag, joined, known, narrow};

impl Rejoin<'_> {
    /// Whether the core has all requests, so that an export is possible.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        matches!(self.phase, Phase::Serving | Phase::Final)
            && self.held.is_empty()
            && self.answers.is_empty()
            && self.tasks.is_empty()
            && self.opening.is_empty()
            && self.reopening.is_empty()
    }

    /// Whether it matters which processes hold lost locks. A successor could not tell them from
    /// those that have opened the files since.
    #[must_use]
    pub fn tracks_holders(&self) -> bool {
        self.policy == RejoinPolicy::Auto && self.handles.lost_locks().len() > 0
    }

    /// The inodes with lost changes that no fsync has reported.
    pub fn unreported(&self) -> impl Iterator<Item = Ino> + '_ {
        self.unreported.iter().copied()
    }

    /// Exports the state, which is [at rest](Self::is_at_rest).
    pub fn export(&self, sink: &mut Sink<'_>) {
        sink(Tag::KernelHandles, &[self.handles.epoch().into(), self.handles.serial()]);
        for (handle, OpenFile { ino, user, has_locked, has_error, state }) in self.handles.iter() {
            let [state, own] = match state {
                FileState::Open(own) => [0, own.0],
                FileState::Detached | FileState::Reopening => [1, 0],
                FileState::Lost { held_lock } => [2 + u64::from(held_lock), 0],
            };
            let [has_locked, has_error] = [has_locked, has_error].map(u64::from);
            sink(Tag::OpenFile, &[handle.0, ino.0, user.into(), has_locked, state, own, has_error]);
        }
        self.unreported().for_each(|ino| sink(Tag::Unreported, &[ino.0, 1]));
        for (id, (want, lock)) in &self.locking {
            sink(Tag::RepeatableLock, &joined::<10>(&[&command_fields(*want, lock), &[id.0]]));
        }
    }

    /// Imports one of those records. Returns whether the tag is one of them.
    pub fn import(&mut self, tag: Tag, fields: &[u64]) -> Result<bool, ImportError> {
        match tag {
            Tag::KernelHandles => {
                let [epoch, serial] = known(fields)?;
                self.handles = Handles::continuing(narrow(epoch)?, serial);
            }
            Tag::OpenFile => {
                let [handle, ino, user, has_locked, state, own, has_error] = known(fields)?;
                let state = match state {
                    0 => FileState::Open(Handle(own)),
                    1 => FileState::Detached,
                    2 | 3 => FileState::Lost { held_lock: state == 3 },
                    _ => return Err(ImportError::Unknown),
                };
                let (ino, user) = (Ino(ino), narrow(user)?);
                let [has_locked, has_error] = [has_locked != 0, has_error != 0];
                let file = OpenFile { ino, user, has_locked, has_error, state };
                self.handles.insert(Handle(handle), file);
            }
            Tag::Unreported => {
                let [first, bits] = known(fields)?;
                let set = (0..u64::BITS).filter(|at| bits >> at & 1 != 0);
                self.unreported.extend(set.map(|at| Ino(first.wrapping_add(at.into()))));
            }
            Tag::RepeatableLock => {
                let [command @ .., id] = known::<10>(fields)?;
                self.locking.insert(RequestId(id), parse_command(&command)?);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Keeps what a crash must not lose in this mirror from now on.
    pub fn set_mirror(&mut self, mirror: &Mirror) {
        self.unreported().for_each(|ino| mirror.note_change(ino));
        self.handles.set_mirror(mirror.clone());
    }
}
