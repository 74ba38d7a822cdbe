//! The commands that change where a file's data is: `seal`, `release`, `stage`, `setattr`,
//! `punch-offline` and `move-blocks`. Their arguments are those of scoutfs(8).
//!
//! # Invariants
//!
//! * `stage` never opens its target, which could wait behind a program that waits for the stage.

use crate::failure::Failure;
use crate::volume::device::system_error;
use crate::{output, size};
use clap::Args;
use outrider_api::owner::path_of;
use outrider_api::{BLOCK_BYTES, ByteRange, Error, FileKind, Ino, Restored, Time, Volume, resolve};
use outrider_hosted::platform::clock::Polling;
use rustix::io::Errno;
use serde_json::json;
use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The bytes that `stage` brings back at a time.
const WINDOW_BYTES: u64 = 16 << 20;
/// The bytes that it copies at a time.
const COPY_BYTES: u64 = 1 << 20;
/// How long `release` waits for a file to be closed. The kernel reports that in the background.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Seal a file, and print its data version.
///
/// The version then names one content of the file, whatever crashes. Seal a file before you copy
/// it to an archive, and release it with that version.
///
/// Needs `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct SealOptions {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// A regular file.
    file: PathBuf,
}

/// The arguments that `release` and `stage` share.
#[derive(Debug, Args)]
struct Region {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// The data version that outrider seal has printed.
    #[arg(short = 'V', long, visible_alias = "data-version", value_name = "VERSION")]
    version: u64,
    /// The offset of the region, a multiple of 4K.
    #[arg(short, long, value_name = "SIZE", value_parser = size::parse, default_value = "0")]
    offset: u64,
    /// Its length: a multiple of 4K, or up to the file's end, which is the default.
    #[arg(short, long, value_name = "SIZE", value_parser = size::parse)]
    length: Option<u64>,
}

/// Free the blocks of an archived file, and mark its data as offline.
///
/// The data is lost unless you have a copy of this version. Programs that need it wait until it is
/// staged. Holes, offline blocks and a region past the end are skipped.
///
/// Needs `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct ReleaseOptions {
    #[command(flatten)]
    region: Region,
    /// A sealed file that is not open on this mount, and that no host locks or exports.
    file: PathBuf,
}

/// Bring offline data back from a copy.
///
/// Blocks that are online stay as they are, and so do the file's times and version.
///
/// Needs `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct StageOptions {
    #[command(flatten)]
    region: Region,
    /// A file or pipe that begins with the data of the region.
    archive: PathBuf,
    /// The file with the offline data.
    file: PathBuf,
}

/// Give an empty file a data version, a size and times, as when it is restored from an archive.
///
/// The file is sealed. The version must be above the present one, and below 2^63. --size needs a
/// version, and --offline a size. The change time is now, unless it is given. Needs
/// `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct SetattrOptions {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// The data version.
    #[arg(short = 'V', long, value_name = "VERSION")]
    data_version: Option<u64>,
    /// The size.
    #[arg(short, long, value_parser = size::parse, requires = "data_version")]
    size: Option<u64>,
    /// Make the data offline instead of a hole.
    #[arg(short, long, requires = "size")]
    offline: bool,
    /// The change time.
    #[arg(short = 't', long, value_name = "SECONDS.NANOSECONDS", value_parser = parse_time)]
    ctime: Option<Time>,
    /// The creation time.
    #[arg(short = 'r', long, value_name = "SECONDS.NANOSECONDS", value_parser = parse_time)]
    crtime: Option<Time>,
    /// An empty regular file.
    file: PathBuf,
}

/// Turn the offline blocks of a region into holes.
///
/// Needs `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct PunchOptions {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// The file's data version.
    #[arg(short = 'V', long, value_name = "VERSION")]
    data_version: u64,
    /// The offset of the region, a multiple of 4K.
    #[arg(short, long, value_name = "SIZE", value_parser = size::parse)]
    offset: u64,
    /// Its length: a multiple of 4K, or up to the file's end.
    #[arg(short, long, value_name = "SIZE", value_parser = size::parse)]
    length: u64,
    /// The file with the offline data.
    file: PathBuf,
}

/// Move blocks from one file into a hole of another, without copying them.
///
/// Both files must be in one mount, and have no offline data. Needs `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct MoveOptions {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// The offset in the source, a multiple of 4K.
    #[arg(short, long, value_name = "SIZE", value_parser = size::parse)]
    from_offset: u64,
    /// The length: a multiple of 4K, or up to the source's end.
    #[arg(short, long, value_name = "SIZE", value_parser = size::parse)]
    length: u64,
    /// The offset in the target, a multiple of 4K.
    #[arg(short, long, value_name = "SIZE", value_parser = size::parse)]
    to_offset: u64,
    /// The source, which keeps its size and gets a hole.
    from_file: PathBuf,
    /// The target, which grows if necessary.
    to_file: PathBuf,
}

/// Parses a time as scoutfs(8) does: the part after the dot counts nanoseconds.
fn parse_time(text: &str) -> Result<Time, String> {
    let (sec, nsec) = text.split_once('.').unwrap_or((text, "0"));
    match (sec.parse(), nsec.parse()) {
        (Ok(sec), Ok(nsec @ ..1_000_000_000)) => Ok(Time { sec, nsec }),
        _ => Err("a time is SECONDS.NANOSECONDS since 1970, as stat -c %.9Z prints it".to_owned()),
    }
}

/// Turns the error of a call into the command's.
pub(super) fn cannot<'a>(doing: &'a str, path: &'a Path) -> impl Fn(Error) -> Failure + 'a {
    move |error| Failure::new(format!("cannot {doing} {}: {error}", path.display()))
}

/// A regular file that a command works on.
struct Target<'a> {
    volume: Volume,
    /// It has `O_PATH`.
    pinned: File,
    ino: Ino,
    size: u64,
    version: u64,
    doing: &'a str,
    path: &'a Path,
}

impl<'a> Target<'a> {
    fn find(doing: &'a str, path: &'a Path) -> Result<Target<'a>, Failure> {
        let pinned = resolve::open(path).map_err(|error| system_error(path, doing, &error))?;
        let volume = Volume::open(path_of(&pinned)).map_err(cannot(doing, path))?;
        let stat = volume.ino_of(&pinned).and_then(|ino| volume.stat(ino));
        let stat = stat.map_err(cannot(doing, path))?;
        let (ino, size, version) = (stat.ino, stat.size, stat.data_version);
        let target = Target { volume, pinned, ino, size, version, doing, path };
        match stat.kind {
            FileKind::Regular => Ok(target),
            _ => Err(target.refuse("it is not a regular file; specify one")),
        }
    }

    fn refuse(&self, why: impl std::fmt::Display) -> Failure {
        Failure::new(format!("cannot {} {}: {why}", self.doing, self.path.display()))
    }

    /// The part of a region that is inside the file.
    fn range(&self, at: u64, len: u64) -> Result<ByteRange, Failure> {
        let end = at.saturating_add(len);
        if !at.is_multiple_of(BLOCK_BYTES) || !(end.is_multiple_of(BLOCK_BYTES) || end >= self.size)
        {
            return Err(self.refuse(
                "the region must begin at a multiple of 4K, and end at one or \
                                    at the end of the file",
            ));
        }
        Ok(ByteRange { at, len: end.min(self.size).saturating_sub(at) })
    }

    fn open(&self) -> Result<File, Failure> {
        File::open(path_of(&self.pinned)).map_err(|error| self.refuse(Error::from(error)))
    }

    /// Reports the number of blocks that a call has changed.
    fn report(&self, json: bool, blocks: u64) -> Result<(), Failure> {
        if !json {
            return Ok(());
        }
        let stat = self.volume.stat(self.ino).map_err(|error| self.refuse(error))?;
        let value = json!({
            "ino": self.ino.0,
            "data_version": stat.data_version,
            "blocks": blocks,
            "online_blocks": stat.online_blocks,
            "offline_blocks": stat.offline_blocks,
        });
        output::show(&value, true)
    }
}

pub(crate) fn seal(options: &SealOptions) -> Result<(), Failure> {
    let file = Target::find("seal", &options.file)?;
    let version = file.volume.seal(file.ino).map_err(|error| file.refuse(error))?;
    match options.json {
        true => output::show(&json!({ "ino": file.ino.0, "data_version": version }), true),
        false => output::put(format!("{version}\n").as_bytes()),
    }
}

pub(crate) fn release(options: &ReleaseOptions) -> Result<(), Failure> {
    let Region { json, version, offset, length } = options.region;
    let file = Target::find("release", &options.file)?;
    let range = file.range(offset, length.unwrap_or(u64::MAX))?;
    let polling = Polling::start(CLOSE_TIMEOUT, CLOSE_TIMEOUT / 100);
    loop {
        match file.volume.release_held(file.ino, range, version) {
            Err(Error::Busy) if polling.pause() => {}
            result => return file.report(json, result.map_err(|error| file.refuse(error))?),
        }
    }
}

pub(crate) fn stage(options: &StageOptions) -> Result<(), Failure> {
    let Region { json, version, offset, length } = options.region;
    let file = Target::find("stage", &options.file)?;
    let ByteRange { at: start, len } = file.range(offset, length.unwrap_or(u64::MAX))?;
    if version != file.version {
        return Err(file.refuse(Error::Stale));
    }
    let unreadable = |error| system_error(&options.archive, "read", &error);
    let pinned = resolve::open(&options.archive).map_err(unreadable)?;
    let mut archive = File::open(path_of(&pinned)).map_err(unreadable)?;
    let (mut blocks, mut buffer) = (0, Vec::new());
    for at in (start..start + len).step_by(WINDOW_BYTES as usize) {
        let range = ByteRange { at, len: WINDOW_BYTES.min(start + len - at) };
        let mut source = file.volume.stage_file().map_err(|error| file.refuse(error))?;
        for done in (0..range.len).step_by(COPY_BYTES as usize) {
            let wanted = COPY_BYTES.min(range.len - done);
            buffer.clear();
            let got =
                Read::take(&mut archive, wanted).read_to_end(&mut buffer).map_err(unreadable)?;
            if (got as u64) < wanted {
                let name = options.archive.display();
                return Err(file.refuse(format!(
                    "{name} is shorter than the region's {len} bytes; check it, or specify --length"
                )));
            }
            source.write_all(&buffer).map_err(|error| file.refuse(Error::from(error)))?;
        }
        let staged = file.volume.stage(&source, 0, file.ino, range, version);
        blocks += staged.map_err(|error| file.refuse(error))?;
    }
    file.report(json, blocks)
}

pub(crate) fn setattr(options: &SetattrOptions) -> Result<(), Failure> {
    let SetattrOptions { json, data_version, size, offline, ctime, crtime, .. } = *options;
    let file = Target::find("set the attributes of", &options.file)?;
    let (size, version) = (size.unwrap_or(0), data_version.unwrap_or(file.version));
    let to = Restored { size, version, offline, mtime: None, ctime, crtime };
    file.volume.restore(file.open()?, &to).map_err(|error| match error {
        Error::Invalid => file.refuse(format!(
            "it must be empty, and the data version must be above its present one, {}, and below \
             2^63; create a new file",
            file.version
        )),
        error => file.refuse(error),
    })?;
    file.report(json, if offline { size.div_ceil(BLOCK_BYTES) } else { 0 })
}

pub(crate) fn punch(options: &PunchOptions) -> Result<(), Failure> {
    let file = Target::find("punch", &options.file)?;
    let range = file.range(options.offset, options.length)?;
    let blocks = file.volume.punch(file.ino, range, options.data_version);
    file.report(options.json, blocks.map_err(|error| file.refuse(error))?)
}

pub(crate) fn move_blocks(options: &MoveOptions) -> Result<(), Failure> {
    let source = Target::find("move blocks from", &options.from_file)?;
    let target = Target::find("move blocks to", &options.to_file)?;
    let range = source.range(options.from_offset, options.length)?;
    target.range(options.to_offset, 0)?;
    let blocks =
        source.volume.move_blocks(source.open()?, range, target.open()?, options.to_offset);
    let blocks = blocks.map_err(|error| match error {
        Error::Invalid => target.refuse(
            "it must be another file, with a hole for the region, and a partial last block must \
             become its end; see outrider stat --extents",
        ),
        Error::NotOutrider => target.refuse("it is in another mount; specify files of one mount"),
        Error::Os(Errno::IO) => source.refuse(format!(
            "{error}; if an eviction or a crash may have lost changes of this file, run sync on \
             it, check its contents, and repeat the command"
        )),
        error => target.refuse(error),
    })?;
    target.report(options.json, blocks)
}
