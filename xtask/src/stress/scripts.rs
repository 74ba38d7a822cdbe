//! The stress scripts in `tests/scripts` that are too slow for the gate or need more tools.

use crate::cluster::{self, Kind};
use crate::tools::{
    Failure, IP, PGREP, POSTGRES, PYTHON, Profile, QEMU, RSYNC, Tool, Tools, build_program,
    build_test_program, root, succeed, target,
};
use crate::{guests, image};
use clap::ValueEnum;
use std::path::PathBuf;
use std::process::Command;

const EXT4: Tool = Tool { program: "mkfs.ext4", package: "e2fsprogs" };
const CURL: Tool = Tool { program: "curl", package: "curl" };
const QEMU_IMG: Tool = Tool { program: "qemu-img", package: "qemu-utils" };
const ZIP: Tool = Tool { program: "zip", package: "zip" };
const BORG: Tool = Tool { program: "borg", package: "borgbackup" };
const RESTIC: Tool = Tool { program: "restic", package: "restic" };
const SMBD: Tool = Tool { program: "smbd", package: "samba" };
const SMBCLIENT: Tool = Tool { program: "smbclient", package: "smbclient" };
const SSHD: Tool = Tool { program: "sshd", package: "openssh-server" };
const MKFS_XFS: Tool = Tool { program: "mkfs.xfs", package: "xfsprogs" };

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The scripts to run. The default is all.
    scripts: Vec<Script>,
    /// Duration of `one-directory`.
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Seed for `fsx-clones` and `fsx-memory`.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Use the tests' quick build of the program.
    #[arg(long)]
    dev: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Script {
    /// Kill SQLite and PostgreSQL with their host, and count their commits on another.
    Databases,
    /// Grow, change the servers, set a quota, freeze and trim, under load.
    Online,
    /// Change one directory from two mounts, and check that no lookup is stale.
    OneDirectory,
    /// Run common programs on offline files, and measure other work beside 1,000 waiters.
    Offline,
    /// Measure the space and memory that files take.
    Sizing,
    /// Run a guest on an exported disk through a reload, a failover and live migrations.
    VirtualMachine,
    /// Show which writers' data gets checksums, and measure a scrub and databases.
    Checksums,
    /// Check clones under random copies, on a full volume, and of a running guest's disk.
    Clones,
    /// Restore PostgreSQL from snapshots, back one up with restic, and read one through Samba.
    Snapshots,
    /// Follow the manual's page on replicas, through ssh and with PostgreSQL on the volume.
    Replicas,
    /// Run fsx on two mounts, each of which adds checksums to the other's file.
    FsxChecksums,
    /// Run fsx on a file that two mounts keep cloning.
    FsxClones,
    /// Run fsx on two mounts in a small guest, while another process takes all free memory.
    FsxMemory,
}

impl Script {
    fn path(self) -> PathBuf {
        root().join("tests/scripts").join(match self {
            Script::Databases => "databases.py",
            Script::Online => "online.py",
            Script::OneDirectory => "one_directory.py",
            Script::Offline => "offline.py",
            Script::Sizing => "sizing.sh",
            Script::VirtualMachine => "virtual_machine.py",
            Script::Checksums | Script::FsxChecksums => "checksums.py",
            Script::Clones | Script::FsxClones => "clones.py",
            Script::Snapshots => "snapshots.py",
            Script::Replicas => "replicas.py",
            Script::FsxMemory => "memory.py",
        })
    }

    /// The tools that it needs in addition to Python.
    fn tools(self) -> &'static [Tool] {
        match self {
            Script::FsxChecksums | Script::FsxClones => &[IP],
            Script::Databases => &[IP, POSTGRES, EXT4],
            Script::Online => &[IP, QEMU],
            Script::OneDirectory => &[],
            Script::Offline => &[RSYNC],
            Script::Sizing => &[PGREP],
            Script::VirtualMachine | Script::Clones | Script::FsxMemory => &guests::TOOLS,
            Script::Snapshots => &[IP, POSTGRES, BORG, RESTIC, SMBD, SMBCLIENT],
            Script::Replicas => &[IP, POSTGRES, SSHD, MKFS_XFS],
            Script::Checksums => &[IP, POSTGRES, RSYNC, CURL, QEMU_IMG, ZIP],
        }
    }
}

/// Runs the scripts in sequence. A failure does not stop the remaining ones.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    tools.need_mounts()?;
    tools.need(&PYTHON)?;
    let all = Script::value_variants();
    let scripts = if options.scripts.is_empty() { all } else { &options.scripts };
    let mut failures = Vec::new();
    for script in scripts {
        match run_script(tools, options, *script) {
            Ok(0) => {}
            Ok(cluster::INTERRUPTED) => return Err(Failure::new("interrupted")),
            Ok(status) => failures.push(format!("{}: status {status}", script.path().display())),
            Err(failure) => failures.push(format!("{}: {failure}", script.path().display())),
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure(failures.join("; "))) }
}

/// Runs one script, and returns its exit status.
fn run_script(tools: &Tools, options: &Options, script: Script) -> Result<u8, Failure> {
    tools.need_all(script.tools())?;
    let (path, Options { minutes, seed, dev, .. }) = (script.path(), options);
    // These scripts ask `hosts` for a cluster of network namespaces and loop devices.
    let standalone = |arguments: &[String]| {
        let mut python = Command::new(PYTHON.program);
        python
            .arg("-B")
            .arg(&path)
            .args(arguments)
            .env("OUTRIDER", build_program(Profile::Release.unless_dev(*dev))?);
        python.env("HOSTS", build_test_program("hosts")?);
        python.env("GUEST_IMAGE", target().join("guests/image"));
        if matches!(script, Script::Online) {
            python.env("IMAGE", image::build()?);
        }
        if matches!(script, Script::FsxChecksums | Script::FsxClones | Script::FsxMemory) {
            python.env("FSX", crate::published::FSX.provide(tools)?).env("SEED", seed.to_string());
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        succeed(&name, &mut python).map(|()| 0)
    };
    let on_mounts = |mounts: u16, command: String| {
        let cluster = cluster::Options::for_command(command, Profile::Release.unless_dev(*dev))
            .with_mounts(mounts, "8G");
        cluster::run(Kind::Hosted, tools, &cluster)
    };
    let python = format!(r#"python3 -B '{}' "$MNT0" "$MNT1""#, path.display());
    match script {
        Script::Databases | Script::Online | Script::VirtualMachine | Script::FsxMemory => {
            standalone(&[])
        }
        Script::Checksums => standalone(&["writers", "rates"].map(str::to_owned)),
        Script::Clones => standalone(&["copies", "full", "guest"].map(str::to_owned)),
        Script::Snapshots => {
            standalone(&["postgres", "restic", "nights", "samba"].map(str::to_owned))
        }
        Script::Replicas => standalone(&["page".to_owned()]),
        Script::FsxChecksums | Script::FsxClones => standalone(&["fsx".to_owned()]),
        Script::OneDirectory => on_mounts(2, format!("{python} {}", minutes * 60.0)),
        Script::Offline => {
            on_mounts(2, format!(r#"python3 -B '{}' "$OUTRIDER" "$MNT0" "$MNT1""#, path.display()))
        }
        Script::Sizing => on_mounts(1, format!("sh '{}'", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::Script;
    use clap::ValueEnum;

    #[test]
    fn every_script_exists() {
        for script in Script::value_variants() {
            assert!(script.path().is_file(), "{} is missing", script.path().display());
        }
    }
}
