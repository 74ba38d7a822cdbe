//! Guest tests of the choice among several devices, and of devices with unusual properties.

use super::serving::{Fixture, stop};
use super::{Bench, STATUS_FAILURE, expect};
use crate::guest::{DiskBus, Machine, Setup};
use std::fs;
use std::os::unix::fs::FileExt;

fn bus(bench: &Bench<'_>) -> &'static str {
    if bench.machine == Machine::Microvm { "device" } else { "pci" }
}

/// A copy on a second disk is refused until an option chooses, and is never changed.
pub(super) fn refuses_a_copy(bench: &Bench<'_>) -> Result<(), String> {
    let (fixture, copy) = (Fixture::new(bench)?, bench.scratch.0.join("copy"));
    let modified = || fs::metadata(&copy).and_then(|it| it.modified()).map_err(|it| it.to_string());
    fs::copy(&fixture.volume, &copy).map_err(|error| error.to_string())?;
    let before = modified()?;
    let first = if bench.machine == Machine::Microvm { "mmio0" } else { "00:01.0" };
    let blk = format!("virtio-blk-{}", bus(bench));
    for (round, disk_bus, device, unit) in
        [(1, DiskBus::Block, &*blk, ""), (2, DiskBus::Scsi, "scsi-hd", "/0:0")]
    {
        let mut setup = Setup { disk_bus, ..fixture.setup(bench, "alone") };
        let drive = format!("if=none,id=copy,format=raw,file={}", copy.display());
        setup.others[1] =
            vec!["-drive".into(), drive, "-device".into(), format!("{device},drive=copy")];
        let choice = format!(" volume={first}{unit} ");
        let refusal = format!("the same volume; detach the copy, or choose with{choice}");
        expect(bench.start_with(&setup, &fixture.volume)?, STATUS_FAILURE, &[&refusal])?;
        let wrong = Setup { append: "volume=LABEL=other".into(), ..setup.clone() };
        expect(bench.start_with(&wrong, &fixture.volume)?, STATUS_FAILURE, &["matches volume="])?;
        setup.append.push_str(&choice);
        let mut guest = bench.start_with(&setup, &fixture.volume)?;
        guest.wait_for("INFO listens at")?;
        fixture.visit(round, round)?;
        stop(guest)?;
        if setup.disk_bus == DiskBus::Scsi {
            let original = fs::File::options().write(true).open(&fixture.volume);
            let wiped = original.and_then(|file| file.write_all_at(&[0; 4096], 16 * 4096));
            wiped.map_err(|error| error.to_string())?;
            setup.append = setup.append.replace(&choice, "");
            let guest = bench.start_with(&setup, &fixture.volume)?;
            expect(guest, STATUS_FAILURE, &["may be a copy of the corrupt volume"])?;
        }
    }
    (modified()? == before).ok_or("the copy was written to".into())
}

/// Every valid device works, and one that is skipped is named.
pub(super) fn are_used_or_named(bench: &Bench<'_>) -> Result<(), String> {
    const OTHER: &str = "02:00:00:00:00:09";
    let card =
        format!("-netdev user,id=n1,restrict=on -device virtio-net-{},netdev=n1", bus(bench));
    let mut setup = bench.setup("selftest").with(&format!("{card},mac={OTHER}"));
    bench.passes(&setup, &[&format!("INFO net: {OTHER}")])?;
    setup.append.push_str(" mac=52:54:00:12:34:56");
    bench.passes(&setup, &["INFO net: 52:54:00:12:34:56", &format!("mac={OTHER} would choose")])?;
    if bench.machine == Machine::Microvm {
        return Ok(());
    }
    let expander = "-device pxb-pcie,id=x,bus_nr=200 -device pcie-root-port,id=p,bus=x,chassis=1";
    for (disk, arguments, line) in [
        (",queue-size=128", "", "up to 43 requests"),
        (",disable-legacy=on,iommu_platform=on", "-device intel-iommu", "interrupts by MSI-X"),
        (",vectors=0", "-global virtio-net-pci.vectors=0", "interrupts by a pin"),
        (",bus=p", expander, "at c9:00.0"),
    ] {
        bench.passes(&Setup { disk, ..bench.setup("selftest") }.with(arguments), &[line])?;
    }
    let legacy = Setup { disk: ",disable-modern=on", ..bench.setup("selftest") };
    bench.fails(&legacy, &["skipping 00:01.0: it has only the legacy interface"])
}
