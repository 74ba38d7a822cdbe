//! The size, mode and owner that the kernel has for the regular files in use.
//!
//! Linux *discards* the attributes in a reply if anything has touched the inode since it sent the
//! request: a write, a notification, or other attributes. It also discards them during a *resize*,
//! which is a truncation, an allocation or a copy. `stat` still reports the reply. But permission
//! checks, faults and reads go on with the old values, and so ignore a `chmod`, get SIGBUS or end
//! early.
//!
//! The mount therefore sets the kernel's attributes itself, by a [sync](mod@sync), and other
//! replies only confirm them. Whether Linux discards such a reply makes no difference. A file is
//! *in use* while it is open or being resized, or while a GETATTR that has waited for its lock has
//! no reply. For other files, the [reply barrier](super::metadata) keeps notifications from
//! overtaking a reply.
//!
//! | module | knows |
//! |---|---|
//! | [`request`] | what a reply does to the kernel's attributes |
//! | [`applied`] | what the kernel has, and which threads are yet to change that |
//! | [`file`](mod@file) | the rules: what each reply waits for |
//! | [`sync`](mod@sync) | how the kernel gets new attributes |
//! | [`target`] | the state of a sync |
//! | [`grace`] | how the size rises without showing zeros to a reader |
//! | [`records`] | the attributes and ACLs that a revoke must invalidate, for all inodes |
//!
//! See `docs/internals/mount/file-size.md`.
//!
//! # Invariants
//!
//! * A reply to GETATTR for a file in use is written only when the kernel has values that were read
//!   after the request arrived, and it carries those. If the mount cannot achieve that and they may
//!   have another mode or owner, the file is in `doubts`, and the core checks its opens.
//! * A reply is checked and recorded in one step, under the table's mutex.
//! * A reply that waits holds no cluster lock. No write-back, LOOKUP or listing waits.

use super::kernel::waits::until;
use super::pages::PageSize;
use super::{Action, Kernel, Work};
use crate::fuse::{Buffer, Details, OwnCall, Values};
use crate::sync::locked;
use applied::Effect;
use file::{File, Verdict};
use outrider_core::client::op::{
    Attr, EntryReader, Handle, KernelCheck, Op, OpError, Reply, ReplyTtl, Request, RequestId,
};
use outrider_core::format::Ino;
use outrider_core::format::item::FileKind;
use outrider_core::format::snapshots::InoKind;
use outrider_core::mutant;
use outrider_hal::Instant;
use request::Kind;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

mod append_offsets;
mod applied;
mod file;
mod grace;
pub(super) mod records;
mod request;
mod sync;
mod target;
#[cfg(test)]
mod tests;

pub(super) use file::Obstacle;
pub(super) use request::Call;

/// At this size, `doubts` forgets the files that are not in use.
const DOUBTS_MAX: usize = 4096;

/// The place of an event in the order in which the mount has seen them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Tick(u64);

/// The files in use of one kernel.
#[derive(Debug)]
pub(super) struct Attributes {
    page_size: PageSize,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    files: BTreeMap<Ino, File>,
    tick: Tick,
    /// The threads that a file may have an unapplied reply for.
    threads: BTreeSet<(u32, Ino)>,
    /// The GETATTRs that wait, and whether the thread of each has been killed.
    waiting: BTreeMap<RequestId, bool>,
    /// The mount's own GETATTRs that the client need not execute.
    answered: BTreeSet<RequestId>,
    /// The direct reads that have arrived while a sync holds those, until they are enqueued.
    reads_to_hold: BTreeSet<RequestId>,
    /// The files whose permissions the kernel may check by an old mode or owner.
    doubts: BTreeMap<Ino, KernelCheck>,
    /// Until then small files are opened directly, because a grace period has just cost much time.
    direct_until: Instant,
}

/// A new handle.
#[derive(Debug, Clone, Copy)]
pub(super) struct Opened {
    pub(super) ino: Ino,
    pub(super) handle: Handle,
    /// What the kernel has of the file, if that is known.
    pub(super) known: Option<Values>,
    /// It reads through the page cache.
    pub(super) is_paged: bool,
    /// Where the data ends in the file's pages, if the kernel may have any.
    pub(super) pages_end: Option<u64>,
}

/// The client's result, which may be replaced before it is sent.
#[derive(Debug)]
pub struct Answer<'a> {
    /// The reply or error.
    pub result: &'a mut Result<Reply, OpError>,
    /// The longest TTLs that the locks allow.
    pub ttl: &'a mut ReplyTtl,
}

impl Answer<'_> {
    /// Its attributes, if they are those of a regular file.
    fn attr(&mut self) -> Option<&mut Attr> {
        match self.result {
            Ok(Reply::Attr(attr) | Reply::Entry(attr) | Reply::Created(attr, _))
                if attr.kind == FileKind::Regular =>
            {
                Some(attr)
            }
            _ => None,
        }
    }

    /// Lets nothing rely on the kernel caching or applying its attributes.
    fn distrust(&mut self) {
        self.ttl.attributes = Duration::ZERO;
        self.ttl.is_prompt = false;
    }
}

impl Table {
    fn tick(&mut self) -> Tick {
        self.tick.0 += 1;
        self.tick
    }

    /// The record of a file, which is created if there is none.
    fn file(&mut self, ino: Ino) -> &mut File {
        let tick = self.tick;
        self.files.entry(ino).or_insert_with(|| File::new(tick, None))
    }

    /// Keeps a file's record until a request has its reply.
    fn pin(&mut self, call: &mut Call, ino: Ino) {
        if call.pins.is_none() {
            call.pins = Some(ino);
            self.file(ino).requests += 1;
        }
        assert_eq!(call.pins, Some(ino), "a request concerns one file");
    }

    fn remove_if_unused(&mut self, ino: Ino) {
        if self.files.get(&ino).is_some_and(File::is_unused)
            && let Some(file) = self.files.remove(&ino)
        {
            for thread in file.applied.threads() {
                self.threads.remove(&(thread, ino));
            }
        }
    }

    /// Takes a request as evidence that its thread has left its previous call.
    fn on_request(&mut self, call: &Call, op: &Op) {
        if call.thread == 0 || self.threads.is_empty() {
            return;
        }
        let own = (call.thread, Ino(0))..=(call.thread, Ino(u64::MAX));
        let ended = self.threads.extract_if(own, |(_, ino)| {
            self.files.get_mut(ino).is_none_or(|file| file.on_request(*ino, call, op))
        });
        ended.for_each(drop);
    }

    /// Records that a request's call holds a file's inode lock.
    fn on_inode_locked(&mut self, ino: Ino, writer: Option<u32>) {
        let Some(file) = self.files.get_mut(&ino) else { return };
        for thread in file.on_inode_locked(writer) {
            self.threads.remove(&(thread, ino));
        }
    }

    fn doubt(&mut self, ino: Ino, check: KernelCheck) {
        // The kernel asks again for a file that is not in use, so its doubt concerns only one call.
        if self.doubts.len() >= DOUBTS_MAX {
            self.doubts.retain(|ino, _| self.files.contains_key(ino));
        }
        self.doubts.insert(ino, check);
    }

    /// The doubt about a file. That of a parked resize ends when the kernel has applied its reply.
    fn current_doubt(&mut self, ino: Ino) -> Option<KernelCheck> {
        let check = *self.doubts.get(&ino)?;
        let is_confirmed = |file: &File| file.applied.confirmed().is_some();
        mutant!(DoubtOutlastsThaw => return Some(check));
        if check == KernelCheck::Outdated && self.files.get(&ino).is_some_and(is_confirmed) {
            self.doubts.remove(&ino);
            return None;
        }
        Some(check)
    }
}

impl Attributes {
    pub(super) fn new(page_size: PageSize) -> Attributes {
        Attributes { page_size, table: Mutex::default() }
    }

    /// Records a request, in the order in which the kernel sent them.
    pub(super) fn begin(&self, id: RequestId, request: &Request<Buffer>, details: Details) -> Call {
        let table = &mut *locked(&self.table);
        let mut call = Call::new(id, request, details, table.tick());
        if details.copies_to.is_none() {
            table.on_request(&call, &request.op);
        }

        match call.kind {
            Kind::Write { ino, .. } | Kind::CopyStep(ino) | Kind::Truncation(ino) => {
                let is_write = !matches!(call.kind, Kind::Truncation(_));
                table.on_inode_locked(ino, is_write.then_some(call.thread));
                table.pin(&mut call, ino);
                table.file(ino).begin_change(&call);
            }
            Kind::Change(Some(ino)) => table.on_inode_locked(ino, None),
            Kind::PageRead { ino, .. } if table.files.contains_key(&ino) => {
                table.pin(&mut call, ino);
                table.file(ino).padding.begin_page_read();
            }
            Kind::DirectRead(ino) if table.files.get(&ino).is_some_and(File::holds_reads) => {
                table.reads_to_hold.insert(id);
            }
            Kind::Own(ino, own) => {
                if own == OwnCall::Seek {
                    table.on_inode_locked(ino, None);
                }
                table.pin(&mut call, ino);
                if !table.file(ino).begin_own(own) {
                    table.answered.insert(id);
                }
            }
            Kind::Close(ino, handle) if table.files.contains_key(&ino) => {
                // The record stays until the reply, after which the attributes are invalidated.
                table.pin(&mut call, ino);
                if table.file(ino).close(handle) {
                    table.doubts.remove(&ino);
                }
            }
            _ => {}
        }
        call
    }

    /// Takes a request after [`begin`](Self::begin). Returns it if it goes on to the client now,
    /// and otherwise what happens instead.
    pub(super) fn enqueue(
        &self,
        id: RequestId,
        mut request: Request<Buffer>,
    ) -> Result<Request<Buffer>, Vec<Action>> {
        match request.op {
            Op::Getattr { .. } if locked(&self.table).answered.remove(&id) => {
                return Err(vec![Action::Fail(id, OpError::Again)]);
            }
            Op::Read { ino, .. } => {
                let table = &mut *locked(&self.table);
                if table.reads_to_hold.remove(&id)
                    && let Some(file) = table.files.get_mut(&ino).filter(|file| file.holds_reads())
                {
                    file.held_reads.push((id, request));
                    return Err(Vec::new());
                }
            }
            Op::Open { ino, .. } | Op::Setattr { ino, handle: None, .. } => {
                mutant!(OpenTrustsKernel => return Ok(request));
                if let Some(check) = locked(&self.table).current_doubt(ino) {
                    request.caller.check = check;
                }
            }
            _ => {}
        }
        Ok(request)
    }

    /// Whether the flags of a write that has just arrived may contradict its descriptor.
    pub(super) fn is_doubtful_write(&self, ino: Ino, offset: u64, details: Details) -> bool {
        let files = &mut locked(&self.table).files;
        files.get_mut(&ino).is_some_and(|file| file.is_doubtful_write(offset, details))
    }

    /// Whether it is known where the kernel may begin an append to a file that is being written.
    pub(super) fn knows_append_offsets(&self, ino: Ino) -> bool {
        self.with_file(ino, |file, _| file.append_offsets.is_complete())
    }

    /// Records that a write of this file has the inode lock.
    pub(super) fn narrow_append_offsets(&self, ino: Ino) {
        self.with_file(ino, |file, _| file.narrow_append_offsets());
    }

    /// Records the size that the kernel has for a file during a write, as far as it can be seen.
    pub(super) fn complete_append_offsets(&self, ino: Ino, size: Option<u64>) {
        self.with_file(ino, |file, _| file.append_offsets.complete(size));
    }

    /// Ends the wait of a GETATTR whose thread has been killed.
    pub(super) fn abandon(&self, id: RequestId) {
        locked(&self.table).waiting.entry(id).and_modify(|is_killed| *is_killed = true);
    }

    /// Records whether a request waits for offline data.
    pub(super) fn set_paused(&self, call: &Call, is_paused: bool) {
        if let Some(ino) = call.pins {
            locked(&self.table).file(ino).set_paused(call.id, is_paused);
        }
    }

    /// Records a reply if it may be written, and it must then follow at once. Otherwise returns
    /// what it waits for, and adds the tasks that this needs to `actions`.
    pub(super) fn admit(
        &self,
        kernel: &impl Kernel,
        call: &mut Call,
        answer: &mut Answer<'_>,
        actions: &mut Vec<Action>,
    ) -> Result<(), (Ino, Obstacle)> {
        if !call.kind.has_effect() {
            return Ok(());
        }
        let Some(ino) = call.pins.or(answer.attr().map(|attr| attr.ino)) else { return Ok(()) };

        let mut guard = locked(&self.table);
        let table = &mut *guard;
        let tick = table.tick();
        if !table.files.contains_key(&ino) && !Self::begins_use(kernel, table, call, answer, ino) {
            return Ok(());
        }
        if table.waiting.get(&call.id) == Some(&true) {
            *answer.result = Err(OpError::Interrupted);
            return Ok(());
        }

        let file = table.file(ino);
        let had_sync = file.sync.is_some();
        let verdict = file.judge(kernel, (self.page_size, tick), call, answer);
        if file.sync.is_some() && !had_sync {
            actions.push(Work::Sync(ino).into());
        }
        if file.applied.awaits(call.thread) {
            table.threads.insert((call.thread, ino));
            table.pin(call, ino);
        }

        match verdict {
            Verdict::Send => {}
            Verdict::SendInDoubt(check) => table.doubt(ino, check),
            Verdict::SendDiscarded => {
                drop(guard);
                answer.distrust();
                // An error means that the connection has ended.
                let _ = kernel.invalidate_attributes(ino);
            }
            Verdict::Wait(obstacle) => {
                table.pin(call, ino);
                if let Kind::Getattr { .. } = call.kind {
                    table.waiting.entry(call.id).or_default();
                }
                // The locks may leave meanwhile.
                answer.distrust();
                answer.ttl.names = Duration::ZERO;
                return Err((ino, obstacle));
            }
        }
        Ok(())
    }

    /// Whether a reply makes its file one in use. The revoke that a GETATTR has waited behind may
    /// have overtaken it, and the kernel then discards its reply.
    fn begins_use(
        kernel: &impl Kernel,
        table: &mut Table,
        call: &Call,
        answer: &Answer<'_>,
        ino: Ino,
    ) -> bool {
        let has_waited = answer.ttl.invalidations.is_some() && !answer.ttl.is_prompt;
        mutant!(OvertakenReplyTrusted => let has_waited = false);
        if !has_waited || !matches!(call.kind, Kind::Getattr { .. }) || !is_changeable(ino) {
            return false;
        }

        if !kernel.may_call_own_files() {
            table.doubt(ino, KernelCheck::Doubtful);
        }
        kernel.may_call_own_files()
    }

    /// Waits until a page read need no longer wait for the sync of its file.
    pub(super) async fn await_lowering(&self, kernel: &impl Kernel, ino: Ino) {
        let began = self.with_file(ino, |file, _| file.sync.as_ref().map(|sync| sync.began));
        until(kernel, || {
            self.with_file(ino, |file, _| {
                let sync = file.sync.as_ref().filter(|sync| Some(sync.began) == began);
                sync.is_none_or(|sync| sync.is_blocked).then_some(())
            })
        })
        .await;
    }

    /// Calls `act` under the mutex, for a file that a request or a task keeps in use.
    fn with_file<R>(&self, ino: Ino, act: impl FnOnce(&mut File, Tick) -> R) -> R {
        let table = &mut *locked(&self.table);
        let tick = table.tick();
        act(table.files.get_mut(&ino).expect("the file is in use"), tick)
    }

    /// Records a new handle, before the reply. `call` is `None` if an earlier process has opened
    /// it.
    pub(super) fn open(&self, call: Option<&Call>, opened: Opened) {
        let Opened { ino, handle, known, is_paged, pages_end } = opened;
        if !is_changeable(ino) {
            return;
        }

        let table = &mut *locked(&self.table);
        let tick = table.tick();
        let file = table.files.entry(ino).or_insert_with(|| File::new(tick, known));
        let opener = call.map_or(0, |call| call.thread);
        file.open(handle, is_paged.then_some(opener));
        if is_paged && let Some(end) = pages_end {
            file.padding.add(end);
        }

        if let Some(call) = call.filter(|call| call.kind == Kind::Emptying(ino)) {
            file.apply(tick, call, Effect::Empty);
            table.threads.insert((call.thread, ino));
        }
    }

    /// Whether paging a file of this size is likely to cost more grace periods than it saves.
    pub(super) fn avoids_paging(&self, now: Instant, ino: Ino, size: u64) -> bool {
        let table = locked(&self.table);
        let is_growing = table.files.get(&ino).is_some_and(|file| file.padding.has_had_grace());
        is_growing || (size < grace::SMALL_FILE_BYTES && now < table.direct_until)
    }

    /// The reply to a request has been written.
    pub(super) fn on_written(&self, call: &Call) {
        let Some(ino) = call.pins else { return };
        let table = &mut *locked(&self.table);
        table.waiting.remove(&call.id);
        table.file(ino).on_written(call);
        table.remove_if_unused(ino);
    }

    /// The files to which a listing may not give attributes, because it would have to wait.
    pub(super) fn unconfirmed_in(&self, kernel: &impl Kernel, listing: &[u8]) -> Vec<Ino> {
        let table = &mut *locked(&self.table);
        mutant!(ListingChangesSize => return Vec::new());
        if table.files.is_empty() {
            return Vec::new();
        }

        let tick = table.tick();
        let mut unconfirmed = Vec::new();
        for attr in EntryReader::new(listing).with_attrs().filter_map(|entry| entry.attr) {
            if let Some(file) = table.files.get_mut(&attr.ino)
                && !file.admit_listed(kernel, tick, &attr)
            {
                unconfirmed.push(attr.ino);
            }
        }
        unconfirmed
    }
}

/// Whether an inode can change: those in snapshots cannot.
fn is_changeable(ino: Ino) -> bool {
    InoKind::of(ino) == InoKind::Live
}
