//! Tests of the disk, its search and its keeper on a model of a SCSI target.

extern crate std;

use super::channel::{Channel, DATA_BYTES, Payload, RESPONSE_BYTES, Response};
use super::{Disk, Keeper, KeeperEvent, Unit, Units};
use core::time::Duration;
use outrider_core::format::ClientId;
use outrider_core::format::wire::message::{Preempt, ReservationKey};
use outrider_core::reservation::scsi::Failure;
use outrider_core::reservation::{Mode, Passage};
use outrider_core::server::TRANSFERS_MAX;
use outrider_hal::{
    Block, BlockDevice, BlockNo, BlockOp, BlockRequest, BlockResult, Instant, IoError, Tag,
};
use proptest::collection::vec as vec_of;
use proptest::prelude::{any, proptest};
use std::boxed::Box;
use std::collections::VecDeque;
use std::vec;
use std::vec::Vec;

const OWN: u64 = 7;
const OTHER: u64 = 9;
const WRITE: u8 = 0x8a;
const CONFLICT: u8 = 0x18;

/// Target 3, with a CD-ROM as unit 0 and a disk as unit 300.
#[derive(Default)]
struct Target {
    queued: VecDeque<(u8, Vec<u8>, Payload)>,
    data: Vec<u8>,
    sectors: u64,
    keys: Vec<u64>,
    is_reserved: bool,
    keeps_victim: bool,
    /// Writes to this sector stay in the queue.
    stalled: Option<u64>,
    /// The sectors that were written.
    landed: Vec<u64>,
    /// The service actions of PERSISTENT RESERVE OUT that were executed.
    actions: Vec<u8>,
    /// For each of the next requests, a byte to change in its response or data.
    noise: VecDeque<(usize, u8)>,
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(*bytes.first_chunk().unwrap())
}

impl Target {
    fn execute(&mut self, header: &[u8], payload: &Payload, response: &mut Response) -> Vec<u8> {
        let (cdb, is_registered) = (&header[19..], self.keys.contains(&OWN));
        let words = |words: &[u64]| words.iter().flat_map(|it| it.to_be_bytes()).collect();
        match (cdb[0], cdb[1], payload) {
            _ if header[1] != 3 => response[11] = 3,
            (0xa0, ..) => return words(&[16 << 32, 0, 0x412c << 48]),
            (0x12, ..) => return vec![if header[2..4] == [0x41, 0x2c] { 0 } else { 5 }],
            (0x9e, ..) => return words(&[self.sectors - 1, 512 << 32]),
            (0x5e, 0, _) => {
                return words(&[&[self.keys.len() as u64 * 8], &self.keys[..]].concat());
            }
            (0x5e, 1, _) => return words(if self.is_reserved { &[16, 0, 7 << 16] } else { &[0] }),
            (WRITE, ..) if self.is_reserved && !is_registered => response[10] = CONFLICT,
            (WRITE, ..) => self.landed.push(number(&cdb[2..])),
            // It cannot persist.
            (0x5f, _, Payload::Out(list)) if list[20] == 1 => {
                (response[0], response[10]) = (8, 2);
                response[12..15].copy_from_slice(&[0x72, 5, 0x26]);
            }
            (0x5f, action, _) if action != 6 && !is_registered => response[10] = CONFLICT,
            (0x5f, action, Payload::Out(list)) => {
                self.actions.push(action);
                self.is_reserved |= action == 1;
                self.keys.extend((action == 6 && !is_registered).then_some(number(&list[8..])));
                self.keys
                    .retain(|key| action != 5 || self.keeps_victim || *key != number(&list[8..]));
            }
            _ => {}
        }
        Vec::new()
    }
}

impl Channel for Target {
    fn send(&mut self, id: u8, header: &[u8], payload: Payload) {
        assert!(self.queued.iter().all(|(other, ..)| *other != id));
        self.queued.push_back((id, header.to_vec(), payload));
    }

    fn receive(&mut self) -> Option<(u8, Payload, Response)> {
        let is_stalled =
            |header: &[u8]| header[19] == WRITE && Some(number(&header[21..])) == self.stalled;
        let next = self.queued.iter().position(|(_, header, _)| !is_stalled(header))?;
        let ((id, header, payload), mut response) =
            (self.queued.remove(next)?, [0; RESPONSE_BYTES]);
        let mut data = self.execute(&header, &payload, &mut response);
        data.resize(DATA_BYTES.into(), 0);
        match self.noise.pop_front() {
            Some((at @ ..16, byte)) => response[at] = byte,
            Some((at, byte)) => data[at - 16] = byte,
            None => {}
        }
        if matches!(payload, Payload::In(_)) {
            self.data = data;
        }
        Some((id, payload, response))
    }

    fn data(&self) -> &[u8] {
        &self.data
    }

    fn sectors(&self) -> Option<u64> {
        None
    }
}

/// A disk, its keeper, and a server that passes the registrations up to `passed`.
struct Machine {
    disk: Disk<Target>,
    keeper: Keeper,
    passed: u64,
    otherwise: Passage,
    events: Vec<KeeperEvent>,
    results: Vec<(u64, BlockResult)>,
}

fn key(number: u64) -> ReservationKey {
    ReservationKey::new(number).unwrap()
}

fn tick(disk: &mut Disk<Target>) {
    disk.step(disk.now.plus(Duration::from_millis(10)));
}

impl Machine {
    fn boot(noise: VecDeque<(usize, u8)>) -> Option<Machine> {
        let (keys, data) = (vec![OTHER], vec![0; DATA_BYTES.into()]);
        let target =
            Target { sectors: 8000, keys, data, is_reserved: true, noise, ..Target::default() };
        let mut disk = Disk::scsi(target);
        Units::default().select_next(&mut disk, &mut tick)?.ok()?;
        let keeper = Keeper::start(&mut disk, key(OWN))?;
        let (events, results) = Default::default();
        let mut machine =
            Machine { disk, keeper, passed: 1, otherwise: Passage::Hold, events, results };
        machine.run(50);
        Some(machine)
    }

    fn new() -> Machine {
        Machine::boot(VecDeque::new()).unwrap()
    }

    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            while let Some(done) = self.disk.poll() {
                self.results.push((done.tag.0, done.result));
            }
            let is_passed = self.disk.registration().is_some_and(|it| it.serial <= self.passed);
            self.disk.update_barrier(
                Mode::Enforce,
                if is_passed { Passage::Open } else { self.otherwise },
            );
            self.events.extend(self.keeper.step(self.disk.now, &mut self.disk));
            tick(&mut self.disk);
        }
    }

    fn write(&mut self, blkno: u64) -> bool {
        let op = BlockOp::Write(BlockNo(blkno), Box::leak(Box::new(Block::ZERO)));
        self.disk.submit(BlockRequest { tag: Tag(blkno), op }).is_ok()
    }

    fn preempt(&mut self) -> Result<bool, Failure> {
        self.keeper.request(Preempt { key: key(OTHER), client: ClientId(1), round: 0 });
        self.run(20);
        let Some(KeeperEvent::Preempted(_, result)) = self.events.pop() else { panic!("no end") };
        result
    }
}

#[test]
fn disk_is_found_behind_a_cd_rom_registers_and_grows() {
    let mut machine = Machine::new();
    assert_eq!(machine.disk.unit(), Some(Unit { target: 3, lun: 300 }));
    assert_eq!(machine.events, [KeeperEvent::Registered(key(OWN))]);
    machine.write(1000);
    machine.disk.channel.sectors *= 2;
    machine.disk.measure();
    machine.run(3);
    machine.write(1000);
    machine.run(1);
    assert_eq!(machine.results, [(1000, Err(IoError::OutOfRange)), (1000, Ok(()))]);
    assert_eq!(machine.disk.channel.landed, [8000]);
}

#[test]
fn writes_of_a_preempted_image_land_only_if_it_still_leads() {
    for still_leads in [false, true] {
        let mut machine = Machine::new();
        machine.disk.channel.stalled = Some(8);
        assert!((1..=3).all(|blkno| machine.write(blkno)));
        machine.disk.channel.keys = vec![OTHER];
        machine.run(2000);
        assert_eq!(machine.disk.channel.keys, [OTHER], "one write is still in flight");
        machine.disk.channel.stalled = None;
        machine.run(50);
        assert_eq!(machine.disk.channel.keys, [OTHER, OWN]);
        assert!(machine.disk.channel.landed.is_empty() && machine.results.is_empty());
        (machine.passed, machine.otherwise) = (1 + u64::from(still_leads), Passage::Fail);
        machine.run(3);
        assert_eq!(machine.results.iter().filter(|it| it.1.is_ok() == still_leads).count(), 3);
        assert_eq!(machine.disk.channel.landed.len(), if still_leads { 3 } else { 0 });
    }
}

#[test]
fn preempt_is_a_proof_only_if_it_has_removed_the_key() {
    let mut machine = Machine::new();
    machine.disk.channel.keeps_victim = true;
    assert!(machine.preempt().is_err());
    let target = &mut machine.disk.channel;
    (target.keeps_victim, target.is_reserved, target.actions) = (false, false, vec![]);
    assert_eq!(machine.preempt(), Ok(true));
    assert_eq!(machine.preempt(), Ok(false));
    assert_eq!(machine.disk.channel.actions, [1, 5], "one reserve, and one preempt with abort");
}

#[test]
fn busy_write_is_repeated_and_a_short_or_aborted_one_fails() {
    for (noise, result) in
        [((10, 8), Ok(())), ((5, 2), Err(IoError::Device)), ((11, 2), Err(IoError::Device))]
    {
        let mut machine = Machine::new();
        machine.disk.channel.noise.push_back(noise);
        machine.write(1);
        machine.run(20);
        assert_eq!(machine.results, [(1, result)]);
    }
}

#[test]
fn request_without_an_answer_is_noticed() {
    let mut machine = Machine::new();
    machine.disk.channel.stalled = Some(8);
    machine.write(1);
    for (seconds, is_aborted) in [(59, false), (62, true)] {
        machine.disk.step(Instant(0).plus(Duration::from_secs(seconds)));
        assert_eq!(machine.keeper.has_aborted_request(&machine.disk), is_aborted);
    }
    let unregistered = Keeper::start(&mut machine.disk, key(OWN)).unwrap();
    machine.disk.update_barrier(Mode::Enforce, Passage::Hold);
    assert!(!unregistered.has_aborted_request(&machine.disk));
}

#[test]
fn reads_pass_all_the_writes_of_a_term_that_are_held() {
    let mut machine = Machine::new();
    machine.passed = 0;
    machine.run(1);
    assert!((1..=TRANSFERS_MAX).all(|blkno| machine.write(blkno.into())));
    let op = BlockOp::Read(BlockNo(0), Box::leak(Box::new(Block::ZERO)));
    assert!(machine.disk.submit(BlockRequest { tag: Tag(0), op }).is_ok());
    machine.run(1);
    assert_eq!(machine.results, [(0, Ok(()))]);
}

proptest! {
    #[test]
    fn fuzz_each_request_completes_once_whatever_the_device_answers(
        noise in vec_of((0..48usize, any::<u8>(), 0..4usize), 0..300),
        writes in 0..200u64,
    ) {
        let noise = noise.iter().map(|&(at, byte, kind)| (at, [byte, 2, 8, CONFLICT][kind]));
        let Some(mut machine) = Machine::boot(noise.collect()) else { return Ok(()) };
        machine.passed = u64::MAX;
        let mut accepted = Vec::new();
        for blkno in 0..writes {
            accepted.extend(machine.write(blkno).then_some(blkno));
            if blkno % 50 == 0 {
                machine.keeper.request(Preempt::test(key(OTHER)));
                machine.disk.measure();
                machine.run(2);
            }
        }
        machine.run(3000);
        machine.results.sort_by_key(|(tag, _)| *tag);
        assert!(machine.results.iter().map(|(tag, _)| *tag).eq(accepted));
    }
}

#[test]
fn deferred_write_is_sent_or_failed_only_on_request() {
    let mut machine = Machine::new();
    machine.disk.send_writes();
    for (blkno, decide) in [(1, Disk::fail_writes as fn(&mut _)), (2, Disk::send_writes)] {
        machine.write(blkno);
        machine.run(5);
        assert!(machine.disk.has_writes());
        decide(&mut machine.disk);
        machine.run(5);
    }
    assert_eq!(machine.results, [(1, Err(outrider_hal::IoError::Device)), (2, Ok(()))]);
}
