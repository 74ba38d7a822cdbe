//! Tests of the commands' bytes, of the search for paths, and of daemons on a fake target.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::command::{Command, Error, Port, Report, Reservation};
use super::device::Device;
use super::host::LinuxHost;
use super::keeper::Keeper;
use super::locks::Locks;
use super::paths::{self, Protocol};
use super::{nvme, scsi};
use crate::platform::wait::Waker;
use crate::platform::write_barrier::WriteBarrier;
use crate::sync::locked;
use outrider_core::format::ClientId;
use outrider_core::format::wire::message::{Preempt, ReservationKey};
use outrider_core::reservation::{Duty, Host, Lock, Mode, Passage, preempt};
use rustix::io::Errno;
use std::assert_matches;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;
use tempfile::TempDir;

#[test]
fn nvme_reports_are_parsed_and_a_truncated_one_is_an_error() {
    let mut report = [0; 128];
    (report[4], report[5], report[64 + 8], report[24 + 16]) = (5, 1, 7, 9);
    assert_eq!(nvme::parse_report(&report, true), Ok((Reservation::AllRegistrants, vec![7])));
    assert_eq!(nvme::parse_report(&report, false), Ok((Reservation::AllRegistrants, vec![9])));
    report[5] = 2;
    assert!(nvme::parse_report(&report, true).is_err());
}

#[test]
fn more_than_8_kib_of_keys_are_asked_for_only_if_there_are_more() {
    for (count, lengths) in [(1023, &[8192][..]), (1024, &[8192, 65528])] {
        let asked = RefCell::new(Vec::new());
        let read = |bytes: u16| {
            asked.borrow_mut().push(bytes);
            let mut data = vec![1; bytes.into()];
            data[4..8].copy_from_slice(&(count as u32 * 8).to_be_bytes());
            Ok(data)
        };
        assert_eq!(scsi::read_keys(read).unwrap().len(), count);
        assert_eq!(*asked.borrow(), lengths);
    }
}

/// A directory that stands in for /sys and /run.
struct Tree(TempDir);

impl Tree {
    fn new() -> Tree {
        Tree(tempfile::tempdir().unwrap())
    }

    fn at(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn put(&self, path: &str, text: &str) {
        fs::create_dir_all(self.at(path).parent().unwrap()).unwrap();
        fs::write(self.at(path), format!("{text}\n")).unwrap();
    }

    /// Adds a SCSI disk as a path of a multipath map.
    fn add_path(&self, map: &str, disk: &str) {
        self.put(&format!("{map}/dm/uuid"), "mpath-36001405");
        self.put(&format!("{disk}/device/scsi_disk/0:0:0:0"), "");
        self.put(&format!("{disk}/device/state"), "running");
        fs::create_dir_all(self.at(map).join("slaves")).unwrap();
        symlink(self.at(disk), self.at(map).join("slaves").join(disk)).unwrap();
    }

    fn paths(&self, device: &str) -> Result<Vec<(String, Protocol, bool)>, Error> {
        let found = paths::find(&self.at(device))?;
        Ok(found.iter().map(|path| (path.name().to_owned(), path.protocol, path.is_up)).collect())
    }
}

#[test]
fn only_whole_scsi_and_nvme_devices_have_paths() {
    let tree = Tree::new();
    ["sda", "sdb"].iter().for_each(|disk| tree.add_path("dm-0", disk));
    tree.put("sdb/device/state", "transport-offline");
    let both = [("sda", true), ("sdb", false)];
    let both = both.map(|(name, is_up)| (name.to_owned(), Protocol::Scsi, is_up));
    assert_eq!(tree.paths("dm-0"), Ok(both.to_vec()));
    assert_eq!(tree.paths("sda"), Ok(both[..1].to_vec()));

    for (controller, state) in [("nvme0", "connecting"), ("nvme1", "live")] {
        for (file, text) in [("cntlid", "1"), ("hostid", "a"), ("state", state)] {
            tree.put(&format!("nvme0n1/device/{controller}/{file}"), text);
        }
    }
    assert_eq!(tree.paths("nvme0n1"), Ok(vec![("nvme0n1".to_owned(), Protocol::Nvme, true)]));
    tree.put("nvme0n1/device/nvme1/hostid", "b");

    tree.put("sda/sda1/partition", "1");
    tree.put("dm-1/dm/uuid", "LVM-x");
    tree.put("dm-2/dm/uuid", "part1-mpath-36001405");
    tree.put("vda/device/status", "");
    for device in ["nvme0n1", "sda/sda1", "dm-1", "dm-2", "vda", "missing"] {
        assert_matches!(tree.paths(device), Err(Error::Unsupported(_)), "{device}");
    }
    assert_matches!(Device::find(&tree.at("dm-1/dm/uuid")).err(), Some(Error::Unsupported(_)));
}

#[test]
fn encrypted_device_has_the_paths_of_a_whole_device_below_it() {
    let tree = Tree::new();
    tree.add_path("dm-0", "sda");
    tree.put("sda/sda1/partition", "1");
    tree.put("dm-1/dm/uuid", "LVM-x");
    tree.put("dm-2/dm/uuid", "CRYPT-SUBDEV-1-data_dif");
    for below in ["sda", "dm-0", "sda/sda1", "dm-1", "dm-2"] {
        let map = format!("on-{}", below.replace('/', "-"));
        tree.put(&format!("{map}/dm/uuid"), "CRYPT-LUKS2-1-data");
        fs::create_dir(tree.at(&map).join("slaves")).unwrap();
        symlink(tree.at(below), tree.at(&map).join("slaves/below")).unwrap();
        let explain = |why| Error::Unsupported(format!("below its encryption, {why}"));
        assert_eq!(tree.paths(&map), tree.paths(below).map_err(explain));
        assert_eq!(tree.paths(&map).is_ok(), ["sda", "dm-0"].contains(&below));
    }
}

#[test]
fn plain_encryption_of_a_part_of_a_disk_is_not_reserved_but_keeps_its_paths() {
    let tree = Tree::new();
    tree.add_path("dm-0", "sda");
    let put_size = |device: &str, mib: u64| {
        tree.put(&format!("{device}/size"), &(mib << 11).to_string());
    };
    put_size("dm-0", 1024);

    for (map, kind, mib, below, is_whole) in [
        ("all", "PLAIN", 1024, "dm-0", true),
        ("offset", "PLAIN", 1008, "dm-0", true),
        ("most", "PLAIN", 1007, "dm-0", false),
        ("half", "PLAIN", 512, "dm-0", false),
        ("large-header", "LUKS2", 896, "dm-0", true),
        ("on-half", "LUKS2", 496, "half", false),
    ] {
        tree.put(&format!("{map}/dm/uuid"), &format!("CRYPT-{kind}-data"));
        put_size(map, mib);
        fs::create_dir(tree.at(map).join("slaves")).unwrap();
        symlink(tree.at(below), tree.at(map).join("slaves/below")).unwrap();

        let device = Device::at(tree.at(map), Arc::new(|_| Err(Error::Unavailable))).unwrap();
        assert_eq!(device.check_whole().is_ok(), is_whole, "{map}");
        assert_eq!(device.paths(), tree.paths("dm-0"), "{map}");
    }
}

/// The state of a fake target: the key of each path, by the path's name.
#[derive(Default)]
struct Target {
    keys: BTreeMap<String, u64>,
    is_reserved: bool,
    /// It takes only a preempt without abort.
    is_loopback: bool,
    /// The error of every command.
    error: Option<Error>,
    /// The number of the next reports that fail.
    failing_reports: u32,
}

struct FakePort(Arc<Mutex<Target>>, String);

impl Port for FakePort {
    fn execute(&self, command: Command) -> Result<(), Error> {
        let mut target = locked(&self.0);
        match (command, target.keys.get(&self.1).copied()) {
            (Command::Register { key }, _) => drop(target.keys.insert(self.1.clone(), key)),
            (Command::Verify { key }, Some(own)) if key == own => {}
            (Command::Reserve { key }, Some(own)) if key == own => target.is_reserved = true,
            (Command::Preempt { key, victim, aborts }, Some(own)) if key == own => {
                assert_eq!(aborts, !target.is_loopback);
                target.keys.retain(|_, key| *key != victim);
            }
            (Command::Clear { key }, Some(own)) if key == own => *target = Target::default(),
            (Command::Clear { .. }, _) => return Err(Error::Failed("as LIO does".to_owned())),
            _ => return Err(Error::Conflict),
        }
        Ok(())
    }

    fn report(&self) -> Result<Report, Error> {
        let mut target = locked(&self.0);
        if let Some(left) = target.failing_reports.checked_sub(1) {
            target.failing_reports = left;
            return Err(Error::Failed("its port is in transition".to_owned()));
        }
        let reservation =
            if target.is_reserved { Reservation::AllRegistrants } else { Reservation::None };
        let report = Report { reservation, keys: target.keys.values().copied().collect() };
        target.error.clone().map_or(Ok(report), Err)
    }

    fn persists(&self) -> Result<bool, Error> {
        Ok(true)
    }
}

/// Host 1 has the map `dm-1` of `sda` and `sdb`, and host 2 the map `dm-2` of `sdc`.
struct Rig {
    tree: Tree,
    target: Arc<Mutex<Target>>,
    /// A second gateway, to which `sdd` and `sde` lead.
    second: Arc<Mutex<Target>>,
}

fn key(number: u64) -> ReservationKey {
    ReservationKey::new(number).unwrap()
}

/// The request to preempt a host with an evicted client.
fn dead(host: u64) -> Preempt {
    Preempt { key: key(host), client: ClientId(1), round: 0 }
}

fn open_lock_file(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

impl Rig {
    fn new() -> Rig {
        let tree = Tree::new();
        for (map, disk) in [("dm-1", "sda"), ("dm-1", "sdb"), ("dm-2", "sdc")] {
            tree.add_path(map, disk);
        }
        Rig { tree, target: Arc::default(), second: Arc::default() }
    }

    /// A new process on this host.
    fn process(&self, host: u64) -> LinuxHost {
        let (first, second) = (Arc::clone(&self.target), Arc::clone(&self.second));
        let open = move |path: &paths::DevicePath| -> Result<Box<dyn Port>, Error> {
            let target = if path.name() < "sdd" { &first } else { &second };
            Ok(Box::new(FakePort(Arc::clone(target), path.name().to_owned())))
        };
        let device = Device::at(self.tree.at(&format!("dm-{host}")), Arc::new(open)).unwrap();
        let locks = Locks(vec![open_lock_file(&self.tree.at(&format!("lock-{host}")))]);
        LinuxHost { device, key: key(host), locks, barrier: Arc::default() }
    }

    fn daemon(&self, host: u64) -> (Keeper, Arc<WriteBarrier>) {
        let (barrier, waker) = (Arc::<WriteBarrier>::default(), Waker::new().unwrap());
        let (host, name) = (self.process(host), "disk".to_owned());
        (Keeper::start(host, Duty::Mount, Arc::clone(&barrier), waker, name).unwrap(), barrier)
    }

    fn registered(&self) -> Vec<String> {
        locked(&self.target).keys.keys().cloned().collect()
    }

    fn write(&self, path: &str) -> io::Result<()> {
        let target = locked(&self.target);
        let is_allowed = !target.is_reserved || target.keys.contains_key(path);
        if is_allowed { Ok(()) } else { Err(Errno::BADE.into()) }
    }
}

fn eventually(what: &str, mut is_done: impl FnMut() -> bool) {
    let pause = |_: &u32| thread::sleep(Duration::from_millis(1));
    assert!((0..60_000).inspect(pause).any(|_| is_done()), "timed out: {what}");
}

/// Plays the node: gives the verdict. Returns the serial of the registration, if there is one.
fn judge(keeper: &mut Keeper, passage: Passage) -> Option<u64> {
    let mut serial = None;
    keeper.update(Mode::Enforce, |registration| {
        serial = registration.filter(|it| it.is_preemptible).map(|it| it.serial);
        if serial.is_some() { passage } else { Passage::Hold }
    });
    serial
}

#[test]
fn every_path_is_registered_and_a_preempt_needs_the_key() {
    let rig = Rig::new();
    rig.tree.put("sdb/device/state", "blocked");
    let (mut one, mut two) = (rig.process(1), rig.process(2));
    assert_eq!((one.register_once(), two.register_once()), (Ok(()), Ok(())));
    assert_eq!(rig.registered(), ["sda", "sdc"]);
    assert_eq!(one.is_registered(false), Ok(true));
    rig.tree.put("sdb/device/state", "running");
    assert_eq!(one.is_registered(false), Ok(false), "a path has come up");
    assert_eq!(one.register_once(), Ok(()));
    assert_eq!(rig.registered(), ["sda", "sdb", "sdc"]);

    assert_eq!(preempt(&mut two, dead(1)), Ok(true));
    assert!(rig.write("sda").is_err() && rig.write("sdb").is_err() && rig.write("sdc").is_ok());
    assert_eq!(preempt(&mut two, dead(1)), Ok(false));
    assert_eq!(preempt(&mut one, dead(2)), Err(Error::Conflict), "the loser has no proof");
    assert_eq!((one.register_once(), one.device.clear(key(1))), (Ok(()), Ok(())));
    assert!(rig.registered().is_empty());
}

#[test]
fn preempt_through_one_of_two_gateways_is_no_proof() {
    let rig = Rig::new();
    rig.tree.add_path("dm-1", "sdd");
    rig.tree.add_path("dm-2", "sde");
    let (mut one, mut two) = (rig.process(1), rig.process(2));
    assert_eq!((one.register_once(), two.register_once()), (Ok(()), Ok(())));
    let error = preempt(&mut two, dead(1)).unwrap_err().to_string();
    assert!(error.contains("sdc: reserved") && error.contains("sde: not reserved"), "{error}");
    assert_eq!(rig.registered(), ["sda", "sdb", "sdc"], "no preempt was sent");

    locked(&rig.second).is_reserved = true;
    assert_eq!(two.device.state().unwrap().check(), Ok(()));
    let error = preempt(&mut two, dead(1)).unwrap_err().to_string();
    assert!(error.contains("can write after its preempt"), "{error}");

    assert_eq!(two.device.clear(key(2)), Ok(()));
    assert!(rig.registered().is_empty() && locked(&rig.second).keys.is_empty());
}

#[test]
fn preempt_through_the_loopback_fabric_has_no_abort_and_is_no_proof() {
    let rig = Rig::new();
    locked(&rig.target).is_loopback = true;
    fs::create_dir(rig.tree.at("tcm_loop_0")).unwrap();
    fs::rename(rig.tree.at("sdc"), rig.tree.at("tcm_loop_0/sdc")).unwrap();
    symlink(rig.tree.at("tcm_loop_0/sdc"), rig.tree.at("sdc")).unwrap();
    let (mut one, mut two) = (rig.process(1), rig.process(2));
    assert_eq!((one.register_once(), two.register_once()), (Ok(()), Ok(())));
    let error = preempt(&mut two, dead(1)).unwrap_err().to_string();
    assert!(error.contains("sdc uses LIO's loopback fabric"), "{error}");
    assert_eq!(rig.registered(), ["sdc"]);
}

#[test]
fn host_with_a_gateway_of_its_own_is_not_preemptible() {
    let rig = Rig::new();
    rig.tree.add_path("dm-1", "sdd");
    rig.process(2).register_once().unwrap();
    let (mut keeper, barrier) = rig.daemon(1);
    eventually("it registers", || {
        judge(&mut keeper, Passage::Hold);
        locked(&rig.second).keys.len() == 1
            && barrier.with(|barrier| barrier.registration()).is_some()
    });
    assert_eq!(judge(&mut keeper, Passage::Hold), None);
}

#[test]
fn host_with_a_path_that_cannot_be_read_is_not_preemptible() {
    let rig = Rig::new();
    rig.tree.add_path("dm-1", "sdd");
    locked(&rig.second).error = Some(Error::Unsupported("it has no reservations".to_owned()));
    let mut one = rig.process(1);
    assert_eq!((one.register_once(), one.is_registered(false)), (Ok(()), Ok(true)));
    assert!(!one.has_one_state());
    rig.tree.put("sdd/device/state", "transport-offline");
    assert_eq!((one.is_registered(false), one.has_one_state()), (Ok(true), true));
}

#[test]
fn check_after_a_preempt_is_repeated_while_a_path_cannot_be_read() {
    let rig = Rig::new();
    let (mut one, mut two) = (rig.process(1), rig.process(2));
    assert_eq!((one.register_once(), two.register_once()), (Ok(()), Ok(())));
    assert_eq!((two.reserve(), two.preempt(key(1), true)), (Ok(()), Ok(true)));
    locked(&rig.target).failing_reports = 2;
    assert_eq!(two.verify_excluded(key(1)), Ok(()));
}

#[test]
fn preempt_waits_for_a_path_that_is_up_and_cannot_be_read() {
    for is_unavailable in [false, true] {
        let rig = Rig::new();
        rig.tree.add_path("dm-2", "sde");
        locked(&rig.second).error = Some(Error::Failed("it is broken".to_owned()));
        let (mut one, mut two) = (rig.process(1), rig.process(2));
        assert_eq!((one.register_once(), two.register_once()), (Ok(()), Ok(())));
        assert!(preempt(&mut two, dead(1)).unwrap_err().to_string().contains("path sde is up"));
        match is_unavailable {
            true => locked(&rig.second).error = Some(Error::Unavailable),
            false => rig.tree.put("sde/device/state", "transport-offline"),
        }
        assert_eq!(preempt(&mut two, dead(1)), Ok(true));
    }
}

#[test]
fn host_registers_while_one_of_its_paths_hangs() {
    let rig = Rig::new();
    rig.tree.add_path("dm-1", "sdd");
    let (mut one, hang) = (rig.process(1), locked(&rig.second));
    assert_eq!(one.register_once(), Ok(()));
    assert_eq!(rig.registered(), ["sda", "sdb"]);
    assert!(super::pause_commands().is_none(), "a command is in flight");
    drop(hang);
    eventually("the path is found unregistered", || one.is_registered(false) == Ok(false));
    assert!(locked(&rig.second).keys.is_empty(), "no registration was left in flight");
}

#[test]
fn refused_write_waits_for_the_verdict_of_its_node() {
    for verdict in [Passage::Open, Passage::Fail] {
        let rig = Rig::new();
        let ((mut keeper, barrier), mut other) = (rig.daemon(1), rig.process(2));
        let mut first = None;
        eventually("the barrier opens", || {
            first = judge(&mut keeper, Passage::Open);
            first.is_some()
        });
        other.register_once().unwrap();
        assert_eq!(preempt(&mut other, dead(1)), Ok(true));
        let mut attempts = 0;
        let result = thread::scope(|scope| {
            let writer = scope.spawn(|| {
                barrier.pass(|| {
                    attempts += 1;
                    rig.write("sda")
                })
            });
            let serial = || barrier.with(|barrier| barrier.registration()).map(|it| it.serial);
            eventually("it registers again", || serial() > first);
            assert!(!writer.is_finished());
            judge(&mut keeper, verdict);
            writer.join().unwrap()
        });
        assert_eq!(result.is_ok(), verdict == Passage::Open);
        assert!(attempts <= 1 + u32::from(verdict == Passage::Open));
    }
}

#[test]
fn host_registers_only_after_the_writes_of_its_other_processes() {
    let rig = Rig::new();
    let ((mut keeper, barrier), mut other) = (rig.daemon(1), rig.process(2));
    eventually("the barrier opens", || judge(&mut keeper, Passage::Open).is_some());
    other.register_once().unwrap();
    let ((began, has_begun), (end, may_end)) = (channel(), channel());
    let (rig, barrier, mut observer) = (&rig, &barrier, rig.process(1));
    thread::scope(|scope| {
        let stalled_write = move || {
            began.send(()).unwrap();
            may_end.recv().unwrap();
            rig.write("sda")
        };
        let writer = scope.spawn(move || barrier.try_pass(stalled_write));
        has_begun.recv().unwrap();
        assert_eq!(preempt(&mut other, dead(1)), Ok(true));
        let restarted = scope.spawn(|| rig.process(1).register_once());
        eventually("the barrier closes", || {
            observer.is_locked(Lock::Yield) && barrier.is_holding()
        });
        assert_eq!(rig.registered(), ["sdc"]);
        end.send(()).unwrap();
        assert!(writer.join().unwrap().is_err(), "the write is refused, and held");
        assert_eq!(restarted.join().unwrap(), Ok(()));
    });
    assert_eq!(rig.registered(), ["sda", "sdb", "sdc"]);
}
