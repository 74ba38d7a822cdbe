//! The programs of the rejoin scenario, and the checks on their results.
//!
//! Each host runs all of them. A program that gets EIO goes on using its file for a while, as one
//! does that ignores errors, and then opens it again.

use super::{BUSY, Machine};
use crate::model::kernel::calls::Process;
use crate::model::kernel::pages::POISON;
use crate::model::kernel::{Failure, Kernel, Pid};
use crate::model::{OpOutput, name};
use crate::scenario::coherence::calls::word;
use crate::scenario::coherence::files::{self, NAME, Own};
use crate::scenario::coherence::hosts::{Boot, Thread};
use crate::sim::rng::Rng;
use crate::sim::time::MILLI;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{
    Handle, Omit, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr, WriteAt,
};
use outrider_core::file_locks::client::LockCommand;
use outrider_core::file_locks::{Family, File, FileLock, Kind, Owner, Span};
use outrider_core::format::{ClientId, Ino};
use outrider_hal::Instant;
use outrider_hosted::mount::rejoin::RejoinPolicy;
use std::cell::Cell;
use std::rc::Rc;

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

/// What starts the programs of a host.
pub(super) fn all(machines: [Rc<Machine>; 2], made: &files::Files) -> impl Fn(&mut Boot) + use<> {
    let pair = |dir: &str| [0, 1].map(|side| made.of(&format!("{dir}{side}")));
    let files = Rc::new(Files {
        counters: pair("counter"),
        synced: Default::default(),
        logs: pair("log"),
        mapped: pair("mapped"),
        lock: made.of("lock"),
        guarded: made.of("guarded"),
    });
    move |boot| {
        for (id, role) in (1..).zip(ROLES) {
            let (side, files) = (boot.index, Rc::clone(&files));
            let machine = Rc::clone(&machines[side]);
            boot.spawn(id, async move |Thread { process, kernel, log, rng }| {
                let (id, end) = (Pid(id), kernel.now().plus(BUSY));
                let mut program = Program { machine, process, kernel, files, side, id, rng, end };
                if let Err(what) = program.run(role).await {
                    log.fail(format!("{}: the {role:?}: {what}", program.machine.host));
                }
            });
        }
    }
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
    id: Pid,
    process: Process,
    kernel: Kernel,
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
        self.process.idle(self.kernel.sleep(self.rng.span(MILLI, longest_ms * MILLI))).await;
        self.kernel.now() < self.end
    }

    async fn call(&self, op: Op, data: &[u8]) -> Result<OpOutput, OpError> {
        self.kernel.request(self.id, op, data.to_vec()).await.map_err(|failure| match failure {
            Failure::Op(error) => error,
            Failure::Interrupted | Failure::NotConnected => unreachable!("{failure:?}"),
        })
    }

    /// A call that nothing may fail.
    async fn must(&self, op: Op) -> Checked<OpOutput> {
        self.call(op.clone(), &[]).await.map_err(|error| format!("{op:?} fails with {error:?}"))
    }

    /// Opens a file. `None` if a lost file is a reason to refuse that.
    async fn open(&self, ino: Ino, access: OpenAccess) -> Checked<Option<Descriptor>> {
        let before = self.machine.evictions();
        let lost_lock = self.machine.lost_lock();
        let how = OpenHow::new(access);
        let result = self.call(Op::Open { ino, how }, &[]).await.map(|done| done.reply);
        let evictions = [before, self.machine.evictions()];
        let is_strict = self.machine.policy == RejoinPolicy::Strict;
        let may_be_barred = is_strict || self.machine.counters.get().locks_lost > 0;
        let may_fail = access == OpenAccess::ReadWrite || access.writes() && may_be_barred;
        let is_barred = lost_lock.is_some() && lost_lock == self.machine.lost_lock();
        match result {
            Ok(_) if access.writes() && is_barred => {
                Err(format!("{ino:?} is opened for {access:?} while a lock is lost"))
            }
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
        let op = Op::Write { ino, handle, at, len: 4, clear_setid: false, sync: None };
        self.unless_lost(file, op, &value.to_le_bytes()).await
    }

    async fn read_page(&self, Descriptor { ino, handle, .. }: Descriptor) -> Checked<Vec<u8>> {
        let len = self.kernel.page_bytes() as u32;
        Ok(self.must(Op::Read { ino, handle, at: 0, len }).await?.data)
    }

    /// Reads the other host's counter, and this host's mapped file, through files that stay open.
    async fn read(&mut self) -> Checked {
        let (kernel, files) = (self.kernel.clone(), Rc::clone(&self.files));
        let Own { dir, ino } = files.counters[1 - self.side];
        let counter = self.open_to_read(ino).await?;
        let mapped = self.open_to_read(files.mapped[self.side].ino).await?;
        let Reply::Opened(handle) = self.must(Op::Opendir { ino: dir }).await?.reply else {
            return Err("opendir gives no handle".to_owned());
        };
        let touch = async |id, file: Descriptor| {
            let page = kernel.touch_page(id, (file.ino, file.handle, 0), None).await;
            page.map_err(|error| format!("a page fault fails with {error:?}"))
        };
        while self.pause(150).await {
            // Without a lease, pages are stale until the mount has dropped them.
            let has_lease = self.machine.state.get() == MountState::Mounted;
            let least = files.synced[1 - self.side].get();
            let seen = match self.rng.below(6) {
                0 => {
                    if self.process.lookup_in(&kernel.pin(dir), &name(NAME)).await != Ok(Some(ino))
                    {
                        return Err("a lookup fails".to_owned());
                    }
                    self.process.acl(&kernel.pin(ino)).await.map_err(|it| format!("{it:?}"))?;
                    continue;
                }
                1 => {
                    self.must(Op::Readdir {
                        ino: dir,
                        handle,
                        from: 0,
                        plus: false,
                        omit: Omit::Nothing,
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
        let (kernel, ino) = (self.kernel.clone(), self.files.mapped[self.side].ino);
        while self.pause(300).await {
            let Some(file) = self.open(ino, OpenAccess::ReadWrite).await? else { continue };
            kernel.drop_pages(self.id, ino, 0..u64::MAX).await;
            kernel.map(ino, file.handle);
            let mut errors = self.rng.within(1..=30);
            while errors > 0 && self.pause(300).await {
                let is_old = self.is_old(file);
                let store = if is_old { (0, POISON) } else { (POISON.len(), &b"data"[..]) };
                let stored = kernel.touch_page(self.id, (ino, file.handle, 0), Some(store)).await;
                if stored.is_err() && self.machine.evictions() == file.evictions[0] {
                    return Err("a page fault fails without an eviction".to_owned());
                }
                errors -= u64::from(is_old || stored.is_err());
                if self.rng.below(8) == 0 {
                    kernel.drop_pages(self.id, ino, 0..u64::MAX).await;
                }
            }
            kernel.drop_pages(self.id, ino, 0..u64::MAX).await;
            kernel.unmap(ino, file.handle);
            self.close(file).await?;
        }
        Ok(())
    }

    /// Changes a file by path, under a flock on another.
    async fn lock(&mut self) -> Checked {
        let (ino, guarded) = (self.files.lock.ino, self.files.guarded.ino);
        while self.pause(100).await {
            let file = self.open_to_read(ino).await?;
            self.process.set_has_lock_file(true);
            let lock = FileLock {
                file: File { ino, family: Family::Flock },
                owner: Owner { client: ClientId(0), id: file.handle.0 },
                kind: if self.rng.below(4) == 0 { Kind::Exclusive } else { Kind::Shared },
                span: Span::ALL,
                pid: self.id.0,
                handle: file.handle.0,
            };
            let locked = self.machine.lock(LockCommand::Wait, lock).await;
            // An eviction can also take a lock whose grant has not been delivered.
            if locked.is_err() && self.machine.evictions() == file.evictions[0] {
                return Err(format!("flock gives {locked:?}"));
            }
            let held = Descriptor { evictions: [self.machine.evictions(); 2], ..file };
            self.machine.locked_after.set(locked.ok().map(|()| self.machine.evictions()));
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
            self.machine.locked_after.set(None);
            self.close(file).await?;
            self.process.set_has_lock_file(false);
        }
        Ok(())
    }
}
