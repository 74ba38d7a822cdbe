//! The thread that empties the trash.
//!
//! # Invariants
//!
//! * An entry expires only if no PersistentVolume names it, in a list that was requested after the
//!   entry was chosen. So none expires while the API server is unreachable.
//! * A controller that does not use the API server knows of no PersistentVolume.

use super::service::Controller;
use crate::error::{ErrorLog, Result};
use crate::kubernetes::api::Api;
use crate::kubernetes::objects::{Holders, holders};
use crate::metrics::TRASH_ENTRIES;
use crate::volume::pressure::{self, Pressure};
use crate::volume::trash::{Entry, Expiry, INTERVAL_MAX, Trash};
use crate::volume::{Lock, Mounted, metadata_quotas};
use outrider_hosted::sys::log;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::Status;

/// The time between two steps while the trash has entries.
const TICK: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(super) struct Retention {
    /// How long a deleted claim can be restored, unless its class has the parameter trashTime.
    #[arg(long, default_value = "24h", value_parser = super::parameters::parse_trash_time)]
    trash_time: Duration,
    /// Deleted claims can expire early while less of the volume is free. 0 turns that off.
    #[arg(long, env = "OUTRIDER_TRASH_MIN_FREE_PERCENT", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u8).range(..=100))]
    trash_min_free_percent: u8,
}

pub(super) struct Purge {
    controller: Arc<Controller>,
    api: Option<Api>,
    /// The time between two looks at an empty trash, which other processes may fill.
    idle_interval: Duration,
    expiry: Expiry,
    pressure: Pressure,
    /// Since when the free space has been low without an early expiry.
    low_since: Option<Instant>,
    measure_at: Instant,
    /// The entries that the log has shown as named by a PersistentVolume.
    logged: HashSet<String>,
}

impl Purge {
    pub(super) fn new(controller: Arc<Controller>, api: Option<Api>, rules: &Retention) -> Purge {
        Purge {
            controller,
            api,
            idle_interval: (rules.trash_time / 10).min(INTERVAL_MAX),
            expiry: Expiry::new(rules.trash_time),
            pressure: Pressure::new(rules.trash_min_free_percent),
            low_since: None,
            measure_at: Instant::now(),
            logged: HashSet::new(),
        }
    }

    pub(super) fn run(mut self) -> ! {
        let (mut errors, mut idle_until) = (ErrorLog::default(), Instant::now());
        loop {
            if self.controller.take_has_deleted() {
                (idle_until, self.measure_at) = (Instant::now(), Instant::now());
            }
            if idle_until <= Instant::now() && errors.check(self.step()) == Some(0) {
                (idle_until, self.low_since) = (Instant::now() + self.idle_interval, None);
            }
            std::thread::sleep(TICK);
        }
    }

    /// Returns the number of entries that are left. A part that fails does not stop the others.
    fn step(&mut self) -> Result<usize> {
        let volume = self.controller.state().volume()?;
        let (trash, mut due) = (Trash::open(&volume)?, Vec::new());
        let result = metadata_quotas::measure(&volume)
            .and(self.expiry.step(&trash, &mut due))
            .and(self.expire(&trash, &due))
            .and(self.expire_early(&volume, &trash));
        let left = trash.list()?.len();
        TRASH_ENTRIES.set(left as i64);
        result.and(trash.remove_expired()).map(|()| left)
    }

    fn expire(&mut self, trash: &Trash<'_>, due: &[Entry]) -> Result<()> {
        let holders = self.holders(&Vec::from_iter(due))?;
        let unused = due.iter().filter(|entry| !holders.contains_key(&entry.claim));
        unused.map(|entry| trash.expire_if_present(entry)).fold(Ok(()), Result::and)
    }

    fn expire_early(&mut self, volume: &Mounted, trash: &Trash<'_>) -> Result<()> {
        if trash.list()?.is_empty() || !self.pressure.is_low(volume)? {
            (self.low_since, self.measure_at) = (None, Instant::now());
            return Ok(());
        }
        // The first step only takes note, since the figure lags behind other nodes' deletions.
        let now = Instant::now();
        let low_for = now - *self.low_since.get_or_insert(now);
        if low_for.is_zero() || now < self.measure_at {
            return Ok(());
        }
        self.measure_at = now + (low_for / 10).min(INTERVAL_MAX);
        let _lock = volume.lock(Lock::Removal)?;
        let began = Instant::now();
        let shortage = self.pressure.measure(volume)?;
        // A search for clones in a large trash must leave the mount to the pods.
        self.measure_at = self.measure_at.max(began + began.elapsed() * 4);
        let wanted = shortage.choose(|_| true);
        if wanted.is_empty() {
            return Ok(());
        }
        let (holders, space) = (self.holders(&wanted)?, pressure::describe(volume)?);
        for entry in shortage.choose(|entry| !holders.contains_key(&entry.claim)) {
            let name = entry.name();
            log::warn(&format!("the volume is nearly full, so {name} expires early; {space}"));
            trash.expire_if_present(entry)?;
            (self.low_since, self.measure_at) = (None, now);
        }
        Ok(())
    }

    /// Lists the PersistentVolumes if there are entries to expire, and logs which of those stay.
    fn holders(&mut self, entries: &[&Entry]) -> Result<Holders> {
        let (Some(api), [_, ..]) = (&self.api, entries) else { return Ok(Holders::new()) };
        let holders = holders(api, self.controller.state().uuid()).map_err(|error| {
            Status::new(error.code(), format!("the trash is not emptied: {}", error.message()))
        })?;
        for entry in entries {
            if let Some(volumes) = holders.get(&entry.claim)
                && self.logged.insert(entry.name())
            {
                let (entry, volume) = (entry.name(), &volumes[0].name);
                log::warn(&format!(
                    "the trash keeps {entry}, because PersistentVolume {volume} names it; run \
                     outrider-csi trash restore, or delete that volume"
                ));
            }
        }
        Ok(holders)
    }
}
