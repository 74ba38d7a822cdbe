//! The effects of replies on the pages that the kernel caches, and on the handles that can use
//! them.

use super::{PagePolicy, Role};
use crate::fuse::{Caching, Values};
use crate::mount::coherence::attributes::Opened;
use crate::mount::coherence::{Action, Coherence, Kernel, Outcome, Tracked};
use crate::sync::locked;
use outrider_core::client::op::{Handle, OpenAccess, Reply, RequestId};
use outrider_core::format::Ino;

impl Coherence {
    /// Records a reply's effect on cached pages, and adds what follows from it to `actions`.
    /// Returns the use of the page cache, if the reply opens a file.
    pub(in crate::mount::coherence) fn record_pages(
        &self,
        kernel: &impl Kernel,
        policy: PagePolicy,
        (id, tracked): (RequestId, &Tracked),
        outcome: Outcome<'_>,
        actions: &mut Vec<Action>,
    ) -> Option<Caching> {
        if let Some(ino) = tracked.changed_file
            && let Some(replaced) = tracked.replaced.clone()
        {
            locked(&self.pages).note_replaced(ino, replaced, outcome.result);
        }

        let mut caching = None;
        match (tracked.role, outcome.result) {
            (Role::Opens(Some(ino), access), Ok(Reply::Opened(handle))) => {
                let opened = (ino, *handle, access);
                caching = Some(self.open(kernel, (policy, tracked), opened, outcome));
            }
            (Role::Opens(_, access), Ok(Reply::Created(attr, handle))) => {
                let opened = (attr.ino, *handle, access);
                caching = Some(self.open(kernel, (policy, tracked), opened, outcome));
            }
            (Role::Queued(ino), Ok(Reply::Count(bytes))) => {
                let mut pages = locked(&self.pages);
                pages.note_grant(ino, id, outcome.ttl.grant);
                pages.count_read(|| kernel.now(), ino, id, *bytes);
                actions.extend(pages.dequeue(ino, id, Some(*bytes)));
            }
            (Role::Queued(ino), _) => actions.extend(locked(&self.pages).dequeue(ino, id, None)),
            (Role::WritesBack(_), result) => locked(&self.pages).end_write_back(id, result.is_ok()),
            (Role::None | Role::Opens(..) | Role::Flushes(..) | Role::Releases(_), _) => {}
        }

        // The new handle is recorded by now, so the file never counts as closed in between.
        if let Role::Opens(Some(ino), _) = tracked.role {
            locked(&self.pages).end_open(ino);
        }
        caching
    }

    /// Records a new handle. Returns its use of the page cache.
    fn open(
        &self,
        kernel: &impl Kernel,
        (policy, tracked): (PagePolicy, &Tracked),
        (ino, handle, access): (Ino, Handle, OpenAccess),
        Outcome { result, ttl, .. }: Outcome<'_>,
    ) -> Caching {
        let is_costly = |size| self.attributes.avoids_paging(kernel.now(), ino, size);
        let most = policy.most_for(tracked, (ino, access), &ttl, is_costly);
        let (caching, has_pages) = {
            let mut pages = locked(&self.pages);
            (pages.open((ino, handle), access, most), pages.has(ino))
        };

        let state = ttl.file_state.map(|file| Values { size: file.size, access: file.access });
        let known = match result {
            Ok(Reply::Created(attr, _)) => Some(attr.into()),
            _ => state.filter(|_| ttl.is_prompt && self.metadata.is_current(ino, ttl.grant)),
        };
        let pages_end = has_pages.then(|| state.map_or(0, |values| values.size));
        let is_paged = caching == Caching::ReadThrough;
        let opened = Opened { ino, handle, known, is_paged, pages_end };
        self.attributes.open(Some(&tracked.call), opened);
        caching
    }
}
