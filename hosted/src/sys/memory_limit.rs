//! The memory that this process may use.

use super::procfs::Process;
use std::fs;
use std::path::Path;

/// The host's memory, or the limit of this process's cgroup if that is lower.
#[must_use]
pub fn bytes() -> u64 {
    let total = host_bytes();
    let groups = fs::read_to_string(Process::current().path("cgroup")).unwrap_or_default();
    cgroup_limit(Path::new("/sys/fs/cgroup"), &groups).map_or(total, |limit| limit.min(total))
}

/// Whether a cgroup may limit this process. A container hides the limits of the cgroups above it.
#[must_use]
pub fn may_apply() -> bool {
    let top = Path::new("/sys/fs/cgroup");
    // The host's top cgroup lacks the first file in version 2, and has the second in version 1.
    let is_nested = top.join("memory.max").exists()
        || top.join("memory").exists() && !top.join("memory/release_agent").exists();
    is_nested || bytes() < host_bytes()
}

fn host_bytes() -> u64 {
    let host = rustix::system::sysinfo();
    host.totalram * u64::from(host.mem_unit)
}

/// The lowest limit of the listed cgroups and their ancestors, in either version of cgroups.
fn cgroup_limit(top: &Path, groups: &str) -> Option<u64> {
    let of_line = |line: &str| {
        let (controller, group) = line.split_once(':')?.1.split_once(":/")?;
        let dirs = Path::new(group).ancestors().map(|it| top.join(controller).join(it));
        let names = ["memory.max", "memory.high", "memory.limit_in_bytes"];
        let files = dirs.flat_map(|dir| names.map(|name| dir.join(name)));
        files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).min()
    };
    groups.lines().filter_map(of_line).min()
}

#[cfg(test)]
mod tests {
    use super::{cgroup_limit, fs};

    #[test]
    fn lowest_limit_of_the_ancestors_applies() {
        let top = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("a/b/c/memory.max", "max\n"),
            ("a/b/memory.max", "9\n"),
            ("a/memory.high", "7\n"),
            ("memory/memory.limit_in_bytes", "5\n"),
        ] {
            let file = top.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, limit).unwrap();
        }
        assert_eq!(cgroup_limit(top.path(), "0::/a/b/c\n"), Some(7));
        assert_eq!(cgroup_limit(top.path(), "4:memory:/hidden\n1:cpu:/\n0::/\n"), Some(5));
        assert_eq!(cgroup_limit(top.path(), "0::/other\n"), None);
    }
}
