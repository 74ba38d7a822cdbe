//! The mount's part in a change of the [settings](crate::format::settings).
//!
//! # Invariants
//!
//! * `config.volume` has the confirmed settings of the leader's last notice. On a volume whose
//!   settings can change, a notice is the first message of each session.
//! * The bounds against which roots, loans and compactions are checked cover a proposed size before
//!   the mount accepts it. The leader names no new block before that.
//! * The answer to a notice has a size of the device that was measured after the notice arrived.
//! * A mount fails if the confirmed settings need a larger device, or a feature that it lacks.

use super::Mount;
use super::shutdown::Refusal;
use crate::format::features::{INCOMPAT_KNOWN, INCOMPAT_QUOTAS};
use crate::format::settings::Settings;
use crate::format::wire::message::{ClientAnswer, Outcome, Readiness, Reason, SettingsNotice};
use crate::mutant::{Mutant, is_active};
use crate::net::Ticket;
use outrider_hal::Instant;

impl Mount<'_> {
    /// The confirmed settings of the volume, as far as the mount knows them.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        self.engine.config.volume.settings()
    }

    /// Handles a notice. It is answered when the device has been measured.
    pub(super) fn on_notice(&mut self, now: Instant, ticket: Ticket, notice: &SettingsNotice) {
        self.notice = Some((ticket, notice.proposed));
        let unknown = notice.current.features & !INCOMPAT_KNOWN;
        if unknown != 0 {
            return self.refuse_settings(now, Refusal::UnknownFeatures(unknown));
        }
        let old = *self.settings();
        self.engine.config.volume = self.engine.config.volume.with_settings(Some(&notice.current));
        let proposed = notice.proposed.filter(|_| !is_active(Mutant::BoundRaisedLate));
        let blocks = self.engine.config.volume.blocks().max(proposed.map_or(0, |it| it.blocks));
        self.engine.reader.set_volume_blocks(blocks);
        self.engine.loans.set_volume_blocks(blocks);
        self.engine.compactor.set_volume_blocks(blocks);
        if *self.settings() != old {
            self.on_settings_changed(now, &old);
        }
    }

    /// Answers the last notice, now that the device is measured.
    pub(super) fn answer_notice(&mut self, now: Instant, device: u64) {
        let Some((ticket, proposed)) = self.notice.take() else { return };
        let objection = proposed.and_then(|proposed| self.objection(&proposed));
        let answer = Readiness { device_blocks: device, features_known: INCOMPAT_KNOWN, objection };
        let answer = Outcome::Done(ClientAnswer::SettingsNotify(answer));
        // This fails only for a stale ticket, whose sender no longer waits.
        let _ = self.link.leader.session.answer(ticket, &answer);
        let volume = self.engine.config.volume.blocks();
        if device < volume {
            self.refuse_settings(now, Refusal::SmallDevice { volume, device });
        }
    }

    fn refuse_settings(&mut self, now: Instant, refusal: Refusal) {
        if !self.has_ended() {
            self.refuse(now, refusal);
        }
    }

    /// The reason why the mount cannot follow a proposal. The leader judges sizes and features.
    fn objection(&self, _proposed: &Settings) -> Option<Reason> {
        None
    }

    /// Called when the confirmed settings have changed.
    fn on_settings_changed(&mut self, _now: Instant, old: &Settings) {
        if self.engine.config.volume.blocks() != old.blocks {
            self.statfs.refresh();
        }
        // Only the settings that the mount read at its start can have a feature too many.
        if old.features & !self.settings().features & INCOMPAT_QUOTAS != 0 {
            self.engine.fs.accounts.disable();
        }
    }
}
