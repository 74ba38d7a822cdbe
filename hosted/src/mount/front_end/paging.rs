//! Does what the book of [pages](crate::mount::pages) says: has the kernel drop some, and lets
//! requests go on that have waited for that.
//!
//! What this module deliberately doesn't know: which pages, and why.

use super::{Core, CoreHandle, FrontEnd, Pending, Waiting, locked};
use crate::fuse::{Caching, Replies, have_run};
use crate::mount::pages::{Attempt, DroppingId, Next, Pages};
use outrider_core::client::op::{Op, OpError, OpenAccess, Reply, RequestId, Seen, WriteAt};
use outrider_core::format::Ino;
use std::time::Duration;

/// How long an attempt has before another thread makes one. Pages are asked for in bursts, and each
/// attempt that hangs keeps its thread.
const PATIENCE: Duration = Duration::from_millis(1);

/// The kernel holds a copy back for a truncation, which it holds back for earlier copies.
const COPY_ROUNDS: u32 = 3;
/// One that has waited so long for its lock may be what the lock waits for.
const LATE_COPY: Duration = Duration::from_secs(1);

/// What a request has to do with pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Paging {
    None,
    /// It opens this file, or the one that its answer names.
    Opens(Option<Ino>, OpenAccess),
    /// It reads this file past its pages.
    ReadsPast(Ino),
    /// It stands in the line of this file.
    InLine(Ino),
    /// It writes pages of this file back, or the kernel holds those back until its end.
    WritesBack(Ino),
}

impl Paging {
    pub(super) fn of(op: &Op) -> Paging {
        match op {
            Op::Open { ino, how } => Paging::Opens(Some(*ino), how.access),
            Op::Create { how, .. } => Paging::Opens(None, how.access),
            Op::Read { ino, .. } => Paging::ReadsPast(*ino),
            Op::Tmpfile { .. } => Paging::Opens(None, OpenAccess::ReadWrite),
            Op::Write { ino, at: WriteAt::Mapped(_), .. } => Paging::WritesBack(*ino),
            Op::Setattr { ino, set, .. } if set.size.is_some() => Paging::WritesBack(*ino),
            _ => Pages::line_of(op).map_or(Paging::None, Paging::InLine),
        }
    }
}

impl<H: CoreHandle> FrontEnd<H> {
    /// Notes an answer that is about to be written to this thread; what is to be done after it.
    pub(super) fn note_paging(
        &self,
        replies: &Replies,
        id: RequestId,
        paging: Paging,
        result: &Result<Reply, OpError>,
        seen: Option<Seen>,
    ) -> Vec<Next> {
        let open = |file: (Ino, _), access| {
            let is_stable = access == OpenAccess::Execute || seen.is_some_and(|at| at.immutable);
            let most = match replies.caching() {
                Caching::Reads if !is_stable && !replies.caches_mutable_files() => Caching::Keeps,
                most => most,
            };
            replies.open_with(id, locked(&self.pages).open(file, access, most));
            Vec::new()
        };
        match (paging, result) {
            (Paging::Opens(Some(ino), access), Ok(Reply::Opened(handle))) => {
                open((ino, *handle), access)
            }
            (Paging::Opens(_, access), Ok(Reply::Created(attr, handle))) => {
                open((attr.ino, *handle), access)
            }
            (Paging::InLine(ino), Ok(Reply::Count(bytes))) => {
                locked(&self.pages).leave(ino, id, Some(*bytes))
            }
            (Paging::InLine(ino), _) => locked(&self.pages).leave(ino, id, None),
            (
                Paging::None | Paging::Opens(..) | Paging::ReadsPast(_) | Paging::WritesBack(_),
                _,
            ) => Vec::new(),
        }
    }

    /// Does these things. Doesn't wait.
    pub(super) fn go_on(&self, all: impl IntoIterator<Item = Next>) {
        for next in all {
            match next {
                Next::Submit(id, request) => match self.refusal(&request) {
                    Some(error) => self.finish(id, Err(error), None),
                    None => self.deliver(&mut self.feed(Some(Waiting { id, request }))),
                },
                Next::Attempt(_) | Next::Retry(_) | Next::Forgotten(_) => self.hand_on(next),
            }
        }
    }

    /// Leaves it to a thread that holds no lock, and that nobody misses if it waits.
    pub(super) fn hand_on(&self, next: Next) {
        let Some(this) = self.this.upgrade() else { return };
        self.droppers.run(move || {
            if let Next::Retry(_) = next {
                std::thread::sleep(PATIENCE);
            }
            let mut next = Some(next);
            while let Some(Next::Attempt(id) | Next::Retry(id)) = next {
                next = this.attempt(id);
            }
            match next {
                Some(Next::Forgotten(recall)) => {
                    this.enter(|core, now| core.forgotten(now, &recall));
                }
                next => this.go_on(next),
            }
        });
    }

    fn attempt(&self, id: DroppingId) -> Option<Next> {
        let Attempt { ino, ranges, stored } = locked(&self.pages).attempt(id)?;
        let replies = self.replies.get()?;
        for range in ranges {
            // It fails when the connection has ended: nothing more can be done then.
            let _ = replies.notifier().drop_range(ino, range);
            if !locked(&self.pages).is_at(id, ino) {
                return None;
            }
        }
        if stored && replies.writes_copies() {
            self.await_copies(replies, ino);
        }
        locked(&self.pages).dropped(id, ino)
    }

    /// A copy has come after its lock has gone. Who asks for that page locks it and waits for the
    /// copy, unseen; the copy waits for the lock, and that may wait for the page to be dropped.
    pub(super) fn watch_late_copy(&self, id: RequestId, ino: Ino) {
        let Some(this) = self.this.upgrade() else { return };
        self.droppers.run(move || {
            loop {
                std::thread::sleep(LATE_COPY);
                if !locked(&this.pending).contains_key(&id) {
                    return;
                }
                let next = locked(&this.pages).pass_over(ino);
                this.go_on(next);
            }
        });
    }

    /// Waits for the writes of pages that the kernel had begun before it dropped these.
    fn await_copies(&self, replies: &Replies, ino: Ino) {
        let writes_back = |(id, pending): (&RequestId, &Pending)| {
            (pending.paging == Paging::WritesBack(ino)).then_some((*id, pending.pid))
        };
        for _ in 0..COPY_ROUNDS {
            replies.catch_up();
            let under_way: Vec<_> = locked(&self.pending).iter().filter_map(writes_back).collect();
            for (id, pid) in under_way {
                while locked(&self.pending).contains_key(&id) {
                    std::thread::sleep(PATIENCE);
                }
                have_run([pid]);
            }
        }
    }
}
