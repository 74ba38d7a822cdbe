//! A phase of the benchmark: one operation, which each thread repeats in some pattern.

use super::cpu::CpuUsage;
use super::operations::{Result, Worker};
use std::io;
use std::time::{Duration, Instant};

type Interlude = fn(&mut Worker) -> Result<()>;

/// One phase.
#[derive(Debug)]
pub(super) struct Phase {
    /// The operation that is counted. Empty for a phase that only prepares or cleans up.
    pub(super) name: &'static str,
    /// The file system is remounted before this phase.
    pub(super) fresh: bool,
    /// The mount of the first thread. A file system with one mount is remounted instead, when a
    /// group first names another.
    pub(super) host: usize,
    /// The idle time before this phase, on Outrider. The others' caches do not expire in it.
    pub(super) pause: Duration,
    /// For a [`third_use`], what happens after the second.
    interlude: Option<Interlude>,
    pattern: Pattern,
    act: fn(&mut Worker, u64) -> Result<u64>,
}

/// The files that a thread visits in a phase.
#[derive(Debug, Clone, Copy)]
pub(super) enum Pattern {
    /// Creates files for twice the phase's time, because later phases need many.
    Grows,
    /// Numbers its operations, for twice the phase's time.
    Counts,
    /// Acts once, with the number of earlier operations.
    Checks,
    /// Cycles through the existing files until the time is up.
    Repeats,
    /// Visits each file once.
    Once,
    /// Visits and removes each file.
    Ends,
    /// Only the first thread acts, once.
    Prepares,
}

/// A phase on the first mount, with warm caches.
pub(super) const fn phase(
    name: &'static str,
    pattern: Pattern,
    act: fn(&mut Worker, u64) -> Result<u64>,
) -> Phase {
    Phase { name, fresh: false, host: 0, pause: Duration::ZERO, interlude: None, pattern, act }
}

/// A phase that acts three times, of which only the last is measured.
pub(super) const fn third_use(
    name: &'static str,
    act: fn(&mut Worker, u64) -> Result<u64>,
) -> Phase {
    phase(name, Pattern::Prepares, act).after(|_| Ok(()))
}

/// The work of one thread in one phase.
#[derive(Debug)]
pub(super) struct Done {
    pub(super) count: u64,
    pub(super) took: Duration,
    pub(super) cpu: CpuUsage,
}

impl Phase {
    /// The same phase after a remount.
    pub(super) const fn after_remount(self) -> Phase {
        Phase { fresh: true, ..self }
    }

    /// The same phase after the kernel's cached names and attributes have expired.
    pub(super) const fn after_pause(self) -> Phase {
        Phase { pause: Duration::from_millis(4500), ..self }
    }

    /// The same phase on another mount.
    pub(super) const fn on_host(self, host: usize) -> Phase {
        Phase { host, ..self }
    }

    /// The same third use, with this between the second use and it.
    pub(super) const fn after(self, interlude: Interlude) -> Phase {
        Phase { interlude: Some(interlude), ..self }
    }

    pub(super) fn is_third_use(&self) -> bool {
        self.interlude.is_some()
    }

    /// Does what precedes a third use.
    pub(super) fn warm_up(&self, worker: &mut Worker) -> io::Result<()> {
        let Some(interlude) = self.interlude else { return Ok(()) };
        (self.act)(worker, 0)?;
        (self.act)(worker, 0)?;
        Ok(interlude(worker)?)
    }

    /// Whether the phase appears in the results.
    pub(super) fn is_measured(&self) -> bool {
        !self.name.is_empty()
    }

    /// Runs the phase on one thread. `made` counts the thread's files, and `most` is their limit.
    pub(super) fn run(
        &self,
        worker: &mut Worker,
        made: &mut u64,
        most: u64,
        time: Duration,
    ) -> io::Result<Done> {
        let (before, begun) = (CpuUsage::by_this_thread()?, Instant::now());
        let (act, mut count) = (self.act, 0);
        match self.pattern {
            Pattern::Grows => {
                while begun.elapsed() < 2 * time && *made < most {
                    count += act(worker, *made)?;
                    *made += 1;
                }
            }
            Pattern::Counts => {
                while begun.elapsed() < 2 * time {
                    count += act(worker, *made)?;
                    *made += 1;
                }
            }
            Pattern::Checks => count += act(worker, *made)?,
            Pattern::Repeats => {
                for number in 0.. {
                    count += act(worker, number % (*made).max(1))?;
                    if begun.elapsed() >= time {
                        break;
                    }
                }
            }
            Pattern::Once | Pattern::Ends => {
                for number in 0..*made {
                    count += act(worker, number)?;
                }
                if let Pattern::Ends = self.pattern {
                    *made = 0;
                }
            }
            Pattern::Prepares if worker.thread == 0 => count += act(worker, 0)?,
            Pattern::Prepares => {}
        }
        let took = begun.elapsed();
        Ok(Done { count, took, cpu: CpuUsage::by_this_thread()?.since(&before) })
    }
}
