//! A volume and a target in memory. It knows each file's true content, and judges every release
//! and stage by that.

use crate::agent::Agent;
use crate::bad_catalogs::BadCatalogs;
use crate::catalog::{Entry, Header};
use crate::context::{Context, Policy};
use crate::error::{Error, Result};
use crate::ledger::Retention;
use crate::names::OWNER;
use crate::parallel::lock;
use crate::prune::{self, Pruned, Request};
use crate::rebuild::plan::Plan;
use crate::record::Record;
use crate::stage::Stager;
use crate::store::{Listed, Origin, Store};
use crate::volume::{
    BLOCK, Child, Extent, Feed, Ino, LOCK_FILE, Limit, Page, Position, ROOT, Reader, Space, Stat,
    Volume,
};
use crate::{copy, history, release};
use bytes::Bytes;
use indicatif::ProgressBar;
use rustix::fs::FileType;
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

pub(super) const LOCK_INO: Ino = 2;
/// Short pages make every listing continue.
const PAGE: usize = 3;
pub(super) const DIRECTORY: u32 = 0o040_755;
const FILE: u32 = 0o100_644;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Block {
    Hole,
    Online,
    Offline,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Inode {
    pub(super) stat: Stat,
    pub(super) links: Vec<(Ino, Vec<u8>)>,
    pub(super) blocks: Vec<Block>,
    pub(super) is_unreadable: bool,
    pub(super) is_leased: bool,
    /// It is offline for another reason than a release, and no catalog need have it yet.
    pub(super) is_excused: bool,
    /// Of a symlink, its target.
    pub(super) content: Bytes,
    pub(super) xattrs: BTreeMap<String, Bytes>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct World {
    pub(super) now_ms: u64,
    pub(super) inodes: BTreeMap<Ino, Arc<Inode>>,
    durable: BTreeMap<Ino, Arc<Inode>>,
    /// The open transaction.
    seq: u64,
    pub(super) objects: BTreeMap<String, (Bytes, u64)>,
    /// The objects as they were written, whatever their disk has done since. `None` for a target
    /// without a cache.
    pub(super) cache: Option<BTreeMap<String, Bytes>>,
    /// Puts that have failed, and still land.
    late: Vec<(String, Bytes)>,
    pub(super) is_target_down: bool,
    pub(super) is_target_full: bool,
    /// The target refuses to overwrite and to delete file data.
    pub(super) is_target_locked: bool,
    /// The objects that have their size, but cannot be read until they are written again.
    pub(super) cold: BTreeSet<String>,
    /// The objects for whose reads the target is too busy, each until a time.
    pub(super) throttled: BTreeMap<String, u64>,
    /// How far the target's clock is ahead.
    pub(super) target_skew_ms: i64,
    /// The volume takes no new attribute.
    pub(super) is_full: bool,
    pub(super) corrupts_next_put: bool,
    pub(super) identity: u32,
    pub(super) fsid: u32,
    pub(super) limits: Vec<Limit>,
    pub(super) waiters: BTreeSet<(Ino, u64)>,
    pub(super) refused: Vec<(Ino, Errno)>,
    pub(super) violations: Vec<String>,
}

impl World {
    pub(super) fn new() -> Mutex<World> {
        let mut world = World { seq: 1, now_ms: 1000, ..World::default() };
        world.change(ROOT).stat.mode = DIRECTORY;
        world.link(LOCK_INO, ROOT, LOCK_FILE);
        world.tick();
        Mutex::new(world)
    }

    /// Commits, and lets a second pass.
    pub(super) fn tick(&mut self) {
        (self.seq, self.now_ms, self.durable) =
            (self.seq + 1, self.now_ms + 1000, self.inodes.clone());
        for (name, bytes) in std::mem::take(&mut self.late) {
            self.objects.insert(name, (bytes, self.now_ms));
        }
    }

    pub(super) fn lose_power(&mut self) {
        self.inodes = self.durable.clone();
    }

    pub(super) fn change(&mut self, ino: Ino) -> &mut Inode {
        let inode = Arc::make_mut(self.inodes.entry(ino).or_default());
        inode.stat.meta_seq = self.seq;
        inode
    }

    /// Gives an inode this name alone.
    pub(super) fn link(&mut self, ino: Ino, parent: Ino, name: &str) {
        self.set_links(ino, vec![(parent, name.into())]);
    }

    pub(super) fn set_links(&mut self, ino: Ino, links: Vec<(Ino, Vec<u8>)>) {
        let old = self.change(ino).links.clone();
        for link in old.iter().chain(&links).filter(|it| old.contains(it) != links.contains(it)) {
            if self.inodes.contains_key(&link.0) {
                self.change(link.0);
            }
        }
        self.change(ino).links = links;
    }

    /// Unlinks an inode that is not open. No feed has it afterwards.
    pub(super) fn delete(&mut self, ino: Ino) {
        self.set_links(ino, Vec::new());
        self.inodes.remove(&ino);
    }

    pub(super) fn mkdir(&mut self, ino: Ino, parent: Ino, name: &str) {
        self.change(ino).stat.mode = DIRECTORY;
        self.link(ino, parent, name);
    }

    /// Replaces a file's content: a block for each byte of `shape`, a hole for a space. The last
    /// block is short.
    pub(super) fn write(&mut self, ino: Ino, shape: &str) {
        let seq = self.seq;
        let inode = self.change(ino);
        let block = |byte| vec![if byte == b' ' { 0 } else { byte }; BLOCK as usize];
        let mut content = shape.bytes().map(block).collect::<Vec<_>>().concat();
        content.truncate(content.len().saturating_sub(100));
        let kind = |byte| if byte == b' ' { Block::Hole } else { Block::Online };
        (inode.blocks, inode.content) = (shape.bytes().map(kind).collect(), content.into());
        let stat = &mut inode.stat;
        stat.mode = if stat.mode == 0 { FILE } else { stat.mode };
        (stat.data_seq, stat.size) = (seq, inode.content.len() as u64);
        stat.version += 1;
        // A sealed version must not come back with other content.
        self.durable = self.inodes.clone();
    }

    pub(super) fn offline(&self, ino: Ino) -> Option<u64> {
        let blocks = &self.inodes.get(&ino)?.blocks;
        blocks.iter().position(|block| *block == Block::Offline).map(|at| at as u64 * BLOCK)
    }

    fn inode(&self, ino: Ino) -> Result<&Inode> {
        self.inodes.get(&ino).map(|inode| &**inode).ok_or(failure(Errno::STALE))
    }

    fn xattr_names(&self, ino: Ino, hidden: bool) -> Result<Vec<Vec<u8>>> {
        let names = self.inode(ino)?.xattrs.keys().filter(|name| name.contains(".hide.") == hidden);
        Ok(names.map(|name| name.clone().into_bytes()).collect())
    }

    fn of_version(&mut self, ino: Ino, version: u64) -> Result<&mut Inode> {
        match self.inode(ino)?.stat.version == version {
            true => Ok(self.change(ino)),
            false => Err(failure(Errno::STALE)),
        }
    }
}

fn failure(errno: Errno) -> Error {
    Error::Volume { call: "use the model", errno }
}

/// A process's access to the world.
pub(super) struct Process<'w> {
    pub(super) world: &'w Mutex<World>,
    pub(super) calls: AtomicUsize,
    pub(super) is_dead: AtomicBool,
    pub(super) bad_catalogs: BadCatalogs,
    /// Runs before each call, with its number.
    pub(super) before: &'w (dyn Fn(&Process<'_>, usize) + Sync),
}

impl<'w> Process<'w> {
    pub(super) fn new(world: &'w Mutex<World>) -> Process<'w> {
        Process {
            world,
            calls: 0.into(),
            is_dead: false.into(),
            bad_catalogs: BadCatalogs::default(),
            before: &|_, _| {},
        }
    }

    fn call(&self) -> Result<MutexGuard<'w, World>> {
        (self.before)(self, self.calls.fetch_add(1, Ordering::Relaxed));
        match self.is_dead.load(Ordering::Relaxed) {
            true => Err(failure(Errno::NOTCONN)),
            false => Ok(lock(self.world)),
        }
    }

    fn request(&self) -> Result<MutexGuard<'w, World>> {
        Some(self.call()?).filter(|world| !world.is_target_down).ok_or(Error::Store("down".into()))
    }

    /// It releases whatever it may.
    pub(super) fn context(&self) -> Context<'_> {
        let policy = Policy {
            high: 0,
            low: 0,
            sweep_ms: 3000,
            retry_file_ms: 1,
            window_bytes: 2 * BLOCK,
            catalog_inodes: 3,
            ..Policy::with_threads(1)
        };
        Context::new(self, self, policy)
    }
}

/// What the threads of an agent do in a second. Errors that it would wait out are ignored.
pub(super) fn round(world: &Mutex<World>, cx: &Context<'_>, agent: &mut Agent<'_>) -> Result<()> {
    let wait_out = |error: Error| match error {
        Error::Store(_) | Error::Object { .. } => Ok(false),
        error => Err(error),
    };
    let now_ms = lock(world).now_ms;
    agent.follow(now_ms)?;
    for job in std::iter::from_fn(|| agent.take_job()).collect::<Vec<_>>() {
        agent.finish(now_ms, job, copy::copy(cx, job))?;
    }
    while agent.catalog(now_ms).or_else(wait_out)? {}
    release::release(cx, now_ms).map(|_| true).or_else(wait_out)?;
    stage(world, cx)
}

/// Serves the waiters once, as programs that read on to the end of their files.
pub(super) fn stage(world: &Mutex<World>, cx: &Context<'_>) -> Result<()> {
    let stager = Stager::default();
    loop {
        let before = lock(world).waiters.clone();
        serve(world, cx, &stager)?;
        let mut world = lock(world);
        let is_refused = |ino: &Ino| world.refused.iter().any(|(other, _)| other == ino);
        let served = before.difference(&world.waiters).filter(|(ino, _)| !is_refused(ino));
        let next =
            served.filter_map(|(ino, at)| Some((*ino, world.offline(*ino).filter(|it| it > at)?)));
        let next: Vec<_> = next.collect();
        if next.is_empty() {
            return Ok(());
        }
        world.waiters.extend(next);
    }
}

/// Serves the present waiters, and stages ahead of them.
pub(super) fn serve(world: &Mutex<World>, cx: &Context<'_>, stager: &Stager) -> Result<()> {
    let now_ms = lock(world).now_ms;
    stager.poll(cx, now_ms, cx.volume.waiters()?);
    while stager.guess(cx, &|| now_ms, Duration::ZERO) {}
    while stager.work(cx, &|| now_ms, Duration::ZERO)? {}
    Ok(())
}

/// All that a rebuild would create now, with its places.
pub(super) fn rebuilt(world: &Mutex<World>) -> Result<BTreeMap<Ino, Entry>> {
    let objects = lock(world).objects.clone();
    let target = Mutex::new(World { objects, ..World::default() });
    let store = Process::new(&target);
    let Some(head) = history::current(&store)? else { return Ok(BTreeMap::new()) };
    Ok(planned(&store, &head)?.into_iter().map(|entry| (entry.ino, entry)).collect())
}

/// All that a rebuild from this catalog would create, with the directories first.
pub(super) fn planned(store: &dyn Store, head: &Header) -> Result<Vec<Entry>> {
    let mut plan = Plan::new(store, head, &ProgressBar::hidden())?;
    let mut entries = plan.directories.clone();
    for index in 0..plan.catalogs.len() {
        entries.extend(plan.files(store, index)?);
    }
    Ok(entries)
}

/// Prunes what is not needed for the states since a time.
pub(super) fn prune(cx: &Context<'_>, since_ms: u64) -> Result<Pruned> {
    prune_with(cx, Retention { keep_ms: 0, since_ms, ..Retention::NONE })
}

pub(super) fn prune_with(cx: &Context<'_>, retention: Retention) -> Result<Pruned> {
    let request = Request { retention, dry_run: false, discards_lost: false };
    prune::prune(cx, request, &ProgressBar::hidden())
}

/// Notes a violation unless a rebuild would bring back each named file that has offline data.
pub(super) fn check_released(world: &Mutex<World>) {
    let entries = rebuilt(world);
    let mut world = lock(world);
    let entries = match entries {
        Ok(entries) => entries,
        Err(error) => return world.violations.push(error.to_string()),
    };
    for (ino, inode) in world.inodes.clone() {
        if inode.links.is_empty() || !inode.blocks.contains(&Block::Offline) || inode.is_excused {
            continue;
        }
        let copy = entries.get(&ino).and_then(|entry| entry.copy.as_ref());
        let Some(copy) = copy.filter(|copy| copy.version == inode.stat.version) else {
            world.violations.push(format!("no catalog has the released inode {ino}"));
            continue;
        };
        for (name, wanted) in objects_of(&inode, copy) {
            let is_wrong = world.objects.get(&name).is_none_or(|(bytes, _)| *bytes != wanted);
            if is_wrong || world.cold.contains(&name) {
                world.violations.push(format!("released inode {ino} has a bad object"));
            }
        }
    }
}

/// The right objects of a copy. The windows are derived from the model, not from the copy's list.
fn objects_of(inode: &Inode, copy: &Record) -> Vec<(String, Vec<u8>)> {
    let data = inode.content.chunks(BLOCK as usize).zip(&inode.blocks).zip(0..);
    let data: Vec<_> = data.filter(|((_, block), _)| **block != Block::Hole).collect();
    let object = |window: &[((&[u8], _), u64)]| {
        let bytes = window.iter().map(|((bytes, _), _)| *bytes).collect::<Vec<_>>().concat();
        (copy.id.object(window[0].1 * BLOCK), bytes)
    };
    data.chunks(2).map(object).collect()
}

/// Notes a violation if an online file gets the record of a corrupt copy.
fn check_record(world: &mut World, ino: Ino, name: &str, value: &[u8]) {
    let inode = &world.inodes[&ino];
    if name == Record::attribute(inode.stat.version) && world.offline(ino).is_none() {
        let objects = objects_of(inode, &serde_json::from_slice(value).unwrap());
        if objects
            .iter()
            .any(|(name, right)| world.objects.get(name).is_some_and(|it| it.0 != *right))
        {
            world.violations.push(format!("copied inode {ino} has a bad object"));
        }
    }
}

impl Store for Process<'_> {
    fn put(&self, name: &str, mut bytes: Bytes) -> Result<()> {
        let was_dead = self.is_dead.load(Ordering::Relaxed);
        let mut world = self.request().inspect_err(|_| {
            lock(self.world).late.extend((!was_dead).then(|| (name.to_owned(), bytes.clone())));
        })?;
        if world.is_target_full {
            return Err(Error::Store("full".into()));
        }
        if world.is_target_locked && name.starts_with("data") && world.objects.contains_key(name) {
            return Err(Error::Store("denied".into()));
        }
        if name.starts_with("data") && std::mem::take(&mut world.corrupts_next_put) {
            bytes = flipped(&bytes);
        }
        let now_ms = world.now_ms.saturating_add_signed(world.target_skew_ms);
        world.cold.remove(name);
        if let Some(cache) = &mut world.cache {
            cache.insert(name.to_owned(), bytes.clone());
        }
        world.objects.insert(name.to_owned(), (bytes, now_ms));
        Ok(())
    }

    fn get_from(&self, name: &str, _: u64, origin: Origin) -> Result<Option<Bytes>> {
        let world = self.request()?;
        let may_be_cached = origin == Origin::Cache && world.objects.contains_key(name);
        if let Some(bytes) =
            world.cache.as_ref().filter(|_| may_be_cached).and_then(|it| it.get(name))
        {
            return Ok(Some(bytes.clone()));
        }
        if world.throttled.get(name).is_some_and(|until_ms| world.now_ms < *until_ms) {
            return Err(Error::Store("503 Service Unavailable".into()));
        }
        match world.cold.contains(name) {
            true => Err(Error::object(name, "is unreadable")),
            false => Ok(world.objects.get(name).map(|(bytes, _)| bytes.clone())),
        }
    }

    fn size(&self, name: &str) -> Result<Option<u64>> {
        Ok(self.request()?.objects.get(name).map(|(bytes, _)| bytes.len() as u64))
    }

    fn bad_catalogs(&self) -> &BadCatalogs {
        &self.bad_catalogs
    }

    fn time_ms(&self, name: &str) -> Result<Option<u64>> {
        Ok(self.request()?.objects.get(name).map(|(_, time_ms)| *time_ms))
    }

    fn check_readable(&self) -> Result<()> {
        self.get(OWNER, u64::MAX)?.map(drop).ok_or_else(crate::objects::no_owner)
    }

    fn pause(&self, time: Duration) {
        lock(self.world).now_ms += time.as_millis() as u64;
    }

    fn list(&self, folder: &str, each: &mut dyn FnMut(Listed) -> Result<()>) -> Result<()> {
        let objects = self.request()?.objects.clone();
        objects.into_iter().filter(|(name, _)| name.starts_with(folder)).try_for_each(
            |(name, (bytes, time_ms))| each(Listed { name, bytes: bytes.len() as u64, time_ms }),
        )
    }

    fn delete(&self, name: &str) -> Result<()> {
        let mut world = self.request()?;
        if world.is_target_locked && name.starts_with("data") {
            return Err(Error::Store("denied".into()));
        }
        world.objects.remove(name);
        Ok(())
    }
}

pub(super) fn flipped(bytes: &[u8]) -> Bytes {
    let mut bytes = bytes.to_vec();
    bytes[0] ^= 1;
    bytes.into()
}

impl Volume for Process<'_> {
    fn identity(&self) -> String {
        lock(self.world).identity.to_string()
    }

    fn fsid(&self) -> String {
        lock(self.world).fsid.to_string()
    }

    fn lock_file(&self) -> Ino {
        LOCK_INO
    }

    fn space(&self) -> Result<Space> {
        let world = self.call()?;
        let blocks = world.inodes.values().flat_map(|inode| &inode.blocks);
        let online = blocks.filter(|block| **block == Block::Online).count();
        Ok(Space { total: 100 * BLOCK, used: online as u64 * BLOCK })
    }

    fn limits(&self) -> Result<Vec<Limit>> {
        Ok(self.call()?.limits.clone())
    }

    fn sync(&self) -> Result<()> {
        let mut world = self.call()?;
        world.durable = world.inodes.clone();
        Ok(())
    }

    fn changes(&self, feed: Feed, after: Position) -> Result<Page> {
        let world = self.call()?;
        let stable = world.seq - 1;
        let place = |(ino, inode): (&Ino, &Arc<Inode>)| match feed {
            Feed::Meta => Some(Position(inode.stat.meta_seq, *ino)),
            Feed::Data => (inode.stat.kind() == FileType::RegularFile)
                .then_some(Position(inode.stat.data_seq, *ino)),
        };
        let places: BTreeSet<Position> = world.durable.iter().filter_map(place).collect();
        let entries = places.into_iter().filter(|at| *at > after && at.0 <= stable);
        Ok(Page { entries: entries.take(PAGE).collect(), stable })
    }

    fn changed_after(&self, after: Position) -> Result<Vec<Ino>> {
        let world = self.call()?;
        let later =
            world.durable.iter().filter(|(ino, it)| Position(it.stat.meta_seq, **ino) > after);
        Ok(later.map(|(ino, _)| *ino).collect())
    }

    fn stat(&self, ino: Ino) -> Result<Stat> {
        let world = self.call()?;
        let inode = world.inode(ino)?;
        let count = |kind| inode.blocks.iter().filter(|block| **block == kind).count() as u64;
        Ok(Stat {
            nlink: inode.links.len() as u32,
            online_blocks: count(Block::Online),
            offline_blocks: count(Block::Offline),
            ..inode.stat.clone()
        })
    }

    fn links(&self, ino: Ino) -> Result<Vec<(Ino, Vec<u8>)>> {
        Ok(self.call()?.inode(ino)?.links.clone())
    }

    fn children(&self, dir: Ino) -> Result<Vec<Child>> {
        let (world, mut children) = (self.call()?, Vec::new());
        // In another order than that of the numbers.
        for (ino, inode) in world.inodes.iter().rev() {
            let is_dir = inode.stat.kind() == FileType::Directory;
            let links = inode.links.iter().filter(|link| link.0 == dir);
            children.extend(links.map(|(_, name)| Child { ino: *ino, name: name.clone(), is_dir }));
        }
        world.inode(dir).map(|_| children)
    }

    fn read_link(&self, ino: Ino) -> Result<Vec<u8>> {
        Ok(self.call()?.inode(ino)?.content.to_vec())
    }

    fn xattr_names(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        let names = self.call()?.xattr_names(ino, false)?;
        if names.concat().len() > 1 << 16 { Err(failure(Errno::RANGE)) } else { Ok(names) }
    }

    fn hidden_xattr_names(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        self.call()?.xattr_names(ino, true)
    }

    fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Option<Vec<u8>>> {
        let name = str::from_utf8(name).unwrap();
        Ok(self.call()?.inode(ino)?.xattrs.get(name).map(|value| value.to_vec()))
    }

    fn set_xattr(&self, ino: Ino, name: &str, value: &[u8]) -> Result<()> {
        let mut world = self.call()?;
        world.inode(ino)?;
        world.change(ino).xattrs.insert(name.to_owned(), value.to_vec().into());
        Ok(())
    }

    fn create_xattr(&self, ino: Ino, name: &str, value: &[u8]) -> Result<bool> {
        let mut world = self.call()?;
        let is_new = !world.inode(ino)?.xattrs.contains_key(name);
        if is_new && world.is_full {
            return Err(failure(Errno::NOSPC));
        }
        if is_new {
            check_record(&mut world, ino, name, value);
            world.change(ino).xattrs.insert(name.to_owned(), value.to_vec().into());
        }
        Ok(is_new)
    }

    fn remove_xattr(&self, ino: Ino, name: &str) -> Result<()> {
        let mut world = self.call()?;
        if world.inode(ino)?.xattrs.contains_key(name) {
            world.change(ino).xattrs.remove(name);
        }
        Ok(())
    }

    fn search(&self, name: &str, after: Ino) -> Result<Vec<Ino>> {
        let world = self.call()?;
        let found = world.inodes.range(after + 1..).filter(|(_, it)| it.xattrs.contains_key(name));
        Ok(found.map(|(ino, _)| *ino).take(PAGE).collect())
    }

    fn index(&self, major: u8, after: (u64, Ino)) -> Result<Vec<(u64, Ino)>> {
        let (major, mut entries) = (format!(".{major}"), BTreeSet::new());
        for (ino, inode) in &self.call()?.inodes {
            let names = inode.xattrs.keys().filter(|name| name.contains(".indx."));
            let parts = names.filter_map(|name| name.rsplit_once('.'));
            let minors = parts.filter(|(stem, _)| stem.ends_with(&major));
            entries.extend(minors.map(|(_, minor)| (minor.parse().unwrap(), *ino)));
        }
        Ok(entries.into_iter().filter(|entry| *entry > after).take(PAGE).collect())
    }

    fn extents(&self, ino: Ino, from: u64) -> Result<Vec<Extent>> {
        let world = self.call()?;
        let blocks = (0..).zip(&world.inode(ino)?.blocks).skip((from / BLOCK) as usize);
        let extent = |(at, block): (u64, &Block)| Extent {
            range: at * BLOCK..(at + 1) * BLOCK,
            offline: *block == Block::Offline,
        };
        Ok(blocks.filter(|(_, block)| **block != Block::Hole).map(extent).take(PAGE).collect())
    }

    fn open(&self, ino: Ino, _: Origin) -> Result<Reader<'_>> {
        if lock(self.world).inode(ino)?.is_leased {
            return Err(failure(Errno::WOULDBLOCK));
        }
        Ok(Box::new(move |at, buffer| {
            let world = self.call()?;
            let inode = world.inode(ino)?;
            if inode.is_unreadable {
                return Err(failure(Errno::IO));
            }
            let bytes = inode.content.get(at as usize..at as usize + buffer.len());
            buffer.copy_from_slice(bytes.ok_or(failure(Errno::STALE))?);
            Ok(())
        }))
    }

    fn seal(&self, ino: Ino) -> Result<u64> {
        self.sync()?;
        Ok(lock(self.world).inode(ino)?.stat.version)
    }

    fn check_release(&self, ino: Ino, version: u64) -> Result<()> {
        let is_current = self.call()?.inode(ino)?.stat.version == version;
        if is_current { Ok(()) } else { Err(failure(Errno::STALE)) }
    }

    fn release(&self, ino: Ino, version: u64) -> Result<()> {
        let mut world = self.call()?;
        let blocks = world.of_version(ino, version)?.blocks.iter_mut();
        blocks.filter(|block| **block == Block::Online).for_each(|block| *block = Block::Offline);
        drop(world);
        check_released(self.world);
        Ok(())
    }

    fn stage(&self, ino: Ino, version: u64, pieces: &[(u64, &[u8])]) -> Result<()> {
        let mut world = self.call()?;
        for (at, data) in pieces {
            let (inode, end) = (world.of_version(ino, version)?, at + data.len() as u64);
            inode.blocks[(at / BLOCK) as usize..end.div_ceil(BLOCK) as usize].fill(Block::Online);
            if inode.content[*at as usize..end as usize] != **data {
                world.violations.push(format!("wrong bytes were staged into inode {ino}"));
            }
            world
                .waiters
                .retain(|(waiting, offset)| *waiting != ino || !(*at..end).contains(offset));
        }
        Ok(())
    }

    fn punch(&self, ino: Ino, version: u64, range: Range<u64>) -> Result<()> {
        let mut world = self.call()?;
        let inode = world.of_version(ino, version)?;
        let blocks = (range.start / BLOCK) as usize..range.end.div_ceil(BLOCK) as usize;
        inode.blocks[blocks].fill(Block::Hole);
        if inode.content[range.start as usize..range.end as usize].iter().any(|byte| *byte != 0) {
            world.violations.push(format!("data of inode {ino} was punched"));
        }
        Ok(())
    }

    fn waiters(&self) -> Result<Vec<(Ino, u64)>> {
        Ok(self.call()?.waiters.iter().copied().collect())
    }

    fn await_waiters(&self, _: std::time::Duration) -> Result<Vec<(Ino, u64)>> {
        self.waiters()
    }

    fn refuse(&self, ino: Ino, offset: u64, errno: Errno) -> Result<()> {
        let mut world = self.call()?;
        world.waiters.remove(&(ino, offset));
        world.refused.push((ino, errno));
        Ok(())
    }
}
