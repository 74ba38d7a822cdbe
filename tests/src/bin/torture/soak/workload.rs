//! The soak's workers, which send random requests to agents on all hosts, and have the
//! [oracle](super::oracle) judge each reply.
//!
//! # Invariants
//!
//! * An object has one request at a time, unless its file lock is the subject, or it is
//!   [`resting`] or [`growing`].
//! * A get precedes each put, so that no loss is overwritten unseen.
//! * A request that takes longer than `longest` fails the run, on any host. A lasting outage adds
//!   its own length to that. A run of a program or a backup has at least [`LONGEST_RUN_MIN`].
//! * Each object of a program has a worker of its own, so that events meet the programs at work.

mod growing;
mod resting;

use super::health::{self, Health, LASTING};
use super::hosts::Connector;
use super::oracle::{Cell, Epoch, Log, Outcome};
use super::symptoms::{NodeLog, Symptom};
use crate::request::{Kind, QUOTA_BLOCKS, Reply, Request, Verb};
use outrider_cluster::Failure;
use outrider_cluster::wait::until;
use outrider_tests::sim::rng::Rng;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{Shutdown, shutdown};
use serde_json::from_str;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock, RwLockWriteGuard};
use std::thread;
use std::time::{Duration, Instant};

const OBJECTS: u64 = 2 * Kind::ALL.len() as u64;
const WORKERS_PER_HOST: usize = 2;
/// The operations of fsx in a worker's run, at most, and in a run that shows progress.
const FSX_OPERATIONS: [u64; 2] = [400, 20];
/// The same for the transactions of SQLite.
const SQLITE_TRANSACTIONS: [u64; 2] = [16, 1];
/// The least time allowed for a run of a program or a backup, which makes thousands of calls.
const LONGEST_RUN_MIN: Duration = Duration::from_secs(60);
/// The pause of a worker after a failed request.
const BACKOFF: Duration = Duration::from_millis(300);
/// How long a pass of a backup may go on after a command beside it has failed.
const BACKUP_GRACE: Duration = Duration::from_secs(10);
/// The pause between two runs of `status` on a host.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// The `way` of a request for data that uses direct I/O.
const DIRECT: u64 = 1;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic aborts")
}

/// The connections to one host's agents.
#[derive(Default)]
struct Agents {
    idle: Vec<Arc<File>>,
    all: Vec<Arc<File>>,
}

pub(super) struct Workload {
    /// For each host, whether it may lose its unsynced changes.
    pub(super) failing: Vec<Epoch>,
    /// For each host, whether it is off or paused, and so begins no request.
    pub(super) absent: Vec<Epoch>,
    /// Whether ENOSPC is expected.
    pub(super) full: Epoch,
    /// Whether the connection to an export may end during its setup.
    pub(super) reloading: Epoch,
    /// Whether an outage holds up requests for [`LASTING`].
    pub(super) stalling: Epoch,
    health: Mutex<Health>,
    logs: Mutex<Vec<NodeLog>>,
    connect: Connector,
    agents: Vec<Mutex<Agents>>,
    objects: Vec<Mutex<(Vec<Cell>, Log)>>,
    /// The objects of the programs that run.
    programs: Vec<u64>,
    /// Each worker shares it for one step.
    gate: RwLock<()>,
    last_value: AtomicU64,
    longest: Duration,
    longest_ms: AtomicU64,
    counts: Mutex<BTreeMap<String, u64>>,
    failure: OnceLock<String>,
    has_ended: AtomicBool,
}

impl Workload {
    /// Creates the objects.
    pub(super) fn new(
        hosts: usize,
        connect: Connector,
        logs: Vec<NodeLog>,
        longest: Duration,
        has_fsx: bool,
    ) -> Result<Workload, Failure> {
        let requests = (0..OBJECTS).map(|object| Request::new(Verb::Create, object, 0));
        let model = |it: Request| (vec![Cell::new(); it.kind().cells() as usize], Log::default());
        let epochs = || (0..hosts).map(|_| Epoch::default()).collect();
        let runs = |it: &Request| it.kind().is_program() && (has_fsx || it.kind() != Kind::Fsx);
        let workload = Workload {
            failing: epochs(),
            absent: epochs(),
            full: Epoch::default(),
            reloading: Epoch::default(),
            stalling: Epoch::default(),
            health: Mutex::default(),
            logs: Mutex::new(logs),
            connect,
            agents: (0..hosts).map(|_| Mutex::default()).collect(),
            objects: requests.clone().map(model).map(Mutex::new).collect(),
            programs: requests.clone().filter(runs).map(|it| it.object).collect(),
            gate: RwLock::default(),
            last_value: AtomicU64::new(0),
            longest,
            longest_ms: AtomicU64::new(0),
            counts: Mutex::default(),
            failure: OnceLock::new(),
            has_ended: AtomicBool::new(false),
        };
        for request in requests {
            workload.call(request.object as usize % hosts, &request)?;
        }
        Ok(workload)
    }

    /// Starts the workers, which together change at most `rate` objects a second. Those of
    /// the programs and of the followed files come on top, with the same pauses.
    pub(super) fn start(self: &Arc<Self>, rng: &Rng, rate: u32) {
        let workers = WORKERS_PER_HOST * self.agents.len();
        let pause = Duration::from_secs(2 * workers as u64) / rate;
        self.start_rounds(rng, pause);

        let programs = self.programs.iter().copied().map(Some);
        for (worker, program) in std::iter::repeat_n(None, workers).chain(programs).enumerate() {
            let (this, mut rng) = (Arc::clone(self), rng.fork(&format!("worker {worker}")));
            thread::spawn(move || {
                loop {
                    thread::sleep(rng.span(Duration::ZERO, pause));
                    let _gate = this.gate.read();
                    if this.has_ended.load(SeqCst) || this.verdict().is_err() {
                        return;
                    }
                    let request = match program {
                        Some(object) => this.run_of(object, |[most, _]| rng.within(1..=most)),
                        None => {
                            this.draw(&mut rng, |kind| !kind.is_program() && !kind.is_followed())
                        }
                    };
                    if let Err(Failure(text)) = this.step(worker, request, &mut rng) {
                        this.failure.get_or_init(|| text);
                    }
                }
            });
        }
    }

    /// Starts a worker for each file that all hosts follow.
    fn start_rounds(self: &Arc<Self>, rng: &Rng, pause: Duration) {
        let kind_of = |object| Request::new(Verb::Get, object, 0).kind();
        for object in (0..OBJECTS).filter(|object| kind_of(*object).is_followed()) {
            let this = Arc::clone(self);
            let mut rng = rng.fork(&format!("followed {object}"));
            thread::spawn(move || {
                let mut intact_since = counts_of(&this.failing);
                loop {
                    thread::sleep(rng.span(Duration::ZERO, pause));
                    let _gate = this.gate.read();
                    if this.has_ended.load(SeqCst) || this.verdict().is_err() {
                        return;
                    }

                    let round = match kind_of(object) {
                        Kind::Resting => this.race(object, &mut intact_since, &mut rng),
                        _ => this.grow(object, &mut rng),
                    };
                    if let Err(Failure(text)) = round {
                        this.failure.get_or_init(|| text);
                    }
                }
            });
        }
    }

    /// Starts a thread for each host, which has the [oracle](super::health) judge its `status`.
    pub(super) fn watch(self: &Arc<Self>, status: Connector) {
        let status = Arc::new(status);
        for host in 0..self.agents.len() {
            let (this, status) = (Arc::clone(self), Arc::clone(&status));
            thread::spawn(move || {
                while !this.has_ended.load(SeqCst) {
                    let judged = this.read_logs().and_then(|()| this.judge_status(&status, host));
                    match judged {
                        Ok(true) => thread::sleep(WATCH_INTERVAL),
                        Ok(false) => thread::sleep(super::POLL_INTERVAL),
                        Err(text) => {
                            this.failure.get_or_init(|| text);
                            return;
                        }
                    }
                }
            });
        }
    }

    /// Returns whether `status` was due.
    fn judge_status(&self, status: &Connector, host: usize) -> Result<bool, String> {
        let asked = Instant::now();
        if !lock(&self.health).poll_due(asked) {
            return Ok(false);
        }

        let answer = if self.absent[host].holds() { None } else { health::ask(status, host) };
        self.count(match &answer {
            None => "(status missing)",
            Some(answer) if answer.is_healthy => "(status healthy)",
            Some(_) => "(status not healthy)",
        });
        let span = (asked, Instant::now());
        lock(&self.health).observe(host, span, &answer.unwrap_or_default()).map(|()| true)
    }

    /// Notes the errors that the nodes have logged since the last call.
    fn read_logs(&self) -> Result<(), String> {
        for log in lock(&self.logs).iter_mut() {
            for line in log.poll_errors()? {
                self.note_fault(log.host, Symptom::of_error(&line), &line);
            }
        }
        Ok(())
    }

    /// Notes something that `status` must show.
    fn note_fault(&self, host: usize, symptom: Symptom, text: &str) {
        self.count(symptom.label());
        lock(&self.health).note_fault(host, symptom, text, Instant::now());
    }

    /// Notes that a host can report nothing that it has met so far.
    pub(super) fn note_power_cut(&self, host: usize) {
        lock(&self.health).note_power_cut(host);
    }

    /// Whether `status` has shown all faults, including the errors that were logged just now.
    pub(super) fn are_faults_shown(&self) -> Result<bool, Failure> {
        self.read_logs().map_err(Failure)?;
        Ok(lock(&self.health).are_faults_shown())
    }

    /// Notes that no incident is listed any longer.
    pub(super) fn note_acceptance(&self) {
        lock(&self.health).note_acceptance();
    }

    /// Notes that no request may fail any longer.
    pub(super) fn note_recovery(&self) {
        lock(&self.health).note_recovery(Instant::now());
    }

    /// The first violation that a worker has seen.
    pub(super) fn verdict(&self) -> Result<(), Failure> {
        self.failure.get().map_or(Ok(()), |text| Err(Failure::new(text)))
    }

    /// Waits for the requests in progress, and holds the workers until the result is dropped.
    pub(super) fn hold(&self) -> RwLockWriteGuard<'_, ()> {
        self.gate.write().expect("a panic aborts")
    }

    /// Ends the workers and all agents.
    pub(super) fn end(&self) {
        self.has_ended.store(true, SeqCst);
        (0..self.agents.len()).for_each(|host| self.hang_up(host));
    }

    /// Ends a host's agents. Their requests fail.
    pub(super) fn hang_up(&self, host: usize) {
        for agent in std::mem::take(&mut *lock(&self.agents[host])).all {
            // This fails if the agent has exited.
            let _ = shutdown(&agent, Shutdown::Both);
        }
    }

    /// Reads all objects on all hosts. The workers must be held.
    pub(super) fn audit(&self, rng: &mut Rng) -> Result<(), Failure> {
        self.verdict()?;
        for host in 0..self.agents.len() {
            for (object, model) in (0..).zip(&self.objects) {
                self.get(host, &Request::new(Verb::Get, object, rng.below(6)), &mut lock(model))?;
            }
        }
        Ok(())
    }

    /// Writes and syncs all of the first file of data, and returns its name.
    pub(super) fn overwrite(&self, host: usize) -> Result<String, Failure> {
        let (count, value) = (Kind::Data.cells(), self.next_value());
        let request = Request { count, value, ..Request::new(Verb::PutAndSync, 0, 0) };
        self.put(host, &request, &mut lock(&self.objects[0]).0).map(|_| request.name())
    }

    /// Writes all of that file without a sync. Returns whether that was acknowledged.
    pub(super) fn write_unsynced(&self, host: usize) -> Result<bool, Failure> {
        let count = Kind::Data.cells();
        let request = Request { count, value: self.next_value(), ..Request::new(Verb::Put, 0, 0) };
        self.put(host, &request, &mut lock(&self.objects[0]).0)
    }

    /// Reads that file with direct I/O. Returns whether it could be read.
    pub(super) fn read_directly(&self, host: usize) -> Result<bool, Failure> {
        self.get(host, &Request::new(Verb::Get, 0, DIRECT), &mut lock(&self.objects[0]))
    }

    /// Makes a few random changes to the mapped files and the disks.
    pub(super) fn change_mappings_and_disks(&self, rng: &mut Rng) -> Result<(), Failure> {
        (0..WORKERS_PER_HOST * self.agents.len()).try_for_each(|worker| {
            self.step(worker, self.draw(rng, |it| matches!(it, Kind::Mapping | Kind::Disk)), rng)
        })
    }

    /// Has each program complete a run on each host. The workers must be held.
    pub(super) fn demand_progress(&self) -> Result<(), Failure> {
        for host in 0..self.agents.len() {
            for &object in &self.programs {
                let model = &mut *lock(&self.objects[object as usize]);
                if self.get(host, &Request::new(Verb::Get, object, 0), model)? {
                    self.put(host, &self.run_of(object, |[_, few]| few), &mut model.0)?;
                }
            }
        }
        Ok(())
    }

    /// Runs `act` while a host reads the snapshot [`BACKUP`](crate::request::BACKUP) again and
    /// again. A reader that fails or hangs fails the run.
    pub(super) fn beside_backup(
        &self,
        host: usize,
        act: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let has_acted = AtomicBool::new(false);
        let read = || {
            for way in 0.. {
                self.call(host, &Request::new(Verb::Backup, 0, way))?;
                if has_acted.load(SeqCst) {
                    break;
                }
            }
            Ok(())
        };

        thread::scope(|scope| {
            let reader = scope.spawn(read);
            let acted = act();
            has_acted.store(true, SeqCst);

            // A reader that hangs also makes the commands fail. The run is then lost anyway.
            if let Err(Failure(text)) = &acted
                && until(BACKUP_GRACE, || reader.is_finished().then_some(())).is_none()
            {
                self.failure.get_or_init(|| format!("host {host}: the backup hangs, and {text}"));
                self.hang_up(host);
            }
            reader.join().expect("a panic aborts").and(acted)
        })
    }

    /// The numbers of requests, and the time of the longest.
    pub(super) fn summary(&self) -> String {
        let longest_ms = self.longest_ms.load(SeqCst);
        format!("{}; the longest took {longest_ms} ms", super::list(&lock(&self.counts)))
    }

    fn count(&self, what: &str) {
        self.add(what, 1);
    }

    fn add(&self, what: &str, count: u64) {
        *lock(&self.counts).entry(what.into()).or_default() += count;
    }

    /// Fails with this text if something was never counted.
    fn require_count(&self, what: &str, otherwise: &str) -> Result<(), Failure> {
        match lock(&self.counts).get(what) {
            Some(1..) => Ok(()),
            _ => Err(Failure::new(otherwise)),
        }
    }

    fn any_host(&self, rng: &mut Rng) -> usize {
        rng.below(self.agents.len() as u64) as usize
    }

    fn next_value(&self) -> u64 {
        self.last_value.fetch_add(1, SeqCst) + 1
    }

    fn step(&self, worker: usize, request: Request, rng: &mut Rng) -> Result<(), Failure> {
        // Half of the workers stay on one host, so that not all wait for one that is unreachable.
        let hosts = self.agents.len();
        let [reader, writer] = [(); 2]
            .map(|()| if worker < hosts { worker } else { rng.below(hosts as u64) as usize });
        let model = &self.objects[request.object as usize];
        if request.kind() == Kind::Locked {
            let index = self.call(writer, &request)?.map(|reply| reply[0]);
            let noted = lock(model).1.append(request.value, index);
            return noted.map_err(|text| violation(writer, &request, &text));
        }
        let Ok(mut model) = model.try_lock() else { return Ok(()) };
        match self.get(
            reader,
            &Request::new(Verb::Get, request.object, rng.below(6)),
            &mut model,
        )? {
            true if !self.absent[writer].holds() => {
                self.put(writer, &request, &mut model.0).map(drop)
            }
            _ => Ok(()),
        }
    }

    /// A run of an object's program. `choose` gets the two lengths of its runs.
    fn run_of(&self, object: u64, choose: impl FnOnce([u64; 2]) -> u64) -> Request {
        let request = Request::new(Verb::PutAndSync, object, 0);
        let lengths =
            if request.kind() == Kind::Fsx { FSX_OPERATIONS } else { SQLITE_TRANSACTIONS };
        Request { count: choose(lengths), value: self.next_value(), ..request }
    }

    fn draw(&self, rng: &mut Rng, is_wanted: impl Fn(Kind) -> bool) -> Request {
        let verb = rng.one_of(&[Verb::Put, Verb::PutAndSync]);
        let request =
            std::iter::repeat_with(|| Request::new(verb, rng.below(OBJECTS), rng.below(6)))
                .find(|it| is_wanted(it.kind()))
                .expect("the draws never end");
        let cells = request.kind().cells().max(1);
        let first = rng.below(cells);
        let value = match request.kind() {
            Kind::Data | Kind::Replaced if rng.one_in(5) => 0,
            Kind::Owner => rng.below(16),
            Kind::Size => rng.below(1 << 16),
            _ => self.next_value(),
        };
        Request { first, count: rng.within(1..=cells - first), value, ..request }
    }

    /// Returns whether the object could be read.
    fn get(
        &self,
        host: usize,
        request: &Request,
        (cells, log): &mut (Vec<Cell>, Log),
    ) -> Result<bool, Failure> {
        let epochs: Vec<u64> = self.failing.iter().map(Epoch::now).collect();
        let Some(values) = self.call(host, request)? else { return Ok(false) };
        let is_calm = !self.failing.iter().zip(&epochs).any(|(it, then)| it.has_held_since(*then));
        // A mapping shows stores that have found no space, until the kernel drops their page.
        let is_transient = request.kind() == Kind::Mapping && self.full.holds();
        let reader =
            (is_calm && !is_transient).then_some(Outcome::Cached { host, epoch: epochs[host] });
        let verdict = match request.kind() {
            Kind::Locked => log.observe(&values),
            _ if values.len() != cells.len() => Err(format!("it has {} cells", values.len())),
            _ => cells.iter_mut().zip(values).zip(0..).try_for_each(|((cell, value), index)| {
                let observed = cell.observe(value, &self.failing, reader);
                if let Some(loser) = observed.map_err(|text| format!("cell {index} {text}"))? {
                    let text = format!("{} has lost an acknowledged value", request.name());
                    self.note_fault(loser, Symptom::Loss, &text);
                }
                Ok(())
            }),
        };
        verdict.map(|()| true).map_err(|text| violation(host, request, &text))
    }

    /// Returns whether the put has succeeded.
    fn put(&self, host: usize, request: &Request, cells: &mut [Cell]) -> Result<bool, Failure> {
        let epoch = self.failing[host].now();
        let outcome = match self.call(host, request)?.as_deref() {
            Some(&[blocks]) if blocks != QUOTA_BLOCKS => {
                return Err(violation(host, request, &format!("{blocks} blocks have fitted")));
            }
            Some(_) if request.verb == Verb::PutAndSync => Outcome::Synced,
            Some(_) => Outcome::Cached { host, epoch },
            None => Outcome::Failed,
        };
        let written = cells.iter_mut().skip(request.first as usize).take(request.count as usize);
        written.for_each(|cell| cell.put(request.value, outcome));
        Ok(!matches!(outcome, Outcome::Failed))
    }

    /// The reply to a request, or `None` if it has failed and was allowed to.
    fn call(&self, host: usize, request: &Request) -> Result<Option<Vec<u64>>, Failure> {
        let conditions = [&self.failing[host], &self.full, &self.reloading, &self.stalling]
            .map(|it| (it, it.now()));
        if self.absent[host].holds() {
            return Ok(None);
        }
        let begun = Instant::now();
        let described = format!("{:?} of {} on host {host}", request.verb, request.subject());
        lock(&self.health).begin(&described, begun);
        let reply = self.exchange(host, request);
        lock(&self.health).end(&described, (begun, Instant::now()), reply.is_err());
        self.longest_ms.fetch_max(begun.elapsed().as_millis() as u64, SeqCst);
        let [failing, full, reloading, stalling] =
            conditions.map(|(it, then)| it.has_held_since(then));
        let is_run = request.kind().is_program() || request.verb == Verb::Backup;
        let longest = if is_run { self.longest.max(LONGEST_RUN_MIN) } else { self.longest };
        let longest = longest + LASTING * u32::from(stalling);
        let kind = request.label();
        let counted = match &reply {
            _ if begun.elapsed() >= longest => {
                return Err(violation(host, request, &format!("no reply in {longest:?}")));
            }
            Ok(_) => &kind,
            Err(text) if full && lacks_space(request, text) => &format!("{kind} with ENOSPC"),
            Err(_) if failing => "with an error of a failing host",
            Err(text) if reloading && text.contains("VhostUserProtocol(") => "with a reconnect",
            Err(text) => return Err(violation(host, request, text)),
        };
        self.count(counted);

        if let Err(text) = &reply
            && let Some(symptom) = Symptom::of_reply(text, full)
        {
            self.note_fault(host, symptom, &format!("{described}: {text}"));
        }
        Ok(reply.inspect_err(|_| thread::sleep(BACKOFF)).ok())
    }

    fn exchange(&self, host: usize, request: &Request) -> Reply {
        let idle = lock(&self.agents[host]).idle.pop();
        let agent = idle.map_or_else(|| self.start_agent(host), Ok)?;
        let mut text = String::new();
        let sent = (&*agent).write_all(request.emit().as_bytes());
        let reply = sent.and_then(|()| {
            // Other lines are the last words of the agent.
            for line in BufReader::new(&*agent).lines() {
                let line = line?;
                match from_str(&line).map(Ok).or_else(|_| from_str(&line).map(Err)) {
                    Ok(reply) => return Ok(reply),
                    Err(_) => text += &line,
                }
            }
            Err(ErrorKind::UnexpectedEof.into())
        });
        let reply: Reply = reply.unwrap_or_else(|it| Err(format!("its agent: {it}: {text}")));
        let mut agents = lock(&self.agents[host]);
        match reply {
            Ok(_) => agents.idle.push(agent),
            Err(_) => agents.all.retain(|it| !Arc::ptr_eq(it, &agent)),
        }
        reply
    }

    fn start_agent(&self, host: usize) -> Result<Arc<File>, String> {
        let agent = Arc::new(File::from((self.connect)(host).map_err(|it| it.to_string())?));
        set_socket_timeout(&agent, Timeout::Recv, Some(self.longest + LASTING))
            .map_err(|it| it.to_string())?;
        lock(&self.agents[host]).all.push(Arc::clone(&agent));
        Ok(agent)
    }
}

fn counts_of(epochs: &[Epoch]) -> Vec<u64> {
    epochs.iter().map(Epoch::now).collect()
}

fn has_any_held(epochs: &[Epoch], since: &[u64]) -> bool {
    epochs.iter().zip(since).any(|(epoch, then)| epoch.has_held_since(*then))
}

/// Whether a lack of space explains an error. SIGBUS ends an agent, and a disk has only one status.
fn lacks_space(request: &Request, error: &str) -> bool {
    match request.kind() {
        _ if error.starts_with("StorageFull:") => true,
        Kind::Mapping => error.contains("Input/output error") || error.contains("end of file"),
        Kind::Disk => request.verb != Verb::Get && error.contains("virtio-blk status"),
        _ => false,
    }
}

fn violation(host: usize, request: &Request, text: &str) -> Failure {
    Failure(format!("host {host}: {}: {text}; in {request:?}", request.subject()))
}
