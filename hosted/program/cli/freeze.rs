//! `outrider freeze` and `outrider thaw`: stopping all writes for a snapshot of the device.
//!
//! # Invariants
//!
//! * `thaw`, and `freeze` with a command, succeed only if the leader confirms that the freeze has
//!   held until then. Without an answer they fail.
//! * `thaw` without a token succeeds only if it has seen the volume still frozen. The snapshot was
//!   complete by then, so it does not matter which thaw has ended the freeze, or whose answer was
//!   lost.
//! * `freeze` leaves the volume frozen only if it succeeds without a command. Otherwise it repeats
//!   a thaw until the leader answers, or says that the volume may still be frozen.
//! * Once the volume is frozen, this host's cached pages of the device are dropped, or a warning
//!   says that they were not.
//! * What can be printed before the freeze is printed then, because the output may be a file on the
//!   volume.

use crate::admin::connection::VerifiedLeader;
use crate::admin::retries::{Retries, Setback};
use crate::admin::served::{ANSWER_MARGIN, Served};
use crate::failure::Failure;
use crate::output;
use crate::volume::device::page_cache;
use crate::volume::random::random;
use clap::Args;
use outrider_core::format::wire::message::{
    ClientRequest, FreezeReport, FreezeRequest, FreezeResult, ServerAnswer,
};
use outrider_hal::Clock;
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::platform::memory::ScratchRegion;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sys::log;
use outrider_hosted::sys::signals::{Request, Signals};
use outrider_hosted::sys::waiting::Waiting;
use outrider_util::command;
use outrider_util::shell::Words;
use rustix::process::{Pid, Signal, kill_process};
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The longest timeout of a freeze, in seconds.
const TIMEOUT_MAX: u32 = 24 * 3600;
/// Poll interval for the command's exit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Stop the writes of all hosts, for a snapshot of the device.
///
/// Every mount commits its changes, including dirty mapped pages. Until the thaw, a copy of the
/// device shows one instant, even if the copy is not atomic. Reads continue, and writers block.
///
/// With COMMAND, the volume is thawed when that exits. The exit code is the command's, or 1 if the
/// freeze did not hold until then. Without COMMAND, a token is printed: pass it to outrider thaw
/// --token, and check the exit code of that.
///
/// The command fails, and names them, if there are clients that are unresponsive, evicted but not
/// fenced, or of a version that cannot freeze.
#[derive(Debug, Args)]
pub(crate) struct FreezeOptions {
    /// A path in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    pub(super) path: PathBuf,
    /// The freeze ends by itself this long after the request: seconds, or a number with the suffix
    /// s, m or h, up to 24h.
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
    /// End only the freeze for which outrider freeze printed this token. The command can then be
    /// repeated; without a token, it fails if the volume is already thawed.
    #[arg(long, value_parser = parse_token)]
    token: Option<u64>,
}

fn parse_token(text: &str) -> Result<u64, String> {
    let token = u64::from_str_radix(text, 16).ok().filter(|token| *token != 0 && text.len() == 16);
    token.ok_or_else(|| "give the 16 hexadecimal digits that outrider freeze printed".to_owned())
}

/// Parses a timeout into seconds.
pub(super) fn parse_timeout(text: &str) -> Result<u32, String> {
    let seconds = outrider_hosted::duration::seconds(text).ok();
    let seconds = seconds.filter(|seconds| (1..=TIMEOUT_MAX).contains(seconds));
    seconds.ok_or_else(|| "give a time from 1s to 24h, such as 90 or 5m".to_owned())
}

/// A command that freezes or thaws a volume.
struct Freezer {
    served: Served,
    /// The time by which the freeze ends by itself, if this command has asked for it.
    until: Option<Instant>,
}

/// The leader's word on a freeze: nothing if it has held, or why it has not.
type Verdict = Result<(), String>;

fn take_report(answer: &ServerAnswer<'_>) -> Option<FreezeReport> {
    match answer {
        ServerAnswer::Freeze(report) | ServerAnswer::Thaw(report) => Some(*report),
        _ => None,
    }
}

impl Freezer {
    fn open(path: &Path) -> Result<Freezer, Failure> {
        Ok(Freezer { served: Served::open(path)?, until: None })
    }

    /// Asks for a freeze. The inner error means that the leader may have frozen the volume.
    fn ask_freeze(
        &mut self,
        request: FreezeRequest,
        signals: &mut Signals,
    ) -> Result<Result<FreezeReport, String>, Setback> {
        let leader = self.served.find_leader("a volume without servers needs no freeze")?;
        let mut memory = ScratchRegion::default();
        let mut connection = self.served.connect(&mut memory, &leader)?;
        let check = || match await_signal(signals, Duration::ZERO) {
            Ok(None) => Ok(()),
            Ok(Some(_)) => Err(INTERRUPTED.to_owned()),
            Err(error) => Err(error.to_string()),
        };
        let timeout = Duration::from_millis(request.timeout_ms.into());
        let request = ClientRequest::Freeze(request);
        let answer =
            connection.request_while(check, timeout + ANSWER_MARGIN, &request, take_report);
        self.until = Some(Instant::now() + timeout);
        Ok(answer.and_then(|answer| answer.map_err(|error| error.to_string())))
    }

    fn freeze(&mut self, token: u64, seconds: u32, signals: &mut Signals) -> Result<(), Failure> {
        let name = self.served.reader.name().to_owned();
        let failure = |why| Failure::new(format!("cannot freeze {name}: {why}"));
        let request = FreezeRequest { token, timeout_ms: seconds * 1000 };
        let _waiting = Waiting::on("all clients to commit their changes");
        let report = match self.ask_freeze(request, signals) {
            Ok(Ok(report)) => report,
            Ok(Err(why)) => {
                return Err(failure(match self.thaw(token, Some(signals)) {
                    Ok(_) => format!("{why}; the request was withdrawn, so retry"),
                    Err(unanswered) => format!("{why}; {}", unanswered.what),
                }));
            }
            Err(Setback::Retry(why)) => return Err(failure(format!("{why}; see outrider status"))),
            Err(Setback::Final(failure)) => return Err(failure),
        };
        match report.result == FreezeResult::Done {
            true => Ok(()),
            false => Err(failure(self.served.obstacle(&report, seconds))),
        }
    }

    /// Ends the freeze with this token, or any if it is 0. Fails if no leader answers. A repeated
    /// signal ends the attempts.
    fn thaw(&mut self, token: u64, mut signals: Option<&mut Signals>) -> Result<Verdict, Failure> {
        let _waiting = Waiting::on("the leader to confirm the thaw");
        let retries = Retries::begin(&self.served.volume);
        let mut was_frozen = false;
        let mut known = self.served.leader;
        loop {
            let why = match self.ask_thaw(known.take(), token, &mut was_frozen) {
                Ok(report) => return Ok(self.judge(token, was_frozen, &report)),
                Err(Setback::Final(failure)) => return Err(failure),
                Err(Setback::Retry(why)) => why,
            };
            let signal = signals.as_deref_mut().map(|it| await_signal(it, Duration::ZERO));
            if matches!(signal, Some(Ok(Some(Request::Again)))) || !retries.pause(true) {
                return Err(self.unanswered(token, &why));
            }
        }
    }

    /// Sends one thaw to the `known` leader, or else to the current one. Without a token, it first
    /// sets `was_frozen` if the volume is still frozen.
    fn ask_thaw(
        &mut self,
        known: Option<VerifiedLeader>,
        token: u64,
        was_frozen: &mut bool,
    ) -> Result<FreezeReport, Setback> {
        let leader = known.map_or_else(|| self.served.find_leader(DISCARD), Ok)?;
        let mut memory = ScratchRegion::default();
        let mut connection = self.served.connect(&mut memory, &leader)?;
        if token == 0 && !*was_frozen {
            let is_frozen = connection.request(&ClientRequest::Health, |answer| match answer {
                ServerAnswer::Health(health) => Some(health.frozen_ms > 0),
                _ => None,
            });
            *was_frozen = is_frozen.map_err(Setback::Retry)?;
        }
        let request = ClientRequest::Thaw(token);
        let answer = connection.request_with_timeout(ANSWER_MARGIN, &request, take_report);
        answer.and_then(|answer| answer.map_err(|error| error.to_string())).map_err(Setback::Retry)
    }

    fn judge(&self, token: u64, was_frozen: bool, report: &FreezeReport) -> Verdict {
        Err(match report.result {
            // Both mean that it has held until some thaw, perhaps an earlier try of this one.
            FreezeResult::Done | FreezeResult::Interrupted if token == 0 => match was_frozen {
                true => return Ok(()),
                false => "the volume was already thawed".to_owned(),
            },
            FreezeResult::Done => return Ok(()),
            FreezeResult::Expired => "its timeout has expired".to_owned(),
            FreezeResult::Evicted => format!("{} was evicted", self.served.clients(report)),
            FreezeResult::Interrupted => "another command has ended it".to_owned(),
            FreezeResult::Unconfirmed if report.count > 0 => {
                format!("{} did not confirm it", self.served.clients(report))
            }
            FreezeResult::Unconfirmed => "the leader could not confirm its term".to_owned(),
            FreezeResult::NotFrozen if token != 0 => {
                "the leader has changed, or its last freeze has another token".to_owned()
            }
            FreezeResult::NotFrozen
            | FreezeResult::AlreadyFrozen
            | FreezeResult::Silent
            | FreezeResult::Relocating
            | FreezeResult::NoRoom => {
                "the volume was not frozen, or its leader has changed".to_owned()
            }
        })
    }

    /// The failure for a thaw that no leader has answered.
    fn unanswered(&self, token: u64, why: &str) -> Failure {
        let name = self.served.reader.name();
        let left = self.until.map(|until| until.saturating_duration_since(Instant::now()));
        let how_long = match left {
            Some(left) => format!("for up to {} s", left.as_millis().div_ceil(1000)),
            None => "until the timeout of the freeze".to_owned(),
        };
        let action =
            if token == 0 { "thaw".to_owned() } else { format!("thaw --token {token:016x}") };
        Failure::new(format!(
            "no leader has answered the thaw ({why}), so {name} may stay frozen {how_long}; run \
             {thaw}, and use a snapshot only if that succeeds",
            thaw = command!("outrider {} {}", Words(&action), self.served.reader.path())
        ))
    }

    /// Fails unless the freeze has held.
    fn require(&self, verdict: Verdict) -> Result<(), Failure> {
        let name = self.served.reader.name();
        verdict.map_err(|why| {
            Failure::new(format!("the freeze of {name} did not hold: {why}; {DISCARD}"))
        })
    }
}

/// The remedy for a freeze that did not hold.
const DISCARD: &str = "discard any snapshot taken since outrider freeze, and retry";
const INTERRUPTED: &str = "interrupted by a signal";

/// Freezes the volume, and returns the exit code.
pub(crate) fn freeze(options: &FreezeOptions) -> Result<u8, Failure> {
    let mut freezer = Freezer::open(&options.path)?;
    let token = u64::from_le_bytes(random()?).max(1);
    if options.command.is_empty() {
        // The volume can be thawed without the token.
        let printed = output::put(format!("{token:016x}\n").as_bytes());
        printed.unwrap_or_else(|failure| log::warn(&failure.what));
    }
    let warned = drop_cached_pages(&freezer.served.device, &[]);
    log::flush();
    let mut signals = Signals::catch_all()
        .map_err(|error| Failure::new(format!("cannot catch signals: {error}")))?;
    freezer.freeze(token, options.timeout, &mut signals)?;
    drop_cached_pages(&freezer.served.device, &warned);
    let Some((program, arguments)) = options.command.split_first() else { return Ok(0) };
    let code = run(Command::new(program).args(arguments), &mut signals);
    let thawed = freezer.thaw(token, Some(&mut signals));
    let program = Path::new(program).display();
    let what = match (code, thawed) {
        (Ok(code), Ok(verdict)) => return freezer.require(verdict).map(|()| code),
        (Ok(0), Err(unanswered)) => return Err(unanswered),
        (Ok(code), Err(unanswered)) => format!("{program} exited with {code}; {}", unanswered.what),
        (Err(error), thawed) => {
            let remedy = thawed.map_or_else(|unanswered| unanswered.what, |_| DISCARD.to_owned());
            format!("cannot run {program} to its end: {error}; {remedy}")
        }
    };
    Err(Failure::new(what))
}

/// Drops this host's cached pages of the device. Returns the reasons why some were kept, and warns
/// of those that are not `known`.
fn drop_cached_pages(device: &Path, known: &[String]) -> Vec<String> {
    let kept: Vec<String> = page_cache::drop_all(device).into_iter().map(|it| it.what).collect();
    for why in kept.iter().filter(|why| !known.contains(why)) {
        log::warn(&format!("{why}; a copy of it is current only with dd iflag=direct"));
    }
    kept
}

/// Runs the command, and returns its exit code as a shell would. A signal ends the wait.
fn run(command: &mut Command, signals: &mut Signals) -> io::Result<u8> {
    let mut child = command.spawn()?;
    loop {
        if let Some(status) = child.try_wait()? {
            let code = status.code().or(status.signal().map(|signal| 128 + signal));
            return Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1));
        }
        if await_signal(signals, POLL_INTERVAL)?.is_some() {
            kill_process(Pid::from_child(&child), Signal::TERM)?;
            return Err(io::Error::other(INTERRUPTED));
        }
    }
}

/// Waits for a signal for at most `timeout`.
fn await_signal(signals: &mut Signals, timeout: Duration) -> io::Result<Option<Request>> {
    signals.wait(&Waker::new()?, Some(BootClock.now().plus(timeout)))
}

/// Thaws the volume.
pub(crate) fn thaw(options: &ThawOptions) -> Result<(), Failure> {
    let mut freezer = Freezer::open(&options.path).map_err(|Failure { what, status }| Failure {
        what: format!("{what}; nothing was thawed"),
        status,
    })?;
    let verdict = freezer.thaw(options.token.unwrap_or(0), None)?;
    freezer.require(verdict)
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
