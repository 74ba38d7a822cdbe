//! `outrider freeze` and `outrider thaw`: stopping all writes for a snapshot of the device.
//!
//! # Invariants
//!
//! * `thaw`, and `freeze` with a command, succeed only if the leader confirms that the freeze has
//!   held until then. Without an answer they fail.
//! * `freeze` with a command thaws the volume however the command ends, and on a signal.

use super::status::names::client_by_id;
use crate::admin::connection::{self, AdminConnection, Target, VerifiedLeader};
use crate::admin::leader_status::LeaderStatus;
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use clap::Args;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::FEATURE_FREEZE;
use outrider_core::format::wire::message::{
    ClientRequest, FreezeReport, FreezeRequest, FreezeResult, ServerAnswer,
};
use outrider_hal::{Clock, Entropy};
use outrider_hosted::platform::clock::{BootClock, SystemEntropy};
use outrider_hosted::platform::memory::ScratchRegion;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sys::signals::Signals;
use rustix::process::{Pid, Signal, kill_process};
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The longest timeout of a freeze, in seconds.
const TIMEOUT_MAX: u32 = 24 * 3600;
/// Added to the time for which the leader itself may wait.
const ANSWER_MARGIN: Duration = Duration::from_secs(15);
/// Poll interval for the command's exit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Stop all writes to a volume on all hosts, for a snapshot of its device.
///
/// Every mount commits its changes, including dirty mapped pages. Until the thaw, a copy of the
/// device shows one instant, even if the copy is not atomic. Reads continue, and writers block.
///
/// With COMMAND, the volume is thawed when that exits. The exit code is the command's, or 1 if the
/// freeze did not hold until then. Without COMMAND, run outrider thaw and check its exit code.
#[derive(Debug, Args)]
pub(crate) struct FreezeOptions {
    /// A path in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    pub(super) path: PathBuf,
    /// The freeze ends by itself after this time, in seconds or with the suffix s, m or h.
    #[arg(long, value_name = "TIME", default_value = "60", value_parser = parse_timeout)]
    timeout: u32,
    /// The program that takes the snapshot, with its arguments. It must not write to the volume.
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// End a freeze.
///
/// Exits with 0 only if the volume has stayed frozen since outrider freeze returned. Otherwise a
/// snapshot that was taken meanwhile must be discarded.
#[derive(Debug, Args)]
pub(crate) struct ThawOptions {
    /// A path in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    pub(super) path: PathBuf,
}

/// Parses a timeout into seconds.
fn parse_timeout(text: &str) -> Result<u32, String> {
    let mut units = [('s', 1), ('m', 60), ('h', 3600)].into_iter();
    let suffixed = units.find_map(|(suffix, unit)| Some((text.strip_suffix(suffix)?, unit)));
    let (number, unit) = suffixed.unwrap_or((text, 1));
    let seconds = number.parse::<u32>().ok().and_then(|number| number.checked_mul(unit));
    let seconds = seconds.filter(|seconds| (1..=TIMEOUT_MAX).contains(seconds));
    seconds.ok_or_else(|| "give a time from 1s to 24h, such as 90 or 5m".to_owned())
}

/// A volume and its leader.
struct Served {
    name: String,
    volume: Super,
    leader: VerifiedLeader,
}

impl Served {
    /// Finds the leader. `remedy` ends the message if there is none.
    fn find(path: &Path, remedy: &str) -> Result<Served, Failure> {
        let target = Target::find(path)?;
        target.check_served()?;
        let reader = DeviceReader::open(&target.device)?;
        let (volume, name) = (reader.volume()?, reader.name().to_string());
        let leader = connection::leader(&reader, &volume)?
            .ok_or_else(|| Failure::new(format!("no server is running for {name}; {remedy}")))?;
        let leader = connection::verify_leader(&reader, &volume, &leader)
            .map_err(|why| Failure::new(format!("{name} has no leader ({why}); {remedy}")))?;
        Ok(Served { name, volume, leader })
    }

    /// Sends a freeze or a thaw, for which the leader may wait for `timeout`.
    fn ask(&self, request: &ClientRequest<'_>, timeout: Duration) -> Result<FreezeReport, String> {
        let mut memory = ScratchRegion::default();
        let mut connection = AdminConnection::connect(&mut memory, &self.volume, &self.leader)?;
        // The leader's features are known after the first answer.
        connection.space()?;
        if !connection.has(FEATURE_FREEZE) {
            return Err("its version cannot freeze a volume, and needs an upgrade".to_owned());
        }
        let take = |answer: &ServerAnswer<'_>| match answer {
            ServerAnswer::Freeze(report) | ServerAnswer::Thaw(report) => Some(*report),
            _ => None,
        };
        let answer = connection.request_with_timeout(timeout + ANSWER_MARGIN, request, take)?;
        answer.map_err(|error| error.to_string())
    }

    /// The clients that a report names, with their hosts and mount points.
    fn clients(&self, report: &FreezeReport) -> String {
        let status = LeaderStatus::query(&self.volume, &self.leader).ok();
        let mut names: Vec<_> =
            report.clients().map(|client| client_by_id(status.as_ref(), client)).collect();
        let more = (report.count as usize).saturating_sub(names.len());
        names.extend((more > 0).then(|| format!("{more} more")));
        names.join(", ")
    }

    fn freeze(&self, token: u64, seconds: u32) -> Result<(), Failure> {
        let name = &self.name;
        let request = ClientRequest::Freeze(FreezeRequest { token, timeout_ms: seconds * 1000 });
        let report = self.ask(&request, Duration::from_secs(seconds.into())).map_err(|why| {
            Failure::new(format!("the leader did not freeze {name}: {why}; see outrider status"))
        })?;
        let clients = || self.clients(&report);
        let why = match report.result {
            FreezeResult::Done => return Ok(()),
            FreezeResult::AlreadyFrozen => {
                "it is already frozen; wait for that freeze, or end it with outrider thaw"
                    .to_owned()
            }
            FreezeResult::Unsupported => {
                format!("the version of {} is too old; upgrade or unmount there", clients())
            }
            FreezeResult::Silent => format!(
                "no answer from {}; restore the connection, or power off the host and run \
                 outrider fenced",
                clients()
            ),
            FreezeResult::Evicted => format!(
                "evicted and not fenced: {}; reboot the host, or power it off and run outrider \
                 fenced",
                clients()
            ),
            FreezeResult::Expired if report.count > 0 => {
                format!(
                    "{} still wrote after {seconds} s; retry with a longer --timeout",
                    clients()
                )
            }
            FreezeResult::Expired => "the timeout has expired; retry with a longer one".to_owned(),
            FreezeResult::NotFrozen | FreezeResult::Interrupted | FreezeResult::Unconfirmed => {
                "another command has thawed it; retry".to_owned()
            }
        };
        Err(Failure::new(format!("cannot freeze {name}: {why}")))
    }

    /// Ends the freeze with this token, or any if it is 0. Fails unless it has held.
    fn thaw(&self, token: u64) -> Result<(), Failure> {
        let why = match self.ask(&ClientRequest::Thaw(token), Duration::ZERO) {
            Err(why) => format!("the leader did not confirm it ({why})"),
            Ok(report) => match report.result {
                FreezeResult::Done => return Ok(()),
                FreezeResult::Expired => "its timeout has expired".to_owned(),
                FreezeResult::Evicted => format!("{} was evicted", self.clients(&report)),
                FreezeResult::Interrupted => "another command has ended it".to_owned(),
                FreezeResult::Unconfirmed if report.count > 0 => {
                    format!("{} did not confirm it", self.clients(&report))
                }
                FreezeResult::Unconfirmed => "the leader could not confirm its term".to_owned(),
                FreezeResult::NotFrozen
                | FreezeResult::AlreadyFrozen
                | FreezeResult::Unsupported
                | FreezeResult::Silent => {
                    "the volume was not frozen, or its leader has changed".to_owned()
                }
            },
        };
        Err(Failure::new(format!("the freeze of {} did not hold: {why}; {DISCARD}", self.name)))
    }
}

/// The remedy for a freeze that did not hold.
const DISCARD: &str = "discard any snapshot taken since outrider freeze, and retry";

/// Freezes the volume, and returns the exit code.
pub(crate) fn freeze(options: &FreezeOptions) -> Result<u8, Failure> {
    let served = Served::find(&options.path, "a volume without servers needs no freeze")?;
    let mut token = [0; 8];
    SystemEntropy::open()
        .map_err(|error| Failure::new(format!("cannot get random numbers: {error}")))?
        .fill(&mut token);
    let token = u64::from_le_bytes(token).max(1);
    served.freeze(token, options.timeout)?;
    let Some((program, arguments)) = options.command.split_first() else { return Ok(0) };
    let code = run(Command::new(program).args(arguments));
    let held = served.thaw(token);
    let code = code.map_err(|error| {
        let program = Path::new(program).display();
        Failure::new(format!("cannot run {program} to its end: {error}; {DISCARD}"))
    })?;
    held.map(|()| code)
}

/// Runs the command, and returns its exit code as a shell would. A signal ends the wait.
fn run(command: &mut Command) -> io::Result<u8> {
    let (mut signals, waker) = (Signals::catch()?, Waker::new()?);
    let mut child = command.spawn()?;
    loop {
        if let Some(status) = child.try_wait()? {
            let code = status.code().or(status.signal().map(|signal| 128 + signal));
            return Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1));
        }
        if signals.wait(&waker, Some(BootClock.now().plus(POLL_INTERVAL)))?.is_some() {
            kill_process(Pid::from_child(&child), Signal::TERM)?;
            return Err(io::Error::other("interrupted by a signal"));
        }
    }
}

/// Thaws the volume.
pub(crate) fn thaw(options: &ThawOptions) -> Result<(), Failure> {
    Served::find(&options.path, DISCARD)?.thaw(0)
}

#[cfg(test)]
mod tests {
    use super::parse_timeout;

    #[test]
    fn timeout_takes_a_unit() {
        for (text, seconds) in [("90", 90), ("1s", 1), ("5m", 300), ("24h", 86_400)] {
            assert_eq!(parse_timeout(text), Ok(seconds));
        }
        for text in ["", "0", "s", "-1", "1.5", "25h", "5ms", "4294967295h"] {
            assert!(parse_timeout(text).is_err(), "{text}");
        }
    }
}
