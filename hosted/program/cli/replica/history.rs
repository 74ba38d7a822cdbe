//! The history of a replica: clones of its image file, which no deletion on the source reaches.
//!
//! The file system that holds the image makes the clones, so they are no part of the format. Each
//! is a whole replica, which can be mounted during updates, or cloned again and promoted. See
//! `docs/protect/replica-history.md`.
//!
//! # Invariants
//!
//! * A clone is made while the replica is locked, and gets its name only when it is durable.
//! * A file is deleted only if it has this replica's name and an hour, is a replica of its volume,
//!   and is not in use.
//! * An outage of the source deletes nothing.
//! * A clone goes early only if that [frees what is missing](sharing). A daily one goes only for an
//!   update that does not fit, and only if a later one is from before any unnoticed accident.
//! * The rules are stored beside the clones, so an omitted option shortens nothing.
//! * Clones expire as [automatic snapshots](crate::admin::snapshots::retention) do: only newer ones
//!   displace them.

mod corrections;
mod sharing;

use crate::admin::clone::clone_on_volume;
use crate::admin::snapshots::now_s;
use crate::admin::snapshots::retention::{expired, fallback, is_daily};
use crate::admin::snapshots::schedule::{
    DAY_HOURS, HOUR_S, MinFree, Rules, hour_of, name_of, parse_days, parse_hours,
};
use crate::failure::{Failure, USAGE};
use crate::volume::device::system_error;
use crate::volume::offline::replica::find_unless_volume;
use clap::Args;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::snapshots::SnapshotName;
use outrider_core::mutant;
use outrider_direct::replica::HistorySpan;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use rustix::fs::{
    AtFlags, CWD, IFlags, Mode, OFlags, ioctl_ficlone, ioctl_getflags, ioctl_setflags, linkat,
    statvfs,
};
use rustix::io::Errno;
use sharing::Sharing;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The options of `outrider replica sync` for the history.
#[derive(Debug, Clone, Args)]
#[group(skip)]
pub(super) struct Options {
    /// Keep clones of the replica in this directory: that of the first update in each hour. The
    /// replica must be an image file on the same XFS, btrfs or Outrider volume. The next three
    /// options are stored in DIR, and an omitted one keeps its value.
    #[arg(long, value_name = "DIR")]
    history: Option<PathBuf>,
    /// Keep the clones of this many hours that have one. With 0, one is made each day. Default: 24.
    #[arg(long, value_name = "COUNT", value_parser = parse_hours, requires = "history")]
    hourly: Option<u8>,
    /// Keep the first clone of this many days that have one. Default: 14.
    #[arg(long, value_name = "COUNT", value_parser = parse_days, requires = "history")]
    daily: Option<u8>,
    /// If less is free in DIR, delete the oldest hourly clones, provided that this frees enough.
    /// Daily ones go only for an update that does not fit, and never those of the last three days.
    /// With 0, none is deleted early. Default: 5%.
    #[arg(long, value_name = "PERCENT|SIZE", value_parser = MinFree::parse, requires = "history")]
    min_free: Option<MinFree>,
}

/// The clones of one replica.
pub(super) struct History {
    replica: PathBuf,
    dir: PathBuf,
    /// The start of each clone's name.
    prefix: OsString,
    options: Options,
    /// This run has deleted a clone before it expired.
    has_deleted_early: bool,
}

/// The space that a failed update needs.
pub(super) struct Need {
    /// For what it had yet to write.
    pub(super) left_bytes: u64,
    /// For all that it writes.
    pub(super) total_bytes: u64,
    /// It has come far enough to know its file data. Otherwise it may need much more.
    pub(super) is_planned: bool,
}

impl Options {
    /// The history of this replica, if it is to have one.
    pub(super) fn history(&self, replica: &Path) -> Result<Option<History>, Failure> {
        let Some(dir) = self.history.clone() else { return Ok(None) };
        self.rules(Rules::DEFAULT)?;
        if replica.metadata().is_ok_and(|found| !found.is_file()) {
            return Err(Failure::new(format!(
                "only an image file can have a history; make a file system on {}, and the replica \
                 in that, or take snapshots of the device",
                plain(replica.display())
            )));
        }

        let mut prefix = replica.file_name().unwrap_or_default().to_owned();
        prefix.push(".");
        let options = self.clone();
        let replica = replica.to_owned();
        Ok(Some(History { replica, dir, prefix, options, has_deleted_early: false }))
    }

    fn rules(&self, stored: Rules) -> Result<Rules, Failure> {
        let rules = Rules {
            hourly: self.hourly.unwrap_or(stored.hourly),
            daily: self.daily.unwrap_or(stored.daily),
            min_free: self.min_free.unwrap_or(stored.min_free),
            ..stored
        };
        if (rules.hourly, rules.daily) == (0, 0) {
            let what = "--hourly and --daily cannot both be 0".to_owned();
            return Err(Failure { status: USAGE, what });
        }
        Ok(rules)
    }
}

impl History {
    /// Whether this run has deleted a clone before it expired.
    pub(super) fn has_deleted_early(&self) -> bool {
        self.has_deleted_early
    }

    /// Deletes clones for an update that has not fitted, if that frees what it needs.
    pub(super) fn make_room(&mut self, fsid: u64, need: &Need) -> Result<(), Failure> {
        let space = self.space(self.options.rules(self.stored_rules()?)?.min_free)?;
        if space.wanted_bytes == 0 {
            return Ok(());
        }
        // The update's discards may have freed more than it had fetched, or may not show yet.
        let missing_bytes = need.left_bytes.min(need.total_bytes.saturating_sub(space.free_bytes));

        let order = expendable(&self.hours()?, now_s() / HOUR_S, need.is_planned);
        for hour in self.choose(fsid, order, missing_bytes)? {
            let why = " early, because an update does not fit";
            self.has_deleted_early |= self.delete(hour, fsid, why)?;
        }
        Ok(())
    }

    /// Deletes the `expired` clones, and hourly ones if that brings the free space to `min_free`.
    fn thin_out(&mut self, fsid: u64, expired: &[i64], min_free: MinFree) -> Result<(), Failure> {
        // A file system may free the blocks of a deleted file much later, so this comes first.
        let space = self.space(min_free)?;
        let hours = self.hours()?;
        let others = hourly(&hours).filter(|hour| !expired.contains(hour));
        let order = Vec::from_iter(expired.iter().copied().chain(others));
        let chosen = self.choose(fsid, order, space.wanted_bytes.saturating_sub(space.free_bytes));

        for hour in expired {
            self.delete(*hour, fsid, "")?;
        }
        let why = format!(" early, because less than {min_free} is free");
        for hour in chosen?.into_iter().filter(|hour| !expired.contains(hour)) {
            self.has_deleted_early |= self.delete(hour, fsid, &why)?;
        }
        Ok(())
    }

    fn space(&self, min_free: MinFree) -> Result<Space, Failure> {
        let found = statvfs(&self.dir).map_err(|errno| self.failure(&errno.into()))?;
        let bytes = |units: u64| units.saturating_mul(found.f_frsize);
        let wanted_blocks = min_free.blocks(bytes(found.f_blocks) / BLOCK_BYTES as u64);
        let wanted_bytes = wanted_blocks.cast_unsigned().saturating_mul(BLOCK_BYTES as u64);
        Ok(Space { free_bytes: bytes(found.f_bavail), wanted_bytes })
    }

    /// The first clones in `order` whose deletion frees this many bytes, or none.
    fn choose(&self, fsid: u64, order: Vec<i64>, missing_bytes: u64) -> Result<Vec<i64>, Failure> {
        if missing_bytes == 0 || order.is_empty() {
            return Ok(Vec::new());
        }
        let mut unused = Vec::new();
        for hour in order {
            unused.extend(self.lock(hour, fsid)?.map(|_| hour));
        }

        let candidates = Vec::from_iter(unused.iter().map(|hour| self.path(*hour)));
        let measure = || {
            let mut kept = vec![self.replica.clone()];
            for entry in fs::read_dir(&self.dir)? {
                let entry = entry?;
                if entry.file_type()?.is_file() && !candidates.contains(&entry.path()) {
                    kept.push(entry.path());
                }
            }
            Sharing::measure(&self.dir, &candidates, &kept)
        };
        let sharing =
            measure().map_err(|error| system_error(&self.dir, "measure the clones in", &error))?;
        Ok(sharing.choose(missing_bytes).into_iter().map(|at| unused[at]).collect())
    }

    /// Clones the locked replica, whose state has this time, unless that hour or day has its clone.
    /// Then deletes those that have expired. Returns the new clone.
    pub(super) fn keep(&mut self, fsid: u64, time_s: i64) -> Result<Option<PathBuf>, Failure> {
        let stored = self.stored_rules()?;
        let rules = self.options.rules(stored)?;
        let hour = time_s.div_euclid(HOUR_S);
        let period = rules.period_hours();
        let existing = self.hours()?.into_iter().find(|other| other / period == hour / period);
        if let Some(existing) = existing {
            check_clone(&self.path(existing), fsid)?;
        }

        self.note_directory().unwrap_or_else(|failure| log::warn(&failure.what));
        let new = existing.is_none().then(|| self.path(hour));
        let cloned = new.as_deref().map_or(Ok(()), |path| self.clone_to(path));
        if let Err(failure) = cloned.and_then(|()| self.store_rules(stored, rules)) {
            return self.thin_out(fsid, &[], rules.min_free).and(Err(failure));
        }

        let hours = self.hours()?;
        let expired = expired(&hours, now_s() / HOUR_S, rules.hourly, rules.daily);
        let expired = Vec::from_iter(expired.into_iter().map(|at| hours[at]));
        self.thin_out(fsid, &expired, rules.min_free).map(|()| new)
    }

    /// The days that the clones cover, up to the replica's state of this time. `None` if there are
    /// none, or that is unknown.
    pub(super) fn span(&self, time_s: i64) -> Option<HistorySpan> {
        let rules = self.options.rules(self.stored_rules().ok()?).ok()?;
        let mut hours = self.hours().ok()?;
        hours.retain(|hour| *hour <= time_s / HOUR_S);

        let day = |hour: &i64| u16::try_from(hour / DAY_HOURS).ok();
        Some(HistorySpan {
            wanted_days: rules.daily.max(rules.hourly / DAY_HOURS as u8).max(1),
            oldest_day: day(hours.first()?)?,
            newest_day: day(hours.last()?)?,
        })
    }

    fn rules_path(&self) -> PathBuf {
        let mut name = self.prefix.clone();
        name.push("rules");
        self.dir.join(name)
    }

    /// The rules of the last run, or the defaults.
    fn stored_rules(&self) -> Result<Rules, Failure> {
        let path = self.rules_path();
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Rules::DEFAULT),
            read => read.map_err(|error| system_error(&path, "read", &error))?,
        };

        parse_rules(&text).ok_or_else(|| {
            let name = plain(path.display());
            Failure::new(format!("{name} is corrupt; delete it, and give all options again"))
        })
    }

    fn store_rules(&self, old: Rules, new: Rules) -> Result<(), Failure> {
        let path = self.rules_path();
        let text = format!("{new}\n");
        if text == format!("{old}\n") {
            return Ok(());
        }

        let temporary = path.with_extension("rules.new");
        let replace = || {
            fs::write(&temporary, text)?;
            File::open(&temporary)?.sync_all()?;
            fs::rename(&temporary, &path)?;
            File::open(&self.dir)?.sync_all()
        };
        replace().map_err(|error| system_error(&path, "write", &error))
    }

    fn path(&self, hour: i64) -> PathBuf {
        let mut name = self.prefix.clone();
        name.push(name_of(hour).as_str());
        self.dir.join(name)
    }

    /// The hours that have a clone, in ascending order.
    fn hours(&self) -> Result<Vec<i64>, Failure> {
        let hour_in = |name: &OsStr| {
            let rest = name.as_bytes().strip_prefix(self.prefix.as_bytes())?;
            hour_of(SnapshotName::new(str::from_utf8(rest).ok()?)?)
        };

        let mut hours = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(|error| self.failure(&error))? {
            let entry = entry.map_err(|error| self.failure(&error))?;
            if let Some(hour) = hour_in(&entry.file_name()) {
                hours.push(hour);
            }
        }
        hours.sort_unstable();
        Ok(hours)
    }

    fn failure(&self, error: &io::Error) -> Failure {
        system_error(&self.dir, "use the directory", error)
    }

    fn clone_to(&self, path: &Path) -> Result<(), Failure> {
        let why = match reflink(&self.replica, &self.dir, path) {
            Ok(()) => return Ok(()),
            // FUSE does not pass that call on, so an Outrider volume has its own.
            Err(error) if is_unsupported(&error) => match clone_on_volume(&self.replica, path) {
                Some(Ok(())) => return Ok(()),
                Some(Err(why)) => why,
                None => "both must be in one mount of XFS, btrfs or an Outrider volume".to_owned(),
            },
            Err(error) => error.to_string(),
        };
        Err(Failure::new(format!("cannot clone it into {}: {why}", plain(self.dir.display()))))
    }

    /// Locks a clone. `None` if it is mounted or locked, or is something else by now.
    fn lock(&self, hour: i64, fsid: u64) -> Result<Option<File>, Failure> {
        let path = self.path(hour);
        let failed = |error: io::Error| system_error(&path, "lock", &error);
        let clone = File::open(&path).map_err(failed)?;
        match clone.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }

        let checked = check_clone(&path, fsid).inspect_err(|failure| log::warn(&failure.what));
        Ok(checked.is_ok().then_some(clone))
    }

    /// Deletes a clone. Returns false if it cannot be [locked](Self::lock).
    fn delete(&self, hour: i64, fsid: u64, why: &str) -> Result<bool, Failure> {
        let Some(_locked) = self.lock(hour, fsid)? else { return Ok(false) };
        let path = self.path(hour);
        fs::remove_file(&path).map_err(|error| system_error(&path, "delete", &error))?;
        log::notice(&format!("deleted {}{why}", plain(path.display())));
        Ok(true)
    }
}

/// The space of the file system that has the clones.
struct Space {
    free_bytes: u64,
    /// What the rules want to be free.
    wanted_bytes: u64,
}

/// The clones that may go for an update, in that order. Daily ones go only if it `is_planned`.
fn expendable(hours: &[i64], now: i64, is_planned: bool) -> Vec<i64> {
    let first_kept = fallback(hours, now).filter(|_| is_planned).unwrap_or(0);
    mutant!(HistoryYieldsToUpdate => let first_kept = hours.len() - 1);
    let old_dailies = (0..first_kept).filter(|at| is_daily(hours, *at)).map(|at| hours[at]);
    hourly(hours).chain(old_dailies).collect()
}

/// Those of the clones that are neither the first of a day nor the newest.
fn hourly(hours: &[i64]) -> impl Iterator<Item = i64> {
    (0..hours.len().saturating_sub(1)).filter(|at| !is_daily(hours, *at)).map(|at| hours[at])
}

/// Parses rules as they are shown.
fn parse_rules(text: &str) -> Option<Rules> {
    let words = Vec::from_iter(text.split_whitespace());
    let ["--hourly", hourly, "--daily", daily, "--min-free", min_free] = words[..] else {
        return None;
    };
    Some(Rules {
        hourly: hourly.parse().ok()?,
        daily: daily.parse().ok()?,
        min_free: MinFree::parse(min_free).ok()?,
        ..Rules::DEFAULT
    })
}

/// Fails unless a file is a replica of this volume. It may have been promoted, or belong to another
/// replica with the same file name.
fn check_clone(path: &Path, fsid: u64) -> Result<(), Failure> {
    match find_unless_volume(path) {
        Ok(Some(found)) if found.volume.fsid() == fsid => Ok(()),
        Ok(_) | Err(_) => Err(Failure::new(format!(
            "{} is no replica of this volume; move it, or give each replica its own directory",
            plain(path.display())
        ))),
    }
}

fn is_unsupported(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::OPNOTSUPP | Errno::XDEV | Errno::NOTTY))
}

/// Makes `target`, which is in `dir`, a durable file that shares all blocks with `source`.
fn reflink(source: &Path, dir: &Path, target: &Path) -> io::Result<()> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let clone = File::from(rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR)?);
    let source = File::open(source)?;

    // btrfs clones only between files that agree in `chattr +C`.
    if let (Ok(wanted), Ok(inherited)) = (ioctl_getflags(&source), ioctl_getflags(&clone))
        && (wanted ^ inherited).contains(IFlags::NOCOW)
    {
        ioctl_setflags(&clone, inherited ^ IFlags::NOCOW)?;
    }
    ioctl_ficlone(&clone, source)?;
    clone.sync_all()?;

    let unnamed = format!("/proc/self/fd/{}", clone.as_raw_fd());
    linkat(CWD, unnamed, CWD, target, AtFlags::SYMLINK_FOLLOW)?;
    File::open(dir)?.sync_all()
}
