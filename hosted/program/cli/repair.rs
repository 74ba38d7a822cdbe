//! `outrider repair`: repairs the metadata of an offline volume, or reverts a repair.
//!
//! # Invariants
//!
//! * The report and the restore list are written, and synced if they are files, before the device
//!   is. If that fails, the device is unchanged. A repaired volume no longer shows what was lost.
//!   A later plan that would lose more is declined.
//! * A repair that loses anything keeps an undo file, or its report says that it has none.
//! * No signal is handled: a repair may be killed anywhere, and run again.
//! * The exit code is that of fsck(8).

mod new_file;
pub(super) mod report;

use super::server::parse_manual_fence;
use crate::failure::{FSCK_OPERATIONAL_ERROR, Failure};
use crate::output;
use crate::progress::Progress;
use crate::volume::device::{DeviceReader, system_error};
use crate::volume::find::whole_device::locate_volume;
use crate::volume::offline::repair::{self, Target, explain, scratch_file};
use clap::Args;
use new_file::NewFile;
use outrider_core::quorum::ManualFence;
use outrider_direct::repair::report::Report;
use outrider_direct::{Error, Overlay, Undo};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use report::{Plan, UndoFile};
use rustix::io::Errno;
use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const CLEAN: u8 = 0;
const REPAIRED: u8 = 1;
const ERRORS_LEFT: u8 = 4;

/// Repair the metadata of a volume that is not in use.
///
/// Unmount all clients and shut down all servers first. Whatever can be derived is rebuilt. Files
/// that lost their name or part of their metadata are moved to lost+found. The report names each
/// affected path, and is printed before anything is written. The command may be interrupted at any
/// time, and run again. File data is neither checked nor repaired; see outrider scrub --data.
///
/// New metadata is first built in a temporary file in TMPDIR, by default /var/tmp. If anything is
/// lost, that file is kept as an undo file.
///
/// Failed reads are repeated. The repair stops without writing if the device stays down, or if
/// unreadable blocks would cost data.
///
/// Exit codes follow fsck(8): 0 clean, 1 repaired, 4 errors left, 8 the command failed, 16 usage
/// error.
///
/// If the report cannot be printed, nothing is written. A revert exits with 0.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Only report what a repair would do. The device is opened read-only.
    #[arg(short = 'n', long, conflicts_with = "undo")]
    pub(super) dry_run: bool,
    /// Save the blocks that are overwritten in this new file, for --revert. It holds the volume's
    /// keys and metadata, and has mode 0600.
    #[arg(long, value_name = "FILE")]
    undo: Option<PathBuf>,
    /// Keep no undo file, even if the repair loses data.
    #[arg(long, conflicts_with = "undo")]
    no_undo: bool,
    /// Revert the repair that wrote this undo file. Refused once a server has used the volume.
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["dry_run", "undo", "restore_list", "json", "force"])]
    #[arg(conflicts_with_all = ["no_undo", "accept_unreadable", "accept_full"])]
    #[arg(conflicts_with = "drop_corrupt_snapshots")]
    revert: Option<PathBuf>,
    /// Write the paths to restore from a backup to this new file, each terminated by NUL: for
    /// rsync --from0 --files-from, or tar --no-recursion --null -T.
    #[arg(long, value_name = "FILE")]
    restore_list: Option<PathBuf>,
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Repair a volume over which another format was written, and destroy that format.
    #[arg(long)]
    force: bool,
    /// Give up the blocks that cannot be read, although data is lost with them.
    ///
    /// They may become readable again, or ddrescue may copy them. After the repair that is too
    /// late.
    #[arg(long)]
    accept_unreadable: bool,
    /// Repair although the volume will be too full to delete a file. It must then be enlarged.
    #[arg(long)]
    accept_full: bool,
    /// Delete the snapshots that have lost metadata. Otherwise none is deleted.
    #[arg(long)]
    drop_corrupt_snapshots: bool,
    /// Confirm that the server with this ID is fenced. May be repeated.
    ///
    /// Required for a server that was not shut down cleanly, unless it is known to have run on this
    /// host; the error message gives its ID. `any` covers all servers and clients. One that is not
    /// really fenced can corrupt the repaired volume.
    #[arg(long, value_name = "ID", value_parser = parse_manual_fence)]
    fenced: Vec<ManualFence>,
    /// The block device (path, LABEL=... or UUID=...) or image file.
    pub(super) device: PathBuf,
}

/// Runs the command, and returns the exit code.
pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    let done = match &options.revert {
        Some(file) => revert(options, file).map(|()| CLEAN),
        None => repair(options),
    };
    done.map_err(|failure| match failure.status {
        ERRORS_LEFT => failure,
        _ => Failure { status: FSCK_OPERATIONAL_ERROR, ..failure },
    })
}

/// The files that the command creates.
struct Outputs {
    /// The overlay's file, if it may become an undo file.
    undo: Option<NewFile>,
    /// The name of the undo file, once it has one.
    kept_undo: Option<PathBuf>,
    restore_list: Option<NewFile>,
}

impl Outputs {
    fn create(options: &Options) -> Result<Outputs, Failure> {
        let undo = match &options.undo {
            Some(path) => Some(NewFile::create(path)?),
            None if options.dry_run || options.no_undo => None,
            None => Some(NewFile::create_undo()?),
        };
        let restore_list = options.restore_list.as_deref().map(NewFile::create).transpose()?;
        Ok(Outputs { undo, kept_undo: None, restore_list })
    }
}

fn repair(options: &Options) -> Result<u8, Failure> {
    let (path, mut outputs) = (&options.device, Outputs::create(options)?);
    Progress::during(|progress| locate_volume(path, progress))?;
    check_label(options)?;
    let mut target = match options.dry_run {
        true => Target::open_for_reading(path)?,
        false => Target::open_for_writing(path, &options.fenced)?,
    };
    let mut store = outputs.undo.as_ref().map_or_else(scratch_file, NewFile::open)?;
    let mut overlay = Overlay::new(&mut store);
    let inputs = outrider_direct::Options {
        accepts_unreadable: options.accept_unreadable,
        accepts_full: options.accept_full,
        drops_corrupt_snapshots: options.drop_corrupt_snapshots,
        ..repair::options()?
    };
    let (bar, mut published) = (RefCell::new(Progress::new()), Ok(()));
    let mut progress = |step| bar.borrow_mut().show_bar(step);
    let mut is_reported = false;
    let mut confirm = |report: &Report, blocks| {
        bar.borrow_mut().erase();
        published = match std::mem::replace(&mut is_reported, true) {
            false => publish(options, &mut outputs, report, blocks),
            true => Err(Failure::new(format!(
                "more blocks of {} failed after the report, so it is not repaired; the device is \
                 failing: copy it with ddrescue, and repair the copy",
                path.display()
            ))),
        };
        let undo = if outputs.kept_undo.is_some() { Undo::Save } else { Undo::Skip };
        published.is_ok().then_some(undo)
    };
    let device = &mut target.device;
    let done = match options.dry_run {
        true => outrider_direct::plan(device, &mut overlay, &inputs, &mut progress),
        false => {
            outrider_direct::repair(device, &mut overlay, &inputs, &mut confirm, &mut progress)
        }
    };
    drop(bar);
    target.device.interruption(path).map_or(published, Err)?;
    let report = done.map_err(|error| {
        // The file is incomplete, and there is nothing to revert. If it stays, it is refused.
        if let Some(undo) = outputs.kept_undo.as_ref().filter(|_| !error.is_device_written()) {
            let _ = fs::remove_file(undo);
        }
        failure(options, &error)
    })?;
    if overlay.is_empty() || options.dry_run {
        publish(options, &mut outputs, &report, overlay.len())?;
        return Ok(if overlay.is_empty() && report.is_empty() { CLEAN } else { ERRORS_LEFT });
    }
    repair::warn_of_avoided(path, &report.avoided);
    let repaired = format!("{} is repaired", plain(path.display()));
    if !options.json
        && let Err(failure) = output::put(format!("{repaired}\n").as_bytes())
    {
        log::warn(&format!("{repaired}; {}", failure.what));
    }
    Ok(REPAIRED)
}

/// Refuses to destroy a foreign format without `--force`. A dry run only warns.
fn check_label(options: &Options) -> Result<(), Failure> {
    let reader = DeviceReader::open_with_retries(&options.device)?;
    let Some(what) = reader.volume_to_repair()?.foreign.filter(|_| !options.force) else {
        return Ok(());
    };
    let what = format!(
        "{} holds {what}, written over a volume; to destroy it and repair the volume, use --force",
        reader.name()
    );
    if !options.dry_run {
        return Err(Failure::new(what));
    }
    log::warn(&what);
    Ok(())
}

/// An error of a repair, with the exit code that tells whether the volume is at fault.
fn failure(options: &Options, error: &Error) -> Failure {
    let is_beyond_repair = matches!(
        error,
        Error::NoManifest
            | Error::DeadRuns { .. }
            | Error::TooCorrupt { .. }
            | Error::LostSnapshots
            | Error::NoSpace
            | Error::TooFull { .. }
            | Error::NoNumbers
            | Error::NotClean(_)
    );
    let status = if is_beyond_repair { ERRORS_LEFT } else { FSCK_OPERATIONAL_ERROR };
    let option = match error {
        Error::TooFull { .. } => "; if it cannot be mounted, add --accept-full",
        Error::Overlay(_) if !options.dry_run && !options.no_undo => "; --no-undo needs less room",
        _ => "",
    };
    Failure { status, what: explain(&options.device, error).what + option }
}

/// Prints the report of a plan that writes `blocks` blocks, and gives the output files their names.
fn publish(
    options: &Options,
    outputs: &mut Outputs,
    report: &Report,
    blocks: u64,
) -> Result<(), Failure> {
    let is_wanted = blocks > 0 && (options.undo.is_some() || report.has_loss());
    let file = outputs.undo.take().filter(|_| is_wanted);
    let undo =
        file.as_ref().map(|it| UndoFile { path: it.path(), is_in_memory: it.is_in_memory() });
    let plan = Plan { device: &options.device, report, blocks, is_dry_run: options.dry_run, undo };
    let text = plan.render(options.json);
    if blocks == 0 || options.dry_run {
        output::put(text.as_bytes())?;
    } else {
        print_durably(&text).map_err(|error| {
            let name = options.device.display();
            Failure::new(format!("cannot print the report: {error}; {name} is unchanged"))
        })?;
    }
    if let Some(list) = outputs.restore_list.take() {
        let (paths, name) = (report::restore_list(report), plain(list.path().display()));
        list.keep(&paths)?;
        if paths.is_empty() && blocks > 0 {
            log::warn(&format!("{name} is empty; with an empty list, tar extracts all files"));
        }
    }
    outputs.kept_undo = file.as_ref().map(|file| file.path().to_owned());
    file.map_or(Ok(()), |file| file.keep(&[]))
}

/// Writes to standard output, and syncs it if it is a file. Even a closed pipe is an error.
fn print_durably(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()?;
    match rustix::fs::fsync(&out) {
        Ok(()) | Err(Errno::INVAL | Errno::ROFS | Errno::NOTSUP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn revert(options: &Options, file: &Path) -> Result<(), Failure> {
    let path = &options.device;
    let mut store = File::open(file).map_err(|error| system_error(file, "open", &error))?;
    let mut undo = Overlay::open(&mut store).map_err(|error| match error {
        Error::Overlay(_) => Failure::new(format!("cannot read {}", file.display())),
        error => explain(path, &error),
    })?;
    Progress::during(|progress| locate_volume(path, progress))?;
    let mut target = Target::open_for_writing(path, &options.fenced)?;
    let device = &mut target.device;
    let done = Progress::during(|progress| outrider_direct::revert(device, &mut undo, progress));
    let done = done.map_err(|error| explain(path, &error));
    let except = match &device.interruption(path).map_or(done, Err)?[..] {
        [] => String::new(),
        blknos => format!(
            ", except that the blocks which were unreadable are now corrupt: {}",
            report::ranges(blknos)
        ),
    };
    let name = plain(path.display());
    output::put(format!("{name} is as it was before the repair{except}\n").as_bytes())
}
