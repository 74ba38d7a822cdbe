//! The checks of [late names](super::late), before the reply to their directory's GETATTR.
//!
//! The GETATTR keeps its result, and a lookup of each name is submitted under its id.

use super::EntryKey;
use crate::mount::coherence::kernel::waits::until;
use crate::mount::coherence::{Action, Answer, Coherence, Kernel, Work};
use outrider_core::client::op::{Attr, NameBuf, Op, OpError, Reply, ReplyTtl};
use outrider_core::format::Ino;
use outrider_core::format::item::FileKind;
use outrider_core::mutant;
use std::time::Duration;

/// The drop of a name needs the directory's inode lock, which the waiting call may hold. After this
/// time that call therefore gets ESTALE.
const DROP_DELAY_MAX: Duration = Duration::from_secs(1);
/// The time between two looks at that call, which is visible only once its thread sleeps.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// A GETATTR whose id a lookup is using.
#[derive(Debug)]
pub(in crate::mount::coherence) struct Check {
    dir: Attr,
    name: Box<[u8]>,
}

/// The next step of a GETATTR of a directory.
#[derive(Debug)]
pub(in crate::mount::coherence) enum Step {
    /// This lookup is submitted instead.
    Look(Box<Op>),
    /// It waits until the wrong names of this directory are dropped.
    AwaitDrops(Ino),
}

impl Coherence {
    /// Takes the result of a GETATTR, or that of its last `check`. Returns the step that must
    /// precede the reply.
    pub(in crate::mount::coherence) fn check_names(
        &self,
        thread: u32,
        check: &mut Option<Box<Check>>,
        answer: &mut Answer<'_>,
        actions: &mut Vec<Action>,
    ) -> Option<Step> {
        let mut checked = Box::default();
        if let Some(check) = check.take() {
            self.end_check(&check, answer, actions);
            checked = check.name;
        }

        let dir = match *answer.result {
            Ok(Reply::Attr(attr)) if attr.kind == FileKind::Directory => attr,
            _ => return None,
        };
        self.metadata.with_late_names(|late| {
            if let Some(name) = late.next_unchecked(dir.ino, &checked) {
                let parsed = NameBuf::parse(&name).expect("only valid names are recorded");
                *check = Some(Box::new(Check { dir, name }));
                return Some(Step::Look(Box::new(Op::Lookup { dir: dir.ino, name: parsed })));
            }
            if late.holds(dir.ino, thread) {
                return Some(Step::AwaitDrops(dir.ino));
            }
            late.set_repeating(thread, false);
            None
        })
    }

    /// Takes the result of a lookup, and puts that of the GETATTR back. A failure stays.
    fn end_check(&self, check: &Check, answer: &mut Answer<'_>, actions: &mut Vec<Action>) {
        let found = match *answer.result {
            Ok(Reply::Entry(attr)) => Some(attr.ino),
            Err(OpError::NotFound) => None,
            _ => return,
        };
        // The client has counted a lookup that the kernel never gets.
        actions.extend(found.map(Action::Forget));

        let place = (check.dir.ino, check.name.clone());
        let invalidations = answer.ttl.invalidations.unwrap_or(0);
        if self.metadata.with_late_names(|late| late.check(&place, found, invalidations)) {
            actions.push(Work::DropName(place).into());
        }

        *answer.result = Ok(Reply::Attr(check.dir));
        *answer.ttl = ReplyTtl { invalidations: answer.ttl.invalidations, ..ReplyTtl::default() };
    }

    /// Waits until a directory's wrong names are dropped, or else fails its GETATTR.
    ///
    /// A call on the open directory does not wait. It meets no name, and Linux would not repeat it.
    /// A listing also holds the lock that the drop needs.
    pub(in crate::mount::coherence) async fn await_name_drops(
        &self,
        kernel: &impl Kernel,
        (dir, thread): (Ino, u32),
        answer: &mut Answer<'_>,
    ) {
        answer.ttl.attributes = Duration::ZERO;
        let deadline = kernel.now().plus(DROP_DELAY_MAX);
        let is_held = || self.metadata.with_late_names(|late| late.holds(dir, thread));

        while is_held() {
            let may_walk = !kernel.is_in_call_without_path(thread).await;
            mutant!(ListingAwaitsNameDrop => let may_walk = true);
            if !may_walk || !is_held() {
                return;
            }
            if deadline <= kernel.now() {
                self.metadata.with_late_names(|late| late.set_repeating(thread, true));
                *answer.result = Err(OpError::Stale);
                return;
            }

            let next_look = kernel.now().plus(LOOK_INTERVAL).min(deadline);
            until(kernel, || (!is_held() || next_look <= kernel.now()).then_some(())).await;
        }
    }

    /// Drops a name that has turned out wrong.
    pub(in crate::mount::coherence) async fn drop_name(
        &self,
        kernel: &impl Kernel,
        place: EntryKey,
    ) {
        // An error means that the connection has ended.
        let _ = kernel.drop_entry(place.0, &place.1).await;
        self.metadata.with_late_names(|late| late.end_drop(&place));
        kernel.wake();
    }

    /// Expires a name that was applied late.
    pub(in crate::mount::coherence) async fn expire_late_name(
        &self,
        kernel: &impl Kernel,
        place: EntryKey,
        mark: u64,
    ) {
        // An error means that the connection has ended.
        let _ = kernel.expire_entry(place.0, &place.1).await;
        self.metadata.with_late_names(|late| late.end_expiry(&place, mark));
    }
}
