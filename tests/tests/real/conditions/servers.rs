//! The faults of servers, and the states of a whole volume.

use super::device::overwrite;
use super::site::{Node, Site, poll};
use super::{Remedy, remedy};
use crate::cli::closed::close;
use crate::faulty_device::Fault;
use crate::process::Process;
use outrider_cluster::machine::free_addresses;
use outrider_cluster::proxy::Proxy;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::Slot;
use serde_json::json;

pub(super) fn only_server_dies(site: &mut Site) -> Remedy {
    site.server.take().unwrap().kill();

    remedy(|site, finding| site.server = Some(site.spawn(finding.command("outrider server"))))
}

/// Starts the server of slot 1, and waits until it stands by.
fn start_standby(site: &Site, options: &str) -> Process {
    let device = site.faulty_path(Node::Standby).unwrap_or("volume".into());
    let standby = site.spawn(&format!("outrider server --slot 1 {options} {}", device.display()));
    poll("the standby runs", || {
        let status = site.status();
        (status["slots_running"] == json!([0, 1]) && status["state"] == "healthy").then_some(())
    });
    standby
}

pub(super) fn standby_dies(site: &mut Site) -> Remedy {
    start_standby(site, "").kill();

    remedy(|site, finding| site.others.push(site.spawn(finding.command("outrider server"))))
}

pub(super) fn standby_is_shut_down(site: &mut Site) -> Remedy {
    let mut standby = start_standby(site, "");
    site.sh("outrider policy set two --standbys default");
    standby.stop();

    remedy(|site, finding| site.others.push(site.spawn(finding.command("outrider server"))))
}

pub(super) fn standby_is_partitioned(site: &mut Site) -> Remedy {
    let address = site.volume.address(1).unwrap().unwrap();
    let behind = free_addresses(1).unwrap()[0];
    let proxy = Proxy::new(address, behind).unwrap();
    site.others.push(start_standby(site, &format!("--listen {behind}")));
    drop(proxy);

    remedy(move |site, _| site.proxy = Some(Proxy::new(address, behind).unwrap()))
}

/// Fails all I/O of the faulty server, which is running and must not be called down.
fn lose_path(site: &mut Site) -> Remedy {
    site.device().set_fault(Fault::Outage(0..usize::MAX));
    site.await_finding("server-down", "check its host's path to the device");

    remedy(|site, _| {
        site.repair_path();
        site.accepted = &["path-failing", "node-error"];
    })
}

pub(super) fn standby_loses_its_path(site: &mut Site) -> Remedy {
    site.others.push(start_standby(site, ""));
    let remedy = lose_path(site);
    site.others[0].expect_line("cannot read the device");
    remedy
}

/// The server reports to its successor, of whose election it cannot read.
pub(super) fn leader_loses_its_path(site: &mut Site) -> Remedy {
    site.others.push(start_standby(site, ""));
    // The leader reads the other slots once in a lease, and must see the standby's block change.
    std::thread::sleep(std::time::Duration::from_secs(7));
    lose_path(site)
}

pub(super) fn leader_loses_its_carrier(site: &mut Site) -> Remedy {
    site.sh("ip link set port0 down");

    remedy(|site, _| _ = site.sh("ip link set port0 up"))
}

pub(super) fn quorum_block_is_corrupt(site: &mut Site) -> Remedy {
    overwrite(site, Slot::new(1).unwrap().blkno(QUORUM_BLKNO).0);

    remedy(|site, finding| site.others.push(site.spawn(finding.command("outrider server"))))
}

pub(super) fn volume_is_frozen(site: &mut Site) -> Remedy {
    site.sh("outrider freeze --timeout 1h one");

    remedy(|site, finding| _ = site.sh(finding.command("outrider thaw")))
}

pub(super) fn volume_is_closed(site: &mut Site) -> Remedy {
    site.stop();
    close(&site.volume);
    site.start_closed();

    remedy(|site, finding| {
        site.stop();
        site.sh(finding.command("outrider tune"));
        site.start();
    })
}

pub(super) fn calls_time_out(site: &mut Site) -> Remedy {
    site.stop_server();
    site.fails("while touch one; do sleep 0.2; done; false", "Input/output error");
    site.start_server();

    remedy(|site, _| site.accepted = &["calls-failing"])
}
