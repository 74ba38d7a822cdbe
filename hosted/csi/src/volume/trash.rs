//! Deleted claims, which can be restored until they expire.
//!
//! # Invariants
//!
//! * An entry is due only when two measures agree: the wall clock, and the time for which
//!   controllers have seen it. A wrong clock shortens only the first, and a second controller only
//!   the other.
//! * An entry is whole. It moves to `expired` before the first of its files is removed.
//! * No step from the deletion of a claim to the removal of its files needs free space.

use super::claims::{RECORD, Record};
use super::dir::Dir;
use super::id::{CLAIMS, EXPIRED, Name, TRASH, Tree};
use super::jobs;
use super::mounted::{Lock, Mounted};
use super::removal::remove_tree;
use crate::error::{Context, Result, had_space};
use outrider_hosted::sys::log;
use rustix::fs::fstat;
use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};
use tonic::{Code, Status};

/// The attribute with the seconds for which controllers have seen an entry.
const AGE: &str = "trusted.csi.age";
/// The longest time between two counts of an entry.
pub(crate) const INTERVAL_MAX: Duration = Duration::from_secs(60);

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

    /// Moves a claim here, if it exists. Fails with FAILED_PRECONDITION while a job needs it.
    pub(crate) fn add(&self, claim: &Name) -> Result<()> {
        let _lock = self.volume.lock(Lock::Claims)?;
        if self.claims.find(claim.as_str())?.is_none() {
            return self.claims.sync();
        }
        jobs::check_none_waits(self.volume, &Tree::claim(claim.clone()))?;

        if !had_space(self.add_with_time(&self.claims, claim))? {
            self.claims.rename(claim.as_str(), &self.entries, claim.as_str())?;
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

    /// As [`expire`](Self::expire), for an entry that another process may have taken meanwhile.
    pub(crate) fn expire_if_present(&self, entry: &Entry) -> Result<()> {
        match self.expire(entry) {
            Err(error) if error.code() == Code::NotFound => Ok(()),
            result => result,
        }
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
    counts: HashMap<String, Count>,
}

struct Count {
    /// Until when the entry's time has been added to its [`AGE`].
    added_until: Instant,
    next_at: Instant,
}

impl Expiry {
    pub(crate) fn new(trash_time: Duration) -> Expiry {
        Expiry { trash_time, counts: HashMap::new() }
    }

    /// Counts the entries whose turn it is, and appends those that are old enough to `due`. One
    /// that fails does not stop the others.
    pub(crate) fn step(&mut self, trash: &Trash<'_>, due: &mut Vec<Entry>) -> Result<()> {
        let (entries, now) = (trash.list()?, Instant::now());
        let mut known = std::mem::take(&mut self.counts);
        let mut result = Ok(());
        for entry in entries {
            let name = entry.name();
            let mut count = known.remove(&name).unwrap_or(Count { added_until: now, next_at: now });
            if count.next_at <= now {
                let is_due = self.count(trash, &entry, &mut count);
                result = result.and(is_due.map(|is_due| due.extend(is_due.then_some(entry))));
            }
            self.counts.insert(name, count);
        }
        result
    }

    fn count(&self, trash: &Trash<'_>, entry: &Entry, count: &mut Count) -> Result<bool> {
        let _lock = trash.volume.lock(Lock::Claims)?;
        let Some(dir) = trash.entries.find(entry.name())? else { return Ok(false) };
        let record: Option<Record> = dir.attribute(RECORD)?;
        let own_time_s = record.as_ref().and_then(|it| it.settings.trash_time_s);
        let trash_time = own_time_s.map_or(self.trash_time, Duration::from_secs);
        let counted = count.added_until.elapsed();
        // The interval grows for an entry that stays although it is due.
        count.next_at = Instant::now() + (trash_time.max(counted) / 10).min(INTERVAL_MAX);
        let deleted_at = match entry.deleted_at() {
            Some(time) => time,
            None if record.is_none() => return Ok(false),
            None if had_space(trash.add_with_time(&trash.entries, &entry.claim))? => {
                return Ok(false);
            }
            // The move to the trash was the directory's last change.
            None => {
                let ctime_s = fstat(&dir).cannot(format!("examine {:?}", dir.path()))?.st_ctime;
                SystemTime::UNIX_EPOCH + Duration::from_secs(ctime_s.try_into().unwrap_or(0))
            }
        };
        let age_s = counted.as_secs().saturating_add(dir.attribute(AGE)?.unwrap_or(0));
        let by_clock = deleted_at.elapsed().unwrap_or_default();
        let is_due = by_clock.min(Duration::from_secs(age_s)) >= trash_time;
        // On a full volume, the count goes on in memory.
        if !is_due && entry.deleted_s.is_some() && had_space(dir.set_attribute(AGE, &age_s))? {
            count.added_until += Duration::from_secs(counted.as_secs());
        }
        Ok(is_due)
    }
}
