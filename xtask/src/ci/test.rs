//! All tests: those of the crates, the image's tests on QEMU, and clusters whose servers fail.
//!
//! The tests run in three parallel lanes: one is CPU-bound, one waits for processes and mounts, and
//! one waits for guests. A test whose prerequisite is missing counts as skipped; with `CI=true`
//! that is a failure.

mod appliance;
mod crates;
mod devices;
mod durations;
mod restores;
mod serving;
pub(crate) mod short;
mod tally;

use crate::ci::timetable::Timetable;
use crate::guest::{FILE, Guest, Machine, Setup};
use crate::image;
use crate::stress::boots;
use crate::tools::{
    FORMATTERS, FUSERMOUNT, Failure, IP, NO_INSTALL, PGREP, PYTHON, QEMU, RSYNC, SQLITE, Tool,
    Tools, check_fuse, free_ports, output_or_log, root,
};
pub(crate) use crates::{NIGHTLY, WITHOUT_CORE};
use outrider_cluster::machine::Scratch;
use outrider_cluster::needs::Need;
use rustix::process::{Pid, Signal, kill_process};
use short::Passed;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{env, thread};
use tally::Tally;

/// QEMU's exit status when the image reports success, and failure.
const STATUS_SUCCESS: i32 = 33;
const STATUS_FAILURE: i32 = 35;
/// Timeout for a guest that has little to do. An emulator on a busy machine is slow.
const GUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Nice value of the CPU-bound lane. The other lanes run real leases, and must not starve.
pub(super) const CPU_LANE_NICE: i32 = 10;

const ADDRESSES: &str = "ip=10.0.2.15/24 gw=10.0.2.2 ip=fec0::15/64 gw=fec0::2";
/// The port that guests echo at.
const ECHO_PORT: u16 = 7;

/// The program with which tests kill the Kubernetes driver at a system call.
const STRACE: Tool = Tool { program: "strace", package: "strace" };
/// The program with which tests shift the clock of a command or a mount.
const FAKETIME: Tool = Tool { program: "faketime", package: "faketime" };

/// The tests that run before the lanes start. The first waits for a loop device to be removed,
/// which the mounts and namespaces of other tests can prevent. The others let a guest run for 3 ms.
const ALONE: [&str; 3] = [
    "real::cli::mount_helpers::device_number_is_the_same_in_any_order_of_mounts",
    "guest::microvm::stalled_boot",
    "guest::q35::stalled_boot",
];

/// Runs the tests whose names contain the filter.
pub(crate) fn run(tools: &Tools, filter: Option<&str>) -> Result<(), Failure> {
    let times = Timetable::default();
    let tally = run_beside(tools, filter, &Passed::default(), &times, || {});
    times.print();
    tally.finish()
}

/// Gets the tools of all tests that can run here, with one question before the long build. A test
/// that still lacks one is skipped.
fn provide_tools(tools: &Tools) {
    let for_mounts =
        FORMATTERS.iter().chain(&[FAKETIME, FUSERMOUNT, IP, PGREP, RSYNC, SQLITE, STRACE]);
    let for_mounts = for_mounts.chain(boots::needed_tools().filter(|_| image::IS_BUILT_HERE));
    let for_all = [&PYTHON].into_iter().chain(image::IS_BUILT_HERE.then_some(&QEMU));
    tools.provide(for_mounts.filter(|_| Need::Mounts.missing().is_none()).chain(for_all));
}

/// Runs the tests that have not `passed` yet, and `beside` at the end of the CPU-bound lane.
pub(crate) fn run_beside(
    tools: &Tools,
    filter: Option<&str>,
    passed: &Passed,
    times: &Timetable,
    beside: impl FnOnce() + Send,
) -> Tally {
    let tally = Mutex::new(Tally { passed: passed.0.len() as u64, ..Tally::default() });
    let add = |more: Tally| tally.lock().unwrap_or_else(PoisonError::into_inner).add(more);
    // No test of a crate has such a name, so the crates need not be built.
    let elsewhere = |filter: &str| filter.starts_with(GUEST) || filter.starts_with(CLUSTER);
    if !filter.is_some_and(elsewhere) {
        provide_tools(tools);
    }
    let programs = match filter.is_some_and(elsewhere) {
        true => Vec::new(),
        false => times.time("building all tests", crates::build).unwrap_or_else(|Failure(what)| {
            println!("{what}");
            add(Tally { failed: 1, ..Tally::default() });
            Vec::new()
        }),
    };
    let matches = |name: &str| filter.is_none_or(|filter| name.contains(filter));
    let is_alone = |name: &str| ALONE.contains(&name);
    programs.iter().for_each(|program| add(program.run_wanted(filter, is_alone, times)));
    // This also builds the image.
    add(run_guest_tests(tools, |name| matches(name) && is_alone(name), times));
    let remains = |name: &str| !is_alone(name) && !passed.contains(name);
    let run_programs = |waiting: bool| {
        for program in programs.iter().filter(|program| program.waits() == waiting) {
            add(program.run_wanted(filter, remains, times));
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            // Where that is not permitted, the other lanes only take longer.
            let _ = rustix::process::nice(CPU_LANE_NICE);
            run_programs(false);
            beside();
        });
        scope.spawn(|| {
            run_programs(true);
            add(run_cluster_test(tools, filter, times, FAILOVERS));
        });
        scope.spawn(|| {
            // These tests mostly wait for leases, so the machine types run at the same time.
            thread::scope(|scope| {
                for machine in Machine::ALL {
                    let prefix = format!("{GUEST}{}::", machine.name());
                    let is_wanted = move |name: &str| {
                        name.starts_with(&prefix) && matches(name) && remains(name)
                    };
                    scope.spawn(|| add(run_guest_tests(tools, is_wanted, times)));
                }
            });
            add(run_cluster_test(tools, filter, times, IMAGE_FAILOVERS));
            add(run_cluster_test(tools, filter, times, BOOTS));
            add(run_cluster_test(tools, filter, times, SOAK));
        });
    });
    tally.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Runs the unit tests of the crates in the folders that `is_wanted` accepts.
pub(crate) fn run_unit_tests(
    is_wanted: impl Fn(&Path) -> bool,
    times: &Timetable,
) -> Result<(), Failure> {
    let mut tally = Tally::default();
    let programs = times.time("building the unit tests", crates::build_unit_tests)?;
    for program in programs.iter().filter(|program| is_wanted(&program.dir)) {
        tally.add(times.time(&format!("tests of {}", program.name), || program.run(&[])));
    }
    tally.finish()
}

/// Name prefix of the image's tests on QEMU.
const GUEST: &str = "guest::";

/// A test on one machine.
type GuestTest = fn(&Bench<'_>) -> Result<(), String>;

/// The environment of a guest test.
struct Bench<'a> {
    machine: Machine,
    image: &'a Path,
    scratch: Scratch,
}

/// The test that mounts what a guest serves.
const MOUNTED: &str = "server_mounted";

const GUEST_TESTS: [(&str, GuestTest); 27] = [
    ("disk", disk),
    ("echo", echo),
    ("client", client),
    ("client_ipv6", client_ipv6),
    ("guards", guards),
    ("options", options),
    ("durability", durability),
    ("disk_errors", disk_errors),
    ("foreign_disk", foreign_disk),
    ("entropy", entropy),
    ("pause", pause),
    ("stalled_boot", stalled_boot),
    ("server", serving::serves_and_shuts_down),
    ("server_killed", serving::restarts_after_kill),
    ("server_refused", serving::is_refused),
    ("server_switched_off", serving::is_switched_off),
    ("server_of_several_disks", serving::finds_its_volume),
    ("server_paused", serving::is_deposed_by_a_pause),
    ("server_of_a_copy", devices::refuses_a_copy),
    ("server_restored", restores::survives_a_migration_and_stops_after_a_revert),
    ("unusual_devices", devices::are_used_or_named),
    ("scsi", appliance::uses_scsi),
    ("server_of_scsi", appliance::grows_on_scsi),
    ("server_of_dhcp", appliance::takes_slot_of_lease),
    ("server_metrics", appliance::serves_metrics),
    ("server_memory", appliance::follows_memory),
    (MOUNTED, serving::is_mounted_twice),
];

fn run_guest_tests(tools: &Tools, is_wanted: impl Fn(&str) -> bool, times: &Timetable) -> Tally {
    let mut tally = Tally::default();
    let tests: Vec<(String, Machine, GuestTest)> = Machine::ALL
        .into_iter()
        .flat_map(|machine| {
            GUEST_TESTS.into_iter().map(move |(name, test)| {
                (format!("{GUEST}{}::{name}", machine.name()), machine, test)
            })
        })
        .filter(|(name, _, _)| is_wanted(name))
        .collect();
    if tests.is_empty() {
        return tally;
    }
    if let Some(missing) = missing_for_image(tools) {
        for (name, _, _) in tests {
            tally.add(Tally::of_skipped(&name, missing));
        }
        return tally;
    }
    let image = times.time("building the image", image::build);
    for (name, machine, test) in tests {
        if name.ends_with(MOUNTED)
            && let Some(missing) = missing_for_mounts(tools)
        {
            tally.add(Tally::of_skipped(&name, missing));
            continue;
        }
        let result = image.as_ref().map_err(ToString::to_string).and_then(|image| {
            let scratch = Scratch::new(&name.replace("::", "-"))?;
            times.time(&name, || test(&Bench { machine, image, scratch }))
        });
        tally.add(Tally::of(&name, result));
    }
    tally
}

/// What this machine lacks to boot the image, if anything.
fn missing_for_image(tools: &Tools) -> Option<&'static str> {
    match image::IS_BUILT_HERE {
        true => (!tools.have(&QEMU)).then_some(QEMU.program),
        false => Some("an x86-64 machine"),
    }
}

/// What this user lacks to run a cluster with mounts, if anything.
fn missing_for_mounts(tools: &Tools) -> Option<&'static str> {
    match check_fuse() {
        Ok(()) => (!tools.have(&FUSERMOUNT)).then_some(FUSERMOUNT.program),
        Err(_) => Need::Mounts.missing(),
    }
}

/// Name prefix of the tests of whole clusters.
const CLUSTER: &str = "cluster::";

/// The soak, for the time of a few events.
const SHORT_SOAK: [&str; 7] =
    ["product-soak", "processes", "--dev", "--minutes=0.17", "--every=1", "--rate=20", "--no-fsx"];
/// The limit on the longest request is loose, because the machine is busy.
const LOOSE_LIMIT: &str = "--longest-ms=60000";
const FAILOVERS: ClusterTest = ("failovers", &SHORT_SOAK, &["--failovers", LOOSE_LIMIT]);
const IMAGE_FAILOVERS: ClusterTest =
    ("image_failovers", &SHORT_SOAK, &["--failovers", "--images", "--mounts=2", LOOSE_LIMIT]);
/// None of these events waits for a timeout.
const SOAK: ClusterTest = ("soak", &SHORT_SOAK, &["--events=reload,resize,corrupt-block"]);
/// The ISO file without any options, the networks and the launcher. The nightly run has the rest.
const BOOTS: ClusterTest = ("boots", &["boots"], &["bios_scsi_dhcp", "net_", "launcher"]);

/// A name, a task of xtask, and its further options.
type ClusterTest = (&'static str, &'static [&'static str], &'static [&'static str]);

fn run_cluster_test(
    tools: &Tools,
    filter: Option<&str>,
    times: &Timetable,
    (name, task, options): ClusterTest,
) -> Tally {
    let name = format!("{CLUSTER}{name}");
    if filter.is_some_and(|filter| !name.contains(filter)) {
        return Tally::default();
    }
    let (needs, programs): (&[Need], Vec<&Tool>) = match task == SHORT_SOAK {
        true => (&[Need::Mounts, Need::LoopDevices], vec![&IP, &PGREP, &PYTHON, &SQLITE]),
        false => (&[Need::Mounts, Need::Taps], boots::needed_tools().collect()),
    };
    let missing = needs.iter().find_map(|need| need.missing());
    let missing = missing.or_else(|| missing_for_mounts(tools));
    let missing = missing.or_else(|| missing_for_image(tools));
    if let Some(missing) = missing.or_else(|| Some(tools.provide(programs).first()?.program)) {
        return Tally::of_skipped(&name, missing);
    }
    let result = env::current_exe().map_err(|error| format!("xtask: {error}")).and_then(|own| {
        let mut xtask = Command::new(own);
        xtask.current_dir(root()).arg(NO_INSTALL).args(task).args(options);
        Ok(times.time(&name, || output_or_log(&format!("cargo xtask {}", task[0]), &mut xtask))?)
    });
    let lines = result.iter().flat_map(|printed| printed.lines());
    lines.filter(|line| line.starts_with("torture:")).for_each(|line| println!("{line}"));
    Tally::of(&name, result.map(drop))
}

impl Bench<'_> {
    fn start(&self, setup: &Setup) -> Result<Guest, String> {
        let disk = self.scratch.disk()?;
        self.start_with(setup, &disk)
    }

    fn start_with(&self, setup: &Setup, disk: &Path) -> Result<Guest, String> {
        Guest::start(setup, self.image, disk, &self.scratch, GUEST_TIMEOUT)
    }

    /// A directory for another guest at the same time.
    fn beside(&self) -> Result<Scratch, String> {
        let name = self.scratch.0.file_name().unwrap_or_default().to_string_lossy();
        Scratch::new(&format!("{name}-beside"))
    }

    fn setup(&self, append: &str) -> Setup {
        Setup::new(self.machine, append)
    }

    /// Boots, and expects success and these fragments in the guest's output.
    fn passes(&self, setup: &Setup, parts: &[&str]) -> Result<(), String> {
        expect(self.start(setup)?, STATUS_SUCCESS, parts)
    }

    /// Boots, and expects failure and these fragments in the guest's output.
    fn fails(&self, setup: &Setup, parts: &[&str]) -> Result<(), String> {
        expect(self.start(setup)?, STATUS_FAILURE, parts)
    }
}

fn expect(guest: Guest, status: i32, parts: &[&str]) -> Result<(), String> {
    let ended = guest.wait()?;
    let printed = ended.lines.join("\n");
    if ended.status != Some(status) {
        return Err(format!("status {:?} instead of {status}; output:\n{printed}", ended.status));
    }
    match parts.iter().find(|part| !printed.contains(**part)) {
        Some(part) => Err(format!("the guest did not print '{part}'; its output:\n{printed}")),
        None => Ok(()),
    }
}

/// The disk through its deep queue, and with it memory functions, clock, entropy, and the log.
fn disk(bench: &Bench<'_>) -> Result<(), String> {
    let parts = [
        "selftest: memory functions, clock and entropy are fine",
        "INFO disk: write: 2048 requests",
        "INFO disk: up to 86 requests at a time",
        "selftest: passed",
    ];
    bench.passes(&bench.setup("selftest"), &parts)
}

/// An echo over TCP, after a port scan and beside idle connections.
fn echo(bench: &Bench<'_>) -> Result<(), String> {
    const SCAN: usize = 60;
    const IDLE: usize = 20;
    /// QEMU accepts one forwarded connection at a time.
    const PACE: Duration = Duration::from_millis(10);
    let port = free_port()?;
    let mut setup = bench.setup(&format!("selftest {ADDRESSES} echo={ECHO_PORT}"));
    setup.forward = format!(",hostfwd=tcp:127.0.0.1:{port}-:{ECHO_PORT}");
    let mut guest = bench.start(&setup)?;
    guest.wait_for("INFO disk: up to")?;
    let fail = |error: std::io::Error| format!("echo: {error}");
    let mut idle = Vec::new();
    for index in 0..SCAN + IDLE {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).map_err(fail)?;
        if index >= SCAN {
            idle.push(stream);
        }
        thread::sleep(PACE);
    }
    let sent: Vec<u8> = (0..200_000u32).map(|index| ((index * 31) >> 3) as u8).collect();
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).map_err(fail)?;
    stream.set_read_timeout(Some(GUEST_TIMEOUT)).map_err(fail)?;
    let mut writer = stream.try_clone().map_err(fail)?;
    let written = sent.clone();
    let sender = thread::spawn(move || writer.write_all(&written));
    let mut got = vec![0; sent.len()];
    (&stream).read_exact(&mut got).map_err(fail)?;
    sender.join().map_err(|_| "the sender panicked")?.map_err(fail)?;
    if got != sent {
        return Err("the echoed bytes differ from those sent".into());
    }
    drop(stream);
    expect(guest, STATUS_SUCCESS, &["selftest: echoed 200000 bytes", "selftest: passed"])
}

fn free_port() -> Result<u16, String> {
    let ports = free_ports(1)?;
    ports.first().copied().ok_or_else(|| "no free port".into())
}

/// A connection that the guest makes.
fn client(bench: &Bench<'_>) -> Result<(), String> {
    client_of(bench, Ipv4Addr::LOCALHOST.into(), "10.0.2.2")
}

/// The same over IPv6.
fn client_ipv6(bench: &Bench<'_>) -> Result<(), String> {
    client_of(bench, Ipv6Addr::LOCALHOST.into(), "[fec0::2]")
}

fn client_of(bench: &Bench<'_>, at: IpAddr, seen_as: &str) -> Result<(), String> {
    let fail = |error: std::io::Error| format!("client: {error}");
    let listener = TcpListener::bind((at, 0)).map_err(fail)?;
    let port = listener.local_addr().map_err(fail)?.port();
    thread::spawn(move || {
        let (mut stream, _) = listener.accept()?;
        let mut reader = stream.try_clone()?;
        std::io::copy(&mut reader, &mut stream)?;
        stream.shutdown(Shutdown::Both)
    });
    let append = format!("selftest {ADDRESSES} connect={seen_as}:{port}");
    bench.passes(&bench.setup(&append), &["net: client got 262144 bytes back", "selftest: passed"])
}

/// Each injected fault is caught and named, dumps the trace, and ends the machine with a failure.
fn guards(bench: &Bench<'_>) -> Result<(), String> {
    let faults = [
        ("panic", "panicked at unikernel/src/acceptance.rs"),
        ("wx", "write protected at"),
        ("nx", "execute at"),
        ("null", "read unmapped at 0x0000000000000008"),
        ("stack", "stack overflow"),
        ("divide", "divide error (vector 0"),
        ("double", "double fault (vector 8"),
    ];
    faults.iter().try_for_each(|(fault, part)| {
        let setup = bench.setup(&format!("selftest={fault}"));
        let parts = [part, "trace: image ", "trace: end"];
        bench.fails(&setup, &parts).map_err(|error| format!("{fault}: {error}"))
    })
}

/// A command line that is not understood starts nothing.
fn options(bench: &Bench<'_>) -> Result<(), String> {
    let lines = [
        ("selftest slott=1", "outrider: unknown option 'slott=1'"),
        ("selftest ip=10.0.2.15", "outrider: malformed option 'ip=10.0.2.15'"),
        ("address=10.0.2.15:7000", "outrider: option 'address' does not apply"),
        ("selftest trace_stream", "outrider: trace_stream needs a second serial port"),
    ];
    lines.iter().try_for_each(|(line, part)| bench.fails(&bench.setup(line), &[part]))
}

/// A disk without FLUSH is used only when it is declared to write through.
fn durability(bench: &Bench<'_>) -> Result<(), String> {
    let mut setup = bench.setup("selftest");
    setup.disk = ",write-cache=off,config-wce=off";
    bench.fails(&setup, &["outrider: the disk has no FLUSH"])?;
    setup.append.push_str(" disk=writethrough");
    bench.passes(&setup, &["write-through", "selftest: passed"])
}

/// Device failures are reported as errors.
fn disk_errors(bench: &Bench<'_>) -> Result<(), String> {
    let mut setup = bench.setup("selftest");
    setup.blockdev = "driver=raw,node-name=d0,file.driver=blkdebug,file.image.driver=file,\
                      file.image.filename={},file.inject-error.0.event=flush_to_disk,\
                      file.inject-error.0.errno=5";
    bench.fails(&setup, &["selftest failed: Flush(Device)"])?;
    setup.blockdev = "driver=raw,read-only=on,node-name=d0,file.driver=file,\
                      file.filename={}";
    bench.fails(&setup, &["Unsupported)"])
}

/// The self-test refuses a disk with foreign data, and accepts one with its own pattern.
fn foreign_disk(bench: &Bench<'_>) -> Result<(), String> {
    let setup = bench.setup("selftest");
    assert_eq!(setup.blockdev, FILE);
    let disk = bench.scratch.disk()?;
    for _ in 0..2 {
        expect(bench.start_with(&setup, &disk)?, STATUS_SUCCESS, &["selftest: passed"])?;
    }
    let disk = bench.scratch.disk()?;
    let content = vec![b'x'; 1 << 20];
    std::fs::write(&disk, &content).map_err(|error| error.to_string())?;
    expect(bench.start_with(&setup, &disk)?, STATUS_FAILURE, &["NotScratch"])?;
    let after = std::fs::read(&disk).map_err(|error| error.to_string())?;
    if after == content { Ok(()) } else { Err("the guest wrote to the disk".into()) }
}

/// Without a source of entropy nothing starts; a virtio device is one.
fn entropy(bench: &Bench<'_>) -> Result<(), String> {
    let mut setup = bench.setup("selftest");
    setup.cpu = "qemu64";
    bench.fails(&setup, &["outrider: no entropy"])?;
    setup.entropy = true;
    bench.passes(&setup, &["entropy: virtio-rng", "selftest: passed"])
}

/// The guest's clock includes time spent paused: the self-test fails if it disagrees with the
/// real-time clock.
fn pause(bench: &Bench<'_>) -> Result<(), String> {
    const PAUSE: Duration = Duration::from_secs(4);
    // The self-test ends only after an echo, however long the steps before it take.
    let port = free_port()?;
    let mut setup = bench.setup(&format!("selftest {ADDRESSES} linger=3 echo={ECHO_PORT}"));
    setup.forward_port(port, ECHO_PORT);
    let mut guest = bench.start(&setup)?;
    // The guest synchronizes with its real-time clock in the first three seconds of its own time.
    guest.wait_for("INFO lingered")?;
    guest.control(&["stop"])?;
    thread::sleep(PAUSE);
    guest.control(&["cont"])?;
    guest.wait_for("the machine was paused for")?;
    // It finds the rest of the pause within a second of readings, which each echo causes.
    let echoes = || -> std::io::Result<()> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.set_read_timeout(Some(GUEST_TIMEOUT))?;
        (0..50).try_for_each(|_| {
            thread::sleep(Duration::from_millis(20));
            stream.write_all(&[0]).and_then(|()| stream.read_exact(&mut [0]))
        })
    };
    echoes().map_err(|error| format!("echo: {error}"))?;
    expect(guest, STATUS_SUCCESS, &["selftest: passed"])
}

/// The frequency of the TSC is measured correctly although the host stalls the guest meanwhile.
fn stalled_boot(bench: &Bench<'_>) -> Result<(), String> {
    const RESULT: &str = "INFO clock: ";
    // In each stall, the PIT wraps several times. Between two, several windows of the guest's
    // first estimate fit, of which it needs one.
    const PHASES: [(Signal, u64); 2] = [(Signal::STOP, 250), (Signal::CONT, 3)];
    let kilohertz = |stalls: usize| -> Result<u64, String> {
        let mut guest = bench.start(&bench.setup("selftest"))?;
        let pid = Pid::from_raw(guest.pid().cast_signed()).ok_or("the guest has no process")?;
        guest.wait_for("outrider: unikernel")?;
        for (signal, millis) in PHASES.repeat(stalls) {
            kill_process(pid, signal).map_err(|error| error.to_string())?;
            thread::sleep(Duration::from_millis(millis));
        }
        guest.wait_for(RESULT)?;
        let output = guest.output();
        let number = output.split(RESULT).nth(1).and_then(|rest| rest.split(' ').next());
        number.and_then(|it| it.parse().ok()).ok_or(format!("no frequency in:\n{output}"))
    };
    let (calm, stalled) = (kilohertz(0)?, kilohertz(20)?);
    let agree = stalled.abs_diff(calm) <= calm / 50;
    agree.ok_or(format!("{stalled} kHz with stalls, and {calm} kHz without"))
}
