//! Guest tests of what the image takes from its machine, and of its metrics: SCSI, DHCP and memory.

use super::serving::{Fixture, stop};
use super::{Bench, GUEST_TIMEOUT, STATUS_FAILURE, expect, free_port};
use crate::guest::{DiskBus, Setup};
use outrider_cluster::wait::until;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};

/// The self-test passes on a SCSI disk with either sector size, at any address.
pub(super) fn uses_scsi(bench: &Bench<'_>) -> Result<(), String> {
    let mut setup = Setup { disk_bus: DiskBus::Scsi, ..bench.setup("selftest") };
    bench.passes(&setup, &["SCSI unit 0:0", "up to 86 requests", "selftest: passed"])?;
    setup.disk = ",scsi-id=5,lun=300,logical_block_size=4096,physical_block_size=4096";
    bench.passes(&setup, &["SCSI unit 5:300", "selftest: passed"])?;
    setup.disk = ",logical_block_size=8192,physical_block_size=8192";
    bench.fails(&setup, &["outrider: a disk can't be used"])?;
    setup.disk = "";
    setup.blockdev = "driver=raw,node-name=d0,file.driver=blkdebug,file.image.driver=file,\
                      file.image.filename={},file.inject-error.0.event=flush_to_disk,\
                      file.inject-error.0.errno=5";
    bench.fails(&setup, &["selftest failed: Flush(Device)"])
}

/// A volume on a SCSI disk grows while the image serves it. A read-only disk is refused.
pub(super) fn grows_on_scsi(bench: &Bench<'_>) -> Result<(), String> {
    let fixture = Fixture::new(bench)?;
    let mut setup = Setup { disk_bus: DiskBus::Scsi, ..fixture.setup(bench, "") };
    let mut guest = bench.start_with(&setup, &fixture.volume)?;
    guest.wait_for("INFO listens at")?;
    fixture.visit(1, 1)?;
    guest.control(&[
        r#"{"execute":"block_resize","arguments":{"node-name":"d0","size":536870912}}"#,
    ])?;
    fixture.run("resize")?;
    require(&fixture.run("metrics")?, "} 536870912\n")?;
    stop(guest)?;
    fixture.check()?;
    setup.blockdev = "driver=raw,read-only=on,node-name=d0,file.driver=file,file.filename={}";
    expect(bench.start_with(&setup, &fixture.volume)?, STATUS_FAILURE, &["the disk is read-only"])
}

/// Without options, the image takes the slot whose address DHCP gives it. Only the guest's own
/// network has these addresses, so no command that contacts the servers is run.
pub(super) fn takes_slot_of_lease(bench: &Bench<'_>) -> Result<(), String> {
    let fixture = Fixture::at(bench, &[[10, 0, 2, 14], [10, 0, 2, 15]], &[])?;
    let setup = Setup { append: String::new(), ..fixture.setup(bench, "") };
    let mut guest = bench.start_with(&setup, &fixture.volume)?;
    for line in ["leased 10.0.2.15/24 with gateway 10.0.2.2", ": slot 1,", "listens at 10.0.2.15"] {
        guest.wait_for(line)?;
    }
    fixture.visit(1, 1)?;
    stop(guest)?;
    let refusals = [
        ("", ",dhcpstart=10.0.2.20", "outrider: no slot has the address 10.0.2.20"),
        ("slot=0", "", "but this machine has 10.0.2.15"),
        ("slot=0 ip=10.0.2.16/24", "", "but this machine has 10.0.2.16"),
        ("ip=10.0.2.14/24 ip=10.0.2.15/24", "", "outrider: slots 0 and 1 both have"),
        ("dhcp_timeout=1", ",ipv4=off,ipv6=on", "outrider: no DHCP answer"),
    ];
    refusals.into_iter().try_for_each(|(options, network, line)| {
        let setup = Setup { append: options.into(), forward: network.into(), ..setup.clone() };
        expect(bench.start_with(&setup, &fixture.volume)?, STATUS_FAILURE, &[line])
    })
}

/// The image has the leader's series of `outrider metrics`, also beside peers that say nothing.
pub(super) fn serves_metrics(bench: &Bench<'_>) -> Result<(), String> {
    let (fixture, port) = (Fixture::at(bench, &[[127, 0, 0, 1]], &["-L", "a\"b"])?, free_port()?);
    let mut setup = fixture.setup(bench, "metrics=9100");
    setup.forward_port(port, 9100);
    let mut guest = bench.start_with(&setup, &fixture.volume)?;
    guest.wait_for("INFO listens at")?;
    let _silent = [(); 6].map(|()| TcpStream::connect((Ipv4Addr::LOCALHOST, port)));
    fixture.visit(1, 1)?;
    require(&get(port, "/health")?, "leader")?;
    let (own, expected) = (get(port, "/metrics")?, fixture.run("metrics")?);
    require(&own, "} 268435456\n")?;
    let series = |page: &str| -> BTreeSet<String> {
        let of_scraper =
            ["outrider_condition", "goal_missed", "device_read_seconds", "unreachable_servers"];
        let lines = page.lines().filter(|line| !of_scraper.iter().any(|name| line.contains(name)));
        lines.filter_map(|line| line.split('}').next()).map(str::to_owned).collect()
    };
    if series(&own) != series(&expected) {
        return Err(format!("the image has\n{own}\nand the command\n{expected}"));
    }
    stop(guest)
}

/// Four clients fit into 12 MiB. With enough memory, the limits are those of the process.
pub(super) fn follows_memory(bench: &Bench<'_>) -> Result<(), String> {
    let fixture = Fixture::at(bench, &[[127, 0, 0, 1]], &["--clients", "4"])?;
    let limits =
        [("12M", "the server of 4 clients"), ("512M", "1664 cached blocks, 2621440 file locks")];
    for (round, (memory, line)) in (1..).zip(limits) {
        let setup = Setup { memory: memory.into(), ..fixture.setup(bench, "") };
        let mut guest = bench.start_with(&setup, &fixture.volume)?;
        guest.wait_for("INFO listens at")?;
        require(&guest.output(), line)?;
        fixture.visit(round, round)?;
        stop(guest)?;
    }
    Ok(())
}

fn require(text: &str, part: &str) -> Result<(), String> {
    text.contains(part).ok_or_else(|| format!("no '{part}' in:\n{text}"))
}

/// The body of a page, once a socket is free for the request.
fn get(port: u16, path: &str) -> Result<String, String> {
    let attempt = || {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()?;
        stream.set_read_timeout(Some(GUEST_TIMEOUT)).ok()?;
        write!(stream, "GET {path} HTTP/1.1\r\n\r\n").ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        Some(response.strip_prefix("HTTP/1.1 200 ")?.split_once("\r\n\r\n")?.1.to_owned())
    };
    until(GUEST_TIMEOUT, attempt).ok_or_else(|| format!("no answer for {path}"))
}
