//! The `boots` task: the image serves two mounts on each kind of machine, and under its launcher.
//!
//! * The cases run in a network namespace of their own, in which the guest's address is forwarded
//!   to the guest. So the slot has the address that QEMU's DHCP server hands out.
//! * Every pair of firmware and bus has a case with and without DHCP, and with each ISO medium.

use crate::guest::DiskBus::{self, Block, Scsi};
use crate::guest::Firmware::{self, Ovmf, SeaBios};
use crate::guest::Machine::{self, Microvm, Pc, Q35};
use crate::guest::Medium::{self, Cd, Disk, Kernel};
use crate::guest::OptionsIn::{self, FwCfg, Nowhere, OemString, SerialNumber};
use crate::guest::{Guest, OVMF, OVMF_MEMORY, SHARED_BUFFERED, Setup};
use crate::image::{self, iso};
use crate::interrupt::Interrupt;
use crate::tools::{Failure, IP, Profile, QEMU, Tool, Tools, build_program, output, root, succeed};
use outrider_cluster::Cluster;
use outrider_cluster::machine::Scratch;
use outrider_cluster::volume::{Volume, mkfs};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

const UEFI: Tool = Tool { program: OVMF[0], package: "ovmf" };
const SOCAT: Tool = Tool { program: "socat", package: "socat" };
/// The first address of QEMU's DHCP server.
const SLOT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 2, 15)), 7000);
const UUID: &str = "00112233-4455-4677-8899-aabbccddeeff";
const TIMEOUT: Duration = Duration::from_secs(240);

const STATIC: &str = "slot=0 ip=10.0.2.15/24";
const DHCP: &str = "slot=0";
const SMBIOS_3: &str = "-machine smbios-entry-point-type=64";
/// The largest area of memory is then above 4 GiB.
const HIGH_MEMORY: &str = "-m 512M -machine max-ram-below-4g=256M";
/// Devices that managers add, and firmware drives.
const DESKTOP: &str =
    "-vga std -smp 2 -usb -device usb-tablet -device virtio-balloon -device virtio-serial";

/// A machine, the place and the text of its options, and further arguments of QEMU.
struct Case(Machine, Firmware, Medium, DiskBus, OptionsIn, &'static str, &'static str);

const CASES: [(&str, Case); 10] = [
    ("bios_blk_static", Case(Pc, SeaBios, Cd, Block, SerialNumber, STATIC, DESKTOP)),
    ("bios_blk_dhcp", Case(Q35, SeaBios, Disk, Block, OemString, DHCP, SMBIOS_3)),
    ("bios_scsi_static", Case(Pc, SeaBios, Disk, Scsi, FwCfg, STATIC, "")),
    ("bios_scsi_dhcp", Case(Q35, SeaBios, Cd, Scsi, Nowhere, "", "")),
    ("uefi_blk_static", Case(Q35, Ovmf, Disk, Block, OemString, STATIC, HIGH_MEMORY)),
    ("uefi_blk_dhcp", Case(Q35, Ovmf, Cd, Block, FwCfg, DHCP, DESKTOP)),
    ("uefi_scsi_static", Case(Q35, Ovmf, Cd, Scsi, SerialNumber, STATIC, SMBIOS_3)),
    ("uefi_scsi_dhcp", Case(Pc, Ovmf, Disk, Scsi, Nowhere, "", DESKTOP)),
    ("kernel_smbios", Case(Q35, SeaBios, Kernel, Block, OemString, STATIC, "")),
    ("kernel_fw_cfg", Case(Microvm, SeaBios, Kernel, Block, FwCfg, STATIC, "")),
];
/// The case that runs `tests/scripts/launcher.sh`.
const LAUNCHER: &str = "launcher";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run only the cases whose names contain one of these, such as `uefi`, `scsi` or `launcher`.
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
    [QEMU, IP, SOCAT].iter().chain(iso::needed_tools())
}

/// Builds what the cases need, and runs them.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    if let [image, program] = &options.built[..] {
        return run_cases(options, image, program);
    }
    if options.cases().next().is_none() && !options.wants(LAUNCHER) {
        let names = CASES.map(|(name, _)| name).join(", ");
        return Err(Failure(format!("no case matches; the cases are {names} and {LAUNCHER}")));
    }
    tools.need_mounts()?;
    let uefi = options.cases().any(|(_, Case(_, firmware, ..))| firmware == Ovmf).then_some(UEFI);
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
    ip(&format!("route add local {} dev lo src 127.0.0.1", SLOT.ip()))?;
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
        check(name, &|| serve(&case.setup(), image, program, &interrupt));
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
        (setup.disk_bus, setup.blockdev) = (bus.clone(), SHARED_BUFFERED);
        (setup.reboots, setup.exit_device) = (true, false);
        setup.forward = format!(",restrict=on,hostfwd=tcp:{SLOT}-{SLOT}");
        setup.others[0].extend(more.split_whitespace().chain(["-uuid", UUID]).map(str::to_owned));
        if firmware == Ovmf {
            OVMF_MEMORY.clone_into(&mut setup.memory);
        }
        setup
    }
}

/// The guest serves two mounts, regains its slot after a reset, and obeys its power button.
fn serve(setup: &Setup, image: &Path, program: &Path, interrupt: &Interrupt) -> Result<(), String> {
    let volume = Volume::new(program, Scratch::in_memory("boots")?);
    let (device, scratch) = (volume.device(), Scratch::new("boots")?);
    mkfs(program, &device, &[SLOT], &["-s", "256M"])?;
    let file = image.with_extension(if setup.medium == Kernel { "" } else { "iso" });
    let mut guest = Guest::start(setup, &file, &device, &scratch, TIMEOUT)?;
    guest.wait_for(match setup.options_in {
        OptionsIn::Append => "options from the command line: slot=0",
        OemString => "options from an SMBIOS OEM string: slot=0",
        SerialNumber => "options from the SMBIOS serial number: slot=0",
        FwCfg => "options from fw_cfg: slot=0",
        Nowhere => "no options",
    })?;
    guest.wait_for("INFO listens at")?;
    let mut cluster = Cluster::new(volume, 0, 2, interrupt.clone());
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
    output("outrider check", Command::new(program).arg("check").arg(device))?;
    Ok(())
}

/// Each mount reads what the other has appended to a new file, many times. That takes too long if
/// the guest gets no interrupts from its devices.
fn exchange(cluster: &Cluster, name: &str) -> Result<(), Failure> {
    const SCRIPT: &str = r#"for n in $(seq 1 2 99); do echo $n >>"$0"; echo $((n + 1)) >>"$1"; done
        seq 100 | cmp - "$0""#;
    let mut command = Command::new("timeout");
    command.args(["-sKILL", "90", "sh", "-ec", SCRIPT]);
    command.args(cluster.mounts.iter().map(|mount| mount.at.join(name)));
    output("appending from two mounts", &mut command).map(drop)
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
