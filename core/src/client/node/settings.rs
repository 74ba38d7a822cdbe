//! The mount's part in a change of the [settings](crate::format::settings).
//!
//! # Invariants
//!
//! * `config.volume` has the confirmed settings of the leader's last notice. A notice is the
//!   first message of each session.
//! * The bounds against which roots, loans and compactions are checked cover a proposed size before
//!   the mount accepts it. The leader names no new block before that.
//! * The answer to a notice has a size of the device that was measured after the notice arrived.
//! * A mount fails if the confirmed settings need a larger device, or a feature that it lacks.

use super::engine::Engine;
use super::link::Link;
use super::refusal::Refusal;
use super::space::statfs::StatfsCache;
use crate::format::features::{INCOMPAT_KNOWN, INCOMPAT_QUOTAS};
use crate::format::wire::message::{ClientAnswer, Readiness, Reason, SettingsNotice};
use crate::mutant;
use crate::net::Ticket;

/// The part of a mount that follows the settings.
#[derive(Debug, Default)]
pub(super) struct Notices {
    /// The notice that is answered when the device has been measured.
    unanswered: Option<Ticket>,
    /// That notice proposes to require encryption.
    proposes_encryption: bool,
}

impl Notices {
    /// Whether a notice waits for the size of the device.
    pub(super) fn wants_device_size(&self) -> bool {
        self.unanswered.is_some()
    }

    /// Applies a notice.
    pub(super) fn on_notice(
        &mut self,
        ticket: Ticket,
        notice: &SettingsNotice,
        statfs: &mut StatfsCache,
        engine: &mut Engine<'_>,
    ) -> Result<(), Refusal> {
        self.unanswered = Some(ticket);
        self.proposes_encryption = notice.proposed.is_some_and(|it| it.requires_encryption());
        let unknown = notice.current.features & !INCOMPAT_KNOWN;
        if unknown != 0 {
            return Err(Refusal::UnknownFeatures(unknown));
        }
        let volume = &mut engine.config.volume;
        let old = *volume.settings();
        *volume = volume.with_settings(Some(&notice.current));
        let blocks = volume.blocks().max(notice.proposed.map_or(0, |it| it.blocks));
        mutant!(BoundRaisedLate => let blocks = volume.blocks());
        engine.reader.set_volume_blocks(blocks);
        engine.loans.set_volume_blocks(blocks);
        engine.compactor.set_volume_blocks(blocks);
        if volume.blocks() != old.blocks {
            statfs.refresh();
        }
        // Only the settings that the mount read at its start can have a feature too many.
        if old.features & !volume.settings().features & INCOMPAT_QUOTAS != 0 {
            engine.fs.accounts.disable();
        }
        Ok(())
    }

    /// Answers the last notice, now that the device is measured. The mount objects only if its
    /// connection would be refused: the leader judges sizes and features.
    pub(super) fn answer(
        &mut self,
        device: u64,
        engine: &Engine<'_>,
        link: &mut Link<'_>,
    ) -> Result<(), Refusal> {
        let Some(ticket) = self.unanswered.take() else { return Ok(()) };
        let objects = self.proposes_encryption && !link.leader.session.is_encrypted();
        mutant!(UnencryptedMountAgrees => let objects = false);
        let objection = objects.then_some(Reason::UNENCRYPTED);
        let answer = Readiness { device_blocks: device, features_known: INCOMPAT_KNOWN, objection };
        link.answer(ticket, Ok(ClientAnswer::SettingsNotify(answer)));
        let volume = engine.config.volume.blocks();
        if device < volume { Err(Refusal::SmallDevice { volume, device }) } else { Ok(()) }
    }
}
