//! `outrider servers`: lists, adds and removes the servers of a volume that is in use.
//!
//! # Invariants
//!
//! * Adding a server of the volume, or removing a slot that has none, succeeds and changes nothing.

use super::server::{parse_manual_fence, parse_slot};
use crate::admin::connection::{self, Target};
use crate::admin::settings::{self, Changed};
use crate::daemon::server::setup::lock_slot;
use crate::failure::Failure;
use crate::output;
use crate::volume::device::DeviceReader;
use crate::volume::device::reservation::register;
use crate::volume::exclusive::in_use::QuorumBlocks;
use crate::volume::servers::slot_writer;
use crate::volume::servers::{ServerSlot, SlotState, watch_slots};
use clap::{Args, Subcommand};
use outrider_core::format::quorum::Slot;
use outrider_core::format::settings::Settings;
use outrider_core::format::super_block::Super;
use outrider_core::quorum::{ManualFence, Refusal, Slots};
use outrider_core::server::ServerEvent;
use outrider_hosted::platform::clock::Polling;
use outrider_hosted::sys::host::show_id;
use outrider_hosted::sys::waiting::Waiting;
use outrider_util::command;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

/// Leases for which a new server is awaited: enough to enter its slot.
const START_LEASES: u32 = 5;
/// Pause before a new server is looked for again.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// List, add or remove the servers of a volume while it is in use.
///
/// To add a server, start it with outrider server --slot NR --address ADDR:PORT, then add its slot.
/// To move one, stop it and start it with another --address. To remove one, stop it, then remove
/// its slot.
///
/// A server that is added must be reachable from this host. Adding one twice, or removing a slot
/// that has none, succeeds and changes nothing. The list needs no running server.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the servers, and those that run but have not been added.
    List {
        #[command(flatten)]
        common: Common,
    },
    /// Add a running server, which can then become the leader.
    Add {
        /// Its quorum slot.
        #[arg(value_name = "NR", value_parser = parse_slot)]
        slot: Slot,
        #[command(flatten)]
        common: Common,
    },
    /// Remove a server that is not running.
    Remove {
        /// Confirm that the server, which has this ID, is permanently fenced.
        ///
        /// Needed only if it ran on another host and was not shut down cleanly; the error message
        /// gives the ID. A server that is not really fenced can corrupt metadata.
        #[arg(long, value_name = "ID", value_parser = parse_manual_fence)]
        fenced: Option<ManualFence>,
        /// Its quorum slot.
        #[arg(value_name = "NR", value_parser = parse_slot)]
        slot: Slot,
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Debug, Args)]
struct Common {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// A path in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    path: PathBuf,
}

impl Options {
    pub(super) fn path(&mut self) -> &mut PathBuf {
        let (Action::List { common } | Action::Add { common, .. } | Action::Remove { common, .. }) =
            &mut self.action;
        &mut common.path
    }
}

/// The volume that the command works on.
struct Servers {
    target: Target,
    reader: DeviceReader,
    volume: Super,
    json: bool,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    match &options.action {
        Action::List { common } => Servers::open(common)?.list(),
        Action::Add { slot, common } => Servers::open(common)?.add(*slot),
        Action::Remove { fenced, slot, common } => Servers::open(common)?.remove(*slot, *fenced),
    }
}

impl Servers {
    fn open(common: &Common) -> Result<Servers, Failure> {
        let target = Target::find(&common.path)?;
        target.check_served()?;
        let reader = DeviceReader::open(&target.device)?;
        Ok(Servers { volume: reader.volume()?, target, reader, json: common.json })
    }

    fn list(&self) -> Result<(), Failure> {
        let Servers { reader, volume, .. } = self;
        let (members, blocks) = (Slots::of(volume), QuorumBlocks::read(reader)?);
        let all = Slot::ALL.into_iter().fold(Slots::NONE, Slots::with);
        let found = watch_slots(reader, volume, all, None)?;
        let leader = connection::leader(reader, volume)?.map(|leader| leader.term.slot());
        let mut rows = vec![output::heading(["SLOT", "STATE", "ADDRESS"])];
        let mut values = Vec::new();
        for ServerSlot { slot, state, .. } in found {
            let is_added = members.contains(slot);
            let state = match state {
                SlotState::Running if !is_added => "waiting",
                _ if !is_added => continue,
                SlotState::Running if leader == Some(slot.number()) => "leader",
                SlotState::Running => "standby",
                SlotState::New => "new",
                SlotState::Stopped => "stopped",
                SlotState::Down => "down",
                SlotState::Corrupt => "corrupt",
            };
            let address = blocks.address(volume, slot);
            let shown = address.map_or("unknown".to_owned(), |address| address.to_string());
            rows.push(vec![slot.to_string(), state.to_owned(), shown]);
            values.push(json!({
                "slot": slot.number(),
                "state": state,
                "endpoint": address.map(|address| address.endpoint.to_string()),
                "host_name": address.and_then(|address| Some(address.name?.to_string())),
            }));
        }
        if self.json {
            let device = self.target.device.display().to_string();
            return output::show(&json!({ "device": device, "servers": values }), true);
        }
        let mut text = String::new();
        output::table(&mut text, &rows);
        output::put(text.as_bytes())
    }

    fn add(&self, slot: Slot) -> Result<(), Failure> {
        if !Slots::of(&self.volume).contains(slot) {
            self.await_server(slot)?;
        }
        let changed = self.change(|voters| Ok(voters.with(slot)))?;
        self.report(slot, &changed, ["added slot", "already has slot"])
    }

    fn remove(&self, slot: Slot, fenced: Option<ManualFence>) -> Result<(), Failure> {
        let (name, device) = (self.reader.name(), &self.target.device);
        let without = |voters: Slots| match voters.without(slot) {
            Slots::NONE => Err(Failure::new(format!(
                "slot {slot} is the last server of {name}; add another with outrider servers add \
                 first"
            ))),
            rest => Ok(rest),
        };
        without(Slots::of(&self.volume))?;
        let refused = |refusal| self.explain(slot, refusal);
        match self.state(slot)? {
            SlotState::New | SlotState::Stopped => {}
            SlotState::Running => return Err(refused(Refusal::SlotInUse)),
            SlotState::Down | SlotState::Corrupt => {
                let locks = lock_slot(device, &self.volume, slot, false)?;
                let identity = locks.identity(&self.volume, fenced)?;
                register(device)?;
                slot_writer::release(device, &self.volume, slot, identity)?.map_err(refused)?;
            }
        }
        self.report(slot, &self.change(without)?, ["removed slot", "has no server in slot"])
    }

    fn state(&self, slot: Slot) -> Result<SlotState, Failure> {
        Ok(watch_slots(&self.reader, &self.volume, Slots::NONE.with(slot), None)?[0].state)
    }

    /// Waits until the slot's server responds at its address, so that a mistyped one is noticed.
    fn await_server(&self, slot: Slot) -> Result<(), Failure> {
        let Servers { reader, volume, .. } = self;
        let lease = Duration::from_millis(volume.fields().limits.lease_ms.get().into());
        let name = reader.name();
        let _waiting = Waiting::on(format!("the server of slot {slot} to respond"));
        let polling = Polling::start(lease * START_LEASES, POLL_INTERVAL);
        loop {
            let is_running = self.state(slot)? == SlotState::Running;
            let why = match QuorumBlocks::read(reader)?.address(volume, slot).filter(|_| is_running)
            {
                Some(at) => match connection::is_compatible(volume, at.endpoint) {
                    Ok(true) => return Ok(()),
                    Ok(false) => return Err(Failure::new(connection::server_too_old())),
                    Err(why) => format!(
                        "the server of slot {slot} is not responding at {at}: {why}; restart it \
                         with an --address that the clients can reach"
                    ),
                },
                None => format!(
                    "no server is running in slot {slot} of {name}; start one with {start}, then \
                     repeat the command",
                    start =
                        command!("outrider server --slot {} --address ADDR:PORT", slot.number())
                ),
            };
            if !polling.pause() {
                return Err(Failure::new(why));
            }
        }
    }

    fn change(&self, edit: impl Fn(Slots) -> Result<Slots, Failure>) -> Result<Changed, Failure> {
        settings::change(&self.target, |current| {
            Ok(Settings { voters: edit(Slots::from_mask(current.voters))?.mask(), ..*current })
        })
    }

    fn explain(&self, slot: Slot, refusal: Refusal) -> Failure {
        let server = format!("the server of slot {slot} of {}", self.reader.name());
        Failure::new(match refusal {
            Refusal::SlotInUse => format!("{server} is running; stop it first"),
            Refusal::Unfenced { incarnation, .. } => format!(
                "{server} was not shut down cleanly; run this command on its host or, if that is \
                 fenced, confirm with --fenced {}",
                show_id(incarnation.0)
            ),
            Refusal::Corrupt => format!(
                "{server} has a corrupt quorum block; if it is not running, confirm with --fenced \
                 any"
            ),
            other => format!("{server} was not removed: {}", ServerEvent::Refused(other)),
        })
    }

    fn report(
        &self,
        slot: Slot,
        changed: &Changed,
        [done, needless]: [&str; 2],
    ) -> Result<(), Failure> {
        let is_changed = changed.before.voters != changed.after.voters;
        if self.json {
            let slots = Slots::from_mask(changed.after.voters).iter().map(Slot::number);
            let value = json!({
                "device": self.target.device.display().to_string(),
                "slot": slot.number(),
                "changed": is_changed,
                "slots": slots.collect::<Value>(),
            });
            return output::show(&value, true);
        }
        let what = if is_changed { done } else { needless };
        output::put(format!("{}: {what} {slot}\n", self.reader.name()).as_bytes())
    }
}
