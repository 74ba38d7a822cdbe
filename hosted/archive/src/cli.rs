//! The command line: options, and the output of each command.

mod files;
mod prune;
mod recover;
mod requests;
mod run;

use crate::backend::{self, Target};
use crate::context::{Context, Policy};
use crate::error::{Error, Result};
use crate::mounted::Mounted;
use crate::record::BAD;
use crate::report::{Report, log};
use crate::state::{self, STATUS};
use crate::status::Status;
use crate::volume::Volume;
use crate::{doubt, rebuild, verify};
use clap::{Args, CommandFactory, Parser, Subcommand};
use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use outrider_util::escape::plain;
use outrider_util::metrics_http;
use outrider_util::plural::{agreeing, plural};
use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Move the file data of an Outrider volume to a directory or an S3 bucket, and back on demand.
///
/// Users may run ls, recall, release, pin and unpin on their own files. The other commands need
/// root. A TIME has a unit, as in 500ms, 10s, 5m, 2h or 30d.
#[derive(Debug, Parser)]
#[command(name = "outrider-archive", bin_name = "outrider archive", version)]
#[command(max_term_width = 100, subcommand_required = true)]
pub(crate) struct Program {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run an agent: copy changed files, write catalogs, release, and stage on demand.
    ///
    /// One agent is active for a volume. Further ones, on any host, stand by.
    Run {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        options: run::Options,
    },
    /// Show the state of the volume's archiving. Exits with 3 if it is degraded, 4 if it is down.
    Status {
        /// A path in the mount.
        path: PathBuf,
        /// Report as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show the same as metrics in Prometheus' text format.
    Metrics {
        /// A path in the mount.
        path: PathBuf,
        /// Serve them at http://ADDRESS:PORT/metrics until interrupted. A port alone listens on
        /// 127.0.0.1.
        #[arg(long, value_name = "ADDRESS:PORT", value_parser = metrics_http::parse_address)]
        listen: Option<SocketAddr>,
    },
    /// Wait until the archive has everything that was changed before this command.
    Sync {
        #[command(flatten)]
        options: requests::Options,
        /// Also describe all files again, so that a rebuild needs no older catalog.
        #[arg(long)]
        sweep: bool,
    },
    /// Wait until the volume is below its high watermark. A fast writer calls this between files.
    Wait(requests::Options),
    /// Show for files and trees what is online, copied and pinned.
    Ls(files::Selection),
    /// Bring files and trees online, and wait until they are.
    ///
    /// Exits with 3 if a file is left offline or cannot stay online, 4 if no agent answers.
    Recall(files::Options),
    /// Take files and trees offline, as far as the archive has them and they are not pinned.
    ///
    /// Exits with 3 if a file is left online, 4 if no agent answers.
    Release(files::Options),
    /// Recall files and trees, and keep them online. A directory's pin covers new files too.
    ///
    /// Exits with 3 if a file is left unpinned or offline, or the pins exceed their limit, 4 if no
    /// agent answers.
    Pin(files::Options),
    /// Let files and trees be released again. Exits with 3 if a file stays pinned.
    Unpin(files::Selection),
    /// Read all copies and the catalogs, and rewrite bad objects from data that is still online.
    ///
    /// Exits with 3 if a bad object remains, or a file has offline data without a copy.
    Verify {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        pass: Pass,
    },
    /// Delete old catalogs, and the copies of files that were changed or deleted long ago.
    Prune(prune::Options),
    /// Fill an empty volume with the archive's files, offline. Run it again to resume it.
    ///
    /// Exits with 3 if a file is missing or incomplete, or a catalog was skipped.
    Rebuild {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        options: rebuild::Options,
        /// Report as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Bring back a file or a tree as it was at some time, or the files that a repair has lost.
    ///
    /// Exits with 3 if a file is missing or incomplete, or a catalog was skipped.
    Restore(recover::Restore),
    /// List the kept versions of a path with their times, also of a deleted one.
    Versions {
        #[command(flatten)]
        archived: recover::Archived,
        /// Report as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Make this volume the owner of its archive: after a repair or a tune, or in place of the
    /// volume that it is a copy of.
    Adopt {
        #[command(flatten)]
        place: Place,
        /// Begin a new archive in this empty target, because the old one is lost. Offline data
        /// does not come back.
        #[arg(long)]
        new: bool,
    },
    /// Write the manual pages into a directory.
    #[command(hide = true)]
    Man { dir: PathBuf },
}

#[derive(Debug, Args)]
struct Place {
    /// A path in the mount.
    path: PathBuf,
    #[command(flatten)]
    target: backend::Options,
}

#[derive(Debug, Args)]
struct Pass {
    /// Change nothing in the target.
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Work on this many objects at a time.
    #[arg(long, value_name = "NR", default_value = "8")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: u16,
    /// Report as JSON.
    #[arg(long)]
    json: bool,
}

impl Place {
    fn open(&self, may_create: bool) -> Result<(Mounted, Target)> {
        let target = Target::open(&self.target)?;
        let volume = Mounted::open(&self.path, may_create)?;
        target.bind(&volume.identity())?;
        Ok((volume, target))
    }

    /// The name of the target in an agent's report.
    fn name_of(&self, target: &Target) -> String {
        let name = target.directory().map_or(&*self.target.target, |path| path.as_os_str());
        name.to_string_lossy().into_owned()
    }
}

/// Runs a part of a command, and records the bad catalogs that it meets, however it ends.
fn recording<T>(volume: &Mounted, target: &Target, part: impl FnOnce() -> Result<T>) -> Result<T> {
    let result = part();
    if let Err(error) = doubt::record_catalogs(volume, target) {
        log(&format!("cannot record a bad catalog: {error}; run outrider archive sync --sweep"));
    }
    result
}

/// The exit code of a command that has worked, but found something wrong.
const FOUND_PROBLEMS: u8 = 3;
const DOWN: u8 = 4;

impl Program {
    /// Runs the command, and returns its exit code.
    pub(crate) fn run(self) -> Result<u8> {
        match self.command {
            Command::Run { place, options } => {
                let policy = options.policy()?;
                let (volume, target) = place.open(true)?;
                // Other commands take it from the agent's report.
                let name = place.name_of(&target);
                // An endpoint of a directory is unchecked, and may have a password.
                let endpoint =
                    place.target.server.endpoint.filter(|_| target.directory().is_none());
                Err(options.daemon(place.path, target, (&name, endpoint), policy).run(volume))
            }
            Command::Status { path, json } => {
                let status = Status::read(&Mounted::open(&path, false)?)?;
                show(json, &status, &status.lines())?;
                Ok(if status.state == "down" { DOWN } else { code(status.state == "ok") })
            }
            Command::Metrics { path, listen } => {
                let collect = || Status::read(&Mounted::open(&path, false)?)?.metrics();
                let text = collect()?;
                let Some(at) = listen else { return put(&text).map(|()| 0) };
                let listener = metrics_http::listen(at, log).map_err(Error::Refused)?;
                let page = || collect().map(Vec::from).map_err(|error| error.to_string());
                metrics_http::run(&listener, page);
                Ok(0)
            }
            Command::Sync { options, sweep } => requests::sync(&options, sweep).map(|()| 0),
            Command::Wait(options) => requests::wait(&options).map(|()| 0),
            Command::Ls(selection) => files::list(&selection),
            Command::Recall(options) => files::recall(&options),
            Command::Release(options) => files::release(&options),
            Command::Pin(options) => files::pin(&options),
            Command::Unpin(selection) => files::unpin(&selection),
            Command::Verify { place, pass } => run_verify(&place, &pass),
            Command::Prune(options) => prune::run(&options),
            Command::Rebuild { place, options, json } => recover::rebuild(&place, &options, json),
            Command::Restore(options) => recover::restore(&options),
            Command::Versions { archived, json } => recover::versions(&archived, json),
            Command::Adopt { place, new } => recover::adopt(&place, new).map(|()| 0),
            Command::Man { dir } => std::fs::create_dir_all(&dir)
                .and_then(|()| clap_mangen::generate_to(Program::command(), &dir))
                .map(|()| 0)
                .map_err(|error| Error::Refused(format!("{}: {error}", dir.display()))),
        }
    }
}

fn code(is_well: bool) -> u8 {
    if is_well { 0 } else { FOUND_PROBLEMS }
}

fn run_verify(place: &Place, pass: &Pass) -> Result<u8> {
    let (volume, target) = place.open(false)?;
    let mut cx = Context::new(&volume, &target, Policy::with_threads(pass.threads.into()));
    if state::unverified(&volume)?.is_some()
        && let Some(report) = state::read::<Report>(&volume, STATUS)?
        && report.target.trim_end_matches('/') != place.name_of(&target).trim_end_matches('/')
        && volume.is_locked()?
    {
        log(&format!("the agent's target is {}, which still needs its own pass", report.target));
        cx.policy.is_other_target = true;
    }
    let bar = progress("{spinner} verifying: {bytes}, {bytes_per_sec}, {elapsed}");
    let found = verify::verify(&cx, pass.dry_run, &bar)?;
    drop(bar);
    let line = |bad: &verify::Bad| {
        let file = bad.path.clone().or(bad.ino.map(|ino| format!("inode {ino}")));
        let object = bad.object.iter().map(|name| format!("object {name}"));
        let names: Vec<String> = file.into_iter().chain(object).collect();
        let outcome = match bad.ino {
            _ if bad.repaired => "; rewritten",
            None => "; the agent is asked for new catalogs",
            _ => "",
        };
        format!("{}: {}{outcome}", names.join(": "), bad.problem)
    };
    let left = found.bad.iter().filter(|bad| !bad.repaired).count();
    let mut lines: Vec<String> = found.bad.iter().map(line).collect();
    lines.extend(found.unchecked.iter().cloned());
    lines.push(format!(
        "{}, {}, {}: {}, {} rewritten",
        plural(found.files, "file"),
        HumanBytes(found.bytes),
        plural(found.catalogs, "catalog"),
        plural(found.bad.len(), "bad object"),
        found.bad.len() - left
    ));
    show(pass.json, &found, &lines)?;
    if left == 0
        && !pass.dry_run
        && let Err(error) = requests::await_recheck(&volume)
    {
        log(&format!("cannot wait for the agent: {error}"));
    }
    if left == 0 && !volume.index(BAD, (0, 0))?.is_empty() {
        log(
            "some files count as failing until the agent has compared them with their copies; run \
             outrider archive sync, and see outrider archive status",
        );
    }
    match found.unchecked.len() {
        0 => Ok(code(left == 0)),
        count => {
            let files = agreeing(count, "file is", "files are");
            Err(Error::Store(format!("{files} not checked; try again later")))
        }
    }
}

/// A progress bar that shows only on a terminal, and vanishes when it is dropped.
fn progress(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the templates are constants");
    ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear)
}

fn show(json: bool, report: &impl serde::Serialize, lines: &[String]) -> Result<()> {
    match json {
        true => put(&(plain(String::from_utf8_lossy(&crate::names::json(report))) + "\n")),
        false => put(&lines.iter().map(|line| plain(line) + "\n").collect::<String>()),
    }
}

fn put(text: &str) -> Result<()> {
    match std::io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(Error::Refused(format!("cannot write the report: {error}")))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::Program;
    use clap::CommandFactory;

    #[test]
    fn page_has_every_command_and_option() {
        let page = include_str!("../../../docs/reference/archive.md");
        let mut program = Program::command();
        program.build();
        let commands = program.get_subcommands();
        for command in commands.filter(|it| !it.is_hide_set() && it.get_name() != "help") {
            assert!(page.contains(&format!("\n## {}\n", command.get_name())), "{command}");
            for long in command.get_arguments().filter_map(|option| option.get_long()) {
                assert!(page.contains(&format!("`--{long}")), "--{long}");
            }
        }
    }
}
