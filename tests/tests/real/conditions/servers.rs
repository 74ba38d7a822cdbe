//! The faults of servers, and the states of a whole volume.

use super::device::overwrite;
use super::site::{Site, poll};
use super::{Remedy, remedy};
use crate::cli::closed::close;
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
    let standby = site.spawn(&format!("outrider server --slot 1 {options} volume"));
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

pub(super) fn standby_is_partitioned(site: &mut Site) -> Remedy {
    let address = site.volume.address(1).unwrap().unwrap();
    let behind = free_addresses(1).unwrap()[0];
    let proxy = Proxy::new(address, behind).unwrap();
    site.others.push(start_standby(site, &format!("--listen {behind}")));
    drop(proxy);

    remedy(move |site, _| site.proxy = Some(Proxy::new(address, behind).unwrap()))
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
