//! Deleted claims, which can be restored until they expire.
//!
//! # Invariants
//!
//! * An entry expires only when two measures agree: the wall clock, and the time for which
//!   controllers have seen it. A wrong clock shortens only the first, and a second controller only
//!   the other.
//! * An entry is whole. It moves to `expired` before the first of its files is removed.

use super::claims::{RECORD, Record};
use super::dir::Dir;
use super::id::{CLAIMS, Name};
use super::mounted::{Lock, Mounted};
use super::removal::remove_tree;
use crate::error::{Context, Result};
use outrider_hosted::sys::log;
use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};
use tonic::{Code, Status};

const TRASH: &str = "trash";
const EXPIRED: &str = "expired";
/// The attribute with the seconds for which controllers have seen an entry.
const AGE: &str = "trusted.csi.age";

/// The name of an entry.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) claim: Name,
    /// The time of the deletion, since 1970. A full volume has no room for the longer name, so
    /// there the time is added later.
    deleted_s: Option<u32>,
}

impl Entry {
    pub(crate) fn parse(name: &str) -> Option<Entry> {
        let (claim, deleted_s) = match name.split_once('@') {
            Some((claim, seconds)) => (claim, Some(seconds.parse().ok()?)),
            None => (name, None),
        };
        Some(Entry { claim: Name::parse(claim)?, deleted_s })
    }

    pub(crate) fn name(&self) -> String {
        let claim = self.claim.as_str();
        self.deleted_s.map_or(claim.to_owned(), |seconds| format!("{claim}@{seconds}"))
    }

    pub(crate) fn deleted_at(&self) -> Option<SystemTime> {
        Some(SystemTime::UNIX_EPOCH + Duration::from_secs(self.deleted_s?.into()))
    }
}

pub(crate) struct Trash<'v> {
    volume: &'v Mounted,
    claims: Dir,
    entries: Dir,
    expired: Dir,
}

impl<'v> Trash<'v> {
    pub(crate) fn open(volume: &'v Mounted) -> Result<Trash<'v>> {
        let top = volume.top()?;
        let [claims, entries, expired] = [CLAIMS, TRASH, EXPIRED].map(|name| top.ensure(name));
        Ok(Trash { volume, claims: claims?, entries: entries?, expired: expired? })
    }

    /// Moves a claim here, if it exists.
    pub(crate) fn add(&self, claim: &Name) -> Result<()> {
        let _lock = self.volume.lock(Lock::Claims)?;
        if self.claims.find(claim.as_str())?.is_none() {
            return self.claims.sync();
        }
        match self.add_with_time(&self.claims, claim) {
            Err(error) if error.code() == Code::ResourceExhausted => {
                self.claims.rename(claim.as_str(), &self.entries, claim.as_str())?;
            }
            result => result?,
        }
        log::notice(&format!("moved claim {} to the trash", claim.as_str()));
        Ok(())
    }

    fn add_with_time(&self, from: &Dir, claim: &Name) -> Result<()> {
        let mut seconds = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as u32;
        loop {
            let name = Entry { claim: claim.clone(), deleted_s: Some(seconds) }.name();
            if self.entries.find(&name)?.or(self.expired.find(&name)?).is_none() {
                return from.rename(claim.as_str(), &self.entries, &name);
            }
            seconds = seconds.wrapping_add(1);
        }
    }

    pub(crate) fn list(&self) -> Result<Vec<Entry>> {
        Ok(self.entries.names()?.iter().filter_map(|name| Entry::parse(name.to_str()?)).collect())
    }

    /// `None` for a claim whose creation was never completed.
    pub(crate) fn record(&self, entry: &Entry) -> Result<Option<Record>> {
        self.entries.find(entry.name())?.map_or(Ok(None), |dir| dir.attribute(RECORD))
    }

    /// Makes an entry a claim again, unless that was done, and returns its record.
    pub(crate) fn restore(&self, entry: &Entry) -> Result<Record> {
        let _lock = self.volume.lock(Lock::Claims)?;
        if let (Some(dir), Some(_)) = (self.entries.find(entry.name())?, self.record(entry)?) {
            dir.remove_attribute(AGE)?;
            self.entries.rename(&entry.name(), &self.claims, entry.claim.as_str())?;
        }
        let claim = self.claims.find(entry.claim.as_str())?.ok_or_else(|| not_found(entry))?;
        claim.sync()?;
        claim.attribute(RECORD)?.ok_or_else(|| not_found(entry))
    }

    /// Ends the time in which an entry can be restored.
    pub(crate) fn expire(&self, entry: &Entry) -> Result<()> {
        let _lock = self.volume.lock(Lock::Claims)?;
        self.entries.find(entry.name())?.ok_or_else(|| not_found(entry))?;
        self.entries.rename(&entry.name(), &self.expired, &entry.name())
    }

    /// Removes the files of all expired entries. One that fails does not stop the others.
    pub(crate) fn remove_expired(&self) -> Result<()> {
        let _lock = self.volume.lock(Lock::Removal)?;
        let mut result = Ok(());
        for name in self.expired.names()? {
            let removed = remove_tree(&self.expired, &name).cannot(format!("remove {name:?}"));
            result = result.and(removed.map(|()| log::notice(&format!("removed {name:?}"))));
        }
        result
    }
}

fn not_found(entry: &Entry) -> Status {
    Status::not_found(format!("the trash has no claim {}; see trash list", entry.name()))
}

/// One controller's count of the time that entries spend in the trash.
pub(crate) struct Expiry {
    trash_time: Duration,
    /// Until when each entry's time has been added to its [`AGE`].
    counted_until: HashMap<String, Instant>,
}

impl Expiry {
    pub(crate) fn new(trash_time: Duration) -> Expiry {
        Expiry { trash_time, counted_until: HashMap::new() }
    }

    /// Adds the time since the last step to each entry, and expires those that are old enough.
    pub(crate) fn step(&mut self, trash: &Trash<'_>) -> Result<()> {
        let mut known = std::mem::take(&mut self.counted_until);
        let mut result = Ok(());
        for entry in trash.list()? {
            let mut since = known.remove(&entry.name()).unwrap_or_else(Instant::now);
            result = result.and(self.count(trash, &entry, &mut since));
            self.counted_until.insert(entry.name(), since);
        }
        result
    }

    fn count(&self, trash: &Trash<'_>, entry: &Entry, since: &mut Instant) -> Result<()> {
        let _lock = trash.volume.lock(Lock::Claims)?;
        let (name, added_s) = (entry.name(), since.elapsed().as_secs());
        let Some(dir) = trash.entries.find(&name)? else { return Ok(()) };
        let Some(deleted_at) = entry.deleted_at() else {
            let record = trash.record(entry)?;
            return record.map_or(Ok(()), |_| trash.add_with_time(&trash.entries, &entry.claim));
        };
        let age_s = added_s.saturating_add(dir.attribute(AGE)?.unwrap_or(0));
        let by_clock = deleted_at.elapsed().unwrap_or_default();
        if by_clock.min(Duration::from_secs(age_s)) >= self.trash_time {
            return trash.entries.rename(&name, &trash.expired, &name);
        }
        dir.set_attribute(AGE, &age_s)?;
        *since += Duration::from_secs(added_s);
        Ok(())
    }
}
