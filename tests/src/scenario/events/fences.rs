//! The fencing of dead clients by an operator, where the manual says that nothing else ends a wait.
//!
//! # Invariants
//!
//! * It acts only if dead clients keep half of the volume, or if marks are enabled in use. So any
//!   other wait for a fence still fails the run.
//! * It begins long after the faults, when most runs have ended.

use super::Setup;
use crate::fixtures::journals::{items, newest_root, quarantined};
use crate::scenario::operator::{AdminRequest, Operator};
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::format::ClientId;
use outrider_core::format::records::{ClientKey, ClientPart, ClientRecord, ClientState, OwnerKind};
use outrider_core::format::wire::message::{ClientRequest, FenceConfirmation};
use std::time::Duration;
use zerocopy::FromBytes;

/// The time from the end of the events. Every late write has landed by then.
const DELAY: Duration = Duration::from_secs(130);

/// See the module.
pub(super) struct Fences {
    setup: Setup,
    /// Marks are enabled in use, or the volume has been found short of space.
    is_needed: bool,
    operator: Option<HostId>,
}

impl Fences {
    pub(super) fn add_to(world: &mut World, setup: Setup, enables_marks: bool) {
        world.add_workload(Fences { setup, is_needed: enables_marks, operator: None });
    }

    /// An evicted client whose process has ended.
    fn dead_client(&self, world: &World) -> Option<ClientId> {
        let (image, volume) = (world.disk().durable(), &self.setup.volume);
        let runs = |client| {
            let mut mounts = world.hosts().filter_map(|host| world.guest::<Platform>(host));
            mounts.any(|it| it.mount.client() == Some(client))
        };

        let records = items(image, volume, &newest_root(image, volume)?.fields().clients);
        records.into_iter().find_map(|(key, value)| {
            let key = ClientKey::read_from_bytes(key).ok()?;
            let (client, record) =
                (ClientId(key.client.get()), ClientRecord::read_from_bytes(value));
            let is_evicted = key == ClientKey::new(client, ClientPart::Client)
                && record.is_ok_and(|it| it.state == ClientState::Evicted as u8);
            (is_evicted && !runs(client)).then_some(client)
        })
    }
}

impl Workload for Fences {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let left = self.setup.end.plus(DELAY).since(world.now());
        if !left.is_zero() {
            return Some(left);
        }

        let (image, volume) = (world.disk().durable(), self.setup.volume);
        self.is_needed |= quarantined(image, &volume, OwnerKind::Client) > volume.blocks() / 2;
        let Some(client) = self.is_needed.then(|| self.dead_client(world)).flatten() else {
            return Some(SECOND * 5);
        };

        self.setup.mounts.iter().for_each(|host| world.fence_former(*host));
        let request = ClientRequest::Fence(FenceConfirmation { client, nonce: None });
        match self.operator {
            None => {
                self.operator = Some(world.add_host("operator", AdminRequest { volume, request }));
            }
            Some(host) => {
                world.with(host, |at: &mut Operator, _| {
                    if at.is_accepted || at.refusal.is_some() {
                        at.ask(request);
                    }
                });
            }
        }
        Some(MILLI * 100)
    }
}
