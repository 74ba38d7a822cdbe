//! The profile of a phase: its FUSE requests, and how the machine's CPU time is divided.
//!
//! Times are the kernel's clock ticks, so a row needs about a second over all rounds.

use rustix::fs::getxattr;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

/// The users of CPU time, in the order of [`Profile::ticks`]. The rest is kernel threads, other
/// programs, and time that a hypervisor has taken.
const SHARES: [&str; 6] = ["callers", "mount user", "mount system", "server", "idle", "rest"];

/// Totals since the start, or the difference of two such.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Profile {
    requests: u64,
    /// For each of [`SHARES`] but the last, and then of the whole machine.
    ticks: [u64; 6],
}

impl Profile {
    /// Reads the totals of this process with its finished children, of mounts with their processes,
    /// and of their server.
    pub(super) fn read(mounts: &[(&Path, u32)], server: Option<u32>) -> io::Result<Profile> {
        let (mut requests, mut mount_user, mut mount_system) = (0, 0, 0);
        for (dir, pid) in mounts {
            let [user, system, ..] = process_ticks(*pid)?;
            requests += fuse_requests(dir)?;
            (mount_user, mount_system) = (mount_user + user, mount_system + system);
        }
        let callers = process_ticks(std::process::id())?.iter().sum();
        let server = server.map(process_ticks).transpose()?.map_or(0, |it| it[0] + it[1]);
        let machine: [u64; 8] = numbers(fs::read_to_string("/proc/stat")?.split(' ').skip(2))?;
        let (idle, all) = (machine[3] + machine[4], machine.iter().sum());
        Ok(Profile { requests, ticks: [callers, mount_user, mount_system, server, idle, all] })
    }

    /// The FUSE requests since an earlier reading.
    pub(super) fn requests_since(&self, before: &Profile) -> u64 {
        self.requests.saturating_sub(before.requests)
    }

    /// Adds what happened between two readings.
    pub(super) fn add(&mut self, before: &Profile, after: &Profile) {
        self.requests += after.requests_since(before);
        for (index, ticks) in self.ticks.iter_mut().enumerate() {
            *ticks += after.ticks[index].saturating_sub(before.ticks[index]);
        }
    }

    /// The titles of the columns of [`line`](Self::line).
    pub(super) fn head() -> String {
        let shares = SHARES.map(|name| format!("{name:>14}")).concat();
        format!("{:>10}{:>14}{shares}", "requests", "us a request")
    }

    /// The requests for each of `count` operations that took `seconds`, and the shares in percent.
    pub(super) fn line(&self, count: u64, seconds: f64) -> String {
        let [parts @ .., all] = self.ticks;
        let rest = all.saturating_sub(parts.iter().sum());
        let percent = |ticks: u64| format!("{:>14.0}", 100.0 * ticks as f64 / all.max(1) as f64);
        let shares: String = parts.into_iter().chain([rest]).map(percent).collect();
        let (requests, count) = (self.requests as f64, count.max(1) as f64);
        format!("{:>10.2}{:>14.0}{shares}", requests / count, seconds * 1e6 / requests.max(1.0))
    }
}

fn numbers<'t, const N: usize>(words: impl Iterator<Item = &'t str>) -> io::Result<[u64; N]> {
    let numbers: Vec<u64> = words.map_while(|word| word.parse().ok()).take(N).collect();
    numbers.try_into().map_err(|_| ErrorKind::InvalidData.into())
}

/// The user and system time of a process, and those of the children that it has waited for.
fn process_ticks(pid: u32) -> io::Result<[u64; 4]> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(") ").ok_or(ErrorKind::InvalidData)?;
    numbers(fields.split(' ').skip(11))
}

fn fuse_requests(dir: &Path) -> io::Result<u64> {
    let mut value = vec![0; 1 << 16];
    let len = getxattr(dir, "outrider.counters", &mut value[..])?;
    let lines = String::from_utf8_lossy(&value[..len]);
    let counts = lines.lines().filter(|line| line.starts_with("fuse."));
    counts.map(|line| numbers(line.split(' ').skip(1)).map(|[count]| count)).sum()
}

#[cfg(test)]
mod tests {
    use super::Profile;

    #[test]
    fn line_has_requests_for_each_operation_and_shares_of_all_time() {
        let before = Profile { requests: 7, ticks: [1; 6] };
        let after = Profile { requests: 3007, ticks: [21, 41, 61, 11, 51, 201] };
        let mut profile = Profile::default();
        profile.add(&before, &after);
        let line = profile.line(1000, 0.09);
        let cells: Vec<&str> = line.split_whitespace().collect();
        assert_eq!(cells, ["3.00", "30", "10", "20", "30", "5", "25", "10"]);
    }
}
