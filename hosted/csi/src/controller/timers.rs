//! The controller's periodic tasks: those of the package's systemd timers, and the check of limits.
//!
//! # Invariants
//!
//! * A task is due when the controller starts. The volume records what was done, so a restart or a
//!   second controller repeats no snapshot, and no scrub that has ended.
//! * No command outlives the controller, or keeps a mount that is to stop. An interrupted scrub
//!   continues within [`SCRUB_INTERVAL`].

use crate::error::{Context, ErrorLog, Result};
use crate::metrics::record_task;
use crate::process::{RETRY_DELAY, background, supervise};
use crate::state::State;
use crate::volume::{Mounted, claims};
use std::process::Command;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

const LIMITS_INTERVAL: Duration = Duration::from_mins(5);
const SCRUB_INTERVAL: Duration = Duration::from_hours(24);
const SCRUB_AGE: [&str; 2] = ["--min-age", "30"];
const SCRUB_DATA: [&str; 1] = ["--data"];
/// With 1, there were bad blocks, but nothing is lost and the leader rewrites them.
const SCRUB_SUCCESS: [i32; 2] = [0, 1];
const SNAPSHOT_INTERVAL: Duration = Duration::from_mins(5);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_mins(30);

/// Further arguments of a command.
type Arguments = Box<[String]>;

#[derive(Debug, clap::Args)]
pub(super) struct Timers {
    /// Scrub the volume every 30 days, with this JSON list of further arguments.
    #[arg(long, env = "OUTRIDER_SCRUB", value_name = "LIST", value_parser = parse_arguments)]
    scrub: Option<Arguments>,
    /// Run outrider snapshot auto every five minutes, with this JSON list of arguments.
    #[arg(long, env = "OUTRIDER_AUTO_SNAPSHOTS", value_name = "LIST")]
    #[arg(value_parser = parse_arguments)]
    snapshots: Option<Arguments>,
}

fn parse_arguments(text: &str) -> serde_json::Result<Arguments> {
    serde_json::from_str(text)
}

impl Timers {
    /// Starts a thread for each task.
    pub(super) fn start(self, state: &State) {
        repeat(state, "limits", LIMITS_INTERVAL, |_, volume| {
            claims::restore_limits(volume, &claims::list(volume)?)
        });
        if let Some(arguments) = self.scrub {
            repeat(state, "scrub", SCRUB_INTERVAL, move |state, volume| {
                let identity = volume.calls()?.identity().cannot("read the volume's features")?;
                let mut scrub = background(&["scrub"]);
                scrub.args(SCRUB_AGE).args(SCRUB_DATA.iter().filter(|_| identity.has_checksums));
                run(state, scrub.args(&arguments), &SCRUB_SUCCESS, Duration::MAX)
            });
        }
        if let Some(arguments) = self.snapshots {
            repeat(state, "snapshots", SNAPSHOT_INTERVAL, move |state, _| {
                let mut auto = background(&["snapshot", "auto"]);
                run(state, auto.args(&arguments), &[0], SNAPSHOT_TIMEOUT)
            });
        }
    }
}

fn repeat(
    state: &State,
    name: &'static str,
    interval: Duration,
    task: impl Fn(&State, &Mounted) -> Result<()> + Send + 'static,
) {
    let (state, mut errors, mut failures) = (state.clone(), ErrorLog::default(), 0);
    let named = move |it: Status| Status::new(it.code(), format!("task {name}: {}", it.message()));
    std::thread::spawn(move || {
        loop {
            let began = Instant::now();
            let volume = state.lock_publishing().and_then(|_lock| state.volume());
            let result = volume.and_then(|volume| task(&state, &volume));
            let delay = match result.as_ref().map_err(Status::code) {
                Ok(()) => {
                    failures = 0;
                    interval
                }
                Err(Code::Unavailable) => RETRY_DELAY,
                // An upgrade restarts the servers just when the controller starts.
                Err(_) => {
                    failures += 1;
                    let took = began.elapsed().max(RETRY_DELAY);
                    took.saturating_mul(4_u32.saturating_pow(failures)).min(interval)
                }
            };
            errors.check(record_task(name, result.map_err(named)));
            std::thread::sleep(delay);
        }
    });
}

/// Runs a command on the mount. Its output goes to the controller's log.
fn run(state: &State, command: &mut Command, success: &[i32], timeout: Duration) -> Result<()> {
    let began = Instant::now();
    let check = || match began.elapsed() > timeout {
        true => Err(Status::deadline_exceeded("outrider has timed out")),
        false => state.lock_publishing().map(drop),
    };
    let status = supervise(command.arg("--").arg(state.mount_point()), &check)?;
    match status.code() {
        Some(code) if success.contains(&code) => Ok(()),
        _ => Err(Status::internal(format!("outrider has failed ({status}); see the lines above"))),
    }
}

#[cfg(test)]
mod tests {
    use super::{SCRUB_AGE, SCRUB_DATA};

    #[test]
    fn tasks_are_those_of_the_packages_timers() {
        let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../../xtask/packaging");
        let names = std::fs::read_dir(dir).unwrap().map(|it| it.unwrap().path());
        // The timer of a replica runs at the other site, which needs no cluster.
        let names = names.filter(|it| !it.ends_with("outrider-replica@.timer"));
        assert_eq!(names.filter(|it| it.extension().is_some_and(|it| it == "timer")).count(), 2);
        let scrub = format!("scrub --all {} {} $", SCRUB_AGE.join(" "), SCRUB_DATA.join(" "));
        for (unit, line) in [
            ("scrub.service", &*scrub),
            ("scrub.timer", "OnCalendar=daily"),
            ("snapshot@.service", "snapshot auto $"),
            ("snapshot@.timer", "OnCalendar=*:0/5"),
        ] {
            let text = std::fs::read_to_string(format!("{dir}/outrider-{unit}")).unwrap();
            assert!(text.contains(line), "{unit} lacks {line}");
        }
    }
}
