//! The acceptance of incidents after each event, and the events that aim to cause one.
//!
//! # Invariants
//!
//! * Incidents are accepted only after the [oracle](super::health) has seen all that it waits for.
//! * No incident outlasts its event, so none can explain a later fault.
//! * An event that harms no node, and does not fill the volume, leaves no incident. But the server
//!   image reports its errors only when it next leads, which can be in such an event.

use super::hosts::{Outage, Writes};
use super::workload::Workload;
use super::{POLL_INTERVAL, Soak, array};
use outrider_cluster::Failure;
use outrider_cluster::wait::until;
use std::cell::RefCell;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

const LIST: &str = "incidents list $DEVICE";
/// The time without a report after which no other is on its way. A node retries every 5 s.
const QUIET: Duration = Duration::from_secs(7);
/// The time for which the workers stay held, so that a probe finds its lock on its host.
const PROBE_TIME: Duration = Duration::from_secs(2);
/// A mount retries a write for 5 s, and pauses while a leader on its host is replaced.
const REFUSAL: Duration = Duration::from_secs(10);

impl Soak<'_> {
    /// Has the device refuse a host's writes, until one that it has acknowledged is lost. Then it
    /// refuses those of all hosts for `total`, which ends the term of a leader that knows the loss.
    ///
    /// The opposite order would lose nothing: a mount whose lease has expired keeps its writes.
    pub(super) fn lose_writes(&mut self, host: usize, total: Duration) -> Result<(), Failure> {
        if self.probe(host, Outage::Writes, REFUSAL, Workload::write_unsynced)? == Some(true) {
            self.count("(probes whose write was acknowledged)");
        }
        self.fail_all().disturb_writes(Writes::Failing, total)
    }

    /// Takes the device from a host that keeps its network, and has that host read from it.
    pub(super) fn lose_device(&mut self, host: usize, length: Duration) -> Result<(), Failure> {
        if self.probe(host, Outage::AllPaths, length, Workload::read_directly)? == Some(false) {
            self.count("(probes whose read has failed)");
        }
        Ok(())
    }

    /// Carries out an outage, and makes a request just after it has begun. Returns whether that has
    /// succeeded, unless it has waited.
    fn probe(
        &mut self,
        host: usize,
        outage: Outage,
        length: Duration,
        request: fn(&Workload, usize) -> Result<bool, Failure>,
    ) -> Result<Option<bool>, Failure> {
        self.say(&format!("  of host {host}, for {length:.1?}"));
        let work = Arc::clone(&self.work);
        let held = work.hold();
        work.read_directly(host)?;
        work.overwrite(host)?;

        self.fail(host).hosts.set_outage(host, outage, true)?;
        thread::scope(|scope| {
            let prober = scope.spawn(|| request(&work, host));
            let is_prompt = until(PROBE_TIME, || prober.is_finished().then_some(())).is_some();
            drop(held);

            let lasted = self.sleep(length).and(self.hosts.set_outage(host, outage, false));
            let has_succeeded = prober.join().expect("a panic aborts");
            lasted.and(has_succeeded).map(|has_succeeded| is_prompt.then_some(has_succeeded))
        })
    }

    /// Waits until `status` has shown each fault, and accepts the incidents. The cluster is whole.
    pub(super) fn settle_incidents(&mut self) -> Result<(), Failure> {
        self.work.note_recovery();
        if std::mem::take(&mut self.expects_incidents) {
            // A doubt that is settled later would leave its incident in another event.
            self.run(0, "outrider checksums add -r $MOUNT/load")?;
            self.wait_for_reports()?;
            self.wait_until_shown()?;
            self.accept_incidents()?;
            self.image_may_report = self.options.has_image() && !self.image_leads()?;
        } else {
            self.accept_late_error_of_image()?;
            self.require_no_incident()?;
            self.wait_until_shown()?;
        }
        self.work.note_acceptance();
        Ok(())
    }

    fn image_leads(&self) -> Result<bool, Failure> {
        Ok(self.leader()? == self.clients.len())
    }

    /// Accepts the image's errors from an earlier event, if those are the only incidents.
    fn accept_late_error_of_image(&mut self) -> Result<(), Failure> {
        if !self.image_may_report {
            return Ok(());
        }
        if self.image_leads()? {
            self.wait_for_reports()?;
            self.image_may_report = false;
        }

        // Of all nodes, only the image has no host name.
        let list = self.hosts.ask(0, LIST)?;
        let is_late = |entry: &serde_json::Value| {
            (entry["kind"] == "error" || entry["kind"] == "failed-io") && entry["host"].is_null()
        };
        if array(&list["incidents"]).iter().all(is_late) { self.accept_incidents() } else { Ok(()) }
    }

    /// Fails if an incident is listed.
    pub(super) fn require_no_incident(&self) -> Result<(), Failure> {
        let list = self.hosts.ask(0, LIST)?;
        match list["incidents"].as_array() {
            Some(incidents) if incidents.is_empty() => Ok(()),
            _ => Err(Failure(format!("an incident is listed without a fault: {list}"))),
        }
    }

    fn wait_for_reports(&self) -> Result<(), Failure> {
        let last = RefCell::new((None, Instant::now()));
        self.wait("no more incidents are reported", LIST, |list| {
            let incidents = list["incidents"].as_array()?;
            let (seen, since) = &mut *last.borrow_mut();
            if seen.as_ref() != Some(incidents) {
                *seen = Some(incidents.clone());
                *since = Instant::now();
            }
            (since.elapsed() >= QUIET).then_some(())
        })
    }

    /// The oracle ends this wait with a violation, if need be.
    fn wait_until_shown(&self) -> Result<(), Failure> {
        while !self.work.are_faults_shown()? {
            self.sleep(POLL_INTERVAL)?;
        }
        Ok(())
    }

    fn accept_incidents(&mut self) -> Result<(), Failure> {
        let list = self.hosts.ask(0, LIST)?;
        let kinds = array(&list["incidents"]).iter().filter_map(|entry| entry["kind"].as_str());
        let kinds = Vec::from_iter(kinds);
        if kinds.is_empty() {
            return Ok(());
        }

        self.say(&format!("  accepting {}", kinds.join(", ")));
        for kind in kinds {
            self.count(&format!("(accepted {kind})"));
        }
        self.run(0, "outrider incidents accept --all $DEVICE")
    }
}
