//! Running a check on a volume that may be in use.
//!
//! # Invariants
//!
//! * All findings describe one committed state; otherwise the check fails as too busy.
//! * If there is a leader, that state is pinned while it is read.

use crate::admin::pin::RootPin;
use crate::failure::Failure;
use crate::volume::device::{DeviceReader, carved, drive};
use crate::volume::journals::{self, Journal};
use crate::volume::reader::Volume;
use outrider_core::check::{ATTEMPTS, Check, Finding};
use outrider_hosted::platform::disk::Access;
use std::path::Path;

/// Maximum number of findings that are stored. Further findings are only counted.
const FINDINGS_MAX: usize = 10_000;

/// The result of a check.
pub(crate) struct Checked {
    pub(crate) check: Check<'static>,
    pub(crate) findings: Vec<Finding>,
    /// The leader kept the checked state pinned until the end.
    pub(crate) pinned: bool,
    /// The number of journal entries that the checked root lacks; `None` if they are unreadable.
    pub(crate) unreplayed: Option<u64>,
}

/// Checks the volume on `device`. Calls `progress` after every step.
pub(crate) fn check_volume(
    device: &Path,
    mut progress: impl FnMut(&Check<'_>),
) -> Result<Checked, Failure> {
    let reader = DeviceReader::open(device)?;
    let volume = reader.volume()?;
    let mut check = carved(|arena| Check::carve(arena, &volume))?;
    let (mut findings, mut attempt) = (Vec::new(), check.attempt());
    // Each attempt takes its pin before it reads the root ring.
    let (mut pin, mut chosen) = (RootPin::begin(&reader, &volume), false);
    let mut taken = true;
    while taken && !check.is_done() {
        taken = false;
        drive(&mut check, device, Access::ReadOnly, |check| {
            progress(check);
            if attempt != check.attempt() {
                attempt = check.attempt();
                findings.clear();
                // Release the old pin before requesting a new one.
                drop(pin.take());
                (pin, chosen) = (RootPin::begin(&reader, &volume), false);
            }
            if let Some(root) = check.root().copied().filter(|_| !chosen) {
                chosen = true;
                match pin.as_mut().is_some_and(|pin| pin.choose(&root)) {
                    true => check.pin(),
                    false => pin = None,
                }
            }
            while let Some(finding) = check.poll_finding() {
                taken = true;
                if findings.len() < FINDINGS_MAX {
                    findings.push(finding);
                }
            }
            if check.needs_pin_confirmation() {
                taken = true;
                check.pin_held(pin.as_mut().is_some_and(RootPin::holds));
            }
        })?;
    }
    let name = reader.name();
    if check.is_busy() {
        return Err(Failure::new(format!(
            "{name} is too busy: it changed during each of {ATTEMPTS} attempts; retry under a \
             lower write load"
        )));
    }
    if !check.is_done() {
        return Err(Failure::new(format!("the check of {name} did not complete")));
    }
    let volume = Volume { device: reader, super_block: volume };
    let journals = check.root().and_then(|root| journals::read(&volume, root).ok());
    let unreplayed =
        journals.map(|all| all.iter().map(Journal::entries).fold(0, u64::saturating_add));
    let pinned = pin.as_mut().is_some_and(RootPin::holds);
    Ok(Checked { check, findings, pinned, unreplayed })
}
