//! Hosts that are Linux guests, with two paths each to an iSCSI or NVMe disk with reservations.

use super::hosts::{Connector, Hosts, Outage, VOLUME_MIB, Writes};
use super::symptoms::NodeLog;
use super::{HostKind, Options, text_of};
use outrider_cluster::Failure;
use outrider_cluster::linux::{self, Appliance, LinuxCluster, LinuxGuest};
use outrider_cluster::machine::Scratch;
use std::path::{Path, PathBuf};

const VARIABLES: &str = "MOUNT=/data SOCKETS=/run/exports REPLICA=/var/tmp/replica";

pub(super) struct Guests {
    cluster: LinuxCluster,
    hosts: usize,
    mib: u64,
    dir: Scratch,
}

impl Guests {
    pub(super) fn start(options: &Options) -> Result<Guests, Failure> {
        let dir = Scratch::new("torture").map_err(Failure)?;
        let files = options.guest_image.clone().zip(options.package.clone());
        let (image, package) =
            files.ok_or_else(|| Failure::new("give --guest-image and --package"))?;
        let mut cluster = LinuxCluster::new(linux::Options {
            image,
            dir: dir.0.clone(),
            hosts: options.mounts,
            cores: 1,
            accel: "tcg".into(),
            // Before Linux 6.16, two hosts cannot share a writable mapping.
            kernel: "backports".into(),
            disk: if options.hosts == HostKind::Nvme { "nvme" } else { "iscsi" }.into(),
            paths: 2,
            layer: None,
            arm64: None,
            arm64_package: None,
            package,
            program: Some(options.program.clone()),
            server_image: options.server_image.clone(),
            mapped_mib: Some(VOLUME_MIB),
        })?;
        cluster.reset()?;
        cluster.install()?;
        cluster.each(|host| host.put(Path::new("/proc/self/exe"), "/usr/local/bin/torture"))?;
        if let Some(fsx) = &options.fsx {
            cluster.each(|host| host.put(fsx, "/usr/local/bin/fsx"))?;
        }
        cluster.each(|host| {
            let more = options.mount_options(usize::from(host.number) - 1);
            host.sh(&format!(
                "sed -i s/noauto/noauto,{more}/ /etc/fstab; systemctl daemon-reload; sync"
            ))
        })?;
        let slot =
            if options.has_image() { cluster.appliance.slot_option() } else { String::new() };
        cluster.create_volume(&format!("{slot} {}", options.mkfs()))?;
        cluster.guests[0].sh("outrider reserve on /data")?;
        if options.has_image() {
            cluster.appliance.power_on(Appliance::PORTAL, "")?;
        }
        Ok(Guests { cluster, hosts: options.mounts.into(), mib: VOLUME_MIB, dir })
    }

    fn set_image_outage(&mut self, outage: Outage, begins: bool) -> Result<(), Failure> {
        let image = &mut self.cluster.appliance;
        match (outage, begins) {
            (Outage::Power | Outage::ServerKilled, true) => image.lose_power(),
            (Outage::ServerStopped, true) => image.stop()?,
            (Outage::Power | Outage::ServerKilled | Outage::ServerStopped, false) => {
                image.power_on(Appliance::PORTAL, "")?;
            }
            (Outage::Network, _) => image.switch(!begins)?,
            (Outage::Pause, _) => image.set_paused(begins),
            (Outage::OnePath | Outage::Writes, _) => unreachable!("only hosts have these"),
            (Outage::AllPaths, _) => image.switch_storage(!begins)?,
        }
        Ok(())
    }
}

impl Hosts for Guests {
    fn connector(&self) -> Connector {
        self.script_connector("torture agent $MOUNT/load $SOCKETS")
    }

    fn script_connector(&self, script: &str) -> Connector {
        let script = format!("DEVICE={} {VARIABLES}; {script}", self.cluster.device);
        Box::new(move |host| Ok(LinuxGuest::connect(host as u8 + 1, &script)?.into()))
    }

    fn sh(&self, host: usize, script: &str) -> Result<String, Failure> {
        self.cluster.guests[host]
            .sh(&format!("DEVICE={} {VARIABLES}\n{script}", self.cluster.device))
    }

    fn set_outage(&mut self, slot: usize, outage: Outage, begins: bool) -> Result<(), Failure> {
        if slot == self.hosts {
            return self.set_image_outage(outage, begins);
        }
        let guest = &mut self.cluster.guests[slot];
        let server = |verb| guest.sh(&format!("systemctl {verb} outrider-server@{slot}")).map(drop);
        match (outage, begins) {
            (Outage::Power, true) => guest.lose_power(),
            (Outage::Power, false) => guest.reboot()?,
            (Outage::Network, _) => guest.switch("cluster", !begins)?,
            (Outage::Pause, _) => guest.monitor(if begins { "stop" } else { "cont" })?,
            (Outage::ServerKilled, true) => {
                // `systemctl kill` can fail to list the unit's other processes while one exits.
                let pid = format!("pid=$(systemctl show -P MainPID outrider-server@{slot})");
                guest.sh(&format!("{pid}; [ $pid != 0 ] && kill -KILL $pid"))?;
            }
            (Outage::ServerStopped, true) => server("stop")?,
            (Outage::ServerKilled | Outage::ServerStopped, false) => server("start")?,
            (Outage::OnePath, true) => drop(guest.storage("fail_path")?),
            (Outage::OnePath, false) => drop(guest.storage("restore_path")?),
            (Outage::Writes, _) => return Err(Failure::new("the target treats all hosts alike")),
            (Outage::AllPaths, _) => guest.switch("storage", !begins)?,
        }
        Ok(())
    }

    fn set_writes(&mut self, writes: Writes) -> Result<(), Failure> {
        let target = match writes {
            Writes::Normal => "linear /dev/vdb 0",
            Writes::Slow => "delay /dev/vdb 0 0 /dev/vdb 0 200",
            Writes::Failing => "flakey /dev/vdb 0 0 1 1 error_writes",
        };
        self.cluster.guests[self.hosts].storage(&format!("remap {} '{target}'", self.mib)).map(drop)
    }

    fn grow(&mut self, mib: u64) -> Result<(), Failure> {
        self.mib = mib;
        self.set_writes(Writes::Normal)?;
        let device = self.cluster.device.clone();
        self.cluster.each(|host| host.storage(&format!("rescan {device} {mib}"))).map(drop)
    }

    fn disk(&self) -> PathBuf {
        self.dir.0.join("disk")
    }

    fn stop(&mut self) -> Result<(), Failure> {
        (0..=self.hosts).try_for_each(|slot| self.set_outage(slot, Outage::ServerStopped, true))
    }

    /// An emulated guest is too slow for its journal to be polled.
    fn node_logs(&self) -> Vec<NodeLog> {
        Vec::new()
    }

    fn logs(&self) -> Vec<(String, String)> {
        let log = |(guest, host): (&LinuxGuest, usize)| {
            let name = if host == self.hosts { "target".into() } else { format!("host{host}") };
            let journal = guest.sh("journalctl -o short-precise --no-pager");
            (name, text_of(&guest.file("console")) + &journal.unwrap_or_else(String::from))
        };
        let image = ("image".into(), text_of(&self.cluster.appliance.console()));
        self.cluster.guests.iter().zip(0..).map(log).chain([image]).collect()
    }
}
