//! Runs a command on a device that fails chosen requests, for `tests/scripts/repair.py`.
//!
//! ```text
//! faulty IMAGE unreadable=BLOCK,...|outage=FIRST,COUNT|flaky=ONE_IN,SEED COMMAND...
//! ```
//!
//! The device's path becomes the command's last argument. The exit code is the command's, and the
//! last line on standard error has the number of requests.

#[path = "../../tests/common/faulty_device.rs"]
mod faulty_device;

use faulty_device::{Fault, FaultyDevice};
use std::path::Path;
use std::process::{Command, ExitCode};

/// The exit code if the command did not run to its end.
const FAILED: u8 = 125;

fn main() -> ExitCode {
    outrider_util::panics::abort_on_panic();
    let words: Vec<String> = std::env::args().skip(1).collect();
    ExitCode::from(run(&words).unwrap_or_else(|error| {
        eprintln!("faulty: {error}");
        FAILED
    }))
}

fn run(words: &[String]) -> Result<u8, String> {
    let [image, fault, program, arguments @ ..] = words else {
        return Err("usage: faulty IMAGE FAULT COMMAND...".to_owned());
    };
    let fault = parse(fault).ok_or_else(|| format!("invalid fault {fault}"))?;
    let device = FaultyDevice::over(Path::new(image), &fault);
    let status = Command::new(program).args(arguments).arg(device.path()).status();
    let status = status.map_err(|error| format!("cannot run {program}: {error}"))?;
    eprintln!("{}", device.requests().len());
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILED))
}

fn parse(text: &str) -> Option<Fault> {
    let (kind, numbers) = text.split_once('=')?;
    let numbers: Vec<u64> = numbers.split(',').map(|it| it.parse().ok()).collect::<Option<_>>()?;
    match (kind, &numbers[..]) {
        ("unreadable", _) => Some(Fault::Unreadable(numbers)),
        ("outage", &[first, count]) => {
            Some(Fault::Outage(first as usize..first.saturating_add(count) as usize))
        }
        ("flaky", &[one_in @ 1..=u64::MAX, seed]) => Some(Fault::Flaky { one_in, seed }),
        _ => None,
    }
}
