//! The cases in which the network is unusual, and the machine is not.

use super::site::{MACS, SERVERS, Site, exchange};
use crate::guest::{Machine, Setup};
use crate::tools::output;
use outrider_cluster::Cluster;
use std::net::{IpAddr, Ipv6Addr};
use std::process::Command;
use std::time::Instant;

type Case = fn(&mut Site<'_>) -> Result<(), String>;

pub(super) const CASES: [(&str, Case); 4] = [
    ("net_routed", routed),
    ("net_ipv6", ipv6),
    ("net_announced", announced),
    ("hundred_hosts", hundred_hosts),
];

/// On a busy machine, an emulated guest loses the default lease.
const LEASE: &str = "--lease-ms 3000";
const SERVER_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x201));

fn machine(options: &str) -> Setup {
    Setup::new(Machine::Q35, &format!("alone metrics=9100 {options}"))
}

/// A slow DHCP server gives a /32, two routers and an MTU. The path's MTU is smaller still, and
/// then the router's hardware address changes.
fn routed(site: &mut Site<'_>) -> Result<(), String> {
    let cluster = site.cluster(&SERVERS[..1], 0, LEASE)?;
    let options = "-O 1,255.255.255.255 -O 3,10.77.0.254,10.77.0.253 -O 26,1450";
    site.start_dnsmasq(&format!("{options} --dhcp-reply-delay=3"))?;
    site.ip("link set far0 mtu 1300")?;
    let mut guest = site.boot(0, machine("ip=dhcp"), &cluster)?;
    for line in ["/32 with gateway 10.77.0.254", "the MTU is 1450", "listens at"] {
        guest.wait_for(line)?;
    }
    site.scrape_from_afar(SERVERS[0])?;
    guest.wait_for("the MTU is 1300")?;
    site.ip("link set bridge0 address 02:00:00:00:00:fd")?;
    // So the router sends no request, from which the guest would learn the new address.
    site.ip(&format!("neighbour replace {} lladdr {} dev bridge0", SERVERS[0], MACS[0]))?;
    site.scrape_from_afar(SERVERS[0])
}

/// The bridge snoops on multicast, the router only advertises itself, and the path has a small MTU.
fn ipv6(site: &mut Site<'_>) -> Result<(), String> {
    const IS_MEMBER: &str = "bridge mdb show | grep 'tap0 grp ff02::1:ff00:201'";
    let mut cluster = site.cluster(&[SERVER_V6], 2, LEASE)?;
    site.ip("address add fe80::254/64 dev bridge0 nodad")?;
    let intervals = "mcast_query_interval 200 mcast_startup_query_interval 200";
    site.ip(&format!(
        "link set bridge0 type bridge mcast_query_response_interval 100 {intervals}"
    ))?;
    site.ip("link set bridge0 type bridge mcast_querier 1")?;
    site.ip("link set far0 mtu 1300")?;
    site.start_dnsmasq("--dhcp-range=fd77::,ra-only --ra-param=*,4")?;
    let mut guest = site.boot(0, machine("ip=fd77::201/64"), &cluster)?;
    guest.wait_for("listens at")?;
    site.scrape_from_afar(SERVER_V6)?;
    guest.wait_for("the MTU is 1300")?;
    cluster.start_mounts()?;
    exchange(&cluster, "file")?;
    // The guest's first reports are over, so only an answer to a query restores its membership.
    site.await_success("bridge mdb del dev bridge0 port tap0 grp ff02::1:ff00:201")?;
    site.await_success(IS_MEMBER)?;
    Ok(cluster.stop()?)
}

/// The router has an outdated hardware address, when the guest boots and when its link returns. A
/// second machine with the same address reports the conflict.
fn announced(site: &mut Site<'_>) -> Result<(), String> {
    let cluster = site.cluster(&[SERVERS[0], SERVER_V6], 0, LEASE)?;
    let addresses = [SERVERS[0], SERVER_V6];
    let options = "ip=10.77.0.201/24 ip=fd77::201/64";
    let outdate = |addr| {
        site.ip(&format!("neigh replace {addr} lladdr 02:00:00:00:00:09 dev bridge0 nud stale"))
    };
    let is_current = |addr| site.await_success(&format!("ip neigh show {addr} | grep {}", MACS[0]));
    // A bridge without a carrier would forget its neighbours.
    site.ip("link add spare0 up master bridge0 type veth peer spare1")?;
    site.ip("link set spare1 up")?;
    addresses.into_iter().try_for_each(outdate)?;
    let mut guest = site.boot(0, machine(&format!("slot=0 {options}")), &cluster)?;
    addresses.into_iter().try_for_each(is_current)?;
    let link = |up| format!(r#"{{"execute":"set_link","arguments":{{"name":"n0","up":{up}}}}}"#);
    guest.control(&[&link(false)])?;
    guest.wait_for("is down")?;
    addresses.into_iter().try_for_each(outdate)?;
    guest.control(&[&link(true)])?;
    addresses.into_iter().try_for_each(is_current)?;
    let mut second = site.boot(1, machine(&format!("slot=1 {options}")), &cluster)?;
    second.wait_for(&format!("{} also has the address", MACS[0]))
}

/// A hundred mounts, each with an address of its own, work before and after a failover.
fn hundred_hosts(site: &mut Site<'_>) -> Result<(), String> {
    let mut cluster = site.cluster(&SERVERS, 100, &format!("{LEASE} --clients 128"))?;
    let boot = |nth: usize| {
        site.boot(nth, machine(&format!("ip={}/24", SERVERS[nth])).with("-m 96M"), &cluster)
    };
    let mut leader = boot(0)?;
    leader.wait_for("listens at")?;
    let mut standby = boot(1)?;
    for mount in &mut cluster.mounts {
        site.switch.connect(mount)?;
        mount.start().and_then(|()| mount.wait_mounted())?;
    }
    append_from_all(&cluster, "before")?;
    drop(leader);
    let began = Instant::now();
    standby.wait_for("listens at")?;
    append_from_all(&cluster, "after")?;
    println!("boots: all mounts have written {:.1?} after the leader's end", began.elapsed());
    cluster.stop()?;
    standby.control(&["system_powerdown"])?;
    match standby.wait()?.lines.iter().find(|line| line.contains("evicted")) {
        Some(line) => Err(line.clone()),
        None => site.check(&cluster),
    }
}

/// All mounts append to a new file at once, and the first reads their lines.
fn append_from_all(cluster: &Cluster, name: &str) -> Result<(), String> {
    const SCRIPT: &str = r#"for file; do echo "$file" >>"$file" & done; wait
        [ $(sort -u "$1" | wc -l) = $# ]"#;
    let mut command = Command::new("timeout");
    command.args(["-sKILL", "120", "sh", "-ec", SCRIPT, "sh"]);
    command.args(cluster.mounts.iter().map(|mount| mount.at.join(name)));
    Ok(output("appending from all mounts", &mut command).map(drop)?)
}
