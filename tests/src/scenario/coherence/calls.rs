//! The threads of the coherence scenario, and the checks on their results.
//!
//! Each value is a counter that one thread raises. A reader must see at least the value whose
//! change had finished when its call began.

use super::HOSTS;
use super::files::{Files, NAME, Own};
use super::hosts::{Boot, Thread, Writer};
use super::page_sizes::PageSizes;
use crate::model::kernel::calls::{File, OpenFlags, path};
use crate::model::kernel::{Failure, Pin};
use crate::model::name;
use crate::sim::rng::Rng;
use crate::sim::time::{MICRO, MILLI};
use outrider_core::client::acl::AclKind;
use outrider_core::client::op::{
    Op, OpError, OpenAccess, RenameMode, SetAttr, XattrMode, XattrNameBuf,
};
use outrider_hal::BLOCK_BYTES;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

const THREADS_PER_HOST: u32 = 3;
const THREADS: u64 = HOSTS as u64 * THREADS_PER_HOST as u64;
/// Pages of the mapped file, of the largest size that a host has.
const PAGES: u64 = 2;
/// How often in a row a thread maps a page again. Linux drops the page at each mmap(2).
const REMAPS: u32 = 30;
/// Two directories, and the names that come and go in each.
const DIRS: [&str; 2] = ["one", "two"];
const NAMES: [&str; 2] = ["a", "b"];
/// The directories of the files that these names lead to.
const LINKED: [&str; 2] = ["first", "second"];
/// Offset of the named user's id in the bytes of [`acl`].
const ACL_USER_AT: usize = 16;

/// The kind of calls that a seed concentrates on.
#[derive(Debug, Clone, Copy)]
enum Focus {
    Names,
    Owner,
    Acl,
    Pages,
}

const FOCUSES: [Focus; 4] = [Focus::Names, Focus::Owner, Focus::Acl, Focus::Pages];

/// The knobs of a seed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Plan {
    focus: Focus,
    pub(super) is_mount_slow: bool,
    /// One call in this many is a change.
    change_every: u64,
    /// The thread that raises the owner and the ACL's user.
    changer: u32,
    /// A bit for each host that maps the file writable.
    stores: u64,
    /// The largest pages of any host.
    page_bytes: u64,
}

impl Plan {
    pub(super) fn draw(seed: u64) -> Plan {
        let mut rng = Rng::new(seed).fork("coherence");
        Plan {
            focus: FOCUSES[(seed % 4) as usize],
            is_mount_slow: seed / 4 % 2 == 1,
            change_every: rng.within(6..=20),
            changer: 1 + rng.below(THREADS) as u32,
            stores: rng.number() | 1,
            page_bytes: PageSizes::draw(seed).largest.bytes(),
        }
    }

    /// The bytes of each page that one thread fills with its counter. In a large page the stripes
    /// cross the boundaries of blocks, and leave out the last quarter, where the file may end.
    fn stripe_bytes(&self) -> u64 {
        if self.page_bytes > BLOCK_BYTES as u64 {
            self.page_bytes / (THREADS + 5) / 4 * 4
        } else {
            4
        }
    }

    /// What starts the threads of a host.
    pub(super) fn programs(self, files: Files) -> impl Fn(&mut Boot) {
        let shared =
            Rc::new(Shared { plan: self, files, last: Cell::new(0), finished: RefCell::default() });
        move |boot| {
            let (first, stores) =
                (boot.index as u32 * THREADS_PER_HOST, self.stores >> boot.index & 1 == 1);
            for id in first + 1..=first + THREADS_PER_HOST {
                let shared = Rc::clone(&shared);
                boot.spawn(id, async move |thread| {
                    Caller { thread, shared, id, stores }.run().await;
                });
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Counter {
    Owner,
    AclUser,
    /// In each word of the stripe at this offset of the mapped file.
    Stripe(u64),
}

/// What the threads of all hosts share.
struct Shared {
    plan: Plan,
    files: Files,
    /// The last value that any counter was given.
    last: Cell<u32>,
    /// The last finished change of each counter.
    finished: RefCell<BTreeMap<Counter, Change>>,
}

#[derive(Clone, Copy)]
struct Change {
    value: u32,
    /// The epoch in which it began.
    epoch: u64,
}

/// An access ACL with one named user, in the format of its extended attribute.
fn acl(user: u32) -> Vec<u8> {
    let (owner, named_user, group, mask, others) = (1, 2, 4, 0x10, 0x20u16);
    let entry = |tag: u16| {
        let id = if tag == named_user { user } else { u32::MAX };
        [&tag.to_le_bytes()[..], &6u16.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    [2u32.to_le_bytes().to_vec(), [owner, named_user, group, mask, others].map(entry).concat()]
        .concat()
}

pub(super) fn word(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |word| u32::from_le_bytes(*word))
}

type Called = Result<(), Failure>;

struct Caller {
    thread: Thread,
    shared: Rc<Shared>,
    id: u32,
    /// Its host maps the file writable.
    stores: bool,
}

impl Caller {
    /// Makes calls. After an error it opens its files again.
    async fn run(mut self) {
        let log = Rc::clone(&self.thread.log);
        while log.goes_on() {
            let (mut open, mut writer) = (Vec::new(), None);
            log.ok(self.use_files(&mut open, &mut writer).await);
            for file in open {
                let Thread { kernel, process, .. } = &self.thread;
                kernel.drop_pages(process.pid(), file.page(0).0, 0..u64::MAX).await;
                log.ok(process.close(file).await);
            }
            drop(writer);
            self.thread.pause(500 * MILLI).await;
        }
    }

    async fn use_files(&mut self, open: &mut Vec<File>, writer: &mut Option<Rc<Writer>>) -> Called {
        let plan = self.shared.plan;
        let _in_use =
            ["owned", "acl"].map(|dir| self.thread.kernel.pin(self.shared.files.of(dir).ino));
        if let Focus::Pages = plan.focus {
            for access in [(!self.stores).then_some(OpenAccess::Read), Some(OpenAccess::Write)] {
                let flags = OpenFlags { access, ..OpenFlags::default() };
                open.push(self.thread.process.open(&path("mapped/file"), flags).await?);
            }
            *writer = Some(self.thread.log.note_writer(&self.thread.kernel));
        }
        while self.thread.log.goes_on() {
            let changes = self.below(plan.change_every) == 0;
            let raises = self.id == plan.changer && (changes || self.below(4) == 0);
            match plan.focus {
                Focus::Names if changes && self.below(3) == 0 => self.change_names().await?,
                Focus::Names => self.read_names().await?,
                Focus::Owner => self.use_owner(raises).await?,
                Focus::Acl => self.use_acl(raises).await?,
                Focus::Pages => self.use_pages(changes, &open[0], &open[1]).await?,
            }
            // Between two calls a thread goes straight on, computes or sleeps.
            match self.below(16) {
                0 => self.thread.kernel.sleep(self.thread.rng.span(MICRO, 100 * MILLI)).await,
                1..=7 => self.thread.kernel.sleep(self.thread.rng.span(MICRO, MILLI)).await,
                _ => self.thread.pause(150 * MILLI).await,
            }
        }
        Ok(())
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.thread.rng.below(bound)
    }

    fn either(&mut self, two: [&'static str; 2]) -> &'static str {
        two[self.below(2) as usize]
    }

    /// Gives a counter a new value with `call`.
    async fn raise(&self, counter: Counter, call: impl AsyncFnOnce(u32) -> Called) -> Called {
        self.shared.last.update(|last| last + 1);
        let change = Change { value: self.shared.last.get(), epoch: self.thread.log.epoch() };
        call(change.value).await?;
        self.shared.finished.borrow_mut().insert(counter, change);
        Ok(())
    }

    fn finished(&self, counter: Counter) -> Option<Change> {
        self.shared.finished.borrow().get(&counter).copied()
    }

    fn require(&self, counter: Counter, seen: u32, least: Option<Change>) {
        let Some(Change { value, epoch }) = least else { return };
        let what = || format!("thread {} sees {counter:?} at {seen}, after {value}", self.id);
        self.thread.log.require(epoch, seen >= value, what);
    }

    async fn read_names(&mut self) -> Called {
        let (parent, text, linked) = (self.either(DIRS), self.either(NAMES), self.either(LINKED));
        let (dir, call) = (self.shared.files.of(parent).dir, self.below(12));
        let Thread { kernel, process, .. } = &self.thread;
        match call {
            0 => process.list(&path(parent)).await?,
            1 => {
                let linked = self.shared.files.of(linked);
                kernel.reclaim(&(linked.dir, name(NAME)), linked.ino);
                kernel.reclaim(&(dir, name(text)), linked.ino);
            }
            _ => drop(process.lookup_in(&kernel.pin(dir), &name(text)).await?),
        }
        Ok(())
    }

    async fn change_names(&mut self) -> Called {
        let [from, to] = [(); 2].map(|()| vec![name(self.either(DIRS)), name(self.either(NAMES))]);
        let (linked, removes) = (vec![name(self.either(LINKED)), name(NAME)], self.below(3) == 0);
        let process = &self.thread.process;
        let result = match process.stat(&from).await {
            Err(Failure::Op(OpError::NotFound)) => process.link(&linked, &from).await,
            Ok(()) if removes => process.remove(&from, false).await,
            Ok(()) => process.rename(&from, &to, RenameMode::NoReplace).await,
            Err(failure) => Err(failure),
        };
        match result {
            // Another thread was faster.
            Err(Failure::Op(OpError::NotFound | OpError::Exists | OpError::Stale)) => Ok(()),
            result => result,
        }
    }

    /// Walks to a file, through a new entry or a cached one, or uses an open descriptor.
    async fn walk(&mut self, parent: &str) -> Result<Pin, Failure> {
        let (Own { dir, ino }, way) = (self.shared.files.of(parent), self.below(4));
        let Thread { kernel, process, .. } = &self.thread;
        if way == 0 {
            kernel.reclaim(&(dir, name(NAME)), ino);
        }
        if way != 1 {
            process.lookup_in(&kernel.pin(dir), &name(NAME)).await?;
        }
        Ok(kernel.pin(ino))
    }

    async fn use_owner(&mut self, raises: bool) -> Called {
        let (least, file) = (self.finished(Counter::Owner), self.walk("owned").await?);
        let process = &self.thread.process;
        let attr = process.inode_attributes(&file).await?;
        // A reply that the mount writes after an invalidation can make Linux discard a newer one.
        self.require(Counter::Owner, attr.uid, least.filter(|_| !self.shared.plan.is_mount_slow));
        let chown = async |uid| {
            process
                .setattr(&path("owned/file"), SetAttr { uid: Some(uid), ..SetAttr::default() })
                .await
        };
        if raises { self.raise(Counter::Owner, chown).await } else { Ok(()) }
    }

    async fn use_acl(&mut self, raises: bool) -> Called {
        let (least, file) = (self.finished(Counter::AclUser), self.walk("acl").await?);
        // fgetxattr(2) reads the cached ACL without refreshing the attributes.
        if self.below(2) == 0 {
            self.thread.process.getattr(&file).await?;
        }
        let process = &self.thread.process;
        self.require(Counter::AclUser, word(&process.acl(&file).await?, ACL_USER_AT), least);
        let name = XattrNameBuf::parse(AclKind::Access.name().bytes()).expect("a name");
        let op = |ino| Op::Setxattr { ino, name: name.clone(), mode: XattrMode::Any };
        let set = async |user| process.xattr(&path("acl/file"), op, &acl(user)).await;
        if raises { self.raise(Counter::AclUser, set).await } else { Ok(()) }
    }

    async fn use_pages(&mut self, changes: bool, mapping: &File, writer: &File) -> Called {
        let (plan, page_bytes) = (self.shared.plan, self.thread.kernel.page_bytes());
        let (first, stripe_bytes) = (self.below(PAGES) * plan.page_bytes, plan.stripe_bytes());
        let (stores, _file) = (self.stores && self.below(3) > 0, self.walk("mapped").await?);
        let remaps = if self.below(16) == 0 { REMAPS } else { 0 };
        let at = match page_bytes < plan.page_bytes {
            true => first + self.below((THREADS + 1) * stripe_bytes) / page_bytes * page_bytes,
            false => first,
        };
        let Thread { kernel, process, .. } = &self.thread;
        for _ in 0..remaps {
            kernel.drop_pages(process.pid(), mapping.page(at).0, at..at + page_bytes).await;
            kernel.touch_page(process.pid(), mapping.page(at), None).await?;
        }
        if changes {
            let own = first + stripe_bytes * u64::from(self.id);
            let fill = async |value: u32| {
                let bytes = value.to_le_bytes().repeat(stripe_bytes as usize / 4);
                if stores {
                    return self.store(mapping, own, &bytes).await;
                }
                let is_whole = process.write(writer, own, &bytes).await? == bytes.len();
                if is_whole { Ok(()) } else { Err(Failure::Op(OpError::Io)) }
            };
            return self.raise(Counter::Stripe(own), fill).await;
        }
        let least = self.shared.finished.borrow().clone();
        let data = kernel.touch_page(process.pid(), mapping.page(at), None).await?;
        for (counter, least) in least {
            let Counter::Stripe(start) = counter else { continue };
            let within = start.max(at)..(start + stripe_bytes).min(at + page_bytes);
            let words = within.step_by(4).map(|offset| word(&data, (offset - at) as usize));
            words.min().into_iter().for_each(|seen| self.require(counter, seen, Some(least)));
        }
        Ok(())
    }

    /// Stores bytes into a mapping, page by page.
    async fn store(&self, mapping: &File, mut at: u64, mut bytes: &[u8]) -> Called {
        let Thread { kernel, process, .. } = &self.thread;
        while !bytes.is_empty() {
            let offset = at % kernel.page_bytes();
            let (part, rest) =
                bytes.split_at(bytes.len().min((kernel.page_bytes() - offset) as usize));
            let store = Some((offset as usize, part));
            kernel.touch_page(process.pid(), mapping.page(at - offset), store).await?;
            (at, bytes) = (at + part.len() as u64, rest);
        }
        Ok(())
    }
}
