//! Bringing back a file or a tree as it was at some time, or the files that a volume has lost.
//!
//! In the volume that owns the archive, files come back offline. Anywhere else their data is read.
//!
//! # Invariants
//!
//! * Nothing is replaced, and the result appears by one rename. Until then it is in a directory
//!   that only root can enter, so no user can redirect a step.
//! * An offline file gets its record before the horizon is read again, so `prune` either sees that
//!   record or makes the restore fail.
//! * A lost file is marked as [`RESTORING`](crate::record::RESTORING) until it is in place.

pub(crate) mod found;
mod limits;
pub(crate) mod path;
pub(crate) mod selection;
pub(crate) mod versions;

use crate::context::Context;
use crate::doubt;
use crate::error::{During, Error, Result, unless_stale};
use crate::history::Horizon;
use crate::mounted::Mounted;
use crate::names;
use crate::parallel;
use crate::rebuild::create::Tree;
use crate::rebuild::plan::is_uncopied;
use crate::rebuild::{Rebuilt, count_refusal, flags_of, make_private, set_flags};
use crate::record::Record;
use crate::report::log;
use crate::state;
use crate::state::State;
use indicatif::ProgressBar;
use rustix::fs::{self, AtFlags, Mode, OFlags, RenameFlags};
use rustix::io::Errno;
use selection::{Selection, TOP};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// Creates the selection in the directory `to`.
pub(crate) fn restore(
    cx: &Context<'_>,
    volume: &Mounted,
    mut selection: Selection,
    to: &Path,
    bar: &ProgressBar,
) -> Result<Rebuilt> {
    let top = selection.take_flags_of_top();
    let (name, shown) = (&top.links[0].1.0[..], to.join(top.links[0].1.to_string()));
    let exists = || Error::Refused(format!("{} exists; choose another --to", shown.display()));
    let dir = path::open_directory(to)?;
    if fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok() {
        return Err(exists());
    }
    let check_kept = || {
        let horizon = Horizon::known(cx.volume, cx.store)?;
        selection.head.iter().try_for_each(|head| horizon.check(head))
    };
    check_kept()?;
    let is_offline =
        volume.api.ino_of(&dir).is_ok() && State::read(volume)?.owns(volume, cx.store)?;
    let work_name = format!("restoring-{:016x}", names::random()? as u64);
    let work = private_directory(&dir, &work_name)?;
    let finish = || {
        let top_dir = work.try_clone().during("open a directory")?;
        let volume = is_offline.then_some(volume);
        let mut tree =
            Tree::new(volume, cx.store, (TOP, top_dir), selection.displaced_name.clone());
        if selection.head.is_none() {
            tree.mark_as_restoring();
        }
        let mut restored = create(cx, &mut tree, &selection, bar)?;
        fs::syncfs(&work).during("sync the restored files")?;
        check_kept()?;
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let open = || fs::openat(&work, name, flags, Mode::empty()).during("open a file");
        let protected = (!flags_of(&top).is_empty()).then(open).transpose()?;
        match rename_new(&work, &dir, name) {
            Err(Errno::EXIST) => return Err(exists()),
            // The only file has failed.
            Err(Errno::NOENT) if restored.failed + restored.uncopied > 0 => {}
            result => result.during("rename the restored files")?,
        }
        if let Some(volume) = volume {
            restored.remarks = limits::restore(volume, &tree, &selection, (&dir, to))?;
        }
        let flagged = protected.map_or(Ok(()), |file| set_flags(&file.into(), flags_of(&top)));
        restored.failed += count_refusal(flagged, || shown.display().to_string())?;
        fs::unlinkat(&dir, &work_name, AtFlags::REMOVEDIR).during("remove a directory")?;
        fs::fsync(&dir).during("sync the restored files")?;
        tree.end_restoring().map(|()| restored)
    };
    finish().map_err(|error| {
        Error::Refused(format!("{error}; delete {}", to.join(&work_name).display()))
    })
}

/// Moves a name to another directory, in which it replaces nothing.
fn rename_new(from: &File, to: &File, name: &[u8]) -> rustix::io::Result<()> {
    match fs::renameat_with(from, name, to, name, RenameFlags::NOREPLACE) {
        // NFS, for one, has no such flag. An empty file or directory then takes the name first.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {}
        result => return result,
    }
    let mode = fs::statat(from, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode;
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    match fs::FileType::from_raw_mode(mode).is_dir() {
        true => fs::mkdirat(to, name, Mode::RWXU)?,
        false => drop(fs::openat(to, name, flags, Mode::RWXU)?),
    }
    fs::renameat(from, name, to, name)
}

/// Creates a directory that only root can enter, although users may write to its parent.
fn private_directory(parent: &File, name: &str) -> Result<File> {
    fs::mkdirat(parent, name, Mode::RWXU).during("create a directory")?;
    let dir = fs::openat(parent, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty());
    let dir = File::from(dir.during("open a directory")?);
    let found = dir.metadata().during("open a directory")?;
    if found.uid() != 0 || found.mode() & 0o077 != 0 {
        return Err(Error::Refused(format!("{name} is not private; choose another --to")));
    }
    make_private(&dir).map(|()| dir)
}

pub(crate) fn create(
    cx: &Context<'_>,
    tree: &mut Tree<'_>,
    selection: &Selection,
    bar: &ProgressBar,
) -> Result<Rebuilt> {
    let Selection { head, directories, files, .. } = selection;
    let (catalog, time_ms) = head.as_ref().map(|it| (it.name, it.time_ms)).unwrap_or_default();
    let mut restored = Rebuilt { catalog, time_ms, ..Rebuilt::default() };
    bar.set_message("creating");
    bar.set_position(0);
    bar.set_length((directories.len() + files.len()) as u64);
    for entry in directories {
        tree.make_directory(entry)?;
        restored.directories += 1;
        bar.inc(1);
    }
    let path = selection.paths();
    files.iter().for_each(|entry| restored.count(entry, &path));
    let failed = parallel::map(cx.policy.threads, files, |entry| {
        bar.inc(1);
        let made = if is_uncopied(entry) { Ok(()) } else { tree.make_file(entry) };
        if let (Err(Error::Object { .. }), Some(copy)) = (&made, &entry.copy) {
            // The original may still have that copy. Otherwise a pass finds the files that do.
            let own = unless_stale(Record::read(cx.volume, entry.ino, copy.version));
            let is_shared = own.map(|own| own.flatten().is_some_and(|own| own.id == copy.id));
            let mark = || doubt::mark(cx.volume, entry.ino, copy.version);
            if let Err(error) =
                is_shared.and_then(|it| if it { mark() } else { state::ask_for_verify(cx.volume) })
            {
                log(&format!("{}: cannot record its bad copy: {error}", path(entry)));
            }
        }
        count_refusal(made, || path(entry))
    })?;
    let finish = |entry: &_| count_refusal(tree.finish_directory(entry), || path(entry));
    let unfinished = parallel::map(cx.policy.threads, directories, finish)?;
    restored.failed = failed.iter().chain(&unfinished).sum();
    Ok(restored)
}
