//! Random histories: users change a tree, while operators do all that they can to the archive.
//!
//! * After a sync, a rebuild gives the volume's tree. At any later time, a rebuild for the time of
//!   that sync gives it too, unless `prune` was told to keep less.
//! * Every object of every offline file exists, and `verify` names exactly the files without one.
//! * The copy of a file that was lost stays until it is restored, and then has the file's content.
//! * An online file whose copy is corrupt or unreadable, also behind a cache, keeps its data.
//! * Neither a restored tree nor one wrong clock changes any of that.
//! * Without a loss, `prune` leaves nothing but the copies of the present files.

mod elsewhere;
mod faults;

use super::model::{self, Block, DIRECTORY, Inode, LOCK_INO, Process, World, planned, round};
use crate::agent::Agent;
use crate::catalog::{Catalog, Entry, Header};
use crate::context::Context;
use crate::error::Result;
use crate::history::Horizon;
use crate::ledger::Retention;
use crate::mutant::{ACTIVE, Mutant};
use crate::names::{CopyId, Text};
use crate::parallel::lock;
use crate::rebuild::create::give_record;
use crate::rebuild::plan::Plan;
use crate::record::{Attributes, Record};
use crate::restore::selection::{Selection, TOP};
use crate::restore::versions;
use crate::state::{self, SYNC_REQUEST, State};
use crate::store::Origin;
use crate::verify::verify;
use crate::volume::{BLOCK, Ino, Limit, ROOT};
use crate::{adoption, history, objects, rebuild};
use indicatif::ProgressBar;
use outrider_api::quota::Account;
use rustix::fs::FileType;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

/// Each inode by its sorted paths: its mode, its owner and a [digest]. The quota
/// limits are the content of the entry without a path.
type Tree = BTreeMap<Vec<String>, Rest>;
type Rest = (u32, u32, String);
type Link = (Ino, Vec<u8>);
type Checked<T = ()> = std::result::Result<T, String>;

const SYMLINK: u32 = 0o120_777;
const ATTRIBUTE: &str = "user.tag";
const STEPS: usize = 40;
/// The seconds in which a sync must end.
const SYNC_SECONDS: usize = 12;

fn shown<T>(result: Result<T>) -> Checked<T> {
    result.map_err(|error| error.to_string())
}

fn require(holds: bool, what: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(what()) }
}

/// Stands for a content or a symlink's target, and for the value of [`ATTRIBUTE`].
fn digest(content: &[u8], attribute: Option<&[u8]>) -> String {
    format!("{}{:?}", &blake3::hash(content).to_hex()[..8], attribute.unwrap_or_default())
}

fn contents(world: &World) -> BTreeSet<String> {
    let named = world.inodes.values().filter(|it| !it.links.is_empty());
    named.map(|it| digest(&it.content, None)).collect()
}

fn content(process: &Process<'_>, record: &Record) -> Result<Vec<u8>> {
    let mut content = vec![0; record.size as usize];
    for window in objects::windows(process, record)? {
        let mut data = objects::window_data(process, record, &window, Origin::Device)?;
        for range in window.ranges.iter().map(|it| it.start as usize..it.end as usize) {
            content[range.clone()].copy_from_slice(&data.split_to(range.len()));
        }
    }
    Ok(content)
}

/// A tree of inodes that have these links, modes, owners and contents.
fn tree(inodes: &BTreeMap<Ino, (Vec<Link>, Rest)>) -> Tree {
    let path = |link: &Link| {
        let links = std::iter::successors(Some(link), |link| inodes.get(&link.0)?.0.first());
        links.fold(String::new(), |below, it| format!("/{}{below}", String::from_utf8_lossy(&it.1)))
    };
    let named = inodes.values().filter(|(links, _)| !links.is_empty());
    let paths = |links: &[_]| links.iter().map(path).collect::<BTreeSet<_>>().into_iter().collect();
    named.map(|(links, rest)| (paths(links), rest.clone())).collect()
}

fn tree_of_volume(world: &World) -> Tree {
    let inodes = world.inodes.iter().filter(|(ino, _)| **ino != LOCK_INO).map(|(ino, it)| {
        let digest = digest(&it.content, it.xattrs.get(ATTRIBUTE).map(|value| &value[..]));
        (*ino, (it.links.clone(), (it.stat.mode, it.stat.uid, digest)))
    });
    with_limits(tree(&inodes.collect()), &world.limits)
}

fn with_limits(mut tree: Tree, limits: &[Limit]) -> Tree {
    tree.insert(Vec::new(), (0, 0, format!("{limits:?}")));
    tree
}

fn limits_of(process: &Process<'_>, head: &Header) -> Result<Vec<Limit>> {
    Ok(Plan::new(process, head, &ProgressBar::hidden())?.limits.unwrap_or_default())
}

/// The tree that a rebuild from this catalog gives.
fn tree_of_catalog(process: &Process<'_>, head: &Header) -> Result<Tree> {
    let mut inodes = BTreeMap::new();
    for entry in planned(process, head)? {
        let links = entry.links.iter().map(|(parent, name)| (*parent, name.0.clone())).collect();
        let data = entry.copy.as_ref().map(|copy| content(process, copy)).transpose()?;
        let attribute = entry.xattrs.iter().find(|(name, _)| name.0 == ATTRIBUTE.as_bytes());
        let digest = digest(&data.unwrap_or(entry.target.0), attribute.map(|it| &it.1.0[..]));
        inodes.insert(entry.ino, (links, (entry.mode, entry.uid, digest)));
    }
    Ok(with_limits(tree(&inodes), &limits_of(process, head)?))
}

struct History<'w> {
    world: &'w Mutex<World>,
    process: &'w Process<'w>,
    cx: &'w Context<'w>,
    agent: Option<Agent<'w>>,
    random: blake3::OutputReader,
    next_ino: Ino,
    /// The tree at each sync that `prune` must have kept.
    states: Vec<(u64, Tree)>,
    /// The contents that only the archive has, after a repair or a return to an older state.
    lost: BTreeMap<String, String>,
    has_lost_any: bool,
    /// An older copy of the device, and its time.
    device_copy: Option<World>,
    log: Vec<String>,
}

impl History<'_> {
    fn below(&mut self, bound: usize) -> usize {
        let mut bytes = [0; 4];
        self.random.fill(&mut bytes);
        u32::from_le_bytes(bytes) as usize % bound
    }

    /// A named inode of this kind; of directories, also the root.
    fn pick(&mut self, kind: FileType) -> Option<Ino> {
        let world = lock(self.world);
        let is_named = |ino: Ino| ino == ROOT || !world.inodes[&ino].links.is_empty();
        let inos = world.inodes.keys().copied().filter(|ino| is_named(*ino));
        let inos: Vec<Ino> = inos.filter(|ino| world.inodes[ino].stat.kind() == kind).collect();
        drop(world);
        inos.get(self.below(inos.len().max(1))).copied()
    }

    /// A name, which is free unless a directory has it. A file that has it loses it.
    fn name(&mut self, except: Ino) -> Option<(Ino, Vec<u8>)> {
        let link = (self.pick(FileType::Directory)?, vec![b'a' + self.below(4) as u8]);
        let mut world = lock(self.world);
        let holder = world.inodes.iter().find(|(_, it)| it.links.contains(&link));
        match holder.map(|(ino, it)| (*ino, it.stat.mode, it.links.clone())) {
            Some((ino, mode, _)) if ino == except || mode == DIRECTORY => return None,
            Some((ino, _, links)) if links.len() == 1 => world.delete(ino),
            Some((ino, _, links)) => {
                world.set_links(ino, links.into_iter().filter(|it| *it != link).collect());
            }
            None => {}
        }
        Some(link)
    }

    /// Writes content that no other file has had.
    fn write(&mut self, ino: Ino) {
        let digits = format!("{:03}", self.log.len());
        let shape = [&digits, &format!(" {digits}"), ""][self.below(5) % 3].to_owned();
        lock(self.world).write(ino, &shape);
    }

    fn change_tree(&mut self) -> Option<()> {
        let (choice, new) = (self.below(14), self.next_ino);
        self.next_ino += 1;
        let is_directory = (9..12).contains(&choice);
        let kind = if is_directory { FileType::Directory } else { FileType::RegularFile };
        let old = self.pick(kind).filter(|ino| *ino != ROOT);
        self.log.push(format!("change {choice} of {old:?} or {new}"));
        match choice {
            0..=2 => {
                let link = self.name(new)?;
                self.write(new);
                lock(self.world).set_links(new, vec![link]);
            }
            3 => {
                let (parent, name) = self.name(new)?;
                lock(self.world).mkdir(new, parent, str::from_utf8(&name).unwrap());
            }
            4 => self.write(old?),
            5 | 6 => {
                let link = self.name(old?)?;
                let mut links = lock(self.world).inodes[&old?].links.clone();
                links.drain(..choice - 5);
                lock(self.world).set_links(old?, [links, vec![link]].concat());
            }
            7 => {
                let (mode, uid) = ([0o100_600, 0o104_755][self.below(2)], self.below(2) as u32);
                let mut world = lock(self.world);
                let stat = &mut world.change(old?).stat;
                (stat.mode, stat.uid) = (mode, uid);
            }
            9 => {
                let (old, link) = (old?, self.name(old?)?);
                let mut world = lock(self.world);
                let above = |dir: &Ino| Some(world.inodes[dir].links.first()?.0);
                if !std::iter::successors(Some(link.0), above).any(|dir| dir == old) {
                    world.set_links(old, vec![link]);
                }
            }
            11 => {
                let limit = |id| (Account::user(id).number(), [new, 0, 0]);
                let limits = (1..=self.below(3) as u32).map(limit).collect();
                lock(self.world).limits = limits;
            }
            12 => {
                let link = self.name(new)?;
                let mut world = lock(self.world);
                let inode = world.change(new);
                (inode.stat.mode, inode.content) = (SYMLINK, format!("to {new}").into());
                world.set_links(new, vec![link]);
            }
            13 => {
                lock(self.world)
                    .change(old?)
                    .xattrs
                    .insert(ATTRIBUTE.into(), vec![new as u8].into());
            }
            _ => remove_tree(&mut lock(self.world), old?),
        }
        Some(())
    }

    /// Lets the agent work for a second. It starts again if it has been deposed.
    fn second(&mut self) {
        lock(self.world).tick();
        let agent = self.agent.take().or_else(|| Agent::start(self.cx).ok().flatten());
        self.agent = agent.and_then(|mut it| round(self.world, self.cx, &mut it).ok().map(|()| it));
        // The round has catalogs of that time, and users act after it.
        lock(self.world).now_ms += 100;
    }

    fn sync(&mut self) -> Checked {
        let barrier = shown(state::barrier(self.process))?;
        shown(state::write(self.process, SYNC_REQUEST, &barrier))?;
        for _ in 0..SYNC_SECONDS {
            self.second();
            if shown(State::read(self.process))?.synced >= barrier {
                return Ok(());
            }
        }
        Err("a sync does not end".into())
    }

    fn stranded(&self) -> BTreeSet<Ino> {
        let inos: Vec<Ino> = lock(self.world).inodes.keys().copied().collect();
        inos.into_iter()
            .filter(|ino| Attributes::is_stranded(self.process, *ino).unwrap())
            .collect()
    }

    fn current(&self) -> Checked<Header> {
        Ok(shown(history::current(self.process))?.ok_or("no catalog is complete")?)
    }

    /// Syncs, and compares the volume with its rebuild.
    fn compare(&mut self) -> Checked {
        self.sync()?;
        let found = shown(tree_of_catalog(self.process, &self.current()?))?;
        let world = lock(self.world);
        let expected = tree_of_volume(&world);
        require(found == expected, || format!("the rebuild differs: {found:?}, not {expected:?}"))?;
        self.states.push((world.now_ms, expected));
        Ok(())
    }

    fn check_states(&self) -> Checked {
        for (time_ms, expected) in &self.states {
            let head = shown(history::at(self.process, self.current()?.name, *time_ms))?;
            shown(Horizon::read(self.process).and_then(|horizon| horizon.check(&head)))?;
            let found = shown(tree_of_catalog(self.process, &head))?;
            require(found == *expected, || {
                format!("the state at {time_ms} differs: {found:?}, not {expected:?}")
            })?;
        }
        Ok(())
    }

    /// Each listed version of a path is in its catalog, and no kept state has another.
    fn check_versions(&mut self) -> Checked {
        let name = char::from(b'a' + self.below(4) as u8);
        let (path, whole) = ([Text(name.to_string().into())], format!("/{name}"));
        let content = |tree: &Tree| {
            let found = tree.iter().find(|(paths, _)| paths.contains(&whole));
            found.map(|(_, (mode, _, digest))| (mode >> 12, digest[..8].to_owned()))
        };
        let mut listed = BTreeSet::new();
        for version in shown(versions::list(self.process, &path, &ProgressBar::hidden()))? {
            let head = shown(Catalog::read(self.process, version.catalog))?.header;
            let found = content(&shown(tree_of_catalog(self.process, &head))?);
            require(found.is_some(), || format!("{version:?} of {whole} is in no state"))?;
            listed.extend(found);
        }
        let mut kept = self.states.iter().filter_map(|(_, tree)| content(tree));
        require(kept.all(|it| listed.contains(&it)), || format!("a version of {whole} is missing"))
    }

    fn prune(&mut self) -> Checked {
        self.prune_with(0)
    }

    /// Prunes on a host whose clock is ahead by this much.
    fn prune_with(&mut self, skew_ms: i64) -> Checked {
        let keep_ms = [0, 0, 4000, 20_000][self.below(4)];
        let since_ms = lock(self.world).now_ms - keep_ms;
        self.log.push(format!("prune since {since_ms}"));
        let retention = Retention {
            keep_ms,
            since_ms: since_ms.saturating_add_signed(skew_ms),
            ..Retention::NONE
        };
        if model::prune_with(self.cx, retention).is_ok() {
            self.states.retain(|(time_ms, _)| *time_ms >= since_ms);
            self.device_copy.take_if(|copy| copy.now_ms < since_ms);
        }
        self.check_states()?;
        self.check_versions()?;
        let bad = shown(verify(self.cx, true, &ProgressBar::hidden()));
        require(self.states.is_empty() || bad.as_ref().is_ok_and(|it| it.bad.is_empty()), || {
            format!("a needed object is deleted: {bad:?}")
        })
    }

    /// Notes the offline contents that are about to leave the volume without a user's deletion.
    fn note_loss(&mut self, inos: impl IntoIterator<Item = Ino>) {
        self.has_lost_any = true;
        let world = lock(self.world).clone();
        for ino in inos.into_iter().filter(|ino| world.offline(*ino).is_some()) {
            let record = Record::read(self.process, ino, world.inodes[&ino].stat.version);
            let (id, inode) = (record.unwrap().unwrap().id, &world.inodes[&ino]);
            self.lost.insert(id.to_string(), digest(&inode.content, None));
        }
    }

    /// Loses what a block held, as a repair does. Then follows the recovery page.
    fn repair(&mut self) -> Checked {
        self.compare()?;
        let Some(ino) = self.pick(FileType::RegularFile) else { return Ok(()) };
        let (damage, loses_state) = (self.below(4), self.below(4) == 0);
        self.log.push(format!("repair with damage {damage} of {ino}, {loses_state}"));
        self.note_loss((damage > 0).then_some(ino));
        let mut world = lock(self.world);
        world.identity = self.log.len() as u32;
        let meta_seq = world.inodes[&ino].stat.meta_seq;
        match damage {
            0 => {
                let inode = world.change(ino);
                (inode.xattrs, inode.stat.meta_seq, inode.is_excused) =
                    (BTreeMap::new(), meta_seq, true);
            }
            1 => drop(world.inodes.remove(&ino)),
            2 => world.write(ino, ["", "?"][self.log.len() % 2]),
            _ => {
                let inode = world.change(ino);
                (inode.stat.version, inode.is_excused) = (inode.stat.version + 1, true);
            }
        }
        if loses_state {
            world.change(LOCK_INO).xattrs.clear();
        }
        world.tick();
        drop(world);
        self.agent = None;
        let bad = shown(verify(self.cx, true, &ProgressBar::hidden()))?.bad;
        let bad: BTreeSet<Ino> = bad.iter().filter_map(|bad| bad.ino).collect();
        require(bad == self.stranded(), || format!("verify names {bad:?}"))?;
        shown(adoption::adopt(self.process, self.process))?;
        self.sync()?;
        for stranded in self.stranded() {
            require(damage == 3, || format!("inode {stranded} has not got its record back"))?;
            lock(self.world).delete(stranded);
        }
        Ok(())
    }

    /// Creates these inodes, as `rebuild` and `restore` do.
    fn create(&mut self, entries: &[Entry], mut numbers: BTreeMap<Ino, Ino>) -> Checked {
        for entry in entries {
            let ino = *numbers.entry(entry.ino).or_insert(self.next_ino);
            self.next_ino += 1;
            let data = shown(entry.copy.as_ref().map(|it| content(self.process, it)).transpose())?;
            let mut world = lock(self.world);
            if entry.kind() == FileType::RegularFile {
                world.write(ino, "");
            }
            let inode = world.change(ino);
            (inode.stat.mode, inode.stat.uid) = (entry.mode, entry.uid);
            inode.content = entry.target.0.clone().into();
            let xattrs = entry.xattrs.iter().map(|it| (it.0.to_string(), it.1.0.clone().into()));
            inode.xattrs.extend(xattrs.filter(|(name, _)| name == ATTRIBUTE));
            if let Some((copy, data)) = entry.copy.as_ref().zip(data) {
                let kind = |it: &[u8]| if it[0] == 0 { Block::Hole } else { Block::Offline };
                inode.blocks = data.chunks(BLOCK as usize).map(kind).collect();
                (inode.content, inode.is_excused) = (data.into(), true);
                (inode.stat.size, inode.stat.version) = (copy.size, copy.version);
            }
            let links = entry.links.iter().map(|(parent, name)| (numbers[parent], name.0.clone()));
            world.set_links(ino, links.collect());
            drop(world);
            if let Some(copy) = &entry.copy {
                shown(give_record(self.process, ino, (entry, copy), false))?;
            }
        }
        Ok(())
    }

    fn restore_lost(&mut self) -> Checked {
        self.compare()?;
        let selection = shown(Selection::of_lost(self.cx, &ProgressBar::hidden()))?;
        let Selection { mut directories, files, .. } = selection.unwrap_or_default();
        self.log.push(format!("restore {} lost files", files.len()));
        if let Some(top) = directories.first_mut() {
            (top.mode, top.links[0].1.0) = (DIRECTORY, format!("lost{}", self.log.len()).into());
        }
        self.create(&[directories, files].concat(), BTreeMap::from([(TOP, ROOT)]))?;
        let contents = contents(&lock(self.world));
        let missing =
            std::mem::take(&mut self.lost).into_iter().find(|it| !contents.contains(&it.1));
        require(missing.is_none(), || format!("a lost file is not restored: {missing:?}"))
    }

    /// Restores the whole tree of a kept state beside the present one. Mostly that is only for a
    /// look, and it is deleted again.
    fn restore_state(&mut self) -> Checked {
        let nth = self.below(self.states.len().max(1));
        let Some((time_ms, _)) = self.states.get(nth) else { return Ok(()) };
        let head = shown(history::at(self.process, self.current()?.name, *time_ms))?;
        let name = Text(format!("restored{}", self.log.len()).into());
        let selection = Selection::of_path(self.process, head, (&[], name), &ProgressBar::hidden());
        let Selection { directories, files, .. } = shown(selection)?;
        let (top, is_kept) = (self.next_ino, self.below(3) == 0 && files.len() < 10);
        self.log.push(format!("restore state {nth} as {top}, {is_kept}"));
        self.create(&[directories, files].concat(), BTreeMap::from([(TOP, ROOT)]))?;
        self.compare()?;
        if self.below(2) == 0 {
            (0..4).for_each(|_| self.second());
            self.prune()?;
        }
        if !is_kept {
            remove_tree(&mut lock(self.world), top);
        }
        Ok(())
    }

    /// Replaces the volume by a rebuild for a time, and returns the old one.
    fn rebuild(&mut self, time_ms: u64) -> Checked<World> {
        let head = shown(history::at(self.process, self.current()?.name, time_ms))?;
        let entries = shown(planned(self.process, &head))?;
        let mut new = World::new().into_inner().unwrap();
        (new.identity, new.fsid) = (self.log.len() as u32, self.log.len() as u32);
        new.limits = shown(limits_of(self.process, &head))?;
        let old = self.replace_volume(new);
        shown(rebuild::take_over(self.process, self.process, &head, false))?;
        self.create(&entries, BTreeMap::from([(ROOT, ROOT)])).map(|()| old)
    }

    /// Puts another volume before the same target, and returns the old one.
    fn replace_volume(&mut self, mut new: World) -> World {
        let mut world = lock(self.world);
        (new.objects, new.now_ms) = (std::mem::take(&mut world.objects), world.now_ms);
        new.cache = world.cache.take();
        new.violations.clone_from(&world.violations);
        std::mem::replace(&mut world, new)
    }

    /// Notes the loss of the files that a change of the volume has dropped.
    fn going_back(&mut self, change: impl FnOnce(&mut Self) -> Checked) -> Checked {
        let inos: Vec<Ino> = lock(self.world).inodes.keys().copied().collect();
        self.note_loss(inos);
        self.agent = None;
        change(self)?;
        // A user may delete what is in the volume.
        let contents = contents(&lock(self.world));
        self.lost.retain(|_, content| !contents.contains(content));
        Ok(())
    }

    fn operate(&mut self) -> Checked {
        let choice = self.below(23);
        self.log.push(format!("operation {choice} at {}", lock(self.world).now_ms));
        match choice {
            0 | 1 => self.compare(),
            2..=5 => self.prune(),
            6 => self.repair(),
            7 => self.restore_lost(),
            8 => {
                self.agent = None;
                Ok(())
            }
            9 => {
                lock(self.world).is_target_down = true;
                self.second();
                lock(self.world).is_target_down = false;
                Ok(())
            }
            // The volume is lost, or the operator returns to an earlier state.
            10 => {
                self.compare()?;
                let nth = self.below(self.states.len());
                let time_ms = self.states[nth].0;
                self.device_copy = None;
                self.going_back(|history| history.rebuild(time_ms).map(drop))
            }
            // A rehearsal takes the archive by mistake, and the original takes it back.
            11 => {
                self.compare()?;
                let paused = self.agent.take();
                let original = self.rebuild(u64::MAX)?;
                (0..3).for_each(|_| _ = self.change_tree());
                self.sync()?;
                self.replace_volume(original);
                (self.agent, self.has_lost_any) = (paused, true);
                shown(adoption::adopt(self.process, self.process))?;
                let last = self.states.last().map(|(_, tree)| tree.clone());
                let found = Some(shown(tree_of_catalog(self.process, &self.current()?))?);
                require(found == last, || "the rebuild follows the rehearsal".into())
            }
            12 => {
                self.compare()?;
                self.device_copy = Some(lock(self.world).clone());
                Ok(())
            }
            // The copy is put in the volume's place, with a new key or without.
            13 => {
                self.compare()?;
                let Some(mut copy) = self.device_copy.take() else { return Ok(()) };
                let is_tuned = self.below(2) == 0 || copy.identity != lock(self.world).identity;
                self.going_back(|history| {
                    copy.identity = if is_tuned { history.log.len() as u32 } else { copy.identity };
                    history.replace_volume(copy);
                    lock(history.world).tick();
                    match is_tuned {
                        true => shown(adoption::adopt(history.process, history.process)),
                        false => Ok(()),
                    }
                })?;
                self.compare()
            }
            14 | 15 => self.spoil_copy(),
            16..=18 => self.restore_state(),
            19 => {
                lock(self.world).is_target_full = true;
                self.second();
                lock(self.world).is_target_full = false;
                Ok(())
            }
            20 => self.step_clock(),
            _ => {
                let wanted = self
                    .pick(FileType::RegularFile)
                    .filter(|ino| self.stranded().iter().all(|it| it != ino));
                let mut world = lock(self.world);
                let waiter = wanted.and_then(|ino| Some((ino, world.offline(ino)?)));
                world.waiters.extend(waiter);
                drop(world);
                self.second();
                Ok(())
            }
        }
    }

    fn finish(&mut self) -> Checked {
        self.compare()?;
        (0..8).for_each(|_| self.second());
        let pruned = shown(model::prune(self.cx, u64::MAX))?;
        self.states.clear();
        if !self.has_lost_any {
            let world = lock(self.world);
            let ids = world.objects.keys().filter_map(|name| CopyId::of_object(name));
            let copies = ids.map(|id| id.random).collect::<BTreeSet<_>>().len() as u64;
            let files = world.inodes.values().filter_map(|it| Some(copy_of(it)?.random));
            let files = files.collect::<BTreeSet<_>>().len() as u64;
            require(copies == files + pruned.lost_files, || {
                format!("{copies} copies of {files} files")
            })?;
        }
        self.restore_lost()?;
        self.compare()?;
        self.restore_elsewhere()
    }
}

/// The copy of an inode's present content.
fn copy_of(inode: &Inode) -> Option<CopyId> {
    let record = inode.xattrs.get(&Record::attribute(inode.stat.version))?;
    Some(serde_json::from_slice::<Record>(record).unwrap().id)
}

fn remove_tree(world: &mut World, top: Ino) {
    let is_inside = |it: &Inode| it.links.iter().any(|link| link.0 == top);
    while let Some((&ino, inode)) = world.inodes.iter().find(|(_, it)| is_inside(it)) {
        let mut links = inode.links.clone();
        links.retain(|link| link.0 != top);
        if links.is_empty() { remove_tree(world, ino) } else { world.set_links(ino, links) }
    }
    world.delete(top);
}

fn run(seed: u64) -> Checked {
    let world = &World::new();
    // So that clocks can be behind.
    lock(world).now_ms = 1_000_000_000_000;
    lock(world).cache = Some(BTreeMap::new());
    let process = &Process::new(world);
    let mut history = History {
        world,
        process,
        cx: &process.context(),
        agent: None,
        random: blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof(),
        next_ino: LOCK_INO + 1,
        states: Vec::new(),
        lost: BTreeMap::new(),
        has_lost_any: false,
        device_copy: None,
        log: Vec::new(),
    };
    let mut steps = || {
        history.compare()?;
        for _ in 0..STEPS {
            for _ in 0..history.below(4) {
                history.change_tree();
            }
            if history.below(2) == 0 {
                history.second();
            } else {
                history.operate()?;
            }
            let violation = lock(world).violations.first().cloned();
            violation.map_or(Ok(()), Err)?;
        }
        history.finish()
    };
    steps().map_err(|what| format!("seed {seed}: {what}\nafter {}", history.log.join("; ")))
}

fn explore(usual: u64) -> Checked {
    let factor = std::env::var("OUTRIDER_TRIALS").map_or(1, |factor| factor.parse().unwrap());
    (0..usual * factor).try_for_each(run)?;
    println!("{} histories of {STEPS} steps", usual * factor);
    Ok(())
}

#[test]
fn no_history_loses_a_file_or_a_state() {
    explore(14).unwrap_or_else(|failure| panic!("{failure}"));
}

/// The search begins at a seed that has shown the mutant, which saves time.
fn caught(mutant: Mutant, seed: u64, violation: &str) {
    ACTIVE.set(Some(mutant));
    let found = (seed..seed + 100).try_for_each(run).unwrap_err();
    ACTIVE.set(None);
    assert!(found.contains(violation), "{found}");
}

#[test]
fn deletion_unnoticed_caught() {
    caught(Mutant::DeletionUnnoticed, 0, "the rebuild differs");
}

#[test]
fn prune_without_proof_caught() {
    caught(Mutant::PruneWithoutProof, 0, "a lost file is not restored");
}

#[test]
fn loss_counts_as_deletion_caught() {
    caught(Mutant::LossCountsAsDeletion, 4, "a lost file is not restored");
}

#[test]
fn rebuild_ignores_owner_caught() {
    caught(Mutant::RebuildIgnoresOwner, 0, "the rebuild follows the rehearsal");
}

#[test]
fn proof_from_cache_caught() {
    caught(Mutant::ProofFromCache, 2, "has a bad object");
}

#[test]
fn restored_file_retires_original_caught() {
    caught(Mutant::RestoredFileRetiresOriginal, 6, "a lost file is not restored");
}

#[test]
fn prune_trusts_its_clock_caught() {
    caught(Mutant::PruneTrustsItsClock, 19, "choose a later one");
}

#[test]
fn agent_trusts_its_clock_caught() {
    caught(Mutant::AgentTrustsItsClock, 13, "state");
}
