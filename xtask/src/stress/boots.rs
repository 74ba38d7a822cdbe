//! The `boots` task: the image serves on each kind of machine and network, and under its launcher.
//!
//! * Each case has a [`Site`] of its own: a bridge with a router and dnsmasq. Only the launcher has
//!   QEMU's user network, in a namespace of this task.
//! * Every pair of firmware and bus has a case with and without DHCP, and with each ISO medium.

mod networks;
mod site;

use crate::guest::DiskBus::{self, Block, Scsi};
use crate::guest::Firmware::{self, Ovmf, SeaBios};
use crate::guest::Machine::{self, Microvm, Pc, Q35};
use crate::guest::Medium::{self, Cd, Disk, Kernel};
use crate::guest::OptionsIn::{self, FwCfg, Nowhere, OemString, SerialNumber};
use crate::guest::{OVMF, OVMF_MEMORY, Setup};
use crate::image::{self, iso};
use crate::interrupt::Interrupt;
use crate::tools::{Failure, IP, Profile, QEMU, Tool, Tools, build_program, output, root, succeed};
use outrider_cluster::machine::Scratch;
use site::{DNSMASQ, SERVERS, SOCAT, Site, TIMEOUT, exchange};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

const UEFI: Tool = Tool { program: OVMF[0], package: "ovmf" };
const UUID: &str = "00112233-4455-4677-8899-aabbccddeeff";

const STATIC: &str = "slot=0 ip=10.77.0.201/24";
const DHCP: &str = "slot=0";
const SMBIOS_3: &str = "-machine smbios-entry-point-type=64";
/// The largest area of memory is then above 4 GiB.
const HIGH_MEMORY: &str = "-m 512M -machine max-ram-below-4g=256M";
/// It replaces the firmware with OVMF's single file: Debian 12's usual build hangs on such a
/// processor, even without a disk.
const WIDE_ADDRESSES: &str = "-cpu max,phys-bits=48 -m 128M -bios /usr/share/ovmf/OVMF.fd";
/// Devices that managers add, and firmware drives.
const DESKTOP: &str =
    "-vga std -smp 2 -usb -device usb-tablet -device virtio-balloon -device virtio-serial";

/// A machine, the place and the text of its options, and further arguments of QEMU.
struct Case(Machine, Firmware, Medium, DiskBus, OptionsIn, &'static str, &'static str);

const CASES: [(&str, Case); 11] = [
    ("bios_blk_static", Case(Pc, SeaBios, Cd, Block, SerialNumber, STATIC, DESKTOP)),
    ("bios_blk_dhcp", Case(Q35, SeaBios, Disk, Block, OemString, DHCP, SMBIOS_3)),
    ("bios_scsi_static", Case(Pc, SeaBios, Disk, Scsi, FwCfg, STATIC, "")),
    ("bios_scsi_dhcp", Case(Q35, SeaBios, Cd, Scsi, Nowhere, "", "")),
    ("uefi_blk_static", Case(Q35, Ovmf, Disk, Block, OemString, STATIC, HIGH_MEMORY)),
    ("uefi_blk_dhcp", Case(Q35, Ovmf, Cd, Block, FwCfg, DHCP, DESKTOP)),
    ("uefi_scsi_static", Case(Q35, Ovmf, Cd, Scsi, SerialNumber, STATIC, SMBIOS_3)),
    ("uefi_scsi_dhcp", Case(Pc, Ovmf, Disk, Scsi, Nowhere, "", DESKTOP)),
    ("uefi_48_bits", Case(Q35, SeaBios, Cd, Block, OemString, STATIC, WIDE_ADDRESSES)),
    ("kernel_smbios", Case(Q35, SeaBios, Kernel, Block, OemString, STATIC, "")),
    ("kernel_fw_cfg", Case(Microvm, SeaBios, Kernel, Block, FwCfg, STATIC, "")),
];
/// The case that runs `tests/scripts/launcher.sh`.
const LAUNCHER: &str = "launcher";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run only the cases whose names contain one of these, such as `uefi`, `net_` or `launcher`.
    filters: Vec<String>,
    /// The image and the program, for the process in the namespace.
    #[arg(long, hide = true, num_args = 2)]
    built: Vec<PathBuf>,
}

impl Options {
    fn wants(&self, name: &str) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|filter| name.contains(filter))
    }

    fn cases(&self) -> impl Iterator<Item = (&'static str, Case)> {
        CASES.into_iter().filter(|(name, _)| self.wants(name))
    }
}

/// The tools of the cases that boot with a BIOS.
pub(crate) fn needed_tools<'a>() -> impl Iterator<Item = &'a Tool> {
    [QEMU, IP, SOCAT, DNSMASQ].iter().chain(iso::needed_tools())
}

/// Builds what the cases need, and runs them.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    if let [image, program] = &options.built[..] {
        return run_cases(options, image, program);
    }
    let names = [&CASES.map(|(name, _)| name)[..], &networks::CASES.map(|(name, _)| name)].concat();
    if !names.iter().chain(&[LAUNCHER]).any(|name| options.wants(name)) {
        let names = names.join(", ");
        return Err(Failure(format!("no case matches; the cases are {names} and {LAUNCHER}")));
    }
    tools.need_mounts()?;
    let uefi = options.cases().any(|(name, _)| name.starts_with("uefi")).then_some(UEFI);
    tools.need_all(needed_tools().chain(&uefi))?;
    let (image, program) = (image::build()?, build_program(Profile::Dev)?);
    iso::build(tools, &image)?;
    let mut command = Command::new("unshare");
    command.arg("--net").arg(env::current_exe().map_err(Failure::new)?).arg("boots");
    succeed(
        "booting the image",
        command.args(&options.filters).arg("--built").args([image, program]),
    )
}

fn run_cases(options: &Options, image: &Path, program: &Path) -> Result<(), Failure> {
    let ip = |words: &str| output("ip", Command::new(IP.program).args(words.split(' ')));
    if !ip("link show up")?.is_empty() {
        return Err(Failure::new("--built needs a new network namespace"));
    }
    ip("link set lo up")?;
    // QEMU shows a loopback peer to the guest as its gateway.
    ip("route add local 10.0.2.15 dev lo src 127.0.0.1")?;
    let interrupt = Interrupt::catch()?;
    let mut failed = Vec::new();
    let mut check = |name: &'static str, case: &dyn Fn() -> Result<(), String>| match if interrupt
        .is_requested()
    {
        Err("interrupted".into())
    } else {
        case()
    } {
        Ok(()) => println!("boots: {name} ... ok"),
        Err(error) => {
            eprintln!("boots: {name} ... FAILED: {error}");
            failed.push(name);
        }
    };
    for (name, case) in options.cases() {
        check(name, &|| Site::run(image, program, &interrupt, |site| serve(&case.setup(), site)));
    }
    for (name, case) in networks::CASES.into_iter().filter(|(name, _)| options.wants(name)) {
        check(name, &|| Site::run(image, program, &interrupt, case));
    }
    if options.wants(LAUNCHER) {
        check(LAUNCHER, &|| launch(image, program));
    }
    if failed.is_empty() { Ok(()) } else { Err(Failure(format!("failed: {}", failed.join(", ")))) }
}

impl Case {
    fn setup(&self) -> Setup {
        let Case(machine, firmware, medium, ref bus, options_in, options, more) = *self;
        let mut setup = Setup { firmware, medium, options_in, ..Setup::new(machine, options) };
        setup.disk_bus = bus.clone();
        (setup.reboots, setup.exit_device) = (true, false);
        if firmware == Ovmf {
            OVMF_MEMORY.clone_into(&mut setup.memory);
        }
        setup.with(&format!("{more} -uuid {UUID}"))
    }
}

/// The guest serves two mounts, regains its slot after a reset, and obeys its power button.
fn serve(setup: &Setup, site: &mut Site<'_>) -> Result<(), String> {
    let mut cluster = site.cluster(&SERVERS[..1], 2, "")?;
    site.start_dnsmasq("")?;
    let mut guest = site.boot(0, setup.clone(), &cluster)?;
    guest.wait_for(match setup.options_in {
        OptionsIn::Append => "options from the command line: slot=0",
        OemString => "options from an SMBIOS OEM string: slot=0",
        SerialNumber => "options from the SMBIOS serial number: slot=0",
        FwCfg => "options from fw_cfg: slot=0",
        Nowhere => "no options",
    })?;
    guest.wait_for("INFO listens at")?;
    cluster.start_mounts()?;
    exchange(&cluster, "before")?;
    // A microvm has no SMBIOS, and so no UUID.
    if setup.machine != Microvm {
        guest.control(&["system_reset"])?;
        guest.wait_for("outrider: unikernel")?;
        guest.wait_for("INFO listens at")?;
        exchange(&cluster, "after")?;
    }
    cluster.stop()?;
    guest.control(&["system_powerdown"])?;
    guest.wait_for("INFO stopped and released the slot")?;
    guest.wait()?;
    site.check(&cluster)
}

fn launch(image: &Path, program: &Path) -> Result<(), String> {
    let scratch = Scratch::new("launcher")?;
    let log = scratch.0.join("log");
    let mut command = Command::new("timeout");
    command.args(["-k10", &TIMEOUT.as_secs().to_string(), "sh"]).current_dir(&scratch.0);
    command.arg(root().join("tests/scripts/launcher.sh"));
    command.env("IMAGE", image).env("OUTRIDER", program);
    output("launcher.sh", &mut command).map(drop).map_err(|failure| {
        format!("{failure}; the last log:\n{}", fs::read_to_string(log).unwrap_or_default())
    })
}
