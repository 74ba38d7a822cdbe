//! The inodes that a restore creates, as one tree.

use crate::catalog::{Catalog, Entry, Header};
use crate::clock;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::ledger::{Fate, Ledger, Retention};
use crate::names::{self, CopyId, DATA, Serial, Text};
use crate::rebuild::plan::{self, DISPLACED, Plan, displaced_name, restrict};
use crate::record::RESTORED;
use crate::state::State;
use crate::store::Store;
use crate::volume::{Ino, Limit, ROOT};
use indicatif::ProgressBar;
use rustix::fs::FileType;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, hash_map};

/// Stands for the directory in which the tree is created. No inode has this number.
pub(crate) const TOP: Ino = Ino::MAX;
/// The name of the tree of lost files.
pub(crate) const LOST: &str = "lost";

/// A tree. The first directory, or else the only file, is its top.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    /// The catalog whose state it is a part of.
    pub(crate) head: Option<Header>,
    /// Each comes after its parent.
    pub(crate) directories: Vec<Entry>,
    pub(crate) files: Vec<Entry>,
    pub(crate) displaced_name: String,
    /// All quota limits of that state.
    pub(crate) limits: Vec<Limit>,
}

impl Selection {
    /// What was at a path, given by its components from the root. Its top is called `name`.
    pub(crate) fn of_path(
        store: &dyn Store,
        head: Header,
        (path, name): (&[Text], Text),
        progress: &ProgressBar,
    ) -> Result<Selection> {
        let mut plan = Plan::new(store, &head, progress)?;
        let mut selection =
            Selection { displaced_name: displaced_name(&head), ..Selection::default() };
        let missing = Error::Refused(format!(
            "that path is not in catalog {}, the state of {}; outrider archive versions PATH lists \
             the times at which it existed",
            head.name,
            clock::shown(head.time_ms)
        ));
        let find = |parent: Ino, name: &Text| {
            let is_it = |dir: &&Entry| dir.links[0].0 == parent && dir.links[0].1 == *name;
            plan.directories.iter().find(is_it)
        };
        let (mut link, mut top) = (None, plan.root.as_ref());
        for component in path {
            let parent = top.ok_or_else(|| missing.clone())?.ino;
            (link, top) = (Some((parent, component.clone())), find(parent, component));
        }
        let at_top = |entry: &Entry| Entry { links: vec![(TOP, name.clone())], ..entry.clone() };
        let mut inside: HashSet<Ino> = top.iter().map(|top| top.ino).collect();
        inside.extend(path.is_empty().then_some(DISPLACED));
        selection.directories.extend(top.map(at_top));
        for dir in &plan.directories {
            if inside.contains(&dir.links[0].0) && inside.insert(dir.ino) {
                selection.directories.push(dir.clone());
            }
        }
        for index in 0..plan.catalogs.len() {
            for mut file in plan.files(store, index)? {
                if link.as_ref().is_some_and(|link| inside.is_empty() && file.links.contains(link))
                {
                    // Of a file without a copy and its predecessor, the second counts.
                    selection.files.retain(|known| !plan::is_uncopied(known));
                    selection.files.extend(selection.files.is_empty().then(|| at_top(&file)));
                }
                file.links.retain(|(parent, _)| inside.contains(parent));
                selection.files.extend(Some(file).filter(|file| !file.links.is_empty()));
            }
        }
        let random = names::random()? as u64;
        for file in selection.files.iter_mut().filter(|file| file.copy.is_some()) {
            let number = random.wrapping_add(file.ino).to_string();
            file.xattrs.retain(|(name, _)| name.0 != RESTORED.as_bytes());
            file.xattrs.push((Text(RESTORED.into()), Text(number.into())));
        }
        match selection.directories.is_empty() && selection.files.is_empty() {
            true => Err(missing),
            false => Ok(Selection {
                head: Some(head),
                limits: plan.limits.unwrap_or_default(),
                ..selection
            }),
        }
    }

    /// The files whose copies are [lost](Fate::Lost), each at its last path below [`LOST`]. `None`
    /// if there are none.
    pub(crate) fn of_lost(cx: &Context<'_>, progress: &ProgressBar) -> Result<Option<Selection>> {
        let state = State::read(cx.volume)?;
        if !state.owns(cx.volume, cx.store)? || !state.is_complete() {
            return Err(Error::Refused(
                "the agent has not compared this volume with the archive yet; run outrider archive \
                 adopt if status asks for it, and then outrider archive sync"
                    .into(),
            ));
        }
        let mut ledger = Ledger::of_catalogs(cx, &state, Retention::NONE, progress)?;
        ledger.read_files(cx, progress)?;
        let mut lines = BTreeMap::<Serial, BTreeSet<Ino>>::new();
        cx.store.list(DATA, &mut |object| {
            let Some(id) = CopyId::of_object(&object.name) else { return Ok(()) };
            if let Fate::Lost { lines: lost, .. } = ledger.fate(cx, id, 0)? {
                for (catalog, ino) in lost {
                    lines.entry(catalog).or_default().insert(ino);
                }
            }
            Ok(())
        })?;
        let mut tree = Merged::default();
        tree.add(&private_directory(), &[(TOP, Text(LOST.into()))]);
        // The newest file keeps a name.
        let mut ancestry = Ancestry::default();
        for (name, inos) in lines.iter().rev() {
            let catalog = Catalog::read(cx.store, *name)?;
            for file in catalog.entries.iter().filter(|entry| inos.contains(&entry.ino)) {
                tree.add_file(file, |dir| ancestry.path(cx.store, &catalog.header, dir))?;
            }
        }
        Ok(Some(tree.selection).filter(|selection| !selection.files.is_empty()))
    }

    /// Returns its top, and leaves that without the flags that would forbid its rename.
    pub(crate) fn take_flags_of_top(&mut self) -> Entry {
        let top = self.directories.first_mut().or(self.files.first_mut());
        let top = top.expect("a selection is not empty");
        std::mem::replace(top, Entry { immutable: false, append_only: false, ..top.clone() })
    }

    /// A function that gives an entry's first path, for messages.
    pub(crate) fn paths(&self) -> impl Fn(&Entry) -> String + Sync {
        plan::paths(&self.directories, self.displaced_name.clone())
    }
}

/// A new directory of root, which no catalog has.
fn private_directory() -> Entry {
    let now = (chrono::Utc::now().timestamp(), 0);
    Entry { mode: 0o040_700, atime: now, mtime: now, crtime: now, ..Entry::default() }
}

/// The directories of the catalogs that have been read. A catalog may leave some to its parents.
#[derive(Default)]
pub(super) struct Ancestry(HashMap<Serial, Option<(Header, Directories)>>);
type Directories = HashMap<Ino, Entry>;

impl Ancestry {
    /// A directory and those above it as of a catalog, from the top. If they do not lead to the
    /// root, the top is a private directory that is named after the missing inode.
    pub(super) fn path(
        &mut self,
        store: &dyn Store,
        at: &Header,
        mut ino: Ino,
    ) -> Result<Vec<Entry>> {
        let (mut path, mut seen) = (Vec::new(), HashSet::new());
        while ino != ROOT {
            let found = if seen.insert(ino) { self.find(store, at, ino)? } else { None };
            let links = vec![(ROOT, Text(format!("inode-{ino}").into()))];
            let dir = found.unwrap_or(Entry { links, ..private_directory() });
            ino = dir.links[0].0;
            path.push(dir);
        }
        path.reverse();
        Ok(path)
    }

    fn find(&mut self, store: &dyn Store, at: &Header, ino: Ino) -> Result<Option<Entry>> {
        let mut next = Some(at.name);
        while let Some(name) = next.filter(|name| Some(*name) >= at.base) {
            if let hash_map::Entry::Vacant(slot) = self.0.entry(name) {
                let catalog = match Catalog::read(store, name) {
                    Err(Error::Object { .. }) => None,
                    catalog => Some(catalog?),
                };
                slot.insert(catalog.map(|Catalog { header, entries, .. }| {
                    let found = entries.into_iter().filter(|it| it.kind() == FileType::Directory);
                    (header, found.map(|dir| (dir.ino, dir)).collect())
                }));
            }
            let Some((header, directories)) = &self.0[&name] else { break };
            if let Some(dir) = directories.get(&ino) {
                return Ok(Some(dir.clone()));
            }
            next = header.parent;
        }
        Ok(None)
    }
}

/// A tree that is put together from several catalogs, with inode numbers of its own.
#[derive(Default)]
struct Merged {
    selection: Selection,
    /// The names that are taken.
    names: HashSet<(Ino, Text)>,
    /// The directories by their old names and their owners. Those of two owners stay apart.
    directories: HashMap<((Ino, Text), u32), Ino>,
}

impl Merged {
    /// The number of the tree's top.
    const FIRST: Ino = ROOT + 1;

    fn add_file(
        &mut self,
        file: &Entry,
        mut path: impl FnMut(Ino) -> Result<Vec<Entry>>,
    ) -> Result<()> {
        let mut file = file.clone();
        for (parent, _) in &mut file.links {
            for dir in path(std::mem::replace(parent, Merged::FIRST))? {
                let key = ((*parent, dir.links[0].1.clone()), dir.uid);
                let known = self.directories.get(&key).copied();
                *parent = known.unwrap_or_else(|| self.add(&dir, std::slice::from_ref(&key.0)));
                self.directories.insert(key, *parent);
            }
        }
        restrict(&mut file);
        self.add(&file, &file.links);
        Ok(())
    }

    /// Adds an inode, and returns its number. A name that is taken gets a numbered suffix.
    fn add(&mut self, entry: &Entry, links: &[(Ino, Text)]) -> Ino {
        let Selection { directories, files, .. } = &mut self.selection;
        let ino = Merged::FIRST + (directories.len() + files.len()) as Ino;
        let is_directory = entry.kind() == FileType::Directory;
        let mut claim = |(parent, name): &(Ino, Text)| {
            let numbered = |nth: u64| {
                [&name.0[..name.0.len().min(230)], format!(".{nth}").as_bytes()].concat()
            };
            let mut choices = std::iter::once(name.clone()).chain((1..).map(numbered).map(Text));
            let free = choices.find(|name| !self.names.contains(&(*parent, name.clone())));
            let link = (*parent, free.expect("the choices do not end"));
            self.names.insert(link.clone());
            link
        };
        let entry = Entry { ino, links: links.iter().map(&mut claim).collect(), ..entry.clone() };
        if is_directory { directories } else { files }.push(entry);
        ino
    }
}
