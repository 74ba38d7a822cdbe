//! The programs of the rejoin scenario, and the checks on their results.
//!
//! Each host runs all of them. A program that gets EIO goes on using its file for a while, as one
//! does that ignores errors, and then opens it again.

use super::{BUSY, Machine};
use crate::model::kernel::threads::{Threads, until};
use crate::model::{OpOutput, name};
use crate::scenario::coherence::host::vfs::{POISON, page_bytes};
use crate::sim::rng::Rng;
use crate::sim::time::MILLI;
use outrider_core::client::fs::ROOT;
use outrider_core::client::mount::MountState;
use outrider_core::client::op::{
    Handle, NewMode, NewNode, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr, WriteAt,
};
use outrider_core::file_locks::client::LockCommand;
use outrider_core::file_locks::{Family, File, FileLock, Kind, Owner, Span};
use outrider_core::format::{ClientId, Ino};
use outrider_hal::Instant;
use outrider_hosted::mount::coherence::Kernel;
use outrider_hosted::mount::rejoin::RejoinPolicy;
use std::cell::{Cell, OnceCell};
use std::rc::Rc;

/// The one name in each file's directory.
const NAME: &str = "file";

/// A file in a directory of its own, and so under its own lock.
#[derive(Debug, Clone, Copy)]
struct Own {
    dir: Ino,
    ino: Ino,
}

/// The files. Of each pair, a host writes one.
struct Files {
    counters: [Own; 2],
    /// The last value of each counter that was synced.
    synced: [Cell<u32>; 2],
    logs: [Own; 2],
    mapped: [Own; 2],
    lock: Own,
    guarded: Own,
}

#[derive(Debug, Clone, Copy)]
enum Role {
    Reader,
    Writer,
    Logger,
    Mapper,
    Locker,
}

const ROLES: [Role; 6] =
    [Role::Reader, Role::Writer, Role::Logger, Role::Mapper, Role::Mapper, Role::Locker];

/// Starts the programs of both hosts.
pub(super) fn spawn(machines: &[Rc<Machine>; 2], rng: &mut Rng, threads: &mut Threads) {
    let made = Rc::new(OnceCell::new());
    let (first, files) = (Rc::clone(&machines[0]), Rc::clone(&made));
    threads.spawn(async move {
        let made = Rc::new(make_files(&first).await);
        files.get_or_init(|| made);
    });
    for (side, machine) in machines.iter().enumerate() {
        for (id, role) in (1..).zip(ROLES) {
            let (machine, made, rng) = (Rc::clone(machine), Rc::clone(&made), rng.number());
            threads.spawn(async move {
                let files = until(|| made.get().cloned()).await;
                let end = machine.host.now().plus(BUSY);
                let mut program = Program { machine, files, side, id, rng: Rng::new(rng), end };
                if let Err(what) = program.run(role).await {
                    let host = &program.machine.host;
                    host.log.borrow_mut().fail(format!("{}: the {role:?}: {what}", host.id));
                }
            });
        }
    }
}

async fn make_files(machine: &Machine) -> Files {
    let call = async |op| machine.host.request(0, op, Vec::new()).await.0.expect("no outage").reply;
    let make = async |op| match call(op).await {
        Reply::Entry(attr) => attr.ino,
        reply => panic!("{reply:?}"),
    };
    let (mode, node) = (NewMode { permissions: 0o755, umask: 0 }, NewNode::Regular);
    let file = async |text| {
        let dir = make(Op::Mkdir { dir: ROOT, name: name(text), mode }).await;
        let ino = make(Op::Mknod { dir, name: name(NAME), mode, node }).await;
        let set = SetAttr { size: Some(page_bytes()), ..SetAttr::default() };
        call(Op::Setattr { ino, handle: None, set }).await;
        Own { dir, ino }
    };
    let files = Files {
        counters: [file("counter0").await, file("counter1").await],
        synced: Default::default(),
        logs: [file("log0").await, file("log1").await],
        mapped: [file("mapped0").await, file("mapped1").await],
        lock: file("lock").await,
        guarded: file("guarded").await,
    };
    // A record that extends its file is lost with the size.
    for Own { ino, .. } in files.logs {
        let set = SetAttr { size: Some(0), ..SetAttr::default() };
        call(Op::Setattr { ino, handle: None, set }).await;
    }
    let Reply::Opened(handle) = call(Op::Opendir { ino: ROOT }).await else { panic!("no handle") };
    call(Op::Fsync { ino: ROOT, handle, data_only: false }).await;
    call(Op::Releasedir { ino: ROOT, handle }).await;
    files
}

fn word(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |word| u32::from_le_bytes(*word))
}

/// An open file.
#[derive(Debug, Clone, Copy)]
struct Descriptor {
    ino: Ino,
    handle: Handle,
    /// The number of evictions before the open began, and after it had ended.
    evictions: [u64; 2],
}

type Checked<T = ()> = Result<T, String>;

struct Program {
    machine: Rc<Machine>,
    files: Rc<Files>,
    /// Which of each pair of files its host writes.
    side: usize,
    id: u32,
    rng: Rng,
    end: Instant,
}

impl Program {
    async fn run(&mut self, role: Role) -> Checked {
        match role {
            Role::Reader => self.read().await,
            Role::Writer => self.write().await,
            Role::Logger => self.log().await,
            Role::Mapper => self.map().await,
            Role::Locker => self.lock().await,
        }
    }

    /// Sleeps for up to this long. Returns whether the program goes on.
    async fn pause(&mut self, longest_ms: u32) -> bool {
        let host = &self.machine.host;
        host.idle.borrow_mut().insert(self.id);
        host.sleep(self.rng.span(MILLI, longest_ms * MILLI)).await;
        host.idle.borrow_mut().remove(&self.id);
        host.now() < self.end
    }

    async fn call(&self, op: Op, data: &[u8]) -> Result<OpOutput, OpError> {
        self.machine.host.request(self.id, op, data.to_vec()).await.0
    }

    /// A call that nothing may fail.
    async fn must(&self, op: Op) -> Checked<OpOutput> {
        self.call(op.clone(), &[]).await.map_err(|error| format!("{op:?} fails with {error:?}"))
    }

    /// Opens a file. `None` if a lost file is a reason to refuse that.
    async fn open(&self, ino: Ino, access: OpenAccess) -> Checked<Option<Descriptor>> {
        let before = self.machine.evictions();
        let how = OpenHow::new(access);
        let result = self.call(Op::Open { ino, how }, &[]).await.map(|done| done.reply);
        let evictions = [before, self.machine.evictions()];
        let is_strict = self.machine.policy == RejoinPolicy::Strict;
        let may_fail = access == OpenAccess::ReadWrite || access.writes() && is_strict;
        match result {
            Ok(Reply::Opened(handle)) => Ok(Some(Descriptor { ino, handle, evictions })),
            Err(OpError::Io) if may_fail && evictions[1] > 0 => Ok(None),
            result => Err(format!("opening {ino:?} for {access:?} gives {result:?}")),
        }
    }

    async fn open_to_read(&self, ino: Ino) -> Checked<Descriptor> {
        Ok(self.open(ino, OpenAccess::Read).await?.expect("it is never refused"))
    }

    async fn close(&self, Descriptor { ino, handle, .. }: Descriptor) -> Checked {
        self.must(Op::Release { ino, handle }).await.map(drop)
    }

    /// Whether the file was certainly open at an eviction.
    fn is_old(&self, file: Descriptor) -> bool {
        self.machine.evictions() > file.evictions[1]
    }

    /// A call that must fail if its file has been open at an eviction, and only then may. Returns
    /// whether it succeeded.
    async fn unless_lost(&self, file: Descriptor, op: Op, data: &[u8]) -> Checked<bool> {
        let was_old = self.is_old(file);
        match self.call(op.clone(), data).await {
            Ok(_) if was_old || self.machine.served.get() > file.evictions[1] => {
                Err(format!("{op:?} succeeds after an eviction"))
            }
            Ok(_) => Ok(true),
            Err(OpError::Io) if self.machine.evictions() > file.evictions[0] => Ok(false),
            Err(error) => Err(format!("{op:?} fails with {error:?}")),
        }
    }

    async fn write_word(&self, file: Descriptor, at: usize, value: u32) -> Checked<bool> {
        let (Descriptor { ino, handle, .. }, at) = (file, WriteAt::Offset(at as u64));
        let op = Op::Write { ino, handle, at, len: 4, clear_setid: false, sync: false };
        self.unless_lost(file, op, &value.to_le_bytes()).await
    }

    async fn read_page(&self, Descriptor { ino, handle, .. }: Descriptor) -> Checked<Vec<u8>> {
        Ok(self.must(Op::Read { ino, handle, at: 0, len: page_bytes() as u32 }).await?.data)
    }

    /// Reads the other host's counter, and this host's mapped file, through files that stay open.
    async fn read(&mut self) -> Checked {
        let (host, files) = (Rc::clone(&self.machine.host), Rc::clone(&self.files));
        let Own { dir, ino } = files.counters[1 - self.side];
        let counter = self.open_to_read(ino).await?;
        let mapped = self.open_to_read(files.mapped[self.side].ino).await?;
        let Reply::Opened(handle) = self.must(Op::Opendir { ino: dir }).await?.reply else {
            return Err("opendir gives no handle".to_owned());
        };
        let touch = async |id, file: Descriptor| {
            let page = host.try_touch_page(id, (file.ino, file.handle, 0), None).await;
            page.map_err(|error| format!("a page fault fails with {error:?}"))
        };
        while self.pause(150).await {
            // Without a lease, pages are stale until the mount has dropped them.
            let has_lease = self.machine.state.get() == MountState::Mounted;
            let least = files.synced[1 - self.side].get();
            let seen = match self.rng.below(6) {
                0 => {
                    if host.lookup(self.id, &(dir, name(NAME))).await != Some(ino) {
                        return Err("a lookup fails".to_owned());
                    }
                    host.acl(self.id, ino).await;
                    continue;
                }
                1 => {
                    self.must(Op::Readdir {
                        ino: dir,
                        handle,
                        from: 0,
                        plus: false,
                        rewound: false,
                    })
                    .await?;
                    continue;
                }
                2 => {
                    touch(self.id, mapped).await?;
                    continue;
                }
                3 if has_lease => word(&touch(self.id, counter).await?, 0),
                _ => word(&self.read_page(counter).await?, 0),
            };
            if seen < least {
                return Err(format!("it reads {seen}, after {least} was synced"));
            }
        }
        self.must(Op::Releasedir { ino: dir, handle }).await?;
        self.close(mapped).await?;
        self.close(counter).await
    }

    /// Raises this host's counter through a file that stays open.
    async fn write(&mut self) -> Checked {
        let (ino, mut value) = (self.files.counters[self.side].ino, 0);
        while self.pause(500).await {
            let Some(file) = self.open(ino, OpenAccess::Write).await? else { continue };
            let mut errors = 0;
            while errors < 3 && self.pause(800).await {
                value += 1;
                let sync = Op::Fsync { ino, handle: file.handle, data_only: false };
                let is_written = self.write_word(file, 0, value).await?;
                // A new file may have to report what an earlier one has lost.
                match is_written && self.call(sync, &[]).await.is_ok() {
                    true => self.files.synced[self.side].set(value),
                    false => errors += 1,
                }
            }
            self.close(file).await?;
        }
        Ok(())
    }

    /// Writes records through files that it closes at once, and syncs them later through another,
    /// as a database's checkpoint does.
    async fn log(&mut self) -> Checked {
        let (ino, mut unsynced, mut next) = (self.files.logs[self.side].ino, Vec::new(), 1);
        while self.pause(600).await {
            let Some(file) = self.open(ino, OpenAccess::Write).await? else { continue };
            if self.write_word(file, 4 * next as usize, next).await? {
                unsynced.push(next);
            }
            next += 1;
            self.close(file).await?;
            if self.rng.below(10) > 0 {
                continue;
            }
            let file = self.open_to_read(ino).await?;
            let sync = Op::Fsync { ino, handle: file.handle, data_only: false };
            match self.call(sync, &[]).await {
                Ok(_) => {
                    let log = self.read_page(file).await?;
                    if let Some(lost) =
                        unsynced.iter().find(|at| word(&log, 4 * **at as usize) == 0)
                    {
                        return Err(format!("fsync succeeds, but record {lost} is lost"));
                    }
                }
                Err(OpError::Io) if self.machine.evictions() > 0 => {}
                Err(error) => return Err(format!("fsync fails with {error:?}")),
            }
            unsynced.clear();
            self.close(file).await?;
        }
        Ok(())
    }

    /// Stores into a shared mapping: after an eviction, bytes that must never be written back.
    async fn map(&mut self) -> Checked {
        let (host, ino) = (Rc::clone(&self.machine.host), self.files.mapped[self.side].ino);
        while self.pause(300).await {
            let Some(file) = self.open(ino, OpenAccess::ReadWrite).await? else { continue };
            host.drop_pages(self.id, ino, 0..u64::MAX).await;
            host.caches.borrow_mut().map(ino, file.handle);
            let mut errors = self.rng.within(1..=30);
            while errors > 0 && self.pause(300).await {
                let is_old = self.is_old(file);
                let store = if is_old { (0, POISON) } else { (POISON.len(), &b"data"[..]) };
                let stored = host.try_touch_page(self.id, (ino, file.handle, 0), Some(store)).await;
                if stored.is_err() && self.machine.evictions() == file.evictions[0] {
                    return Err("a page fault fails without an eviction".to_owned());
                }
                errors -= u64::from(is_old || stored.is_err());
                if self.rng.below(8) == 0 {
                    host.drop_pages(self.id, ino, 0..u64::MAX).await;
                }
            }
            host.drop_pages(self.id, ino, 0..u64::MAX).await;
            host.caches.borrow_mut().unmap(ino, file.handle);
            self.close(file).await?;
        }
        Ok(())
    }

    /// Changes a file by path, under a flock on another.
    async fn lock(&mut self) -> Checked {
        let (ino, guarded) = (self.files.lock.ino, self.files.guarded.ino);
        while self.pause(100).await {
            let file = self.open_to_read(ino).await?;
            self.machine.lock_holders.borrow_mut().insert(self.id);
            let lock = FileLock {
                file: File { ino, family: Family::Flock },
                owner: Owner { client: ClientId(0), id: file.handle.0 },
                kind: if self.rng.below(4) == 0 { Kind::Exclusive } else { Kind::Shared },
                span: Span::ALL,
                pid: self.id,
                handle: file.handle.0,
            };
            let locked = self.machine.lock(LockCommand::Wait, lock).await;
            // An eviction can also take a lock whose grant has not been delivered.
            if locked.is_err() && self.machine.evictions() == file.evictions[0] {
                return Err(format!("flock gives {locked:?}"));
            }
            let held = Descriptor { evictions: [self.machine.evictions(); 2], ..file };
            for _ in 0..self.rng.within(2..=12) {
                if locked.is_err() || !self.pause(400).await {
                    break;
                }
                let set = SetAttr { uid: Some(self.rng.below(9) as u32), ..SetAttr::default() };
                let op = match self.rng.below(4) {
                    0 => Op::Read { ino, handle: file.handle, at: 0, len: 1 },
                    _ => Op::Setattr { ino: guarded, handle: None, set },
                };
                self.unless_lost(held, op, &[]).await?;
            }
            self.close(file).await?;
            self.machine.lock_holders.borrow_mut().remove(&self.id);
        }
        Ok(())
    }
}
