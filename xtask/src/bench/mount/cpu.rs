//! CPU time and context switches of threads and processes.

use std::fs;
use std::io::{self, ErrorKind};
use std::time::Duration;

/// Totals since a thread or process started.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CpuUsage {
    pub(super) cpu_time: Duration,
    /// Number of times that a thread was scheduled.
    pub(super) switches: u64,
}

impl CpuUsage {
    /// The usage of the calling thread.
    pub(super) fn by_this_thread() -> io::Result<CpuUsage> {
        CpuUsage::parse(&fs::read_to_string("/proc/thread-self/schedstat")?)
    }

    /// The usage of a process and its descendants.
    pub(super) fn by_process(pid: u32) -> io::Result<CpuUsage> {
        let mut cpu = CpuUsage::default();
        for task in fs::read_dir(format!("/proc/{pid}/task"))? {
            let task = task?.path();
            cpu = cpu.plus(&CpuUsage::parse(&fs::read_to_string(task.join("schedstat"))?)?);
            let children = fs::read_to_string(task.join("children"))?;
            for child in children.split_whitespace().filter_map(|pid| pid.parse().ok()) {
                cpu = cpu.plus(&CpuUsage::by_process(child)?);
            }
        }
        Ok(cpu)
    }

    fn parse(schedstat: &str) -> io::Result<CpuUsage> {
        let numbers: Vec<u64> =
            schedstat.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        match numbers[..] {
            [run, _waited, switches] => {
                Ok(CpuUsage { cpu_time: Duration::from_nanos(run), switches })
            }
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    pub(super) fn plus(&self, other: &CpuUsage) -> CpuUsage {
        CpuUsage {
            cpu_time: self.cpu_time + other.cpu_time,
            switches: self.switches + other.switches,
        }
    }

    pub(super) fn since(&self, before: &CpuUsage) -> CpuUsage {
        CpuUsage {
            cpu_time: self.cpu_time.saturating_sub(before.cpu_time),
            switches: self.switches.saturating_sub(before.switches),
        }
    }
}
