//! `outrider clone`: a copy of a file at one instant, which shares its blocks.
//!
//! The source may be in use, and one call for a large file would make its users wait. So a *pass*
//! clones it in steps, and is repeated if the source has changed. See `docs/protect/clones.md`, and
//! `docs/reference/clones.md` for clones that replace their target.
//!
//! # Invariants
//!
//! * The clone gets its name only when it is complete and durable, and replaces no file
//!   without `--replace`. Only a single file with `--in-place` is overwritten instead.
//! * It is one state of the source: either the source's data version has stayed the same during a
//!   whole pass, or one call has cloned all differences.

mod attributes;
mod bad_data;
mod in_place;
mod limits;
mod node;
mod plan;
mod replaced;
mod staging;
mod tree;
mod unchanged;

use crate::admin::snapshots::kind_of;
use node::Node;
use outrider_api::owner::{path_of, versions};
use outrider_api::{BLOCK_BYTES, ByteRange, Errno, Error, Volume, resolve};
use outrider_core::format::snapshots::InoKind;
use outrider_hosted::sys::mountinfo::{MountEntry, containing_mount, mounts};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, SeekFrom, copy_file_range, linkat, seek};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// After a pass this short, the source's users can wait for the rest.
const SHORT_PASS: Duration = Duration::from_millis(50);
/// The longest range of a step. A step takes time even for a hole, so longer ones are skipped.
const STEP_BYTES_MAX: u64 = 1 << 40;
/// The most attempts of the last call, which fails if the source has just shrunk.
const WHOLE_TRIES: u32 = 10;
/// The first copy of a mapped file changes its version, by writing back its dirty pages.
const COPY_TRIES: u32 = 2;

/// What to clone, and how. The flags are the options of `outrider clone`.
pub(crate) struct Request {
    pub(crate) recursive: bool,
    pub(crate) replace: bool,
    pub(crate) force: bool,
    pub(crate) in_place: bool,
    pub(crate) source: PathBuf,
    pub(crate) target: PathBuf,
}

/// Clones a file to a new name. `None` unless both are in one mount of a volume.
pub(crate) fn clone_on_volume(from: &Path, to: &Path) -> Option<node::Result<()>> {
    let volume = Volume::open(parent(to)).ok()?;
    volume.ino_of(File::open(from).ok()?).ok()?;

    Some(clone(&Request {
        recursive: false,
        replace: false,
        force: false,
        in_place: false,
        source: from.to_owned(),
        target: to.to_owned(),
    }))
}

/// Carries out a request. The error says why that is not possible.
pub(crate) fn clone(request: &Request) -> node::Result<()> {
    let from = &request.source;
    let to = &request.target;

    if from
        .symlink_metadata()
        .is_ok_and(|stat| stat.is_symlink() && kind_of(&stat) == InoKind::InView)
    {
        return Err("a symlink in a snapshot may lead to live files; copy it with cp -a".into());
    }
    if passes_mounted_snapshot(from).map_err(|error| format!("cannot list mounts: {error}"))? {
        return Err("the source is in a mounted snapshot; give its path in .snapshots".into());
    }
    let source = Node::at(from)?;
    if !(source.stat.is_file() || source.stat.is_dir() && request.recursive) {
        return Err("the source is not a regular file; for a directory, add -r".into());
    }

    let inside = to.join(from.file_name().unwrap_or_default());
    let to = if source.stat.is_file() && resolve::names_directory(to) { &inside } else { to };
    let name = to.file_name().ok_or("the target must end in a name; add the clone's")?;
    let dir = Node::at(parent(to))?;

    match dir.child(name)? {
        Some(target) if request.replace => {
            tree::clone(request, &source, (&dir, name), Some(&target))
        }
        Some(target) if target.stat.is_dir() && from.file_name() != Some(name) => Err(format!(
            "the target exists already; for a clone in that directory, specify {}",
            inside.display()
        )),
        Some(_) => Err(explain(Errno::EXIST.into())),
        None if request.recursive || request.replace => {
            tree::clone(request, &source, (&dir, name), None)
        }
        None => clone_file(&open_volume(&dir, &source)?, &source, &dir, name).map_err(explain),
    }?;

    bad_data::warn(&dir, name);
    Ok(())
}

/// Whether a path leads into a mount of one snapshot, from which a symlink may lead to live files.
fn passes_mounted_snapshot(path: &Path) -> io::Result<bool> {
    let table = mounts()?;
    // The resolution of the path reports what cannot be found here.
    let mut dirs = path.ancestors().filter_map(|dir| Path::new(".").join(dir).canonicalize().ok());
    Ok(dirs.any(|dir| containing_mount(&table, &dir).is_some_and(MountEntry::is_one_snapshot)))
}

/// Clones a file without its attributes.
fn clone_file(volume: &Volume, source: &Node, dir: &Node, name: &OsStr) -> Result<(), Error> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let mode = Mode::from_raw_mode(source.stat.mode() & 0o777);
    let target = rustix::fs::openat(&dir.fd, ".", flags, mode)?.into();
    let cloning = Cloning { volume, source: source.open()?, target };
    cloning.fill()?;
    Ok(cloning.link(&dir.path().join(name))?)
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.is_empty()).unwrap_or(Path::new("."))
}

/// The mount of an inode, if the source can be cloned there.
fn open_volume(home: &Node, source: &Node) -> Result<Volume, String> {
    let volume = Volume::open(home.path()).map_err(explain)?;
    volume.ino_of(&home.fd).and(volume.ino_of(&source.fd)).map_err(explain)?;
    match volume.bytes_saved().map_err(explain)? {
        Some(_) => Ok(volume),
        None => Err("the volume lacks the feature clones; run outrider enable clones".to_owned()),
    }
}

fn explain(error: Error) -> String {
    match error {
        Error::NotOutrider => "they are not in one mount of an Outrider volume; use cp",
        Error::Os(Errno::EXIST) => "the target exists already; specify a new name, or --replace",
        Error::Os(Errno::DQUOT) => "a clone counts in full against quotas; see outrider quota list",
        Error::Offline => {
            "the source has offline data; run outrider archive recall first, or for a file in a \
             snapshot use outrider archive restore --at"
        }
        Error::NotSupported => "the mount cannot share this file's blocks; use cp",
        Error::Stale => "the source or its snapshot was deleted meanwhile; choose another",
        Error::NoSpace => "the volume is full; delete files or snapshots",
        Error::ReadOnly => "the target is in a snapshot or a read-only mount; choose another",
        Error::Again => {
            "the source keeps changing; stop its writer, or run the command as root in a mount of \
             the whole volume"
        }
        other => return other.to_string(),
    }
    .to_owned()
}

/// The first offset from `at` on that is in no hole, or the largest number.
fn next_data(file: &File, at: u64) -> Result<u64, Errno> {
    match seek(file, SeekFrom::Data(at)) {
        Err(Errno::NXIO) => Ok(u64::MAX),
        found => found,
    }
}

/// A source, and the new file that becomes its clone.
struct Cloning<'v> {
    volume: &'v Volume,
    source: File,
    target: File,
}

impl Cloning<'_> {
    fn fill(&self) -> Result<(), Error> {
        match self.by_calls() {
            Err(Error::NotPermitted | Error::Subdir) => self.by_copies(),
            result => result,
        }
    }

    /// The source's data version. A copy would wait for offline data, so that is an error.
    fn version(&self) -> Result<u64, Error> {
        let found = versions(&self.source)?;
        (found.offline_blocks == 0).then_some(found.data_version).ok_or(Error::Offline)
    }

    /// Repeats passes while they get clearly shorter, and then makes the source's users wait.
    fn by_calls(&self) -> Result<(), Error> {
        let mut limit = Duration::MAX;
        loop {
            let version = self.version()?;
            let began = Instant::now();
            if self.pass()? && self.version()? == version {
                return Ok(());
            }

            let took = began.elapsed();
            if !(SHORT_PASS..limit).contains(&took) {
                break;
            }
            limit = took * 3 / 4;
        }

        // One call clones all that still differs.
        for _ in 0..WHOLE_TRIES {
            match self.volume.clone_whole(self.volume.ino_of(&self.source)?, &self.target) {
                Err(Error::Os(Errno::RANGE)) => self.follow_truncation().map(drop)?,
                result => return result.map(drop),
            }
        }
        Err(Error::Again)
    }

    /// Shortens the target if the source has become shorter. Returns the source's size.
    fn follow_truncation(&self) -> io::Result<u64> {
        let size = self.source.metadata()?.len();
        if self.target.metadata()?.len() > size {
            self.target.set_len(size - size % BLOCK_BYTES)?;
        }
        Ok(size)
    }

    /// Clones in steps, between which the source can be written. Returns whether it is complete.
    fn pass(&self) -> Result<bool, Error> {
        let source = self.volume.ino_of(&self.source)?;
        let size = self.follow_truncation()?;

        let mut at = 0;
        while at < size {
            if size - at > STEP_BYTES_MAX {
                // The last step gives the target its size.
                let data = next_data(&self.source, at)?.min(next_data(&self.target, at)?);
                at = at.max(data.min(size - 1) / STEP_BYTES_MAX * STEP_BYTES_MAX);
            }

            let len = (size.next_multiple_of(BLOCK_BYTES) - at).min(STEP_BYTES_MAX);
            let rest = ByteRange { at, len };
            match self.volume.clone_range(source, rest, &self.target, at) {
                // The source has shrunk meanwhile.
                Ok(0) | Err(Error::Invalid) => return Ok(false),
                count => at += count?,
            }
        }
        Ok(true)
    }

    /// Fills the target by copy_file_range(2), which needs no privilege.
    fn by_copies(&self) -> Result<(), Error> {
        for _ in 0..COPY_TRIES {
            let version = self.version()?;
            let size = self.source.metadata()?.len();

            let mut from = 0;
            let mut to = 0;
            self.target.set_len(0)?;
            while let len @ 1.. = usize::try_from(size - from).unwrap_or(usize::MAX) {
                let copied = copy_file_range(
                    &self.source,
                    Some(&mut from),
                    &self.target,
                    Some(&mut to),
                    len,
                )?;
                if copied == 0 {
                    break;
                }
            }

            if from == size && self.version()? == version {
                return Ok(());
            }
        }
        Err(Error::Again)
    }

    /// Names the target. On this file system, an fsync of a file also covers its new name.
    fn link(&self, name: &Path) -> io::Result<()> {
        self.target.sync_all()?;
        linkat(CWD, path_of(&self.target), CWD, name, AtFlags::SYMLINK_FOLLOW)?;
        self.target.sync_all()
    }
}
