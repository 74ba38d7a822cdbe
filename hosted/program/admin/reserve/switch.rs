//! `outrider reserve on` and `off`.
//!
//! # Invariants
//!
//! * The device is reserved only while the settings tell hosts to register. So a command that is
//!   interrupted locks no host out, and can be repeated.
//! * It is first reserved when every running node's key is on the device, unless that is forced.
//! * `on` reserves before the mounts may, and through one path. Paths with separate states then
//!   disagree, whereas mounts might reserve each of them.

use super::nodes::{self, Node};
use super::test::{Verdict, record, test};
use crate::admin::connection::Target;
use crate::admin::settings;
use crate::failure::Failure;
use crate::output;
use crate::volume::device::DeviceReader;
use crate::volume::device::reservation::{device_error, find_volume, open_host, volume_if_any};
use crate::volume::exclusive::offline::Unproven;
use crate::volume::metadata::reader::Volume;
use crate::volume::offline::tune::{Overrides, Unused};
use outrider_core::format::settings::{SWITCH_PREEMPT_TESTED, Settings};
use outrider_core::format::super_block::{Changes, Super};
use outrider_core::format::wire::message::ReservationKey;
use outrider_core::reservation::{Host, Lock, Mode};
use outrider_hosted::platform::clock::Polling;
use outrider_hosted::platform::reservation::{Error, LinuxHost, Reservation};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log::warn;
use outrider_util::command;
use std::path::Path;
use std::time::Duration;

/// How long the nodes get to register, in addition to two leases.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The key with which a device without a volume is cleared.
const ANONYMOUS_KEY: u64 = u64::from_be_bytes(*b"outrider");

fn set_mode(target: &Target, mode: Mode) -> Result<(), Failure> {
    let change = |old: &Settings| Ok(Settings { switches: mode.applied_to(old.switches), ..*old });
    settings::change(target, change).map(drop)
}

fn report(path: &Path, what: &str) -> Result<(), Failure> {
    output::put(format!("{}: {what}\n", plain(path.display())).as_bytes())
}

pub(crate) fn on(target: &Target, force: bool) -> Result<(), Failure> {
    let path = &target.device;
    let reader = DeviceReader::open(path)?;
    let (volume, name) = (reader.volume_to_use()?, reader.name());
    let failed = |error| device_error(path, "reserve", &error);
    let mut host = open_host(path, &volume).map_err(failed)?;
    let before = Mode::of(volume.settings());
    match (host.device().state().map_err(failed)?.reservation(), before) {
        (Reservation::None, _) | (Reservation::AllRegistrants, Mode::Register | Mode::Enforce) => {}
        (Reservation::AllRegistrants | Reservation::Other(_), _) => {
            return Err(Failure::new(format!(
                "{name} is reserved by another program; stop that, then run {off}",
                off = command!("outrider reserve off --force {}", path)
            )));
        }
    }
    let leader = nodes::running_leader(&reader, &volume)?;
    if before == Mode::Enforce {
        host.register_once().and_then(|()| reserve(&host)).map_err(failed)?;
        return report(path, "reservations are on");
    }
    host.device().check_whole().map_err(failed)?;
    let nodes = nodes::list(&reader, &volume, &leader)?;
    set_mode(target, Mode::Register)?;
    if volume.settings().switches & SWITCH_PREEMPT_TESTED != 0 {
        // The volume may have been copied to another device since that test.
        record(target, false);
    }
    let registered = register_all(path, &mut host, &volume, &nodes, force);
    if let Err(refusal) = registered.and_then(|()| reserve(&host).map_err(failed)) {
        return Err(undo(target, &mut host, refusal));
    }
    set_mode(target, Mode::Enforce)?;
    let verdict = match host.is_locked(Lock::Hold) {
        true => Err(Failure::new("it would fail the writes of this host's guests")),
        false => nodes::running_leader(&reader, &volume)
            .and_then(|leader| test(path, &volume, &leader, &mut host)),
    };
    if verdict.as_ref().is_ok_and(Verdict::has_passed) {
        record(target, true);
    }
    match verdict {
        Ok(Verdict::Fenced(fenced)) => {
            report(path, "reservations are on")?;
            report(path, &fenced.describe())
        }
        Ok(Verdict::Unfenced(refusal)) => Err(undo(target, &mut host, refusal)),
        Err(Failure { what, .. }) => {
            warn(&format!("no test has ended, so run outrider reserve test later: {what}"));
            // The test may have left this host without its registration.
            host.register_once().map_err(failed)?;
            report(path, "reservations are on")
        }
    }
}

/// Registers this host, and requires that the nodes register too, unless that is forced.
fn register_all(
    path: &Path,
    host: &mut LinuxHost,
    volume: &Super,
    nodes: &[Node],
    force: bool,
) -> Result<(), Failure> {
    let missing = host.register_once().and_then(|()| unregistered(host, volume, nodes));
    let missing = missing.map_err(|error| device_error(path, "reserve", &error))?.join(", ");
    if !missing.is_empty() && !force {
        return Err(Failure::new(format!(
            "{missing} did not register with {}, and would be locked out; see their logs, and \
             whether they use a gateway with separate reservations. If they run in guests, start \
             outrider reserve hold on their hypervisors, and use --force",
            path.display()
        )));
    }
    if !missing.is_empty() {
        warn(&format!("not registered, and never preempted: {missing}"));
    }
    Ok(())
}

/// Reserves the device, and requires that all working paths show that.
fn reserve(host: &LinuxHost) -> Result<(), Error> {
    host.device().reserve(host.key())?;
    host.device().state()?.check()?;
    host.device().warn_unless_persistent();
    Ok(())
}

/// Turns reservations off again. Returns the refusal, with what remains to be done.
fn undo(target: &Target, host: &mut LinuxHost, refusal: Failure) -> Failure {
    let mut undo = || {
        if host.device().state().map(|state| state.reservation()) != Ok(Reservation::None) {
            set_mode(target, Mode::Register)?;
            clear(host).map_err(|error| device_error(&target.device, "clear", &error))?;
        }
        set_mode(target, Mode::Off)
    };
    if let Err(Failure { what, .. }) = undo() {
        return Failure::new(format!("{}; run outrider reserve off ({what})", refusal.what));
    }
    if let Err(error) = clear(host) {
        let name = plain(target.device.display());
        warn(&format!("{name}: some keys stay registered, which is harmless: {error}"));
    }
    refusal
}

/// Waits for the nodes to register. Returns those that have not.
fn unregistered(host: &LinuxHost, volume: &Super, nodes: &[Node]) -> Result<Vec<String>, Error> {
    let lease = Duration::from_millis(volume.fields().limits.lease_ms.get().into());
    let polling = Polling::start(REGISTER_TIMEOUT + lease * 2, POLL_INTERVAL);
    loop {
        let keys = host.device().state()?.keys();
        let missing = nodes.iter().filter(|node| !node.is_evicted && !node.is_listed_in(&keys));
        let missing: Vec<String> = missing.map(Node::describe).collect();
        if missing.is_empty() || !polling.pause() {
            return Ok(missing);
        }
    }
}

/// Removes all registrations and the reservation, if there are any.
fn clear(host: &mut LinuxHost) -> Result<(), Error> {
    if host.device().state()?.keys().is_empty() {
        return Ok(());
    }
    host.register_once()?;
    host.device().clear(host.key())
}

pub(crate) fn off(target: &Target, force: bool) -> Result<(), Failure> {
    let path = &target.device;
    let found = find_volume(path);
    let host = match (&found, ReservationKey::new(ANONYMOUS_KEY)) {
        (Some((volume, _)), _) => open_host(path, volume),
        (None, key) => LinuxHost::open(path, 0, key.expect("it is not 0")),
    };
    let failed = |error| device_error(path, "clear the reservation of", &error);
    // A copy of the volume may be on a device without reservations, and still have the setting.
    let mut host = match host.and_then(|host| Ok((host.device().state()?.reservation(), host))) {
        Ok(found) => Some(found),
        Err(Error::Unsupported(_)) => None,
        Err(error) => return Err(failed(error)),
    };
    let is_reserved = host.as_ref().is_some_and(|(found, _)| *found != Reservation::None);
    if host.is_none() && found.is_some_and(|(_, mode)| mode != Mode::Off) {
        warn(&format!(
            "{} has no reservations on this host; if another host sees them, run outrider reserve \
             off --force there afterwards",
            path.display()
        ));
    }
    let mut clear = || host.as_mut().map_or(Ok(()), |(_, host)| clear(host)).map_err(failed);
    let name = path.display();
    match found {
        Some((volume, Mode::Register | Mode::Enforce)) => {
            if let Err(failure) = turn_off(target, &volume, &mut clear) {
                if !force {
                    return Err(failure);
                }
                clear()?;
                warn(&format!("the setting is unchanged: {}", failure.what));
                return report(path, "the device is cleared, until the volume is mounted again");
            }
        }
        Some((_, Mode::Off)) | None if force => clear()?,
        Some((_, Mode::Off)) | None if is_reserved => {
            volume_if_any(path)?;
            return Err(Failure::new(format!(
                "{name} is reserved, but not by a volume on it; if no other program relies on the \
                 reservation, use --force"
            )));
        }
        Some((_, Mode::Off)) => {}
        None => drop(DeviceReader::open(path)?.volume()?),
    }
    report(path, "reservations are off")
}

/// Changes the setting through the leader or, if none runs, offline.
fn turn_off(
    target: &Target,
    volume: &Super,
    clear: &mut dyn FnMut() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let path = &target.device;
    if target.mounted.is_some() || nodes::leader(&DeviceReader::open(path)?, volume)?.is_some() {
        set_mode(target, Mode::Register)?;
        clear()?;
        set_mode(target, Mode::Off)?;
        // Hosts may have registered again meanwhile.
        return clear();
    }
    let device = DeviceReader::open_with_retries(path)?;
    let volume = Volume { super_block: device.volume_to_use()?, device };
    let switches = Some(Mode::Off.applied_to(volume.super_block.settings().switches));
    let overrides = Overrides { fenced: &[], forget_commits: false };
    let unused = Unused::prove(path, volume, &overrides).map_err(|unproven| {
        let remedy = "outrider reserve off lacks that option: start a server first, or use --force";
        match unproven {
            Unproven::Unfenced(what) => Failure::new(format!("{what} ({remedy})")),
            Unproven::Failed(failure) => failure,
        }
    })?;
    clear()?;
    unused.change(&Changes { switches, ..Changes::default() }, None).map(drop)
}
