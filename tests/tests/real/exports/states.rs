//! Each state of a real QEMU against each event of the mount `one`.
//!
//! In a cell, the guest gets into its state, the event begins, the guest goes on to its next state,
//! and the event ends. The guest reads and writes before and after it goes on.

use super::guest::{FLUSH, Guest, READ, WRITE};
use super::qemu::{self, Qemu, Sent};
use super::{SIZE, Site};
use crate::faulty_device::{Fault, FaultyDevice};
use crate::process::{Process, until};
use crate::volume::Volume;
use Event::{
    Crash, DeadHost, Deleted, Eviction, FailedWrite, Freeze, Grown, LeaderChange, Moved, NoSpace,
    Reload, Replaced, SecondGuest,
};
use Outcome::{BootsElsewhere, GoesOn, KeepsOldFile, WriteFails, WriteWaits};
use State::{Migrated, MigratingIn, MigratingOut, Paused, Rebooting, Running};
use outrider_tests::trials::trials;
use rustix::process::Signal;

/// The state of the QEMU on `one`.
#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    Running,
    Paused,
    Rebooting,
    MigratingOut,
    MigratingIn,
    /// The source of a migration is still there, with a write in its queue.
    Migrated,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Event {
    Reload,
    Crash,
    LeaderChange,
    Freeze,
    Eviction,
    FailedWrite,
    NoSpace,
    /// It never gets the disk.
    SecondGuest,
    /// Another file is renamed to the image's path. `paths` has the guests that connect later.
    Replaced,
    /// The image is moved aside, and another file is created at its path.
    Moved,
    Deleted,
    /// The guest writes to the new part.
    Grown,
    /// The mount ends without a report, and so does its QEMU.
    DeadHost,
}

/// What the guest sees. In every case, its flushed writes stay, and the source of a migration never
/// writes again.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Outcome {
    GoesOn,
    /// Its writes end with the event. Meanwhile QEMU answers, and migrates.
    WriteWaits,
    /// The writes through `one` fail, and nothing else on that host.
    WriteFails,
    /// It goes on, and its export is outdated.
    KeepsOldFile,
    /// It is started on `two` at once, and gets its disk after the eviction.
    BootsElsewhere,
}

const STATES: [State; 6] = [Running, Paused, Rebooting, MigratingOut, MigratingIn, Migrated];
const TABLE: [(Event, [Outcome; STATES.len()]); 13] = [
    (Reload, [GoesOn; 6]),
    (Crash, [GoesOn; 6]),
    (LeaderChange, [GoesOn; 6]),
    (Freeze, [WriteWaits; 6]),
    (Eviction, [GoesOn; 6]),
    (FailedWrite, [WriteFails, WriteFails, WriteFails, WriteFails, WriteFails, GoesOn]),
    (NoSpace, [WriteWaits; 6]),
    (SecondGuest, [GoesOn; 6]),
    (Replaced, [KeepsOldFile; 6]),
    (Moved, [KeepsOldFile; 6]),
    (Deleted, [KeepsOldFile; 6]),
    (Grown, [GoesOn; 6]),
    (DeadHost, [BootsElsewhere, BootsElsewhere, BootsElsewhere, BootsElsewhere, GoesOn, GoesOn]),
];

/// The contents of block 0, which the guest has flushed. Blocks 1 and 2 follow it on the device.
const FLUSHED: u8 = 0xa5;
/// A block with an acknowledged write that the guest has not flushed.
const UNFLUSHED: u64 = 3;
/// The block of the write that a migrated source has in its queue.
const QUEUED: u64 = 4;

/// Reads of block 0, and the first write to another block.
struct Requests {
    reads: Vec<Sent>,
    write: Sent,
    block: u64,
    mount: &'static str,
}

struct Cell {
    state: State,
    guest: Qemu,
    /// The mount on which the guest is.
    mount: &'static str,
    /// The other end of a migration.
    other: Option<Qemu>,
    queued: Option<Sent>,
    second: Option<(Qemu, Sent)>,
    site: Site,
    device: Option<FaultyDevice>,
}

impl Cell {
    fn new(state: State, event: Event) -> Option<Cell> {
        let options = ["--recovery-ms", "15000", "--lease-ms", "3000", "-O", "quotas"];
        let volume = Volume::with("128M", 1, &options)?;
        qemu::version()?;
        let device = (event == FailedWrite).then(|| FaultyDevice::thin(&volume.device()));
        let options = if matches!(event, Eviction | DeadHost) { "nowatchdog" } else { "rw" };
        let site = Site::on(volume, device.as_ref().map(FaultyDevice::path), options)?;
        site.sh("fallocate -l 64K one/image && chown 4711 one/image");
        let options: &[&str] = if event == NoSpace { &["--no-space", "wait"] } else { &[] };
        let [mount, other] = if state == MigratingIn { ["two", "one"] } else { ["one", "two"] };
        let guest = Qemu::on(&site.export(mount, options));
        let migrates = matches!(state, MigratingOut | MigratingIn | Migrated);
        let other = migrates.then(|| Qemu::incoming(&site.export(other, options)));
        let mut cell =
            Cell { state, guest, mount, other, queued: None, second: None, site, device };
        cell.enter(state);
        Some(cell)
    }

    fn enter(&mut self, state: State) {
        let guest = &mut self.guest;
        guest.run(WRITE, 0, FLUSHED).unwrap();
        // A first write outlasts a crash only through the sync when the guest stops.
        if !matches!(state, Paused | Rebooting | Migrated) {
            guest.run(WRITE, UNFLUSHED, 1).unwrap();
        }
        guest.run(FLUSH, 0, 0).unwrap();
        self.other.iter().for_each(|other| guest.begin_migration(other));
        guest.run(WRITE, UNFLUSHED, 2).unwrap();
        match state {
            Running | MigratingOut | MigratingIn => {}
            Paused => drop(guest.ask("stop")),
            Rebooting => guest.reset(),
            Migrated => {
                guest.stop_for_migration();
                self.switch_over();
                self.guest.run(FLUSH, 0, 0).unwrap();
            }
        }
    }

    fn switch_over(&mut self) {
        let source = self.other.as_mut().unwrap();
        self.guest.switch_over(source);
        self.queued = Some(source.send(WRITE, QUEUED, 0xbd));
        self.mount = if self.mount == "one" { "two" } else { "one" };
    }

    fn go_on(&mut self, state: State) {
        match state {
            Running | Migrated => {}
            Paused => drop(self.guest.ask("cont")),
            Rebooting => self.guest.boot(),
            MigratingOut | MigratingIn => {
                self.guest.stop_for_migration();
                self.switch_over();
            }
        }
    }

    fn limit(&self, bytes: &str) {
        self.site.volume.succeeds(&["quota", "set", "--user", "4711", "--bytes", bytes, "two"]);
    }

    fn begin(&mut self, event: Event) {
        let site = &mut self.site;
        match event {
            Reload => site.volume.succeeds(&["reload", "one"]),
            // This must precede the mount's periodic commit.
            Crash if self.state == Migrated => site.one.crash(),
            Crash => {
                // A crash in the middle of a message would end the connection.
                let runs = self.mount == "one" && !matches!(self.state, Paused | Rebooting);
                site.await_state("one", if runs { "running" } else { "connected" });
                site.one.crash();
            }
            LeaderChange => {
                site.server.kill();
                site.server = site.volume.serve();
            }
            Freeze => site.volume.succeeds(&["freeze", "two"]),
            Eviction => {
                site.one.process.signal(Signal::STOP);
                site.server.expect_line("evicted");
                site.one.process.signal(Signal::CONT);
                site.one.process.expect_line("rejoined");
            }
            FailedWrite => {
                let bytes = std::fs::read(site.volume.device()).unwrap();
                let first = bytes.chunks(4096).position(|it| it == [FLUSHED; 4096]).unwrap() as u64;
                self.device
                    .as_ref()
                    .unwrap()
                    .set_fault(Fault::Unwritable(vec![first + 1, first + 2]));
            }
            NoSpace => self.limit("64K"),
            SecondGuest => {
                site.volume.succeeds(&["export", "add", "one/image", "second.sock"]);
                let mut second = Qemu::on(&site.path("second.sock"));
                let write = second.send(WRITE, 0, 0xbd);
                self.second = Some((second, write));
            }
            Replaced => drop(site.sh("truncate -s 1M two/new && mv two/new two/image")),
            Moved => drop(site.sh("mv two/image two/moved && truncate -s 1M two/image")),
            Deleted => drop(site.sh("rm two/image")),
            Grown => {
                site.sh(&format!("truncate -s {} two/image", 2 * SIZE));
                until("it is measured", || {
                    (site.listed(self.mount)["size"] == 2 * SIZE).then_some(())
                });
            }
            DeadHost => self.lose_host(),
        }
    }

    fn lose_host(&mut self) {
        let site = &mut self.site;
        // Afterwards `two` needs nothing of the dead host but the end of its file locks.
        let socket = site.export("two", &[]);
        site.sh("ls -l two");
        let client = site.volume.leader()["mounts"][0]["client"].to_string();
        site.one.process.kill();
        (self.other, self.state) = (None, Running);
        if self.mount == "one" {
            (self.guest, self.mount) = (Qemu::on(&socket), "two");
        }
        assert_eq!(self.guest.run(READ, 0, 0), Some(FLUSHED));
        site.server.expect_line("evicted");
        // Only a client that could overwrite the image is left to be fenced.
        site.volume.outrider(&["fenced", "two", &client]);
    }

    fn end(&mut self, event: Event) {
        let site = &self.site;
        match event {
            Reload | Crash | LeaderChange | Eviction | Grown | DeadHost => {}
            Replaced | Moved | Deleted => site.await_state(self.mount, "outdated"),
            Freeze => site.volume.succeeds(&["thaw", "two"]),
            FailedWrite => {
                site.sh("truncate -s 1M one/other");
                site.volume.succeeds(&["export", "add", "one/other", "other.sock"]);
                let mut neighbour = Guest::on(&site.path("other.sock"));
                neighbour.run(WRITE, 0, &[1; 4096]).and(neighbour.run(FLUSH, 0, &[])).unwrap();
            }
            NoSpace => {
                site.await_state(self.mount, "no_space");
                self.limit("1G");
            }
            SecondGuest => {
                let (second, write) = self.second.take().unwrap();
                assert_eq!(second.finish(write), None, "the second guest has written");
            }
        }
    }

    /// The write comes first, so that the reads overtake one that waits.
    fn send(&mut self, block: u64) -> Requests {
        let write = self.guest.send(WRITE, block, 7);
        let reads = (0..12).map(|_| self.guest.send(READ, 0, 0)).collect();
        Requests { reads, write, block, mount: self.mount }
    }

    fn verify(&mut self, requests: &Requests, outcome: Outcome) {
        let Requests { reads, write, block, mount } = requests;
        for read in reads {
            assert_eq!(self.guest.finish(*read), Some(FLUSHED), "a read on {mount}");
        }
        let is_written = (outcome, *mount) != (WriteFails, "one");
        assert_eq!(self.guest.finish(*write).is_some(), is_written, "the write on {mount}");
        assert_eq!(self.guest.run(READ, *block, 9), Some(7 * u8::from(is_written)));
        assert_eq!(self.guest.run(READ, UNFLUSHED, 9), Some(2), "an acknowledged write");
        self.guest.run(FLUSH, 0, 0).unwrap();
    }

    /// Ends the guest, and continues the source of its migration by mistake.
    fn finish(mut self, event: Event) {
        self.guest.run(WRITE, UNFLUSHED, 3);
        drop(self.guest);
        if let Some((source, write)) = self.other.zip(self.queued) {
            source.ask("cont");
            assert_eq!(source.finish(write), None, "the source has written again");
        }
        if event == Deleted {
            return;
        }
        let image = self.site.sh("head -c 64K two/image");
        if matches!(event, Replaced | Moved) {
            assert!(image == [0; 64 << 10], "the guest has written to the new file");
        } else {
            assert_eq!([image[0], image[QUEUED as usize * 4096]], [FLUSHED, 0]);
        }
        if event == Crash {
            self.site.finish_after_crash();
        }
    }
}

fn run(state: State, event: Event) {
    let Some(mut cell) = Cell::new(state, event) else { return };
    let outcome = TABLE.iter().find(|(it, _)| *it == event).unwrap().1[state as usize];
    let first = match event {
        NoSpace => 1000,
        Grown => SIZE / 4096,
        _ => 1,
    };
    let (name, mount) = (format!("{state:?} and {event:?}"), cell.mount);
    cell.begin(event);
    assert_eq!(cell.mount != mount, outcome == BootsElsewhere);
    let state = cell.state;
    let before = (state != Rebooting).then(|| cell.send(first));
    if let Some(Requests { reads, write, .. }) = before.as_ref().filter(|_| state != Paused) {
        let ending = reads.iter().chain((outcome != WriteWaits).then_some(write));
        // A write that waits for a thaw may hold up the reads of its file.
        ending.filter(|_| event != Freeze).for_each(|sent| _ = cell.guest.finish(*sent));
    }
    cell.go_on(state);
    let all = Vec::from_iter(before.into_iter().chain([cell.send(first + 1)]));
    if outcome == WriteWaits {
        cell.guest.ask("query-status");
        assert!(!all.iter().any(|requests| cell.guest.has_ended(requests.write)));
    }
    cell.end(event);
    all.iter().for_each(|requests| cell.verify(requests, outcome));
    cell.finish(event);
    println!("counted: {name}: {outcome:?}");
}

/// The nightly run has all cells. `OUTRIDER_TEST_CELLS=Paused-Crash` selects by a part of the name.
#[test]
fn cells_have_their_outcomes() {
    let all = TABLE.iter().flat_map(|(event, _)| STATES.map(|state| (state, *event)));
    let part = std::env::var("OUTRIDER_TEST_CELLS").ok();
    let cells = all.enumerate().filter(|(nth, (state, event))| match &part {
        Some(part) => format!("{state:?}-{event:?}").contains(part),
        None => *nth < trials(3) as usize,
    });
    assert!(cells.map(|(_, (state, event))| run(state, event)).count() > 0);
}

#[test]
fn migration_outlasts_a_reload() {
    run(MigratingOut, Reload);
}

#[test]
fn migration_takes_along_a_write_that_waits_for_space() {
    run(MigratingOut, NoSpace);
}

#[test]
fn migrated_guest_keeps_its_writes_when_the_source_crashes() {
    run(Migrated, Crash);
}

#[test]
fn paused_guest_outlasts_a_crash() {
    run(Paused, Crash);
}

#[test]
fn failed_write_fails_alone() {
    run(Running, FailedWrite);
}

#[test]
fn rebooting_guest_keeps_its_disk() {
    run(Rebooting, SecondGuest);
}

#[test]
fn guest_of_a_dead_host_boots_on_another() {
    run(Running, DeadHost);
}

#[test]
fn destination_knows_of_growth_before_the_first_request() {
    let Some(mut cell) = Cell::new(MigratingOut, Grown) else { return };
    cell.begin(Grown);
    cell.guest.stop_for_migration();
    let requests = cell.send(SIZE / 4096);
    cell.switch_over();
    cell.verify(&requests, GoesOn);
}

#[test]
fn guest_sees_its_image_grow_after_it_has_connected_again() {
    let Some(mut cell) = Cell::new(Running, Grown) else { return };
    cell.site.volume.succeeds(&["export", "remove", "-f", "one.sock"]);
    cell.site.export("one", &[]);
    cell.guest.run(WRITE, 0, 1).unwrap();
    cell.begin(Grown);
    until("the guest has the new size", || (cell.guest.capacity() == 2 * SIZE).then_some(()));
}

#[test]
fn source_continues_after_a_cancelled_migration() {
    let Some(mut cell) = Cell::new(MigratingOut, Reload) else { return };
    cell.guest.stop_for_migration();
    cell.guest.ask("migrate_cancel");
    cell.guest.await_migration("cancelled");
    cell.guest.ask("cont");
    let requests = cell.send(1);
    cell.verify(&requests, GoesOn);
}

#[test]
fn guest_that_migrates_while_paused_continues_when_the_source_has_exited() {
    let Some(mut cell) = Cell::new(Paused, Reload) else { return };
    cell.guest.begin_migration(cell.other.insert(Qemu::incoming(&cell.site.export("two", &[]))));
    cell.go_on(MigratingOut);
    cell.go_on(Paused);
    let requests = cell.send(1);
    cell.site.await_state("two", "blocked");
    cell.other = None;
    cell.verify(&requests, GoesOn);
}

#[test]
fn guest_sees_its_image_grow_also_after_a_pause_and_a_reload() {
    let Some(mut cell) = Cell::new(Paused, Reload) else { return };
    cell.begin(Reload);
    for size in [2 * SIZE, 3 * SIZE] {
        cell.site.sh(&format!("truncate -s {size} two/image"));
        cell.go_on(Paused);
        until("the guest has the new size", || (cell.guest.capacity() == size).then_some(()));
        cell.guest.run(WRITE, size / 4096 - 1, 1).unwrap();
    }
}

#[test]
fn source_is_removed_only_when_a_frozen_volume_has_recorded_its_sync() {
    let Some(mut cell) = Cell::new(MigratingOut, Freeze) else { return };
    cell.begin(Freeze);
    cell.go_on(MigratingOut);
    cell.other = None;
    let mut remove =
        Process::start(&mut cell.site.volume.command(&["export", "remove", "one.sock"]));
    // A forced removal would have given up by then.
    std::thread::sleep(std::time::Duration::from_secs(4));
    cell.end(Freeze);
    assert!(remove.wait().success());
    let requests = cell.send(1);
    cell.verify(&requests, GoesOn);
}

#[test]
fn only_the_last_writer_continues_on_an_export_that_is_added_again() {
    let Some(mut cell) = Cell::new(Running, Reload) else { return };
    for is_last in [true, false] {
        cell.site.volume.succeeds(&["export", "remove", "-f", "one.sock"]);
        if !is_last {
            Guest::on(&cell.site.export("two", &[])).run(WRITE, 0, &[1; 4096]).unwrap();
        }
        cell.site.export("one", &[]);
        assert_eq!(cell.guest.run(WRITE, 0, 2).is_some(), is_last);
    }
}
