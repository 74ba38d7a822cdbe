//! `outrider replica sync`.
//!
//! The command starts the way to the source, opens or creates the replica, and updates it. It often
//! runs from a timer, where a failure is easily missed. So it opens the replica even if the source
//! does not answer, to record that. See `docs/protect/replicas.md`.
//!
//! # Invariants
//!
//! * No file is created, and no device overwritten, before the source has answered.
//! * Only `--create -f` overwrites what is not this volume's replica, and never a volume in use.
//! * A failure is recorded for `status`: on the replica, or else on this host.
//! * Each run tells the source its result, unless the way there has failed.

use super::command::{self, Connection};
use super::files::Report;
use super::full::{Shortage, note_early_deletion};
use super::history::{self, History};
use super::status::dated_in_the_future;
use super::terminal::Terminal;
use super::{Owned, upkeep};
use crate::admin::age::Age;
use crate::admin::connection::Target;
use crate::admin::snapshots::{now_s, show_time};
use crate::failure::Failure;
use crate::volume::device::{DeviceReader, system_error, uuid};
use crate::volume::exclusive::in_use::running_server;
use crate::volume::exclusive::offline::server_is_running;
use crate::volume::offline::mkfs::refuse_if_not_empty;
use crate::volume::offline::replica::last_error::{forget_on_host, keep_on_host};
use crate::volume::offline::replica::{Locked, claim, explain, no_replica, this_host};
use crate::volume::random::random;
use crate::{output, size};
use clap::{ArgGroup, Args};
use outrider_core::format::super_block::{Super, SuperError};
use outrider_direct::replica::{
    Error, HistorySpan, Listing, Remote, Replica, Start, SyncOptions, Synced,
};
use outrider_direct::{Device, Retrying};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::{log, memory_limit};
use serde_json::json;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The exit code if the source's copy of an old block differs.
const DIFFERS: u8 = 4;

/// Update a replica from its source.
///
/// COMMAND must run outrider replica serve on the source. After any interruption, repeat the
/// command: it goes on where it was. Five minutes without an answer end it.
///
/// Fetched data is verified against its checksums. If the source has corrupt or unreadable data,
/// the update names the files and fails, and the replica keeps any state that it has.
///
/// The exit code is 0 if the replica durably has all that was written before the command began, and
/// 1 if the update has failed, or a source that is not in use has nothing newer.
/// It is 4 if the update has succeeded, but the source's copy of an old block differs, and no
/// checksum confirms it: the replica then keeps its own, and the files are named.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("start").args(["create", "rebase"])))]
pub(super) struct Options {
    #[command(flatten)]
    owned: Owned,
    /// Make an empty device or a new sparse file a replica, unless it is one already. A device
    /// needs the source's size.
    #[arg(long)]
    create: bool,
    /// Go back to the newest snapshot that the source has too. This is needed after a failover, and
    /// after outrider tune or repair on the source.
    #[arg(long)]
    rebase: bool,
    /// With --rebase, discard newer snapshots that the source lacks. With --create, overwrite what
    /// the device holds; a replica then has no state until the update ends.
    #[arg(short, long, requires = "start")]
    force: bool,
    /// Copy files although their data is corrupt or unreadable on the source. Unreadable blocks
    /// become zeros, unless the replica may have had them. It records those files.
    #[arg(long)]
    accept_bad_data: bool,
    /// Succeed although the source is a replica or a demoted volume that has nothing newer.
    #[arg(long)]
    accept_stale_source: bool,
    /// Discard nothing. Otherwise a sparse file, or a device that supports discards, gives unused
    /// blocks back once a day, and whenever files have freed 1% of the volume.
    #[arg(long)]
    no_trim: bool,
    #[command(flatten)]
    history: history::Options,
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    source: command::Options,
}

impl Options {
    fn start(&self) -> Start {
        match self {
            Options { rebase: true, force, .. } => Start::Rebase { may_discard: *force },
            Options { force: true, .. } => Start::Again,
            Options { .. } => Start::Continue,
        }
    }
}

/// Returns the exit code.
pub(super) fn run(options: &Options) -> Result<u8, Failure> {
    let path = &options.owned.replica;
    let is_missing =
        path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    let is_device_name = path.starts_with("/dev") && !path.starts_with("/dev/shm");
    if is_missing && (!options.create || is_device_name) {
        let instead = if options.create { "lsblk lists the devices" } else { "--create makes it" };
        return Err(Failure::new(format!("{} does not exist; {instead}", path.display())));
    }
    let mut history = options.history.history(path)?;
    let mut locked = if is_missing { None } else { Some(Locked::take(path, false)?) };

    // A failure of the source stays in `listed` until the replica is open, and can record it.
    let mut connection = Connection::start(&options.source);
    let (mut remote, listed) = match &mut connection {
        Ok(connection) => {
            let mut remote = Remote::new(connection, random()?);
            let listed = remote.list();
            (Some(remote), listed)
        }
        Err(failure) => (None, Err(Error::Pipe(failure.what.clone()))),
    };
    if let Ok(source) = &listed {
        check_outside(path, source)?;
    }

    let locked = match (&mut locked, &listed) {
        (Some(locked), _) => locked,
        (None, Ok(_)) => locked.insert(create_file(path)?),
        (None, Err(error)) => return Err(explain(path, &with_status(&mut connection, error))),
    };
    let mut device = Retrying::new(&mut locked.device);
    if options.create
        && let Ok(source) = &listed
    {
        create(options, &mut device, source)?;
    }
    let mut replica = match (Replica::open(&mut device), &listed) {
        (Ok(Some(replica)), _) => replica,
        (_, Err(error)) if options.create => {
            return Err(explain(path, &with_status(&mut connection, error)));
        }
        (Ok(None), _) => return Err(no_replica(path)),
        (Err(error), _) => return Err(explain(path, &error)),
    };

    // A claim may change the key by which the replica knows itself.
    if listed.as_ref().is_ok_and(|source| source.is_of(replica.volume())) {
        return Err(explain(path, &Error::Itself));
    }
    claim(path, &mut replica, options.owned.fenced)?;
    if let Some(warning) = upkeep::lack_of_memory(replica.volume().blocks(), memory_limit::bytes())
    {
        log::warn(&warning);
    }

    let how = SyncOptions {
        start: options.start(),
        accepts_bad_data: options.accept_bad_data,
        accepts_stale_source: options.accept_stale_source,
    };
    let mut terminal = Terminal::new()?;
    let is_passive = listed.as_ref().is_ok_and(Listing::is_passive);
    let goal = |replica: &Replica<'_>| replica.state().pending().last().map(|goal| goal.era);
    let interrupted = goal(&replica);
    let synced = listed.clone().and_then(|source| {
        replica.sync(remote.as_mut().expect("it has listed"), &source, how, &mut terminal)
    });
    drop(terminal);

    let error = match synced {
        Ok(synced) => {
            forget_on_host(path, replica.volume());
            if !options.no_trim {
                upkeep::trim(path, &locked.file, &mut replica)
                    .unwrap_or_else(|failure| log::warn(&failure.what));
            }

            let cloned = keep_history(path, history.as_mut(), &mut replica);
            if let (Some(remote), Ok(source)) = (&mut remote, &listed) {
                let error = cloned.as_ref().err().map(|failure| reason(path, failure));
                let span = span_of(history.as_ref(), &replica);
                warn_if_untold(replica.report(remote, source, error, span));
            }

            let clone = cloned.as_ref().ok().and_then(Option::as_deref);
            let status = report(options, &replica, (&synced, clone), &connection?)?;
            return cloned.map(|_| status);
        }
        Err(error) => with_status(&mut connection, &error),
    };
    let bytes_received = connection.map_or(0, |ended| ended.bytes_received);

    let mut failure = describe(options, &replica, &error, is_passive);
    let volume = *replica.volume();
    let shortage = Shortage {
        path,
        source: &options.source,
        blocks_left: replica.state().record().update.blocks_left.get(),
        bytes_received,
        was_resumed: !is_passive && interrupted.is_some() && interrupted == goal(&replica),
        may_discard: !options.no_trim,
    };
    if let Some(interruption) = locked.device.interruption(path) {
        return Err(interruption);
    }
    if locked.device.is_full() {
        failure = shortage.recover(locked, history.as_mut());
    }

    let mut device = Retrying::new(&mut locked.device);
    let mut reopened = Replica::open(&mut device).ok().flatten();
    if let Some(replica) = &reopened
        && listed.is_ok()
        && !matches!(error, Error::Pipe(_) | Error::Malformed(_))
    {
        tell_failure(options, replica, &failure, span_of(history.as_ref(), replica));
    }
    Err(record(path, &volume, reopened.as_mut(), failure))
}

fn span_of(history: Option<&History>, replica: &Replica<'_>) -> Option<HistorySpan> {
    history?.span(replica.state().base()?.spec.time_s)
}

/// A failure without the replica's path, because the source stores only the start of it.
fn reason(path: &Path, failure: &Failure) -> String {
    let rest = failure.what.trim_prefix(&plain(path.display()));
    rest.trim_start_matches([':', ' ']).to_owned()
}

/// Tells the source why the update has failed. The run's own connection may have answers in flight.
fn tell_failure(
    options: &Options,
    replica: &Replica<'_>,
    failure: &Failure,
    span: Option<HistorySpan>,
) {
    // The source notices the failure in any case, when the replica falls behind.
    let (Ok(mut connection), Ok(nonce)) = (Connection::start(&options.source), random()) else {
        return;
    };
    let mut remote = Remote::new(&mut connection, nonce);
    let error = Some(reason(&options.owned.replica, failure));
    let _ = remote.list().and_then(|source| replica.report(&mut remote, &source, error, span));
}

/// Warns if a run that has done its work could not tell the source.
pub(super) fn warn_if_untold(told: Result<(), Error>) {
    if let Err(error) = told {
        log::warn(&format!("the source has not stored this replica's report: {}", plain(error)));
    }
}

/// Adds the updated replica to its history. A failure is recorded, so that it raises an alert.
fn keep_history(
    path: &Path,
    history: Option<&mut History>,
    replica: &mut Replica<'_>,
) -> Result<Option<PathBuf>, Failure> {
    // A clone from the end of a move would go on with the inode numbers of the moved volume.
    let is_final = replica.state().record().is_final != 0;
    let Some(history) = history.filter(|_| !is_final) else { return Ok(None) };
    let time_s = replica.state().base().expect("it has been updated").spec.time_s;

    let volume = *replica.volume();
    let kept = history.keep(volume.fsid(), time_s);
    note_early_deletion(path, replica, history);
    kept.map_err(|Failure { what, .. }| {
        let what = format!("{} is updated, but its history is not: {what}", plain(path.display()));
        record(path, &volume, Some(replica), Failure::new(what))
    })
}

/// The error, with the exit status of the command if that has broken the pipe.
fn with_status(connection: &mut Result<Connection, Failure>, error: &Error) -> Error {
    match connection {
        Ok(connection) => connection.explain(error.clone()),
        Err(_) => error.clone(),
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."))
}

/// Fails for a file on the source, which each update would copy into itself.
fn check_outside(path: &Path, source: &Listing) -> Result<(), Failure> {
    let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let around = Target::find(parent(&real));
    let around = around.and_then(|target| DeviceReader::open(&target.device)?.volume_or_spare());
    if around.is_ok_and(|volume| source.is_of(&volume)) {
        let name = path.display();
        return Err(Failure::new(format!(
            "{name} would be inside its source; choose another place"
        )));
    }
    Ok(())
}

fn create_file(path: &Path) -> Result<Locked, Failure> {
    let locked = Locked::take(path, true)?;
    let synced = locked.file.sync_all().and_then(|()| File::open(parent(path))?.sync_all());
    synced.map(|()| locked).map_err(|error| system_error(path, "create", &error))
}

/// Makes the device a replica of the source, unless it is one.
fn create(options: &Options, device: &mut dyn Device, source: &Listing) -> Result<(), Failure> {
    let path = &options.owned.replica;
    let overwritten = match Replica::open(device) {
        Ok(Some(replica))
            if !options.force || replica.volume().fsid() == source.volume().fsid() =>
        {
            return Ok(());
        }
        Ok(Some(mut replica)) => {
            claim(path, &mut replica, options.owned.fenced)?;
            Some(format!("a replica of the volume {}", uuid(replica.volume())))
        }
        Ok(None) | Err(Error::Foreign(_) | Error::LostState) if options.force => {
            check_unused(path, source)?
        }
        Ok(None) => check_empty(path).map(|()| None)?,
        Err(error) => return Err(explain(path, &error)),
    };

    let created = Replica::create(device, source, &this_host(source.volume())?);
    created.map_err(|error| explain(path, &error))?;

    if source.is_passive() {
        log::warn(
            "warning: the source is not in use, so this is a single copy that cannot follow it; a \
             further replica must follow the volume itself, with another --name",
        );
    }
    if let Some(what) = overwritten {
        log::warn(&format!("overwriting {what}"));
    }
    Ok(())
}

fn check_empty(path: &Path) -> Result<(), Failure> {
    let reader = DeviceReader::open_with_retries(path)?;
    if reader.volume_or_spare().is_ok() {
        return Err(no_replica(path));
    }
    if reader.blocks() == 0 && path.metadata().is_ok_and(|file| file.len() > 0) {
        return Err(Failure::new(format!("{} is not empty; -f overwrites it", path.display())));
    }
    refuse_if_not_empty(&reader)
}

/// Fails if the device holds the source, or another volume that may be in use. Names its volume.
fn check_unused(path: &Path, source: &Listing) -> Result<Option<String>, Failure> {
    let reader = DeviceReader::open_with_retries(path)?;
    let name = path.display();
    match reader.find()? {
        Ok(found) if source.is_of(&found.volume) => {
            Err(Failure::new(format!("{name} is the source itself; specify another device")))
        }
        Ok(found) => match reader.unless_failing(running_server(&reader, &found.volume))? {
            Some(slot) => Err(server_is_running(&reader, slot)),
            None => Ok(Some(format!("the volume {}", uuid(&found.volume)))),
        },
        Err(SuperError::Truncated { .. }) => reader.volume().map(|_| None),
        Err(_) => Ok(None),
    }
}

/// Prints the result of a successful update, and returns the exit code.
fn report(
    options: &Options,
    replica: &Replica<'_>,
    (synced, clone): (&Synced, Option<&Path>),
    connection: &Connection,
) -> Result<u8, Failure> {
    let path = &options.owned.replica;
    let base = replica.state().base().expect("it has been updated").spec;
    let mut files = Report::new(path, replica.volume())?;
    files.add(&synced.kept, "kept", "the source's data differs from the replica's older copy");
    files.add(&synced.corrected, "corrected", "bad on the replica, and corrected");
    files.add(&synced.accepted, "accepted", "copied with corrupt or unreadable data");

    if options.json {
        let report = json!({
            "replica": path.display().to_string(),
            "snapshot": base.name.as_str(),
            "created": base.time_s,
            "bytes_received": connection.bytes_received,
            "bytes_sent": connection.bytes_sent,
            "clone": clone.map(|clone| clone.display().to_string()),
        });
        output::show(&files.extend(report), true)?;
    } else {
        let name = plain(path.display());
        let time = show_time(base.time_s);
        let received = size::show(connection.bytes_received);
        let kept = clone.map(|clone| format!("; kept as {}", plain(clone.display())));
        let kept = kept.unwrap_or_default();
        let end = format!("{name} has the state of {time}; received {received}{kept}\n");
        output::put((files.text().to_owned() + &end).as_bytes())?;
    }

    if let Age::Future(lead) = Age::of_s(base.time_s, now_s()) {
        log::warn(&format!("{}: {}", plain(path.display()), dated_in_the_future(lead)));
    }
    if synced.kept.is_empty() {
        return Ok(0);
    }
    log::warn("the replica has kept its data of those files; run outrider replica verify");
    Ok(DIFFERS)
}

/// Explains an error, and names its files.
fn describe(options: &Options, replica: &Replica<'_>, error: &Error, is_passive: bool) -> Failure {
    let path = &options.owned.replica;
    let mut failure = explain(path, error);
    if is_passive && matches!(error, Error::NoBase(_) | Error::NothingCommon) {
        failure = Failure::new(format!(
            "{}: {}. A replica of a replica is a single copy; follow the volume itself with \
             another --name, or copy it again with --create -f",
            path.display(),
            plain(error)
        ));
    }

    if let Error::BadData(bad) = error {
        let named = Report::new(path, replica.volume()).and_then(|mut files| {
            files.add(bad, "bad", "corrupt or unreadable on the source");
            let first = files.text().lines().next().unwrap_or_default();
            failure.what += &format!(". The first is {first}");
            if options.json {
                output::show(&files.extend(json!({})), true)
            } else {
                output::put(files.text().as_bytes())
            }
        });
        named.unwrap_or_else(|unnamed| log::warn(&unnamed.what));
    }
    failure
}

/// Stores a failure for `status`. `replica` is `None` if it can no longer be opened.
fn record(
    path: &Path,
    volume: &Super,
    replica: Option<&mut Replica<'_>>,
    mut failure: Failure,
) -> Failure {
    // With a bad super block, the device may have another use by now.
    let replica = replica.filter(|replica| !replica.has_bad_super());
    if replica.is_some_and(|replica| replica.record_error(&failure.what, now_s()).is_ok()) {
        forget_on_host(path, volume);
    } else if let Err(error) = keep_on_host(path, volume, &failure.what) {
        failure.what += &format!(". That is recorded neither on the replica nor here: {error}");
    }
    failure
}
