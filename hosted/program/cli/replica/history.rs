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
//! * An outage of the source deletes nothing. No file system tells what a clone's deletion would
//!   free, so daily ones go early only if the replica cannot be written.
//! * The rules are stored beside the clones, so an omitted option shortens nothing.
//! * Clones expire as [automatic snapshots](crate::admin::snapshots::retention) do: only newer ones
//!   displace them.

use crate::admin::clone::clone_on_volume;
use crate::admin::snapshots::now_s;
use crate::admin::snapshots::retention::{expired, fallback, is_daily};
use crate::admin::snapshots::schedule::{
    HOUR_S, MinFree, Rules, hour_of, name_of, parse_days, parse_hours,
};
use crate::failure::{Failure, USAGE};
use crate::volume::device::system_error;
use crate::volume::offline::replica::find_unless_volume;
use clap::Args;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::snapshots::SnapshotName;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, ioctl_ficlone, linkat, statvfs};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// With more free space, a write has not failed for lack of it: 64 MiB.
const FULL_BLOCKS: i64 = 1 << 14;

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
    /// While less is free in DIR, each update deletes the oldest hourly clone. Daily ones go only
    /// if updates fail for lack of space. With 0, none is deleted early. Default: 5%.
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
        Ok(Some(History { replica: replica.to_owned(), dir, prefix, options: self.clone() }))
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
    /// Deletes a clone if space is short. `is_failing` says that the replica cannot be written.
    ///
    /// A file system may free the blocks of a deleted file much later. So a run deletes only one.
    pub(super) fn make_room(&self, fsid: u64, is_failing: bool) -> Result<(), Failure> {
        let min_free = self.options.rules(self.stored_rules()?)?.min_free;
        let space = statvfs(&self.dir).map_err(|errno| self.failure(&errno.into()))?;
        let blocks = |units: u64| units.saturating_mul(space.f_frsize) / BLOCK_BYTES as u64;
        let free = blocks(space.f_bavail).cast_signed();
        if free >= min_free.blocks(blocks(space.f_blocks)) {
            return Ok(());
        }

        // Hourly ones go first, and the one for an unnoticed accident last. The newest stays.
        let hours = self.hours()?;
        let fallback = fallback(&hours, now_s() / HOUR_S);
        let mut order = Vec::from_iter(0..hours.len().saturating_sub(1));
        order.retain(|at| !is_daily(&hours, *at) || is_failing && free < FULL_BLOCKS);
        order.sort_by_key(|at| (is_daily(&hours, *at), Some(*at) == fallback));

        let why = format!(" early, because less than {min_free} is free");
        for at in order {
            if self.delete(hours[at], fsid, &why)? {
                break;
            }
        }
        Ok(())
    }

    /// Clones the locked replica, whose state has this time, unless that hour or day has its clone.
    /// Then deletes those that have expired. Returns the new clone.
    pub(super) fn keep(&self, fsid: u64, time_s: i64) -> Result<Option<PathBuf>, Failure> {
        let stored = self.stored_rules()?;
        let rules = self.options.rules(stored)?;
        let hour = time_s.div_euclid(HOUR_S);
        let period = rules.period_hours();
        let existing = self.hours()?.into_iter().find(|other| other / period == hour / period);
        if let Some(existing) = existing {
            check_clone(&self.path(existing), fsid)?;
        }

        let new = existing.is_none().then(|| self.path(hour));
        let cloned = new.as_deref().map_or(Ok(()), |path| self.clone_to(path));
        if let Err(failure) = cloned.and_then(|()| self.store_rules(stored, rules)) {
            return self.make_room(fsid, true).and(Err(failure));
        }

        let hours = self.hours()?;
        for at in expired(&hours, now_s() / HOUR_S, rules.hourly, rules.daily) {
            self.delete(hours[at], fsid, "")?;
        }
        self.make_room(fsid, false).map(|()| new)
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

    /// Deletes a clone. Returns false if it is mounted or locked, or is something else by now.
    fn delete(&self, hour: i64, fsid: u64, why: &str) -> Result<bool, Failure> {
        let path = self.path(hour);
        let failed = |error: io::Error| system_error(&path, "delete", &error);
        let clone = File::open(&path).map_err(failed)?;
        match clone.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(false),
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }

        if let Err(failure) = check_clone(&path, fsid) {
            log::warn(&failure.what);
            return Ok(false);
        }
        fs::remove_file(&path).map_err(failed)?;
        log::notice(&format!("deleted {}{why}", plain(path.display())));
        Ok(true)
    }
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
    ioctl_ficlone(&clone, File::open(source)?)?;
    clone.sync_all()?;

    let unnamed = format!("/proc/self/fd/{}", clone.as_raw_fd());
    linkat(CWD, unnamed, CWD, target, AtFlags::SYMLINK_FOLLOW)?;
    File::open(dir)?.sync_all()
}
