//! What threads have taken of the processor.

use std::fs;
use std::io::{self, ErrorKind};
use std::time::Duration;

/// Since a thread or a process started.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Spent {
    pub(super) processor: Duration,
    /// How often a thread was given a processor.
    pub(super) switches: u64,
}

impl Spent {
    /// By the thread that asks.
    pub(super) fn by_this_thread() -> io::Result<Spent> {
        Spent::parse(&fs::read_to_string("/proc/thread-self/schedstat")?)
    }

    /// By a process, and by those that it has started.
    pub(super) fn by_process(pid: u32) -> io::Result<Spent> {
        let mut spent = Spent::default();
        for task in fs::read_dir(format!("/proc/{pid}/task"))? {
            let task = task?.path();
            spent = spent.plus(&Spent::parse(&fs::read_to_string(task.join("schedstat"))?)?);
            let children = fs::read_to_string(task.join("children"))?;
            for child in children.split_whitespace().filter_map(|pid| pid.parse().ok()) {
                spent = spent.plus(&Spent::by_process(child)?);
            }
        }
        Ok(spent)
    }

    fn parse(schedstat: &str) -> io::Result<Spent> {
        let numbers: Vec<u64> =
            schedstat.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        match numbers[..] {
            [run, _waited, switches] => {
                Ok(Spent { processor: Duration::from_nanos(run), switches })
            }
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    pub(super) fn plus(&self, other: &Spent) -> Spent {
        Spent {
            processor: self.processor + other.processor,
            switches: self.switches + other.switches,
        }
    }

    pub(super) fn since(&self, before: &Spent) -> Spent {
        Spent {
            processor: self.processor.saturating_sub(before.processor),
            switches: self.switches.saturating_sub(before.switches),
        }
    }
}
