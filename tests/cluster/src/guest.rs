//! One QEMU guest that runs the image: its command line, console and monitor.
//!
//! * Every wait has a timeout. Dropping a guest kills its process.
//! * A guest has only its disks, and a tap device or QEMU's user-mode network, which forwards to
//!   and from addresses of this machine.

use crate::cpu;
use crate::machine::Scratch;
use crate::wait::until;
use serde_json::Value;
use std::fmt::Display;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

/// The emulator.
pub const QEMU: &str = "qemu-system-x86_64";
/// Timeout for an answer of its monitor.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(5);

/// A machine type that the image runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Machine {
    /// QEMU's smallest machine.
    Microvm,
    /// A PC with PCI Express.
    Q35,
    /// A PC with the i440FX chipset.
    Pc,
}

impl Machine {
    /// One type for each virtio transport.
    pub const ALL: [Machine; 2] = [Machine::Microvm, Machine::Q35];

    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Machine::Microvm => "microvm",
            Machine::Q35 => "q35",
            Machine::Pc => "pc",
        }
    }

    /// QEMU's `-machine`. A microvm has an RTC and a PIT only on request.
    fn option(self) -> &'static str {
        match self {
            Machine::Microvm => "microvm,rtc=on,pit=on",
            Machine::Q35 | Machine::Pc => self.name(),
        }
    }

    fn bus(self) -> &'static str {
        match self {
            Machine::Microvm => "device",
            Machine::Q35 | Machine::Pc => "pci",
        }
    }
}

/// QEMU's accelerator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accel {
    /// Hardware virtualisation.
    Kvm,
    /// Emulation.
    Tcg,
}

impl Accel {
    fn option(self) -> &'static str {
        match self {
            Accel::Kvm => "kvm",
            Accel::Tcg => "tcg",
        }
    }
}

/// What a guest boots from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    /// The ELF file, through `-kernel`.
    Kernel,
    /// The ISO file as a CD: on SCSI if the volume is, or else on the chipset's controller.
    Cd,
    /// The ISO file as the first disk of the volume's bus.
    Disk,
}

/// The firmware of a PC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firmware {
    /// QEMU's default BIOS.
    SeaBios,
    /// UEFI, which needs [`OVMF_MEMORY`].
    Ovmf,
}

/// The code of Debian's OVMF, and the template of its variables.
pub const OVMF: [&str; 2] = ["/usr/share/OVMF/OVMF_CODE_4M.fd", "/usr/share/OVMF/OVMF_VARS_4M.fd"];
/// Enough memory for OVMF.
pub const OVMF_MEMORY: &str = "128M";

/// Where a guest finds its options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OptionsIn {
    /// The kernel command line; only with [`Medium::Kernel`].
    Append,
    /// An SMBIOS OEM string.
    OemString,
    /// The SMBIOS system serial number.
    SerialNumber,
    /// A file of `fw_cfg`.
    FwCfg,
    /// It gets none.
    Nowhere,
}

impl OptionsIn {
    /// The arguments of QEMU that put `options` there.
    pub fn arguments(self, options: &str) -> Vec<String> {
        let value = escape(options);
        let (flag, value) = match self {
            OptionsIn::Append => ("-append", options.to_owned()),
            OptionsIn::OemString => ("-smbios", format!("type=11,value=outrider:{value}")),
            OptionsIn::SerialNumber => ("-smbios", format!("type=1,serial=outrider:{value}")),
            OptionsIn::FwCfg => ("-fw_cfg", format!("name=opt/outrider/options,string={value}")),
            OptionsIn::Nowhere => return Vec::new(),
        };
        vec![flag.to_owned(), value]
    }
}

/// How the volume is attached. Its block node is `d0`, and a SCSI controller is `scsi0`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskBus {
    /// As virtio-blk.
    Block,
    /// As an emulated disk on virtio-scsi.
    Scsi,
    /// As a passed-through LUN on virtio-scsi. The disk's path and [`Setup::blockdev`] are unused.
    /// QEMU's driver is in the Debian package qemu-block-extra.
    Iscsi {
        /// `iscsi://ADDRESS:PORT/TARGET/LUN`.
        url: String,
        /// The name with which QEMU logs in.
        initiator: String,
    },
}

/// QEMU separates options with commas, so a literal comma is doubled.
fn escape(value: impl Display) -> String {
    value.to_string().replace(',', ",,")
}

/// The configuration of a guest.
#[derive(Clone)]
pub struct Setup {
    /// QEMU's `-machine`.
    pub machine: Machine,
    /// QEMU's `-accel`.
    pub accel: Accel,
    /// QEMU's `-m`.
    pub memory: String,
    /// What it boots from.
    pub medium: Medium,
    /// Its firmware.
    pub firmware: Firmware,
    /// The image's options.
    pub append: String,
    /// Where they go.
    pub options_in: OptionsIn,
    /// How the disk is attached.
    pub disk_bus: DiskBus,
    /// Whether a reset boots the guest again, instead of ending QEMU.
    pub reboots: bool,
    /// QEMU's `-cpu`.
    pub cpu: &'static str,
    /// More properties of the disk, each with its comma.
    pub disk: &'static str,
    /// QEMU's `-blockdev` for the node `d0`, with `{}` in place of the disk's path.
    pub blockdev: &'static str,
    /// `hostfwd` rules of the network, each with its comma.
    pub forward: String,
    /// A tap device that replaces the user-mode network.
    pub tap: Option<&'static str>,
    /// QEMU arguments for other devices, before the disk and after it.
    pub others: [Vec<String>; 2],
    /// Whether the guest can set QEMU's exit status.
    pub exit_device: bool,
    /// Whether there is an entropy device.
    pub entropy: bool,
    /// Whether QEMU's standard error is discarded.
    pub quiet: bool,
}

/// A plain file as disk.
pub const FILE: &str = "driver=raw,node-name=d0,file.driver=file,file.filename={}";

/// A file that is shared with other processes, all using direct I/O, so that they read what the
/// guest has flushed.
pub const SHARED_DIRECT: &str = "driver=raw,node-name=d0,cache.direct=on,file.driver=file,\
                                        file.locking=off,file.filename={}";

/// A block device that is shared with other processes or hosts.
pub const SHARED_DEVICE: &str = "driver=raw,node-name=d0,cache.direct=on,\
                                        file.driver=host_device,file.locking=off,file.filename={}";

/// A shared file on a file system without direct I/O. All its users share the page cache.
pub const SHARED_BUFFERED: &str =
    "driver=raw,node-name=d0,file.driver=file,file.locking=off,file.filename={}";

/// A guest's default memory size.
pub const MEMORY: &str = "32M";

impl Setup {
    /// A machine with an ordinary disk.
    pub fn new(machine: Machine, append: &str) -> Setup {
        Setup {
            machine,
            accel: Accel::Tcg,
            memory: MEMORY.to_owned(),
            medium: Medium::Kernel,
            firmware: Firmware::SeaBios,
            append: append.to_owned(),
            options_in: OptionsIn::Append,
            disk_bus: DiskBus::Block,
            reboots: false,
            cpu: "max",
            disk: "",
            blockdev: FILE,
            forward: String::new(),
            tap: None,
            others: [Vec::new(), Vec::new()],
            exit_device: true,
            entropy: false,
            quiet: false,
        }
    }

    /// Adds arguments of QEMU, separated by blanks, before those of the disk and the card.
    #[must_use]
    pub fn with(mut self, arguments: &str) -> Setup {
        self.others[0].extend(arguments.split_whitespace().map(str::to_owned));
        self
    }

    /// Forwards one more port of this machine's loopback address to a port of the guest.
    pub fn forward_port(&mut self, host: u16, guest: u16) {
        self.forward.push_str(&format!(",hostfwd=tcp:127.0.0.1:{host}-:{guest}"));
    }

    /// Makes the guest stream its trace on a second serial port, into this file or FIFO.
    pub fn stream_trace_to(&mut self, path: &Path) {
        let path = escape(path.display());
        self.append.push_str(" trace_stream");
        let chardev = format!("file,id=trace,path={path}");
        let device = ["-chardev", &chardev, "-device", "isa-serial,chardev=trace,index=1"];
        self.others[1].extend(device.map(str::to_owned));
    }

    /// The QEMU command for this image and disk, with the console on standard input and output.
    /// `image` is the ELF file or the ISO file, as [`Setup::medium`] says.
    pub fn command(&self, image: &Path, disk: &Path) -> Command {
        let bus = self.machine.bus();
        let mut command = Command::new(QEMU);
        command
            .args(["-machine", self.machine.option(), "-accel", self.accel.option()])
            .args(["-cpu", self.cpu, "-m", &self.memory])
            .args(["-nodefaults", "-no-user-config", "-display", "none"])
            .args(["-serial", "stdio"])
            .args((!self.reboots).then_some("-no-reboot"))
            .args(self.options_in.arguments(&self.append))
            .args(&self.others[0]);
        if self.disk_bus != DiskBus::Block {
            command.args(["-device".into(), format!("virtio-scsi-{bus},id=scsi0")]);
        }
        self.add_boot_files(&mut command, image);
        self.add_disk(&mut command, disk);
        let network = match self.tap {
            Some(tap) => format!("tap,id=n0,ifname={tap},script=no,downscript=no"),
            None => format!("user,id=n0{}", self.forward),
        };
        // An expander bridge would otherwise be the default bus.
        let root = if self.machine == Machine::Q35 { ",bus=pcie.0" } else { "" };
        command
            .args(&self.others[1])
            .args(["-netdev", &network])
            .args(["-device".into(), format!("virtio-net-{bus},netdev=n0{root}")]);
        if self.exit_device {
            command.args(["-device", "isa-debug-exit,iobase=0xf4,iosize=4"]);
        }
        if self.entropy {
            command.args(["-device".into(), format!("virtio-rng-{bus}")]);
        }
        command
    }

    fn add_boot_files(&self, command: &mut Command, image: &Path) {
        if self.firmware == Firmware::Ovmf {
            for (file, access) in OVMF.iter().zip(["readonly", "snapshot"]) {
                command.arg("-drive").arg(format!("if=pflash,format=raw,{access}=on,file={file}"));
            }
        }
        let device = match (self.medium, self.disk_bus == DiskBus::Block) {
            (Medium::Kernel, _) => {
                command.arg("-kernel").arg(image);
                return;
            }
            (Medium::Cd, true) => "ide-cd",
            (Medium::Cd, false) => "scsi-cd",
            (Medium::Disk, true) => "virtio-blk-pci",
            (Medium::Disk, false) => "scsi-hd",
        };
        let file = escape(image.display());
        command.arg("-drive").arg(format!("if=none,id=iso,format=raw,readonly=on,file={file}"));
        // A CD stays behind the volume, as in QEMU's default order.
        let order = if self.medium == Medium::Disk { ",bootindex=0" } else { "" };
        command.arg("-device").arg(format!("{device},drive=iso{order}"));
    }

    fn add_disk(&self, command: &mut Command, disk: &Path) {
        let local = ("-blockdev", self.blockdev.replace("{}", &escape(disk.display())));
        let (device, (flag, node)) = match &self.disk_bus {
            DiskBus::Block => (format!("virtio-blk-{}", self.machine.bus()), local),
            DiskBus::Scsi => ("scsi-hd".to_owned(), local),
            DiskBus::Iscsi { url, initiator } => {
                let lun = format!("file={url},file.initiator-name={initiator}");
                let drive = format!("if=none,node-name=d0,format=raw,cache=none,{lun}");
                ("scsi-block".to_owned(), ("-drive", drive))
            }
        };
        command.args([flag, &node, "-device", &format!("{device},drive=d0{}", self.disk)]);
    }
}

/// The console byte (Ctrl-D) that makes a server guest shut down.
pub const STOP: u8 = 4;

/// A running guest.
pub struct Guest {
    child: Child,
    lines: Receiver<String>,
    seen: Vec<String>,
    control: PathBuf,
    started: Instant,
    deadline: Instant,
}

/// The exit status and console output of a guest.
pub struct Ended {
    /// QEMU's exit code.
    pub status: Option<i32>,
    /// The lines of the console.
    pub lines: Vec<String>,
}

impl Guest {
    /// Boots the image. All waits for this guest fail once `timeout` has passed.
    pub fn start(
        setup: &Setup,
        image: &Path,
        disk: &Path,
        scratch: &Scratch,
        timeout: Duration,
    ) -> Result<Guest, String> {
        let control = scratch.0.join("control");
        let mut command = setup.command(image, disk);
        command.args(["-qmp".into(), format!("unix:{},server=on,wait=off", control.display())]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(if setup.quiet { Stdio::null() } else { Stdio::inherit() });
        let started = Instant::now();
        let mut child = command.spawn().map_err(|error| format!("QEMU: {error}"))?;
        let console = child.stdout.take().ok_or("QEMU has no console")?;
        let lines = watch(console);
        let deadline = started + timeout;
        Ok(Guest { child, lines, seen: Vec::new(), control, started, deadline })
    }

    /// The time since QEMU was started.
    pub fn age(&self) -> Duration {
        self.started.elapsed()
    }

    fn next_line(&mut self) -> Result<String, RecvTimeoutError> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let line = self.lines.recv_timeout(left)?;
        self.seen.push(line.clone());
        Ok(line)
    }

    /// Waits for a console line that contains `part`.
    pub fn wait_for(&mut self, part: &str) -> Result<(), String> {
        loop {
            match self.next_line() {
                Ok(line) if line.contains(part) => return Ok(()),
                Ok(_) => {}
                Err(_) => {
                    return Err(format!(
                        "the guest did not print '{part}'; its output:\n{}",
                        self.output()
                    ));
                }
            }
        }
    }

    /// Waits for the guest to exit.
    pub fn wait(mut self) -> Result<Ended, String> {
        loop {
            match self.next_line() {
                Ok(_) => {}
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    return Err(format!("the guest did not exit; its output:\n{}", self.output()));
                }
            }
        }
        // The console is closed, so QEMU is about to exit.
        let left = self.deadline.saturating_duration_since(Instant::now());
        match until(left, || cpu::try_wait(&mut self.child).transpose()) {
            Some(Ok(status)) => {
                Ok(Ended { status: status.code(), lines: std::mem::take(&mut self.seen) })
            }
            Some(Err(error)) => Err(format!("QEMU: {error}")),
            None => Err(format!("QEMU did not exit; the guest's output:\n{}", self.output())),
        }
    }

    /// Writes to the guest's console.
    pub fn type_in(&mut self, bytes: &[u8]) -> Result<(), String> {
        let console = self.child.stdin.as_mut().ok_or("QEMU has no console")?;
        let typed = console.write_all(bytes).and_then(|()| console.flush());
        typed.map_err(|error| format!("QEMU's console: {error}"))
    }

    /// Sends commands to QEMU's monitor, and waits for the answer to each.
    pub fn control(&self, commands: &[&str]) -> Result<(), String> {
        control(&self.control, commands)
    }

    /// Sends one command to QEMU's monitor, and returns its result.
    pub fn query(&self, command: &str) -> Result<Value, String> {
        query(&self.control, command, MONITOR_TIMEOUT)
    }

    /// The id of QEMU's process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The lines of the console that have been waited for.
    pub fn output(&self) -> String {
        self.seen.join("\n")
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // Both fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = cpu::wait(&mut self.child);
    }
}

/// Sends commands to QEMU's monitor at this socket, and waits for the answer to each. A command is
/// a name, or a whole request in JSON.
pub fn control(socket: &Path, commands: &[&str]) -> Result<(), String> {
    control_within(socket, commands, MONITOR_TIMEOUT)
}

/// The same, with this timeout for each answer.
pub(crate) fn control_within(
    socket: &Path,
    commands: &[&str],
    timeout: Duration,
) -> Result<(), String> {
    exchange(socket, commands, timeout).map(drop)
}

/// Sends one such command, and returns its result.
pub fn query(socket: &Path, command: &str, timeout: Duration) -> Result<Value, String> {
    exchange(socket, &[command], timeout)
}

/// Returns the result of the last command.
fn exchange(socket: &Path, commands: &[&str], timeout: Duration) -> Result<Value, String> {
    let mut last = Value::Null;
    let fail = |error: std::io::Error| format!("QEMU's monitor: {error}");
    let mut stream = UnixStream::connect(socket).map_err(fail)?;
    stream.set_read_timeout(Some(timeout)).map_err(fail)?;
    let mut answers = BufReader::new(stream.try_clone().map_err(fail)?).lines();
    for command in ["qmp_capabilities"].iter().chain(commands) {
        let request = command.parse().unwrap_or_else(|_| serde_json::json!({ "execute": command }));
        writeln!(stream, "{request}").map_err(fail)?;
        loop {
            let answer =
                answers.next().ok_or("QEMU's monitor closed the connection")?.map_err(fail)?;
            let mut answer: Value = answer.parse().map_err(|_| format!("not JSON: {answer}"))?;
            if answer.get("error").is_some() {
                return Err(format!("QEMU's monitor: {answer}"));
            }
            if let Some(result) = answer.get_mut("return") {
                last = result.take();
                break;
            }
        }
    }
    Ok(last)
}

fn watch(console: ChildStdout) -> Receiver<String> {
    let (sender, receiver) = channel();
    thread::spawn(move || {
        for line in BufReader::new(console).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line).trim_end_matches('\r').to_owned();
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    receiver
}
