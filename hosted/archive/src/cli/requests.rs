//! The commands that wait for the agent.

use super::run::parse_interval;
use crate::doubt;
use crate::error::{Error, Result};
use crate::mounted::Mounted;
use crate::record::BAD;
use crate::report::{Report, log};
use crate::state::{self, STATUS, SWEEP_REQUEST, SYNC_REQUEST, State};
use crate::status::{Status, failing_files};
use crate::volume::Volume;
use std::collections::HashSet;
use std::io::{IsTerminal, stderr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_millis(50);
/// How often a waiting command looks for a reason to tell.
const EXPLAIN_INTERVAL: Duration = Duration::from_secs(3);
/// How long `verify` waits for the agent, which may be paused or unable to reach its target.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
#[group(id = "request")]
pub(super) struct Options {
    /// A path in the mount.
    path: PathBuf,
    /// Fail after this time [default: never]
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    timeout: Option<Duration>,
}

/// Polls until a condition holds, and logs each obstacle once.
fn until(
    timeout: Option<Duration>,
    volume: &Mounted,
    mut holds: impl FnMut() -> Result<bool>,
) -> Result<()> {
    let (start, mut explained, mut said) = (Instant::now(), Instant::now(), HashSet::new());
    loop {
        match holds() {
            Ok(true) => return Ok(()),
            Err(error) if !error.is_transient() => return Err(error),
            Ok(false) | Err(_) => {}
        }
        let is_late = timeout.is_some_and(|timeout| start.elapsed() > timeout);
        if is_late || explained.elapsed() > EXPLAIN_INTERVAL {
            let reason = Status::read(volume)?.reasons.into_iter().next();
            if is_late {
                let reason = reason.as_deref().unwrap_or("the agent is working; wait longer");
                return Err(Error::Refused(format!("timed out: {reason}")));
            }
            // Other numbers make no other obstacle.
            let is_new = |reason: &String| said.insert(reason.replace(char::is_numeric, ""));
            if let Some(reason) = reason.filter(is_new) {
                log(&format!("waiting: {reason}"));
            } else if said.is_empty() && stderr().is_terminal() {
                said.insert(String::new());
                log("waiting: the agent is working");
            }
            explained = Instant::now();
        }
        std::thread::sleep(PAUSE);
    }
}

/// Has an active agent read the copies that `verify` has found good again, and waits for that, so
/// that a following `status` no longer counts their files as failing.
pub(super) fn await_recheck(volume: &Mounted) -> Result<()> {
    let is_expected = || -> Result<bool> {
        Ok(!volume.index(BAD, (0, 0))?.is_empty()
            && volume.is_locked()?
            && state::read::<Report>(volume, STATUS)?.is_some_and(|report| !report.stage_only))
    };
    if !is_expected()? {
        return Ok(());
    }
    let (start, barrier) = (Instant::now(), state::barrier(volume)?);
    until(None, volume, || {
        if start.elapsed() > RECHECK_TIMEOUT || !is_expected()? {
            return Ok(true);
        }
        request(volume, SYNC_REQUEST, barrier)?;
        Ok(State::read(volume)?.synced >= barrier)
    })
}

/// Raises a request to a barrier. Another command may have replaced it by a lower one.
fn request(volume: &Mounted, name: &str, barrier: u64) -> Result<()> {
    if state::read::<u64>(volume, name)? < Some(barrier) {
        state::write(volume, name, &barrier)?;
    }
    Ok(())
}

pub(super) fn sync(options: &Options, sweep: bool) -> Result<()> {
    // The agent may be starting at this moment.
    let volume = &Mounted::open(&options.path, true)?;
    let mut known = None;
    until(options.timeout, volume, || {
        let barrier = match known {
            Some(barrier) => barrier,
            None => *known.insert(state::barrier(volume)?),
        };
        if sweep {
            request(volume, SWEEP_REQUEST, barrier)?;
        }
        request(volume, SYNC_REQUEST, barrier)?;
        let state = State::read(volume)?;
        let is_intact = doubt::bad_catalog(volume, &state)?.is_none();
        Ok(is_intact && state.synced >= barrier && (!sweep || state.swept >= barrier))
    })?;
    if state::unverified(volume)?.is_some() {
        return Err(Error::Refused(state::VERIFY_REMEDY.into()));
    }
    match failing_files(volume, &State::read(volume)?)? {
        0 => Ok(()),
        1 => Err(Error::Refused(
            "1 file is not archived, or its copy is bad; see outrider archive status".into(),
        )),
        count => Err(Error::Refused(format!(
            "{count} files are not archived, or their copies are bad; see outrider archive status"
        ))),
    }
}

pub(super) fn wait(options: &Options) -> Result<()> {
    let volume = &Mounted::open(&options.path, true)?;
    until(options.timeout, volume, || {
        let Some(report) = state::read::<Report>(volume, STATUS)? else { return Ok(false) };
        let space = volume.space()?;
        Ok(space.used < space.wait_bytes(report.high))
    })
}
