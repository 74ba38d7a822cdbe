//! The soak of the whole product: one [`workload`] and one [`mod@schedule`] of faults, on
//! [`hosts`] that are [`processes`] or [`guests`], with every feature on.
//!
//! ```text
//!   start -> age -> ( work, event, recovery, audit )* -> promote the replica
//!         -> recount -> delete all -> unmount -> check
//! ```
//!
//! This process opens no file of the volume, so no fault can block it.

mod ageing;
mod ending;
mod events;
mod guests;
mod health;
mod hosts;
mod incidents;
mod late_writes;
mod oracle;
mod processes;
mod replica;
mod schedule;
mod snapshots;
mod symptoms;
mod usage;
mod workload;

use clap::ValueEnum;
use hosts::{FEATURES, Hosts, UNFENCED_VOLUME_MIB, VOLUME_MIB};
use outrider_cluster::Failure;
use outrider_cluster::interrupt::Interrupt;
use outrider_tests::sim::rng::Rng;
use schedule::{Event, FAILOVERS, STEADY, Step, UNFENCED, schedule};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};
use workload::Workload;

/// Timeout for the cluster to reach a state.
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A shorter run has the lasting events only on request.
const LASTING_MINUTES_MIN: f64 = 10.0;
/// Messages of the nodes that are counted, with their names.
const LOGGED: [(&str, &str); 4] = [
    ("serves in term", "(terms)"),
    ("replayed the journal", "(journal replays)"),
    ("has preempted the host", "(preempts)"),
    ("has withdrawn after", "(withdrawals)"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum HostKind {
    Processes,
    Iscsi,
    Nvme,
}

/// See `cargo xtask product-soak --help`.
#[derive(clap::Args)]
pub(crate) struct Options {
    #[arg(long)]
    hosts: HostKind,
    #[arg(long, value_parser = clap::value_parser!(u8).range(2..=3))]
    mounts: u8,
    #[arg(long)]
    minutes: f64,
    #[arg(long)]
    every: f64,
    #[arg(long)]
    seed: u64,
    #[arg(long)]
    longest_ms: u64,
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    #[arg(long, value_delimiter = ',')]
    events: Vec<Event>,
    #[arg(long)]
    steady: bool,
    #[arg(long)]
    unfenced: bool,
    #[arg(long)]
    failovers: bool,
    #[arg(long, requires = "failovers")]
    images: bool,
    #[arg(long)]
    corrupt: Option<ending::Corruption>,
    #[arg(long)]
    program: PathBuf,
    #[arg(long)]
    server_image: PathBuf,
    #[arg(long)]
    fsx: Option<PathBuf>,
    #[arg(long)]
    package: Option<PathBuf>,
    #[arg(long)]
    guest_image: Option<PathBuf>,
    #[arg(long)]
    logs: PathBuf,
}

impl Options {
    /// The image has no NVMe driver.
    fn has_image(&self) -> bool {
        self.hosts != HostKind::Nvme
    }

    /// Emulated guests cannot keep the default lease under load.
    fn lease(&self) -> Duration {
        Duration::from_secs(if self.hosts == HostKind::Processes { 1 } else { 5 })
    }

    fn recovery(&self) -> Duration {
        Duration::from_secs(if self.hosts == HostKind::Processes { 15 } else { 30 })
    }

    fn mkfs(&self) -> String {
        let [lease, recovery] = [self.lease(), self.recovery()].map(|it| it.as_millis());
        let clients = if self.unfenced { 64 } else { 8 };
        format!("-O {FEATURES} --clients {clients} --lease-ms {lease} --recovery-ms {recovery}")
    }

    fn volume_mib(&self) -> u64 {
        if self.unfenced { UNFENCED_VOLUME_MIB } else { VOLUME_MIB }
    }

    /// One mount discards. Caches that fill slowly would look like a leak, or hide one.
    fn mount_options(&self, host: usize) -> String {
        let caches = if self.steady { ",datacache=4,metacache=8" } else { "" };
        format!("{}{caches}", if host == 0 { "discard" } else { "rw" })
    }

    fn events(&self) -> &[Event] {
        match (&self.events[..], self.steady) {
            _ if self.failovers => &FAILOVERS,
            ([], _) if self.unfenced => &UNFENCED,
            ([], true) => &STEADY,
            ([], false) => Event::value_variants(),
            (chosen, _) => chosen,
        }
    }

    fn allows(&self, event: Event) -> bool {
        let is_lasting = matches!(event, Event::LastingHostWrites | Event::LastingFullVolume);
        let needs_faulty_device = matches!(
            event,
            Event::HostWrites
                | Event::LastingHostWrites
                | Event::LostWrites
                | Event::LostDevice
                | Event::LateWrites
        );
        (!is_lasting || self.minutes >= LASTING_MINUTES_MIN || self.events.contains(&event))
            && (event != Event::OnePath || self.hosts != HostKind::Processes)
            && (!needs_faulty_device || self.hosts == HostKind::Processes)
            && (event != Event::ImageLeads || self.has_image())
    }
}

struct Soak<'a> {
    options: &'a Options,
    hosts: &'a mut dyn Hosts,
    work: Arc<Workload>,
    /// The client id of each host's mount.
    clients: Vec<u64>,
    /// The clients that have died in [late writes](late_writes), and are not fenced yet.
    unfenced: Vec<late_writes::Unfenced>,
    /// The crashes of each host's mount since its last power cut.
    restarts: Vec<u32>,
    /// The event that is yet to overlap the current one, and the source of its choices.
    meanwhile: Option<(Event, Rng)>,
    /// Whether the current event is the only one.
    is_calm: bool,
    /// Whether an event since the last acceptance may have caused an incident.
    expects_incidents: bool,
    /// A fault has happened since the server image last led, so it may have an error to report.
    image_may_report: bool,
    replica: replica::Replica,
    mib: u64,
    counts: &'a mut BTreeMap<String, u64>,
    usage: usage::Usage,
    copies: snapshots::Copies,
    rng: Rng,
    interrupt: Interrupt,
    begun: Instant,
}

/// Runs a soak. Whatever its outcome, prints its counts and saves its logs.
pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    if let Some(event) = options.events.iter().find(|it| !options.allows(**it)) {
        return Err(Failure(format!("these hosts cannot have the event {event}")));
    }
    if (options.images || options.unfenced) && options.hosts != HostKind::Processes {
        return Err(Failure::new("--images and --unfenced need processes as hosts"));
    }
    let interrupt = Interrupt::catch()?;
    let mut hosts: Box<dyn Hosts> = match options.hosts {
        HostKind::Processes => Box::new(processes::Processes::start(options)?),
        HostKind::Iscsi | HostKind::Nvme => Box::new(guests::Guests::start(options)?),
    };
    let events = options.events().iter().filter(|it| options.allows(**it));
    let mut counts = events.map(|it| (it.to_string(), 0)).collect();
    let mut outcome =
        Soak::new(options, &mut *hosts, &mut counts, interrupt).and_then(Soak::complete);
    for (name, log) in hosts.logs() {
        for (message, counted) in LOGGED {
            *counts.entry(counted.into()).or_default() += log.matches(message).count() as u64;
        }
        let fatal =
            log.lines().find(|it| it.contains("panicked") || it.contains("checksum mismatch"));
        outcome = outcome.and(fatal.map_or(Ok(()), |it| Err(Failure(format!("{name}: {it}")))));
        let saved = fs::create_dir_all(&options.logs).and(fs::write(options.logs.join(name), log));
        outcome = outcome.and(saved.map_err(|error| Failure::at(&options.logs, error)));
    }
    println!("torture: events: {}", list(&counts));
    outcome
        .map_err(|it| Failure(format!("FAILED: {it}; the logs are in {}", options.logs.display())))
}

impl<'a> Soak<'a> {
    fn new(
        options: &'a Options,
        hosts: &'a mut dyn Hosts,
        counts: &'a mut BTreeMap<String, u64>,
        interrupt: Interrupt,
    ) -> Result<Soak<'a>, Failure> {
        let (version, status) =
            (hosts.sh(0, "outrider --version")?, hosts.ask(0, "status $DEVICE")?);
        let mut known = version.trim().rsplit(": ").take(1).flat_map(|it| it.split(", "));
        if let Some(off) = known.find(|it| !array(&status["features"]).contains(&(*it).into())) {
            return Err(Failure(format!("the feature {off} is off")));
        }
        let mut clients = Vec::new();
        for host in 0..options.mounts.into() {
            hosts.sh(host, "mkdir -p $MOUNT/load $SOCKETS")?;
            clients.push(client_of(hosts, host)?);
        }
        let longest = Duration::from_millis(options.longest_ms);
        let work = Arc::new(Workload::new(
            clients.len(),
            hosts.connector(),
            hosts.node_logs(),
            longest,
            options.fsx.is_some(),
        )?);
        let (usage, rng, begun) = (usage::Usage::default(), Rng::new(options.seed), Instant::now());
        Ok(Soak {
            options,
            hosts,
            work,
            restarts: vec![0; clients.len()],
            unfenced: Vec::new(),
            meanwhile: None,
            is_calm: true,
            expects_incidents: false,
            image_may_report: false,
            replica: replica::Replica::New,
            clients,
            mib: options.volume_mib(),
            counts,
            usage,
            copies: snapshots::Copies::default(),
            rng,
            interrupt,
            begun,
        })
    }

    fn complete(mut self) -> Result<(), Failure> {
        let outcome = self.follow_schedule();
        // A request that hangs also makes later commands fail.
        let outcome = self.work.verdict().and(outcome);
        self.work.end();
        let outcome = outcome.and_then(|()| self.finish());
        let findings = self.usage.report();
        println!("torture: requests: {}", self.work.summary());
        match self.options.steady && !findings.is_empty() {
            true => outcome.and(Err(Failure(findings.join("; ")))),
            false => outcome,
        }
    }

    fn follow_schedule(&mut self) -> Result<(), Failure> {
        let (options, work) = (self.options, Arc::clone(&self.work));
        let every = Duration::try_from_secs_f64(options.every).map_err(Failure::new)?;
        let steps = schedule(options.events(), self.rng.fork("schedule"));
        self.age()?;
        let aged = Instant::now();
        work.watch(self.hosts.script_connector(health::STATUS));
        work.start(&self.rng, options.rate);
        self.recover()?;
        for Step { event, meanwhile, mut rng } in steps.filter(|it| options.allows(it.event)) {
            self.sleep(rng.span(every / 2, every * 3 / 2))?;
            self.happen(event, meanwhile.filter(|_| !options.failovers), &mut rng)?;
            let host = rng.below(self.clients.len() as u64) as usize;
            self.run(host, ageing::VERIFY)?;
            self.renew_copies(host, &mut rng)?;
            if aged.elapsed().as_secs_f64() >= options.minutes * 60.0 {
                break;
            }
        }
        self.run(0, "outrider check --snapshots $DEVICE")?;
        self.fence_dead_hosts()?;
        self.delete_snapshots(0)?;
        let _held = work.hold();
        self.settle_incidents()?;
        self.wait_healthy(&[])?;
        options.corrupt.into_iter().try_for_each(|it| self.corrupt(it))?;
        work.audit(&mut self.rng)?;
        work.end();
        work.require_paged_reads()?;
        work.require_mappings_and_opens()
    }

    fn say(&self, text: &str) {
        println!("{:7.1} {text}", self.begun.elapsed().as_secs_f64());
    }

    fn count(&mut self, what: &str) {
        *self.counts.entry(what.into()).or_default() += 1;
    }

    fn run(&self, host: usize, script: &str) -> Result<(), Failure> {
        self.hosts.sh(host, script).map(drop)
    }

    /// Fails early on a violation or an interrupt.
    fn sleep(&self, length: Duration) -> Result<(), Failure> {
        let end = Instant::now() + length;
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            thread::sleep(left.min(POLL_INTERVAL));
            self.work.verdict()?;
            if self.interrupt.is_requested() {
                return Err(Failure::new("interrupted"));
            }
        }
        Ok(())
    }

    /// Repeats an `outrider` command until `find` finds something in its report.
    fn wait<T>(
        &self,
        what: &str,
        command: &str,
        find: impl Fn(&Value) -> Option<T>,
    ) -> Result<T, Failure> {
        self.wait_on(0, what, command, find)
    }

    /// The same on this host.
    fn wait_on<T>(
        &self,
        host: usize,
        what: &str,
        command: &str,
        find: impl Fn(&Value) -> Option<T>,
    ) -> Result<T, Failure> {
        let begun = Instant::now();
        loop {
            let report = self.hosts.ask(host, command).unwrap_or_else(|Failure(text)| text.into());
            if let Some(found) = find(&report) {
                return Ok(found);
            }
            if begun.elapsed() > TIMEOUT {
                return Err(Failure(format!("waited in vain until {what}: {report}")));
            }
            self.sleep(POLL_INTERVAL.max(begun.elapsed() / 8))?;
        }
    }

    /// Changes a block of the disk, unknown to all hosts.
    fn change_block(&self, blkno: u64, change: impl FnOnce(&mut [u8])) -> Result<(), Failure> {
        let (path, mut block) = (self.hosts.disk(), [0; 4096]);
        let changed = File::options().read(true).write(true).open(&path).and_then(|disk| {
            disk.read_exact_at(&mut block, blkno * 4096)?;
            change(&mut block);
            disk.write_all_at(&block, blkno * 4096)
        });
        changed.map_err(|error| Failure::at(&path, error))
    }
}

fn client_of(hosts: &dyn Hosts, host: usize) -> Result<u64, Failure> {
    number(&hosts.ask(host, "statfs $MOUNT")?["client"])
}

fn number(value: &Value) -> Result<u64, Failure> {
    value.as_u64().ok_or_else(|| Failure(format!("a report has {value} in place of a number")))
}

fn array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn list(counts: &BTreeMap<String, u64>) -> String {
    counts.iter().map(|(what, count)| format!("{what} {count}")).collect::<Vec<_>>().join(", ")
}

/// The text of a log, or the reason why it cannot be read.
fn text_of(path: &Path) -> String {
    fs::read(path).map_or_else(|it| it.to_string(), |it| String::from_utf8_lossy(&it).into())
}
