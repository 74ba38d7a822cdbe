//! The command-line interface: one module per command, with its options and its output.

mod archive;
mod bad_data;
mod changes;
mod check;
mod checksums;
mod clone;
mod counters;
mod df;
mod doctor;
mod each_volume;
mod enable;
mod export;
mod fenced;
mod findings;
mod freeze;
pub(crate) mod habits;
pub(crate) mod help;
mod incidents;
mod ino_path;
mod locks;
mod log_level;
mod log_options;
mod man_pages;
mod metrics;
mod mkfs;
mod mount;
mod offline;
mod policy;
mod print;
mod probe;
mod quota;
#[cfg(test)]
mod reference;
mod reload;
mod repair;
mod replica;
mod reserve;
mod resize;
mod salvage;
mod scrub;
pub(crate) mod server;
mod servers;
mod snapshot;
mod stat;
mod status;
mod sync_page;
mod tags;
mod top;
mod trim;
mod tune;
mod umount;
mod waiters;
mod walk_inodes;
mod watchdog;

use crate::admin::check::OPERATIONAL_ERROR;
use crate::admin::connection::{device_of_directory, diagnose_mount};
use crate::failure::Failure;
use crate::volume::device::reservation::{unless_reserved, while_registered};
use clap::{ArgMatches, Parser, Subcommand};
use outrider_core::format::features::FEATURES;
use outrider_hosted::sys::waiting::Waiting;
use std::path::PathBuf;
use std::sync::LazyLock;

/// The text of `--version`.
static LONG_VERSION: LazyLock<String> = LazyLock::new(|| {
    let features = Vec::from_iter(FEATURES.iter().map(|feature| feature.name)).join(", ");
    format!("{}\nvolume features: {features}", env!("CARGO_PKG_VERSION"))
});

/// A cluster file system on one shared block device.
///
/// Reports go to standard output, and with --json are one JSON object. An error is one line on
/// standard error. Control characters in labels, host names and paths are escaped.
///
/// The exit code is 0 for success, 1 for a failure and 2 for a usage error, except where a command
/// states its own. As mount.outrider, the program follows mount(8): 1 for a usage error, and 32 for
/// a failure. As fsck.outrider it is check, or with -y repair.
///
/// A block device can also be given as LABEL=... or UUID=...; an ambiguous label is an error. A
/// size is a number of bytes, or a number with the binary suffix K, M, G, T or P, such as 1.5G.
/// 100MB is refused as ambiguous. A time in MS, SECONDS or DAYS, also in a mount option, can have a
/// unit instead, as in 500ms, 30s, 5m, 2h, 7d or 1w.
///
/// On a terminal, a command that has waited for 3 s says what it waits for.
#[derive(Debug, Parser)]
#[command(name = "outrider", version, long_version = LONG_VERSION.as_str())]
#[command(max_term_width = 100, subcommand_required = true)]
pub(crate) struct Program {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Mkfs(mkfs::Options),
    Print(print::Options),
    Probe(probe::Options),
    Check(check::Options),
    Scrub(scrub::Options),
    Checksums(checksums::Options),
    BadData(bad_data::Options),
    Incidents(incidents::Options),
    Policy(policy::Options),
    Repair(repair::Options),
    Salvage(salvage::Options),
    Tune(tune::Options),
    Enable(enable::Options),
    Resize(resize::Options),
    Trim(trim::Options),
    Quota(quota::Options),
    Export(export::Options),
    Clone(clone::Options),
    Snapshot(snapshot::Options),
    Replica(replica::Options),
    Server(server::Options),
    Servers(servers::Options),
    Mount(mount::Options),
    Umount(umount::Options),
    Reload(reload::Options),
    Fenced(fenced::Options),
    Reserve(reserve::Options),
    Freeze(freeze::FreezeOptions),
    Thaw(freeze::ThawOptions),
    Status(status::Options),
    Top(top::Options),
    Doctor(doctor::Options),
    Df(df::Options),
    Stat(stat::StatOptions),
    Statfs(stat::StatfsOptions),
    Counters(counters::Options),
    Locks(locks::Options),
    LogLevel(log_level::Options),
    Metrics(metrics::Options),
    WalkInodes(walk_inodes::Options),
    Changes(changes::Options),
    InoPath(ino_path::Options),
    Archive(archive::Options),
    Seal(offline::SealOptions),
    Release(offline::ReleaseOptions),
    Stage(offline::StageOptions),
    DataWaiting(waiters::ListOptions),
    DataWaitErr(waiters::RefuseOptions),
    Setattr(offline::SetattrOptions),
    PunchOffline(offline::PunchOptions),
    MoveBlocks(offline::MoveOptions),
    ListHiddenXattrs(tags::HiddenOptions),
    SearchXattrs(tags::SearchOptions),
    ReadXattrIndex(tags::IndexOptions),
    ReadXattrTotals(tags::TotalsOptions),
    #[command(hide = true)]
    Watchdog(watchdog::Options),
    #[command(hide = true)]
    SyncPage(sync_page::Options),
    Commands(help::CommandsOptions),
    Completions(man_pages::CompletionsOptions),
    Man(man_pages::ManOptions),
}

impl Command {
    /// Whether the command works through the requests of a mount, which block without a server.
    fn needs_served_mount(&mut self) -> bool {
        match self {
            Command::Df(_) => true,
            Command::Doctor(_)
            | Command::Replica(_)
            | Command::Umount(_)
            | Command::Reload(_)
            | Command::SyncPage(_)
            | Command::Watchdog(_) => false,
            other => other.device().is_none(),
        }
    }

    /// The command's device argument, if it has one.
    fn device(&mut self) -> Option<&mut PathBuf> {
        match self {
            Command::Mkfs(options) => Some(&mut options.device),
            Command::Print(options) => Some(&mut options.device),
            Command::Probe(options) => options.device.as_mut(),
            Command::Check(options) => Some(&mut options.device),
            Command::Scrub(options) => options.path.as_mut(),
            Command::BadData(options) => Some(options.path()),
            Command::Incidents(options) => Some(options.path()),
            Command::Policy(options) => Some(options.path()),
            Command::Repair(options) => Some(&mut options.device),
            Command::Salvage(options) => Some(&mut options.device),
            Command::Tune(options) => Some(&mut options.device),
            Command::Enable(options) => Some(&mut options.path),
            Command::Resize(options) => Some(&mut options.path),
            Command::Server(options) => Some(&mut options.device),
            Command::Servers(options) => Some(options.path()),
            Command::Snapshot(options) => options.path(),
            Command::Replica(options) => options.path(),
            Command::Mount(options) => Some(&mut options.device),
            Command::Fenced(options) => Some(&mut options.path),
            Command::Reserve(options) => Some(&mut options.path),
            Command::Freeze(options) => Some(&mut options.path),
            Command::Thaw(options) => Some(&mut options.path),
            Command::Status(options) => options.path.as_mut(),
            Command::Top(options) => options.path.as_mut(),
            Command::Doctor(options) => options.path.as_mut(),
            Command::Df(options) => options.path.as_mut(),
            Command::LogLevel(options) => Some(&mut options.path),
            Command::Metrics(options) => Some(&mut options.path),
            Command::Umount(_)
            | Command::Reload(_)
            | Command::Trim(_)
            | Command::Checksums(_)
            | Command::Quota(_)
            | Command::Export(_)
            | Command::Clone(_)
            | Command::Stat(_)
            | Command::Statfs(_)
            | Command::Counters(_)
            | Command::Locks(_)
            | Command::WalkInodes(_)
            | Command::Changes(_)
            | Command::InoPath(_)
            | Command::Archive(_)
            | Command::Seal(_)
            | Command::Release(_)
            | Command::Stage(_)
            | Command::DataWaiting(_)
            | Command::DataWaitErr(_)
            | Command::Setattr(_)
            | Command::PunchOffline(_)
            | Command::MoveBlocks(_)
            | Command::ListHiddenXattrs(_)
            | Command::SearchXattrs(_)
            | Command::ReadXattrIndex(_)
            | Command::ReadXattrTotals(_)
            | Command::Watchdog(_)
            | Command::SyncPage(_)
            | Command::Commands(_)
            | Command::Completions(_)
            | Command::Man(_) => None,
        }
    }
}

/// The last path on a command line.
pub(crate) fn path_argument(matches: &ArgMatches) -> Option<PathBuf> {
    if let Some((_, inner)) = matches.subcommand() {
        return path_argument(inner);
    }
    matches.ids().rev().find_map(|id| matches.try_get_one(id.as_str()).ok()?).cloned()
}

/// Runs a command with this [`path_argument`], and returns its exit code.
pub(crate) fn run(mut program: Program, path: Option<PathBuf>) -> Result<u8, Failure> {
    let path = path.filter(|_| program.command.needs_served_mount());
    let _waiting = path.map(|path| {
        Waiting::diagnosed(move || Some(format!("a server: {}", diagnose_mount(&path)?)))
    });
    let only_reads =
        matches!(program.command, Command::Check(_) | Command::Print(_) | Command::Probe(_));
    let failure_status = match &program.command {
        Command::Check(_) | Command::Scrub(_) | Command::Repair(_) => Some(OPERATIONAL_ERROR),
        Command::Status(options) if options.brief => Some(status::UNKNOWN),
        Command::Policy(options) if options.only_shows() => Some(status::UNKNOWN),
        _ => None,
    };
    if let Some(device) = program.command.device() {
        *device = crate::volume::find::by_label::resolve(device).map_err(|failure| Failure {
            status: failure_status.unwrap_or(failure.status),
            ..failure
        })?;
        if only_reads && let Some(mounted) = device_of_directory(device) {
            *device = mounted;
        }
    }
    match program.command {
        Command::Mkfs(options) => {
            unless_reserved(&options.device, || mkfs::run(&options)).map(|()| 0)
        }
        Command::Print(options) => print::run(&options).map(|()| 0),
        Command::Probe(options) => probe::run(&options).map(|()| 0),
        Command::Check(options) => check::run(&options),
        Command::Scrub(options) => scrub::run(&options),
        Command::BadData(options) => bad_data::run(&options),
        Command::Incidents(options) => incidents::run(&options),
        Command::Policy(options) => policy::run(&options),
        Command::Checksums(options) => checksums::run(&options),
        Command::Repair(options) => match options.dry_run {
            true => repair::run(&options),
            false => while_registered(&options.device, OPERATIONAL_ERROR, || repair::run(&options)),
        },
        Command::Salvage(options) => salvage::run(&options),
        Command::Quota(options) => quota::run(&options).map(|()| 0),
        Command::Export(options) => export::run(&options).map(|()| 0),
        Command::Clone(options) => clone::run(&options).map(|()| 0),
        Command::Snapshot(options) => snapshot::run(options),
        Command::Replica(options) => replica::run(&options),
        Command::Servers(options) => servers::run(&options).map(|()| 0),
        Command::Trim(options) => trim::run(&options).map(|()| 0),
        Command::Tune(options) => {
            while_registered(&options.device, 1, || tune::run(&options)).map(|()| 0)
        }
        Command::Enable(options) => enable::run(&options).map(|()| 0),
        Command::Resize(options) => resize::run(&options).map(|()| 0),
        Command::Server(options) => server::run(&options),
        Command::Mount(options) => mount::run(&options),
        Command::Umount(options) => umount::run(&options).map(|()| 0),
        Command::Reload(options) => reload::run(&options).map(|()| 0),
        Command::Fenced(options) => fenced::run(&options).map(|()| 0),
        Command::Freeze(options) => freeze::freeze(&options),
        Command::Thaw(options) => freeze::thaw(&options).map(|()| 0),
        Command::Reserve(options) => reserve::run(&options),
        Command::Status(options) => status::run(&options),
        Command::Top(options) => top::run(&options).map(|()| 0),
        Command::Doctor(options) => doctor::run(&options),
        Command::Df(options) => df::run(&options),
        Command::Stat(options) => stat::stat(&options).map(|()| 0),
        Command::Statfs(options) => stat::statfs(&options).map(|()| 0),
        Command::Counters(options) => counters::run(&options).map(|()| 0),
        Command::Locks(options) => locks::run(&options).map(|()| 0),
        Command::LogLevel(options) => log_level::run(&options).map(|()| 0),
        Command::Metrics(options) => metrics::run(&options).map(|()| 0),
        Command::WalkInodes(options) => walk_inodes::run(&options).map(|()| 0),
        Command::Changes(options) => changes::run(&options).map(|()| 0),
        Command::InoPath(options) => ino_path::run(&options).map(|()| 0),
        Command::Seal(options) => offline::seal(&options).map(|()| 0),
        Command::Release(options) => offline::release(&options).map(|()| 0),
        Command::Stage(options) => offline::stage(&options).map(|()| 0),
        Command::DataWaiting(options) => waiters::list(&options).map(|()| 0),
        Command::DataWaitErr(options) => waiters::refuse(&options).map(|()| 0),
        Command::Setattr(options) => offline::setattr(&options).map(|()| 0),
        Command::PunchOffline(options) => offline::punch(&options).map(|()| 0),
        Command::ListHiddenXattrs(options) => tags::list_hidden(&options).map(|()| 0),
        Command::SearchXattrs(options) => tags::search(&options).map(|()| 0),
        Command::ReadXattrIndex(options) => tags::read_index(&options).map(|()| 0),
        Command::ReadXattrTotals(options) => tags::read_totals(&options).map(|()| 0),
        Command::MoveBlocks(options) => offline::move_blocks(&options).map(|()| 0),
        Command::Archive(options) => Err(archive::run(&options)),
        Command::SyncPage(options) => sync_page::run(&options).map(|()| 0),
        Command::Watchdog(options) => watchdog::run(&options).map(|()| 0),
        Command::Commands(_) => help::commands().map(|()| 0),
        Command::Completions(options) => man_pages::completions(&options).map(|()| 0),
        Command::Man(options) => man_pages::man(&options).map(|()| 0),
    }
}
