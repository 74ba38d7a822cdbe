//! What each [`Event`] does, and the recovery that must follow it.
//!
//! # Invariants
//!
//! * A host is marked as failing before an event that may cost it its unsynced changes.
//! * After each event all servers run, all mounts are connected, no client is quarantined but
//!   those that are [left unfenced](super::late_writes), and only failing hosts have become new
//!   clients. Once its [incidents](super::incidents) are accepted, `status` is healthy on each
//!   host, unless the volume is still full, or it only shows an eviction.
//! * An event during the outage of a machine happens on another one.

use super::health::LASTING;
use super::hosts::{Outage, Writes};
use super::schedule::Event;
use super::snapshots::BURST;
use super::{HostKind, Soak, array, number, usage};
use outrider_cluster::Failure;
use outrider_tests::sim::rng::Rng;
use serde_json::Value;
use std::time::{Duration, Instant};

const SHORT_MAX: Duration = Duration::from_secs(4);
pub(super) const GROWTH_MIB: u64 = 4;
/// The restarts of a mount after which its watchdog may give up.
const RESTARTS_MAX: u32 = 5;
/// Makes the next overwrites of the mapped files and the disks need space.
const SHARE: &str = "cd $MOUNT/load; mkdir ../twins
    for file in Mapping* Disk* Sqlite*[0-9]; do outrider clone $file ../twins/$file; done";
/// Pages whose stores have found no space fail on their host until it overwrites them.
const REWRITE_MAPPED: &str = "for file in $MOUNT/load/Mapping*; do
        dd if=$file of=$file bs=1M conv=notrunc,fsync status=none
    done";
/// Takes all space, in ever smaller pieces.
const FILL: &str = "cd $MOUNT; : > filler
    for piece in 64M 8M 1M 128K 16K; do
        while said=$(LC_ALL=C fallocate -o $(stat -c %s filler) -l $piece filler 2>&1); do :; done
        [[ $said == *'No space'* ]] || { echo $said >&2; false; }
    done; sync filler";
/// A new leader or an eviction ends a freeze.
const THAW_AFTER_FAULT: &str = "said=$(outrider thaw $DEVICE 2>&1) ||
    [[ $said == *'did not hold'* ]] || { echo $said >&2; false; }";
/// Another event's snapshot freezes the volume for a moment, and a frozen mount refuses a reload.
const RELOAD_BESIDE_EVENT: &str = "tries=0
    until said=$(outrider reload $MOUNT 2>&1); do
        [[ $said == *'is frozen'* ]] && ((++tries < 30)) || { echo $said >&2; exit 1; }
        sleep 1
    done";
/// Removes a host's exports, and the sockets of those that a crash has ended.
pub(super) const REMOVE_EXPORTS: &str = "mkdir -p $SOCKETS
    for socket in $(find $SOCKETS -type s); do
        outrider export remove -f $socket &> /dev/null || rm -f $socket
    done";
/// The next fsync of a file that has lost changes fails, however late that is.
const COLLECT_ERRORS: &str = "find $MOUNT ! -type l -exec sync {} + 2> /dev/null || true";
/// The same for the files that get stores through mappings.
const COLLECT_MAPPED_ERRORS: &str = "sync $MOUNT/load/{Mapping,Fsx,Sqlite}* 2> /dev/null || true";

impl Soak<'_> {
    /// Carries out an event, and waits for the recovery.
    pub(super) fn happen(
        &mut self,
        event: Event,
        meanwhile: Option<Event>,
        rng: &mut Rng,
    ) -> Result<(), Failure> {
        self.meanwhile = meanwhile.map(|it| (it, rng.fork("meanwhile")));
        self.is_calm = meanwhile.is_none() && !self.work.full.holds();
        self.act(event, None, rng)?;
        self.recover()?;
        self.land_late_writes()?;
        // Otherwise the next events meet what the interrupted update has left.
        if [Some(event), meanwhile].contains(&Some(Event::Replicate))
            && !self.work.full.holds()
            && !rng.one_in(4)
        {
            self.update_replica()?;
        }
        self.count(&event.to_string());
        if let Some(inner) = meanwhile {
            self.count(&format!("({inner} during {event})"));
        }
        if let Some(host) = self.restarts.iter().position(|count| *count == RESTARTS_MAX) {
            self.say("a reboot, before the watchdog gives up");
            self.fail(host).outage(host, Outage::Power, Duration::ZERO)?;
            self.recover()?;
        }
        Ok(())
    }

    /// Lets an event last, and carries out the one that overlaps it. `busy` is its machine.
    pub(super) fn last(&mut self, length: Duration, busy: Option<usize>) -> Result<(), Failure> {
        let end = Instant::now() + length;
        if let Some((event, mut rng)) = self.meanwhile.take() {
            self.sleep(rng.span(Duration::ZERO, length / 2))?;
            self.say("  and meanwhile:");
            self.act(event, busy, &mut rng)?;
        }
        self.sleep(end.saturating_duration_since(Instant::now()))
    }

    /// Carries out an event, on any machine but `busy`.
    fn act(&mut self, event: Event, busy: Option<usize>, rng: &mut Rng) -> Result<(), Failure> {
        let (hosts, short) = (self.clients.len(), rng.span(SHORT_MAX / 20, SHORT_MAX));
        let long = self.options.recovery() + SHORT_MAX + short;
        let [host, any] = [hosts, self.slots()].map(|count| {
            rng.one_of(&(0..count).filter(|it| Some(*it) != busy).collect::<Vec<_>>())
        });
        let slot = if busy.is_none() && rng.one_in(2) { self.leader()? } else { any };
        // The image has no mount to evict, so it passes most of those outages on to a host.
        let victim = if rng.one_in(4) || slot < hosts { slot } else { host };
        let either = rng.one_of(&[short, long]);
        self.say(&event.to_string());
        match event {
            Event::PowerCut => self.fail(victim).outage(victim, Outage::Power, either)?,
            Event::LateWrites => self.fail(host).die_writing(host)?,
            Event::MountCrash => self.fail(host).crash_mount(host)?,
            Event::ServerCrash => self.outage(slot, Outage::ServerKilled, short)?,
            Event::Partition => self.outage(slot, Outage::Network, short)?,
            Event::LongPartition => self.fail(victim).outage(victim, Outage::Network, long)?,
            Event::Pause => self.outage(slot, Outage::Pause, short)?,
            Event::LongPause => self.fail(victim).outage(victim, Outage::Pause, long)?,
            Event::OnePath => self.outage(host, Outage::OnePath, either)?,
            Event::AllPaths => self.fail(victim).outage(victim, Outage::AllPaths, either)?,
            Event::HostWrites => self.fail(host).outage(host, Outage::Writes, SHORT_MAX + short)?,
            Event::SlowWrites => self.disturb_writes(Writes::Slow, 2 * short)?,
            Event::FailedWrites => {
                self.fail_all().disturb_writes(Writes::Failing, either)?;
            }
            Event::LostWrites => self.lose_writes(host, short)?,
            Event::LostDevice => self.lose_device(host, long)?,
            Event::CorruptBlock => self.corrupt_metadata(host, rng)?,
            Event::FullVolume => self.fill(host, SHORT_MAX, rng)?,
            Event::LastingFullVolume => self.fill(host, LASTING, rng)?,
            Event::LastingHostWrites => {
                self.work.stalling.set(true);
                self.fail(host).outage(host, Outage::Writes, LASTING)?;
                self.work.stalling.set(false);
            }
            Event::Reload => {
                self.work.reloading.set(true);
                let script =
                    if self.is_calm { "outrider reload $MOUNT" } else { RELOAD_BESIDE_EVENT };
                self.run(host, script)?;
                self.work.reloading.set(false);
            }
            Event::Freeze => self.frozen(host, |soak| {
                soak.sleep(short)?;
                soak.run(host, "outrider check $DEVICE")?;
                soak.last(Duration::ZERO, None)
            })?,
            Event::Snapshots => self.take_snapshots(host, BURST, rng)?,
            Event::Replicate => self.disturb_update(rng)?,
            Event::Trim => self.run(host, "outrider trim $MOUNT")?,
            Event::Resize => self.resize(host)?,
            Event::ServerChange => self.change_server(host, slot)?,
            Event::ImageLeads => self.hand_to_image()?,
        }
        Ok(())
    }

    fn slots(&self) -> usize {
        self.clients.len() + usize::from(self.options.has_image())
    }

    pub(super) fn leader(&self) -> Result<usize, Failure> {
        self.wait("a server leads", "status $DEVICE", |status| {
            let leader = Some(&status["leader"]).filter(|it| it["answers"] == true)?;
            leader["term"].as_str()?.split_once('.')?.1.parse().ok()
        })
    }

    pub(super) fn fail(&mut self, slot: usize) -> &mut Self {
        self.work.failing.get(slot).inspect(|host| host.set(true));
        self.expects_incidents = true;
        self
    }

    pub(super) fn fail_all(&mut self) -> &mut Self {
        (0..self.clients.len()).fold(self, Self::fail)
    }

    fn outage(&mut self, slot: usize, outage: Outage, length: Duration) -> Result<(), Failure> {
        let is_host = slot < self.clients.len();
        self.say(&format!(
            "  of {} {slot}, for {length:.1?}",
            if is_host { "host" } else { "image" }
        ));
        if is_host && matches!(outage, Outage::Power | Outage::Pause) {
            self.work.absent[slot].set(true);
        }
        if is_host && outage == Outage::Power {
            self.work.note_power_cut(slot);
        }
        self.hosts.set_outage(slot, outage, true)?;
        let slept = self.last(length, Some(slot));
        if is_host && outage == Outage::Power {
            self.work.hang_up(slot);
            self.restarts[slot] = 0;
        }
        slept.and(self.hosts.set_outage(slot, outage, false))?;
        if is_host && outage == Outage::Power && self.options.hosts == HostKind::Processes {
            // These hosts have no reboot that would prove it. The client may be gone already.
            let fenced = format!("outrider fenced $DEVICE {} 2>&1 || true", self.clients[slot]);
            self.run(slot, &fenced)?;
        }
        let has_watchdog = is_host && !self.options.images;
        if has_watchdog && outage == Outage::Pause && self.options.hosts == HostKind::Processes {
            self.restart_if_killed(slot)?;
        }
        Ok(())
    }

    /// After a pause, a watchdog that resumes before its server may kill it. These hosts have no
    /// service manager to start it again.
    fn restart_if_killed(&mut self, slot: usize) -> Result<(), Failure> {
        let is_killed =
            self.wait("the server resumes or is killed", "status $DEVICE", |status| {
                let is_killed = !usage::sample(&*self.hosts, slot).ok()?.contains_key("server");
                let runs = array(&status["slots_running"]).contains(&slot.into());
                (is_killed || runs).then_some(is_killed)
            })?;
        if is_killed {
            self.count("(servers killed after a pause)");
            self.hosts.set_outage(slot, Outage::ServerKilled, false)?;
        }
        Ok(())
    }

    fn crash_mount(&mut self, host: usize) -> Result<(), Failure> {
        self.say(&format!("  of host {host}"));
        self.restarts[host] += 1;
        let mount = usage::sample(&*self.hosts, host)?.remove("mount");
        let mount = mount.ok_or_else(|| Failure(format!("host {host} has no mount")))?;
        self.run(host, &format!("kill -KILL {}", mount.pid))
    }

    pub(super) fn disturb_writes(
        &mut self,
        writes: Writes,
        length: Duration,
    ) -> Result<(), Failure> {
        self.hosts.set_writes(writes)?;
        self.last(length, None).and(self.hosts.set_writes(Writes::Normal))
    }

    fn frozen<T>(
        &mut self,
        host: usize,
        act: impl FnOnce(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.run(host, "outrider freeze --timeout 5m $DEVICE 2>&1")?;
        let thaw =
            if self.meanwhile.is_some() { THAW_AFTER_FAULT } else { "outrider thaw $DEVICE" };
        let result = act(self);
        self.run(host, thaw).and(result)
    }

    /// Overwrites a block of a run, which has to be healed or replaced.
    fn corrupt_metadata(&mut self, host: usize, rng: &mut Rng) -> Result<(), Failure> {
        // Otherwise the block could be file data by the time that it is written.
        self.frozen(host, |soak| {
            let printed = soak.hosts.ask(host, "print $DEVICE manifest")?;
            let run = rng.pick(array(&printed["manifest"])).unwrap_or(&Value::Null);
            let blkno = number(&run["blkno"])? + rng.below(number(&run["item_blocks"])?);
            soak.say(&format!("  block {blkno}"));
            soak.change_block(blkno, |block| rng.fill(block))?;
            match soak.hosts.ask(host, "check $DEVICE")?["clean"].as_bool() {
                Some(false) => Ok(()),
                _ => Err(Failure::new("check has not found the corrupt block")),
            }
        })?;
        // A snapshot's reads recover the block, but its runs are never rewritten.
        self.delete_snapshots(host)?;
        if !self.replica_snapshots()?.is_empty() {
            // This update has to recover the block, and the next one lets go of its run.
            self.update_replica()?;
            self.wait("only snapshots have the bad block", "scrub $MOUNT", |scrub| {
                let findings = scrub["findings"].as_array()?;
                findings.iter().all(|it| it["snapshot"].is_string()).then_some(())
            })?;
            self.update_replica()?;
        }
        self.wait("the block is healed", "scrub $MOUNT", |it| (it["clean"] == true).then_some(()))
    }

    fn fill(&mut self, host: usize, length: Duration, rng: &mut Rng) -> Result<(), Failure> {
        // Running workers unshare most blocks before the volume is full.
        let held = (!rng.one_in(3)).then(|| self.work.hold());
        self.run(host, SHARE)?;
        self.work.full.set(true);
        // Stores that find no space cause EIO.
        self.expects_incidents = true;
        self.run(host, FILL)?;
        self.work.change_mappings_and_disks(rng)?;
        drop(held);
        self.sleep(length)?;
        if let Some((event, mut rng)) = self.meanwhile.take() {
            self.happen(event, None, &mut rng)?;
        }
        self.run(host, "rm -r $MOUNT/filler $MOUNT/twins; sync $MOUNT")?;
        self.wait("the filler's space is free", "df $DEVICE", |df| {
            (df["bytes_free"].as_u64()? > df["bytes"].as_u64()? / 2).then_some(())
        })?;
        let _held = self.work.hold();
        self.work.verdict()?;
        for host in 0..self.clients.len() {
            self.run(host, &format!("{COLLECT_MAPPED_ERRORS}\n{REWRITE_MAPPED}"))?;
        }
        self.work.full.set(false);
        self.work.change_mappings_and_disks(rng)?;
        // An export that has failed a request keeps its host's `status` degraded for a while.
        (0..self.clients.len()).try_for_each(|host| {
            self.work.hang_up(host);
            self.run(host, REMOVE_EXPORTS)
        })
    }

    fn resize(&mut self, host: usize) -> Result<(), Failure> {
        self.mib += GROWTH_MIB;
        self.hosts.grow(self.mib)?;
        self.run(host, &format!("outrider resize $MOUNT {}M", self.mib))
    }

    fn change_server(&mut self, host: usize, slot: usize) -> Result<(), Failure> {
        self.say(&format!("  of slot {slot}"));
        self.hosts.set_outage(slot, Outage::ServerStopped, true)?;
        self.leader()?;
        self.run(host, &format!("outrider servers remove {slot} $DEVICE"))?;
        self.hosts.set_outage(slot, Outage::ServerStopped, false)?;
        self.wait("the server waits to be added", "servers list $DEVICE", |list| {
            array(&list["servers"]).iter().any(|it| it["state"] == "waiting").then_some(())
        })?;
        self.run(host, &format!("outrider servers add {slot} $DEVICE"))
    }

    fn hand_to_image(&mut self) -> Result<(), Failure> {
        for begins in [true, false] {
            for slot in 0..self.clients.len() {
                self.hosts.set_outage(slot, Outage::ServerStopped, begins)?;
            }
            self.leader()?;
        }
        Ok(())
    }

    pub(super) fn wait_whole(&self) -> Result<(), Failure> {
        self.wait("the cluster has recovered", "status $DEVICE", |status| {
            let (leader, hosts) = (&status["leader"], self.clients.len());
            let is_unfenced =
                |it: &&Value| self.unfenced.iter().any(|dead| it["client"] == dead.client);
            let (dead, live): (Vec<_>, Vec<_>) =
                array(&leader["mounts"]).iter().partition(is_unfenced);

            let is_whole = array(&status["slots_running"]).len() == self.slots()
                && array(&status["slots_unreachable"]).is_empty()
                && leader["clients"] == hosts + self.unfenced.len()
                && leader["clients_connected"] == hosts
                && leader["clients_recovering"] == 0
                && (leader["blocks_quarantined"] == 0 || !self.unfenced.is_empty())
                && dead.iter().all(|it| it["standing"] == "evicted")
                && live.iter().all(|it| it["standing"] == "mounted" && it["encrypted"] == true);
            is_whole.then_some(())
        })
    }

    /// Waits until `status` is healthy on each host, but for the `excused` conditions.
    pub(super) fn wait_healthy(&self, excused: &[&str]) -> Result<(), Failure> {
        (0..self.clients.len()).try_for_each(|host| {
            self.wait_on(host, "the volume is healthy", "status $DEVICE", |status| {
                let conditions = array(&status["conditions"]);
                let is_excused = !conditions.is_empty()
                    && conditions.iter().all(|it| excused.iter().any(|name| it["name"] == *name));
                (status["state"] == "healthy" || is_excused).then_some(())
            })
        })
    }

    /// Waits until the cluster is whole, then reads everything and runs the programs on each host.
    pub(super) fn recover(&mut self) -> Result<(), Failure> {
        self.wait_whole()?;
        let work = self.work.clone();
        let _held = work.hold();
        work.verdict()?;
        for host in 0..self.clients.len() {
            let has_failed = work.failing[host].holds();
            if has_failed {
                work.hang_up(host);
                // A file can have one error from a rejoin, and one from the new client.
                self.run(host, &format!("{REMOVE_EXPORTS}\n{COLLECT_ERRORS}\n{COLLECT_ERRORS}"))?;
            }
            let client = super::client_of(&*self.hosts, host)?;
            match (std::mem::replace(&mut self.clients[host], client) == client, has_failed) {
                (true, _) => {}
                (false, true) => self.count("(evictions)"),
                (false, false) => return Err(Failure(format!("host {host} was evicted"))),
            }
        }
        work.failing.iter().chain(&work.absent).for_each(|host| host.set(false));
        work.audit(&mut self.rng)?;
        work.demand_progress()?;
        if !work.full.holds() {
            self.settle_incidents()?;
            // That notice lasts a minute, which would leave time for few events.
            let excused = ["recent-eviction", "client-unfenced"];
            self.wait_healthy(&excused[..if self.unfenced.is_empty() { 1 } else { 2 }])?;
        }
        let roles = if self.options.images { 1 } else { 2 };
        self.usage.record(&*self.hosts, self.clients.len(), roles)
    }
}
