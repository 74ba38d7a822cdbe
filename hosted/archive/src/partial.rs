//! A copy that has no record yet, and how it goes on after an error or under another agent.
//!
//! Between the attempts of a job it is in memory. A copy of several windows is also named by an
//! attribute of its file, so that a successor continues it and `prune` keeps it.
//!
//! # Invariants
//!
//! * The attribute's value is an offset. Each window that begins below it was read back.
//! * Objects are deleted only if no record can ever name them: this job has chosen their id, the
//!   attribute is durably gone, and no successor existed after that. An inherited id may be in a
//!   record or a catalog, so those objects are left to `prune`. So are those that the target
//!   refuses to delete.

use crate::error::{Error, Result, unless_stale};
use crate::mutant::mutant;
use crate::names::{self, CopyId, Hash, Serial};
use crate::objects::{holds, put_verified};
use crate::parallel::{self, lock};
use crate::record::{Attributes, Window, partial_attribute};
use crate::report::log;
use crate::state::{State, Term};
use crate::store::Store;
use crate::volume::{Ino, Volume};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Mutex;

/// The attribute is updated once in this many windows, since each change goes into a catalog.
const CHECKPOINT_WINDOWS: usize = 16;

/// The partial copies of the jobs that wait for their next attempt.
#[derive(Debug, Default)]
pub(crate) struct Partials(Mutex<BTreeMap<Ino, Partial>>);

impl Partials {
    pub(crate) fn take(&self, ino: Ino, begun: Serial) -> Option<Partial> {
        lock(&self.0).remove(&ino).filter(|partial| partial.begun == begun)
    }

    pub(crate) fn keep(&self, partial: Partial) {
        lock(&self.0).insert(partial.ino, partial);
    }
}

#[derive(Debug)]
pub(crate) struct Partial {
    ino: Ino,
    /// That of its job.
    begun: Serial,
    id: CopyId,
    version: u64,
    /// The ranges of each window.
    layout: Vec<Vec<Range<u64>>>,
    /// The attribute's value, if an earlier job has begun the copy.
    inherited: Option<u64>,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// The objects that this job may have written.
    attempted: BTreeSet<String>,
    /// The windows that were read back, by their index in the layout.
    hashes: BTreeMap<usize, Hash>,
    /// How many of those follow each other from the first.
    leading: usize,
}

impl Partial {
    /// Continues the copy that the file names for this version, or else begins one.
    pub(crate) fn open(
        volume: &dyn Volume,
        (ino, begun): (Ino, Serial),
        (version, layout): (u64, Vec<Vec<Range<u64>>>),
        attributes: &Attributes,
    ) -> Result<Partial> {
        let mut found = None;
        for (of, id) in attributes.partials.iter().copied() {
            let name = partial_attribute(of, id);
            if of < version {
                volume.remove_xattr(ino, &name)?;
            } else if of == version && id.begun >= State::read(volume)?.adopted {
                // Across an adoption, a repair may have changed the data.
                let value = volume.xattr(ino, name.as_bytes())?;
                let offset = value.map(|value| serde_json::from_slice(&value).unwrap_or(0));
                found = offset.map(|offset| (id, offset)).or(found);
            }
        }
        let id = found.map_or(CopyId { random: names::random()?, begun }, |(id, _)| id);
        let inherited = found.map(|(_, offset)| offset);
        if inherited.is_none() && layout.len() > 1 {
            volume.create_xattr(ino, &partial_attribute(version, id), b"0")?;
        }
        Ok(Partial { ino, begun, id, version, layout, inherited, progress: Mutex::default() })
    }

    pub(crate) fn id(&self) -> CopyId {
        self.id
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Whether an attempt of this job has written anything.
    pub(crate) fn is_begun(&self) -> bool {
        !lock(&self.progress).attempted.is_empty()
    }

    /// The windows that are still to be stored, each with its index.
    pub(crate) fn remaining(&self) -> Vec<(usize, &[Range<u64>])> {
        let progress = lock(&self.progress);
        let all = self.layout.iter().map(Vec::as_slice).enumerate();
        all.filter(|(index, _)| !progress.hashes.contains_key(index)).collect()
    }

    /// The windows that are stored, in order.
    pub(crate) fn windows(&self) -> Vec<Window> {
        let window = |(index, hash): (&usize, &Hash)| Window {
            ranges: self.layout[*index].clone(),
            blake3: *hash,
        };
        lock(&self.progress).hashes.iter().map(window).collect()
    }

    pub(crate) fn put_window(
        &self,
        volume: &dyn Volume,
        store: &dyn Store,
        index: usize,
        data: &Bytes,
    ) -> Result<()> {
        let start = self.layout[index][0].start;
        let name = self.id.object(start);
        let was_read_back = self.inherited.is_some_and(|end| start < end);
        mutant!(ResumeUnverified => let was_read_back = true);
        if !was_read_back || store.size(&name)? != Some(data.len() as u64) {
            self.put(store, &name, data)?;
        }
        let (hash, mut progress) = (Hash::of(data), lock(&self.progress));
        progress.hashes.insert(index, hash);
        let before = progress.leading;
        while progress.hashes.contains_key(&progress.leading) {
            progress.leading += 1;
        }
        let is_due = progress.leading / CHECKPOINT_WINDOWS > before / CHECKPOINT_WINDOWS;
        match self.layout.get(progress.leading).map(|ranges| ranges[0].start) {
            Some(next) if is_due && Some(next) > self.inherited => {
                volume.set_xattr(self.ino, &self.attribute(), &names::json(&next))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Stores an object and reads it back. One that an earlier attempt has stored is only read.
    pub(crate) fn put(&self, store: &dyn Store, name: &str, data: &Bytes) -> Result<()> {
        let is_first = lock(&self.progress).attempted.insert(name.to_owned());
        match is_first && self.inherited.is_none() || !holds(store, name, data)? {
            true => put_verified(store, name, data),
            false => Ok(()),
        }
    }

    pub(crate) fn remove_attribute(&self, volume: &dyn Volume) -> Result<()> {
        match self.layout.len() > 1 {
            true => unless_stale(volume.remove_xattr(self.ino, &self.attribute())).map(drop),
            false => Ok(()),
        }
    }

    /// Gives the copy up. After an error it can be called again.
    pub(crate) fn discard(
        &self,
        volume: &dyn Volume,
        store: &dyn Store,
        threads: usize,
    ) -> Result<()> {
        self.remove_attribute(volume)?;
        let mut progress = lock(&self.progress);
        (progress.hashes, progress.leading) = Default::default();
        let names: Vec<String> = progress.attempted.iter().cloned().collect();
        drop(progress);
        mutant!(SharedPartsDeleted => return names.iter().try_for_each(|name| store.delete(name)));
        if names.is_empty() || self.inherited.is_some() {
            return Ok(());
        }
        volume.sync()?;
        Term(self.begun.term).check(volume)?;
        let delete = |name: &String| {
            store.delete(name).map(|()| lock(&self.progress).attempted.remove(name))
        };
        match parallel::map(threads, &names, delete) {
            Err(Error::Store(cause)) => store.check_readable().map(|()| {
                log(&format!(
                    "inode {}: left the parts of an old copy to prune: {cause}",
                    self.ino
                ));
            }),
            result => result.map(drop),
        }
    }

    fn attribute(&self) -> String {
        partial_attribute(self.version, self.id)
    }
}
