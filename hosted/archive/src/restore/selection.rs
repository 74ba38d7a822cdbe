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
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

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
        tree.add(&Entry { mode: 0o040_700, ..Entry::default() }, &[(TOP, Text(LOST.into()))]);
        // The newest file keeps a name.
        for (name, inos) in lines.iter().rev() {
            tree.add_files(&Catalog::read(cx.store, *name)?, inos);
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

/// A tree that is put together from several catalogs, with inode numbers of its own.
#[derive(Default)]
struct Merged {
    selection: Selection,
    /// The names that are taken, each with its number if it is a directory.
    names: HashMap<(Ino, Text), Option<Ino>>,
}

impl Merged {
    /// The number of the tree's top.
    const FIRST: Ino = ROOT + 1;

    fn add_files(&mut self, catalog: &Catalog, inos: &BTreeSet<Ino>) {
        let is_directory =
            |entry: &&Entry| entry.kind() == FileType::Directory && entry.ino != ROOT;
        let directories: HashMap<Ino, &Entry> =
            catalog.entries.iter().filter(is_directory).map(|dir| (dir.ino, dir)).collect();
        for file in catalog.entries.iter().filter(|entry| inos.contains(&entry.ino)) {
            let mut links = Vec::new();
            for (parent, name) in &file.links {
                let above = |dir: &&Entry| directories.get(&dir.links[0].0).copied();
                // The bound ends a cycle.
                let ancestors = std::iter::successors(directories.get(parent).copied(), above);
                let ancestors: Vec<&Entry> = ancestors.take(directories.len()).collect();
                let mut parent = Merged::FIRST;
                for dir in ancestors.into_iter().rev() {
                    let link = (parent, dir.links[0].1.clone());
                    let known = self.names.get(&link).copied().flatten();
                    parent = known.unwrap_or_else(|| self.add(dir, &[link]));
                }
                links.push((parent, name.clone()));
            }
            let mut file = file.clone();
            restrict(&mut file);
            self.add(&file, &links);
        }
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
            let free = choices.find(|name| !self.names.contains_key(&(*parent, name.clone())));
            let link = (*parent, free.expect("the choices do not end"));
            self.names.insert(link.clone(), is_directory.then_some(ino));
            link
        };
        let entry = Entry { ino, links: links.iter().map(&mut claim).collect(), ..entry.clone() };
        if is_directory { directories } else { files }.push(entry);
        ino
    }
}
