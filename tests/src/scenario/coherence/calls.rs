//! The threads of the coherence scenario, and the checks on their results.
//!
//! Each value is a counter that one thread increments. A reader must see at least the value whose
//! change had finished when its call began.

use super::BUSY;
use super::host::Host;
use super::host::vfs::{Place, acl_name, page_bytes};
use crate::model::kernel::threads::{Threads, until};
use crate::model::name;
use crate::sim::rng::Rng;
use crate::sim::time::{MICRO, MILLI};
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{
    Handle, NewMode, NewNode, Op, OpenAccess, OpenHow, RenameMode, Reply, SetAttr, WriteAt,
    XattrMode,
};
use outrider_core::format::Ino;
use outrider_core::format::features::INCOMPAT_ACLS;
use outrider_hosted::mount::coherence::Kernel;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

const THREADS_PER_HOST: u32 = 3;
/// Pages of the mapped file.
const PAGES: u64 = 2;
/// The names that come and go in each directory.
const NAMES: [&str; 2] = ["a", "b"];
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
}

impl Plan {
    pub(super) fn draw(seed: u64, rng: &mut Rng) -> Plan {
        let focus = FOCUSES[(seed % 4) as usize];
        Plan { focus, is_mount_slow: seed / 4 % 2 == 1, change_every: rng.within(6..=20) }
    }

    /// The features that its calls need.
    pub(super) fn features(&self) -> u64 {
        if matches!(self.focus, Focus::Acl) { INCOMPAT_ACLS } else { 0 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Counter {
    Owner,
    AclUser,
    /// At this offset of the mapped file.
    Word(u64),
}

/// The files that all hosts use. Each is in a directory of its own, and so under its own lock.
pub(super) struct Files {
    /// Two directories under different locks, in which names come and go.
    dirs: [Ino; 2],
    /// The files that these names lead to.
    linked: [Ino; 2],
    owned: (Place, Ino),
    with_acl: (Place, Ino),
    mapped: (Place, Ino),
    finished: RefCell<BTreeMap<Counter, u32>>,
}

/// Starts the threads of all hosts.
pub(super) fn spawn(hosts: &[Rc<Host>], plan: Plan, rng: &mut Rng, threads: &mut Threads) {
    let first = Rc::clone(&hosts[0]);
    threads.spawn(async move {
        let files = make_files(&first).await;
        first.log.borrow_mut().files = Some(Rc::new(files));
    });
    let total = hosts.len() as u64 * u64::from(THREADS_PER_HOST);
    let changer = 1 + rng.below(total) as u32;
    for (index, host) in (0..).zip(hosts) {
        // The first host always maps the file writable.
        let stores = index == 0 || rng.below(2) == 0;
        for id in (1..=THREADS_PER_HOST).map(|id| index * THREADS_PER_HOST + id) {
            let (host, rng) = (Rc::clone(host), Rng::new(rng.number()));
            threads.spawn(async move {
                let files = until(|| host.log.borrow().files.clone()).await;
                let is_changer = id == changer;
                Thread { host, files, id, plan, rng, is_changer, stores }.run().await;
            });
        }
    }
}

/// Sends a request whose reply the kernel does not cache.
pub(super) async fn uncached(host: &Host, op: Op) -> Reply {
    host.request(0, op, Vec::new()).await.0.expect("it succeeds").reply
}

async fn make_files(host: &Host) -> Files {
    let mode = NewMode { permissions: 0o755, umask: 0 };
    let make = async |op| match uncached(host, op).await {
        Reply::Entry(attr) => attr.ino,
        reply => panic!("{reply:?}"),
    };
    let mkdir = async |dir, text| make(Op::Mkdir { dir, name: name(text), mode }).await;
    let in_own_dir = async |text| {
        let (dir, node) = (mkdir(ROOT, text).await, NewNode::Regular);
        ((dir, name("file")), make(Op::Mknod { dir, name: name("file"), mode, node }).await)
    };
    let files = Files {
        dirs: [
            mkdir(mkdir(ROOT, "one").await, "d").await,
            mkdir(mkdir(ROOT, "two").await, "d").await,
        ],
        linked: [in_own_dir("first").await.1, in_own_dir("second").await.1],
        owned: in_own_dir("owned").await,
        with_acl: in_own_dir("acl").await,
        mapped: in_own_dir("mapped").await,
        finished: RefCell::default(),
    };
    let set = SetAttr { size: Some(PAGES * page_bytes()), ..SetAttr::default() };
    uncached(host, Op::Setattr { ino: files.mapped.1, handle: None, set }).await;
    files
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

fn word(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |word| u32::from_le_bytes(*word))
}

struct Thread {
    host: Rc<Host>,
    files: Rc<Files>,
    id: u32,
    plan: Plan,
    rng: Rng,
    /// It is the one that raises the owner and the ACL's user.
    is_changer: bool,
    /// Its host maps the file writable.
    stores: bool,
}

/// A thread's open files.
struct Handles {
    dirs: [Handle; 2],
    mapping: Handle,
    writer: Handle,
}

impl Thread {
    async fn run(mut self) {
        let handles = self.open_files().await;
        let end = self.host.now().plus(BUSY);
        while self.host.now() < end {
            let changes = self.rng.below(self.plan.change_every) == 0;
            match self.plan.focus {
                Focus::Names if changes && self.rng.below(3) == 0 => self.change_names().await,
                Focus::Names => self.read_names(&handles).await,
                Focus::Owner => self.use_owner(changes).await,
                Focus::Acl => self.use_acl(changes).await,
                Focus::Pages => self.use_pages(changes, &handles).await,
            }
            self.pause().await;
        }
    }

    async fn open_files(&self) -> Handles {
        let open = async |op| match uncached(&self.host, op).await {
            Reply::Opened(handle) => handle,
            reply => panic!("{reply:?}"),
        };
        let file = |access| {
            let how = OpenHow::new(access);
            Op::Open { ino: self.files.mapped.1, how }
        };
        let [one, two] = self.files.dirs.map(|ino| Op::Opendir { ino });
        Handles {
            dirs: [open(one).await, open(two).await],
            mapping: open(file(if self.stores { OpenAccess::ReadWrite } else { OpenAccess::Read }))
                .await,
            writer: open(file(OpenAccess::Write)).await,
        }
    }

    /// Between two calls a thread goes straight on, sleeps, or computes. Only sleep can be proven.
    async fn pause(&mut self) {
        let (is_idle, longest) = match self.rng.below(16) {
            0 => (false, 100 * MILLI),
            1..=7 => (false, MILLI),
            _ => (true, 150 * MILLI),
        };
        self.host.idle.borrow_mut().extend(is_idle.then_some(self.id));
        self.host.sleep(self.rng.span(MICRO, longest)).await;
        self.host.idle.borrow_mut().remove(&self.id);
    }

    fn finished(&self, counter: Counter) -> u32 {
        self.files.finished.borrow().get(&counter).copied().unwrap_or(0)
    }

    fn finish(&self, counter: Counter, value: u32) {
        self.files.finished.borrow_mut().insert(counter, value);
    }

    fn require(&self, counter: Counter, seen: u32, least: u32) {
        if seen < least {
            let what = format!("thread {} sees {counter:?} at {seen}, after {least}", self.id);
            self.host.log.borrow_mut().fail(what);
        }
    }

    fn draw_place(&mut self) -> Place {
        (self.files.dirs[self.rng.below(2) as usize], name(NAMES[self.rng.below(2) as usize]))
    }

    async fn read_names(&mut self, handles: &Handles) {
        let (place, which) = (self.draw_place(), self.rng.below(2) as usize);
        match self.rng.below(12) {
            0 => self.host.list(self.id, self.files.dirs[which], handles.dirs[which]).await,
            1 => {
                let mut caches = self.host.caches.borrow_mut();
                caches.reclaim_entry(&place);
                caches.reclaim_inode(self.files.linked[which]);
            }
            _ => drop(self.host.lookup(self.id, &place).await),
        }
    }

    async fn change_names(&mut self) {
        let ((dir, name), (to_dir, to_name)) = (self.draw_place(), self.draw_place());
        let op = match self.host.lookup(self.id, &(dir, name.clone())).await {
            None => Op::Link { ino: self.files.linked[self.rng.below(2) as usize], dir, name },
            Some(_) if self.rng.below(3) == 0 => Op::Unlink { dir, name },
            Some(_) => Op::Rename { dir, name, to_dir, to_name, mode: RenameMode::NoReplace },
        };
        self.host.change_names(self.id, op).await;
    }

    /// Walks to a file, through a new entry or a cached one, or uses an open descriptor.
    async fn walk(&mut self, place: &Place) {
        match self.rng.below(4) {
            0 => self.host.caches.borrow_mut().reclaim_entry(place),
            1 => return,
            _ => {}
        }
        self.host.lookup(self.id, place).await;
    }

    async fn use_owner(&mut self, changes: bool) {
        let ((place, ino), least) = (self.files.owned.clone(), self.finished(Counter::Owner));
        self.walk(&place).await;
        let attr = self.host.attributes(self.id, ino).await;
        // A reply that the mount writes after an invalidation can make Linux discard a newer one.
        if !self.plan.is_mount_slow {
            self.require(Counter::Owner, attr.uid, least);
        }
        if self.is_changer && (changes || self.rng.below(4) == 0) {
            let set = SetAttr { uid: Some(least + 1), ..SetAttr::default() };
            let op = Op::Setattr { ino, handle: None, set };
            self.host.change(self.id, ino, op, Vec::new()).await;
            self.finish(Counter::Owner, least + 1);
        }
    }

    async fn use_acl(&mut self, changes: bool) {
        let ((place, ino), least) = (self.files.with_acl.clone(), self.finished(Counter::AclUser));
        self.walk(&place).await;
        // fgetxattr(2) reads the cached ACL without refreshing the attributes.
        if self.rng.below(2) == 0 || !self.host.caches.borrow().has_inode(ino) {
            self.host.attributes(self.id, ino).await;
        }
        let bytes = self.host.acl(self.id, ino).await;
        self.require(Counter::AclUser, word(&bytes, ACL_USER_AT), least);
        if self.is_changer && (changes || self.rng.below(4) == 0) {
            let op = Op::Setxattr { ino, name: acl_name(), mode: XattrMode::Any };
            self.host.change(self.id, ino, op, acl(least + 1)).await;
            self.finish(Counter::AclUser, least + 1);
        }
    }

    async fn use_pages(&mut self, changes: bool, handles: &Handles) {
        let ((place, ino), at) = (self.files.mapped.clone(), self.rng.below(PAGES) * page_bytes());
        let (page, own) = ((ino, handles.mapping, at), 4 * self.id as usize);
        let counter = Counter::Word(at + own as u64);
        let value = self.finished(counter) + 1;
        self.walk(&place).await;
        if !changes {
            let least = self.files.finished.borrow().clone();
            let data = self.host.touch_page(self.id, page, None).await;
            for (counter, least) in least.range(Counter::Word(at)..Counter::Word(at + page_bytes()))
            {
                let Counter::Word(offset) = counter else { continue };
                self.require(*counter, word(&data, (offset - at) as usize), *least);
            }
        } else if self.stores && self.rng.below(3) > 0 {
            self.host.touch_page(self.id, page, Some((own, &value.to_le_bytes()))).await;
            self.finish(counter, value);
        } else {
            self.host.drop_pages(self.id, ino, at..at + page_bytes()).await;
            self.host.preempt().await;
            let (handle, at) = (handles.writer, WriteAt::Offset(at + own as u64));
            let op = Op::Write { ino, handle, at, len: 4, clear_setid: false, sync: false };
            self.host.change(self.id, ino, op, value.to_le_bytes().to_vec()).await;
            self.finish(counter, value);
        }
    }
}
