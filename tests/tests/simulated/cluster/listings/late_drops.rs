//! A lock is released while the kernel still has the listing of an open directory.

use crate::cluster::manual_host::Host;
use outrider_core::client::op::{Caller, Handle, Op, OpError, ReplyTtl, Request, RequestId};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::format::wire::message::Exclusions;
use outrider_core::lock::LockName;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_hosted::fuse::{Caching, Details};
use outrider_hosted::mount::coherence::{Action, Kernel, Outcome, PagePolicy, Tracked};
use outrider_hosted::mount::continuity::Record;
use std::assert_matches;
use std::cell::RefCell;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

const DIR: Ino = Ino(5);
const TTL: Duration = Duration::from_secs(3);

impl Host {
    /// A host with a complete listing of [`DIR`] open.
    fn new() -> Host {
        let host = Host::default();
        host.coherence.restore(&Record::Listing { dir: DIR, handle: Handle(1) });
        host
    }

    /// Runs a task, and returns the actions that follow from it.
    fn run(&self, action: Action) -> Vec<Action> {
        let Action::Run(task) = action else { panic!("{action:?} is no task") };
        let actions = RefCell::new(Vec::new());
        let perform = |action| actions.borrow_mut().push(action);
        let mut context = Context::from_waker(Waker::noop());
        assert!(pin!(self.coherence.run(self, task, perform)).poll(&mut context).is_ready());
        actions.take()
    }

    /// Releases the directory's lock. Returns the drop of its pages, which has not begun.
    fn release(&self) -> Action {
        let (name, excluded) = (LockName::inode(DIR), Exclusions::NONE);
        let last = Invalidation { name, number: 1, includes_entries: false, pages: None, excluded };
        let mut actions = self.run(self.coherence.start_invalidation(last).remove(0));
        assert_matches!(actions[..], [Action::Run(_), Action::Invalidated(_)]);
        actions.remove(0)
    }

    /// Sends a GETATTR. Returns its record, and whether it is held.
    fn getattr(&self, id: u64, ino: Ino) -> (Tracked, bool) {
        let (caller, op) = (Caller::new(0, 0, 7), Op::Getattr { ino });
        let request = Request { caller, now: Time::default(), op, buffer: None };
        let tracked =
            self.coherence.begin(self.now(), (RequestId(id), &request), Details::default());
        (tracked, self.coherence.enqueue(self, RequestId(id), request).is_empty())
    }

    /// What is left of the attribute TTL that the core gives a reply.
    fn attribute_ttl(&self) -> Duration {
        let (tracked, is_held) = self.getattr(9, Ino(6));
        assert!(!is_held, "other inodes do not wait");
        let policy = PagePolicy {
            most: Caching::ReadThrough,
            caches_mutable_files: false,
            caches_resting_files: true,
        };
        let ttl = ReplyTtl { attributes: TTL, ..ReplyTtl::default() };
        let outcome = Outcome { result: &Err(OpError::NotFound), listing: &[], ttl };
        let mut left = None;
        let write = |ttl: &ReplyTtl, _| left = Some(ttl.attributes);
        self.coherence.reply(self, policy, (RequestId(9), &tracked), outcome, write);
        left.unwrap()
    }
}

#[test]
fn no_listing_begins_until_late_pages_are_dropped() {
    let lose_lease = |host: &Host| {
        let mut actions = host.coherence.lose_lease(true);
        // The last one invalidates attributes.
        actions.remove(actions.len() - 2)
    };
    for lose_lock in [Host::release, lose_lease] {
        let host = Host::new();
        let drop_pages = lose_lock(&host);
        let [(_, is_held), (killed, _)] = [1, 2].map(|id| host.getattr(id, DIR));
        assert!(is_held && host.coherence.withdraw(RequestId(2), &killed));
        assert_eq!(host.attribute_ttl(), Duration::ZERO);
        assert_matches!(host.run(drop_pages)[..], [Action::Submit(RequestId(1), _)]);
        assert_eq!((host.getattr(3, DIR).1, host.attribute_ttl()), (false, TTL));
    }
}

#[cfg(debug_assertions)]
#[test]
fn late_listing_drop_mutant_caught() {
    use outrider_core::mutant::{Mutant, activate};
    let host = Host::new();
    activate(Some(Mutant::LateListingDropIgnored));
    let _drop_pages = host.release();
    activate(None);
    assert_eq!((host.getattr(1, DIR).1, host.attribute_ttl()), (false, TTL));
}
