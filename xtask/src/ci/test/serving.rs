//! Guest tests of the image as a server: election, requests, shutdown, kill, refusal and pause.

use super::{ADDRESSES, Bench, GUEST_TIMEOUT, STATUS_FAILURE, STATUS_SUCCESS, expect, free_port};
use crate::guest::{Guest, Machine, SHARED_BUFFERED, STOP, Setup};
use crate::tools::{Profile, build_program, build_test_program, output, output_or_log, root};
use outrider_cluster::volume::mkfs;
use std::cell::Cell;
use std::env;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::Duration;

const HOST: &str = "host=00112233445566778899aabbccddeeff";
const BOOT: &str = "boot=0123456789abcdef0123456789abcdef";
const OTHER_HOST: &str = "host=ffeeddccbbaa99887766554433221100";
/// On a busy machine, an emulated guest keeps losing the default lease.
const LEASE: &str = "--lease-ms=3000";

/// A volume with one quorum slot, and the programs that inspect it.
pub(super) struct Fixture {
    outrider: PathBuf,
    visit: PathBuf,
    pub(super) volume: PathBuf,
    pub(super) port: u16,
    /// The rounds that no test has caused: a guest on a busy machine can lose its lease.
    extra_rounds: Cell<u32>,
}

impl Fixture {
    pub(super) fn new(bench: &Bench<'_>) -> Result<Fixture, String> {
        Fixture::at(bench, &[[127, 0, 0, 1]], &[])
    }

    /// A volume with these options of mkfs, and a slot at each of these addresses.
    pub(super) fn at(
        bench: &Bench<'_>,
        addresses: &[[u8; 4]],
        options: &[&str],
    ) -> Result<Fixture, String> {
        let outrider = build_program(Profile::Dev)?;
        let visit = build_test_program("visit")?;
        let volume = bench.scratch.0.join("volume");
        let port = free_port()?;
        let slots: Vec<_> = addresses.iter().map(|address| (*address, port).into()).collect();
        let options = [&["-s", "256M", LEASE], options].concat();
        mkfs(&outrider, &volume, &slots, &options)?;
        Ok(Fixture { outrider, visit, volume, port, extra_rounds: Cell::new(0) })
    }

    pub(super) fn setup(&self, bench: &Bench<'_>, more: &str) -> Setup {
        let port = self.port;
        let mut setup = bench.setup(&format!("slot=0 {ADDRESSES} listen={port} {more}"));
        setup.forward = format!(",hostfwd=tcp:127.0.0.1:{port}-:{port}");
        setup.disk = ",share-rw=on";
        setup.blockdev = SHARED_BUFFERED;
        setup
    }

    pub(super) fn start(&self, bench: &Bench<'_>, more: &str) -> Result<Guest, String> {
        bench.start_with(&self.setup(bench, more), &self.volume)
    }

    /// Connects a client that reads the volume's usage and leaves. Checks the client id that it
    /// gets, and that the term's round has advanced by at least as much as `round` has.
    pub(super) fn visit(&self, round: u32, client: u32) -> Result<(), String> {
        let mut visit = Command::new(&self.visit);
        visit.arg(&self.volume).arg(format!("127.0.0.1:{}", self.port)).arg("30");
        let printed = output("visit", &mut visit)?;
        let least = round + self.extra_rounds.get();
        let expected = format!(", client {client}, 65536 blocks, ");
        let seen = printed.strip_prefix("greeted\n").and_then(|rest| {
            rest.split_once(&expected)?.0.rsplit_once("round ")?.1.parse::<u32>().ok()
        });
        let seen = seen.filter(|seen| *seen >= least).ok_or_else(|| {
            format!("the client printed '{printed}'; expected 'round {least} or later{expected}'")
        })?;
        self.extra_rounds.set(seen - round);
        Ok(())
    }

    /// Checks that the volume is consistent.
    pub(super) fn check(&self) -> Result<(), String> {
        self.run("check").map(drop)
    }

    /// Runs a command of the program on the volume, and returns its output.
    pub(super) fn run(&self, command: &str) -> Result<String, String> {
        Ok(output(command, Command::new(&self.outrider).arg(command).arg(&self.volume))?)
    }
}

pub(super) fn stop(mut guest: Guest) -> Result<(), String> {
    guest.type_in(&[STOP])?;
    expect(
        guest,
        STATUS_SUCCESS,
        &["INFO shutdown requested", "INFO stopped and released the slot", "outrider: stopped"],
    )
}

/// The server is elected and serves in 32 MiB. After a clean shutdown, a server on any host can
/// take the slot at once.
pub(super) fn serves_and_shuts_down(bench: &Bench<'_>) -> Result<(), String> {
    let fixture = Fixture::new(bench)?;
    let mut guest = fixture.start(bench, HOST)?;
    for line in [
        "the server of 64 clients takes",
        "INFO elected in term 1.0",
        "INFO serves in term",
        "INFO listens at",
    ] {
        guest.wait_for(line)?;
    }
    fixture.visit(1, 1)?;
    fixture.visit(1, 2)?;
    guest.wait_for("INFO client 2 has left")?;
    stop(guest)?;
    fixture.check()?;
    let mut next = fixture.start(bench, OTHER_HOST)?;
    next.wait_for("INFO listens at")?;
    fixture.visit(2, 3)?;
    stop(next)?;
    // A shutdown before the server has taken part in an election.
    let mut early = fixture.start(bench, HOST)?;
    early.wait_for("INFO memory: the server")?;
    early.type_in(&[STOP])?;
    expect(early, STATUS_SUCCESS, &["outrider: stopped"])?;
    fixture.check()
}

/// A killed server regains its slot on the same host, with the volume's state intact. On another
/// host it is refused until the previous server is declared fenced.
pub(super) fn restarts_after_kill(bench: &Bench<'_>) -> Result<(), String> {
    let fixture = Fixture::new(bench)?;
    let here = format!("{HOST} {BOOT}");
    let mut guest = fixture.start(bench, &here)?;
    guest.wait_for("INFO listens at")?;
    fixture.visit(1, 1)?;
    drop(guest);
    fixture.check()?;
    let mut guest = fixture.start(bench, &here)?;
    guest.wait_for("INFO listens at")?;
    fixture.visit(2, 2)?;
    drop(guest);
    let refused = fixture.start(bench, OTHER_HOST)?;
    expect(refused, STATUS_FAILURE, &["was not shut down cleanly", "boot with fenced="])?;
    let mut guest = fixture.start(bench, &format!("{OTHER_HOST} fenced=any"))?;
    guest.wait_for("INFO listens at")?;
    fixture.visit(3, 3)?;
    stop(guest)?;
    fixture.check()
}

/// The power button makes the server release its slot and power the machine off.
pub(super) fn is_switched_off(bench: &Bench<'_>) -> Result<(), String> {
    let fixture = Fixture::new(bench)?;
    let mut setup = fixture.setup(bench, HOST);
    setup.exit_device = false;
    let mut guest = bench.start_with(&setup, &fixture.volume)?;
    guest.wait_for("INFO listens at")?;
    guest.control(&["system_powerdown"])?;
    expect(guest, 0, &["INFO stopped and released the slot", "outrider: stopped"])?;
    fixture.check()
}

/// The server picks the disk with the volume out of several, also behind a PCI bridge.
pub(super) fn finds_its_volume(bench: &Bench<'_>) -> Result<(), String> {
    const EMPTY: &str = "driver=null-co,size=67108864,read-zeroes=on,node-name=";
    let (first, last) = (&format!("{EMPTY}e0")[..], &format!("{EMPTY}e1")[..]);
    let fixture = Fixture::new(bench)?;
    let mut setup = fixture.setup(bench, HOST);
    let (device, port): (_, &[&str]) = match bench.machine {
        Machine::Microvm => ("virtio-blk-device", &[]),
        Machine::Q35 | Machine::Pc => {
            setup.disk = ",share-rw=on,bus=rp";
            ("virtio-blk-pci", &["-device", "pcie-root-port,id=rp,chassis=1"])
        }
    };
    let empty = |node: &str, name: &str| {
        [
            "-blockdev".to_owned(),
            node.to_owned(),
            "-device".to_owned(),
            format!("{device},drive={name}"),
        ]
    };
    let before = empty(first, "e0").into_iter().chain(port.iter().map(|word| (*word).to_owned()));
    setup.others = [before.collect(), empty(last, "e1").into()];
    let mut guest = bench.start_with(&setup, &fixture.volume)?;
    guest.wait_for("INFO listens at")?;
    fixture.visit(1, 1)?;
    stop(guest)
}

/// A tree that is copied into one mount is visible on another, also if the guest is killed and
/// restarted meanwhile, and after a restart of the whole cluster.
pub(super) fn is_mounted_twice(bench: &Bench<'_>) -> Result<(), String> {
    let volume = bench.scratch.0.join("volume");
    let outrider = build_program(Profile::Dev)?;
    mkfs(&outrider, &volume, &[([127, 0, 0, 1], free_port()?).into()], &["-s", "1G", LEASE])?;
    for kill in ["KILL=$NODE0", "KILL="] {
        let own = env::current_exe().map_err(|error| format!("xtask: {error}"))?;
        let mut cluster = Command::new(own);
        cluster.current_dir(root()).args(["qemu", "--no-install", "--accel", "tcg", "--restart"]);
        cluster.args(["--mounts", "2", "--machine", bench.machine.name()]);
        cluster.arg("--volume").arg(&volume).arg("--run");
        // The script reads only a small tree in the workspace.
        cluster.arg(format!("SRC=core FILES=120 {kill} timeout 300 sh tests/scripts/tree.sh"));
        let printed = output_or_log("cargo xtask qemu", &mut cluster)?;
        if kill == "KILL=" && !printed.contains("found and compared what was there before") {
            return Err(format!("the tree of the first run was not found; output:\n{printed}"));
        }
    }
    output("outrider check", Command::new(outrider).arg("check").arg(&volume))?;
    Ok(())
}

/// Each invalid configuration is refused with a message.
pub(super) fn is_refused(bench: &Bench<'_>) -> Result<(), String> {
    let setup = bench.setup(&format!("slot=0 {ADDRESSES}"));
    bench.fails(&setup, &["outrider: the disk holds no Outrider volume"])?;
    let fixture = Fixture::new(bench)?;
    let fails = |setup: &Setup, line: &str| {
        expect(bench.start_with(setup, &fixture.volume)?, STATUS_FAILURE, &[line])
    };
    let mut setup = fixture.setup(bench, HOST);
    setup.append = format!("slot=3 {ADDRESSES}");
    fails(&setup, "outrider: the volume has no server in slot 3")?;
    let mut setup = fixture.setup(bench, HOST);
    setup.memory = "12M".into();
    fails(&setup, "outrider: not enough memory: the server alone takes")?;
    // A slot that is in use is detected before anything is written.
    let mut first = fixture.start(bench, HOST)?;
    first.wait_for("INFO listens at")?;
    let mut setup = fixture.setup(bench, HOST);
    setup.forward.clear();
    let control = bench.beside()?;
    let second = Guest::start(&setup, bench.image, &fixture.volume, &control, GUEST_TIMEOUT)?;
    expect(second, STATUS_FAILURE, &["outrider: the slot is in use on another host"])?;
    fixture.visit(1, 1)?;
    stop(first)
}

/// A pause longer than a lease ends the term, and a new term begins.
pub(super) fn is_deposed_by_a_pause(bench: &Bench<'_>) -> Result<(), String> {
    const PAUSE: Duration = Duration::from_secs(6);
    let fixture = Fixture::new(bench)?;
    let mut guest = fixture.start(bench, HOST)?;
    guest.wait_for("INFO listens at")?;
    // By then the guest has measured the phase of its real-time clock.
    thread::sleep(Duration::from_millis(1500));
    guest.control(&["stop"])?;
    thread::sleep(PAUSE);
    guest.control(&["cont"])?;
    for line in [
        "the machine was paused for",
        "WARN deposed from term 1.0: the lease was not renewed",
        "INFO resigned from term 1.0",
        "INFO elected in term 2.0",
        "INFO listens at",
    ] {
        guest.wait_for(line)?;
    }
    fixture.visit(2, 1)?;
    stop(guest)?;
    fixture.check()
}
