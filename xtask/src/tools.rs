//! External programs that the tasks run, and their installation.

mod apt;

pub(crate) use outrider_cluster::machine::{find, free_ports, mounted_below};
pub(crate) use outrider_cluster::{Failure, output, output_or_log};
use outrider_cluster::{cpu, needs};
use std::collections::BTreeSet;
use std::env;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

/// The root of the workspace.
pub(crate) fn root() -> PathBuf {
    let own = Path::new(env!("CARGO_MANIFEST_DIR"));
    own.parent().expect("xtask is in the workspace").to_path_buf()
}

/// A cargo command in the workspace's root, with the toolchain that runs xtask.
pub(crate) fn cargo() -> Command {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root()).stdin(Stdio::null());
    // `cargo run` sets these for xtask. The build script of ring would run again if they changed.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// A `cargo build` command, which shows its progress.
pub(crate) fn cargo_build() -> Command {
    let mut command = cargo();
    command.arg("build");
    command
}

/// Cargo's target directory.
pub(crate) fn target() -> PathBuf {
    root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// A profile of `Cargo.toml`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    /// For a first look and the tests: only CPU-bound crates are optimised.
    Dev,
    /// For long runs.
    Release,
    /// For packages and published figures.
    Dist,
}

impl Profile {
    /// This profile, unless the option `--dev` was given.
    pub(crate) fn unless_dev(self, dev: bool) -> Profile {
        if dev { Profile::Dev } else { self }
    }

    /// The value for cargo's `--profile`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Profile::Dev => "dev",
            Profile::Release => "release",
            Profile::Dist => "dist",
        }
    }

    /// The directory of its programs.
    pub(crate) fn dir(self) -> PathBuf {
        target().join(if self == Profile::Dev { "debug" } else { self.name() })
    }

    /// Builds a program, and returns its path. Without `--package`, its dependencies have the same
    /// features in every task, so that tasks reuse each other's builds.
    pub(crate) fn build(self, program: &str) -> Result<PathBuf, Failure> {
        let arguments = ["--profile", self.name(), "--bin", program];
        succeed(&format!("building {program}"), cargo_build().args(arguments))?;
        Ok(self.dir().join(program))
    }
}

/// Builds `outrider`, and returns its path.
pub(crate) fn build_program(profile: Profile) -> Result<PathBuf, Failure> {
    profile.build("outrider")
}

/// Builds a program as the tests do, and returns its path.
pub(crate) fn build_test_program(name: &str) -> Result<PathBuf, Failure> {
    Profile::Dev.build(name)
}

/// Whether these arguments of a task ask for its help.
pub(crate) fn wants_help(arguments: &[String]) -> bool {
    arguments.iter().any(|argument| argument == "-h" || argument == "--help")
}

/// Runs the command, which must succeed. `what` names it in messages.
pub(crate) fn succeed(what: &str, command: &mut Command) -> Result<(), Failure> {
    eprintln!("xtask: {what}");
    match command.spawn().and_then(|mut child| cpu::wait(&mut child)) {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure(format!("{what} failed: {status}"))),
        Err(error) => Err(Failure(format!("cannot run {what}: {error}"))),
    }
}

/// Runs a command and discards its standard output.
pub(crate) fn run_quietly(what: &str, command: &mut Command) -> Result<(), Failure> {
    output(what, command).map(drop)
}

/// The version as dpkg and rpm spell it: `0.3.0~dev` sorts before `0.3.0`.
pub(crate) fn version() -> String {
    env!("CARGO_PKG_VERSION").replace('-', "~")
}

/// A program that a task needs, or the absolute path of a file, and its Debian package.
pub(crate) struct Tool {
    pub(crate) program: &'static str,
    pub(crate) package: &'static str,
}

impl Tool {
    fn is_present(&self) -> bool {
        let is_unpacked = find(QEMU.program).is_some_and(|at| at.starts_with(apt::wrappers()));
        match self.program.strip_prefix('/') {
            // QEMU loads only modules of its own version.
            Some(module) if is_unpacked && self.is_of_qemu() => {
                apt::unpacked().join(module).is_file()
            }
            Some(_) | None => find(self.program).is_some(),
        }
    }

    fn is_of_qemu(&self) -> bool {
        self.package.starts_with("qemu-")
    }
}

/// The emulator that boots the image.
pub(crate) const QEMU: Tool = Tool { program: crate::guest::QEMU, package: "qemu-system-x86" };

/// The interpreter of the test scripts.
pub(crate) const PYTHON: Tool = Tool { program: "python3", package: "python3" };

/// The program that configures network namespaces.
pub(crate) const IP: Tool = Tool { program: "ip", package: "iproute2" };

/// The program with which scripts and examples copy trees.
pub(crate) const RSYNC: Tool = Tool { program: "rsync", package: "rsync" };

/// The program with which scripts find processes.
pub(crate) const PGREP: Tool = Tool { program: "pgrep", package: "procps" };

/// The database that tests move between hosts.
pub(crate) const POSTGRES: Tool = Tool { program: "pg_ctlcluster", package: "postgresql" };

/// The database of the soak and of a benchmark.
pub(crate) const SQLITE: Tool = Tool { program: "sqlite3", package: "sqlite3" };

/// The program that unmounts FUSE file systems.
pub(crate) const FUSERMOUNT: Tool = Tool { program: "fusermount3", package: "fuse3" };

/// The program that reads a mount's counters from their extended attribute.
pub(crate) const GETFATTR: Tool = Tool { program: "getfattr", package: "attr" };

/// Programs with which tests try to reformat a volume's device.
pub(crate) const FORMATTERS: [Tool; 5] = [
    Tool { program: "mkfs.ext4", package: "e2fsprogs" },
    Tool { program: "mkfs.xfs", package: "xfsprogs" },
    Tool { program: "pvcreate", package: "lvm2" },
    Tool { program: "cryptsetup", package: "cryptsetup-bin" },
    Tool { program: "sfdisk", package: "fdisk" },
];

/// Starts this program again, unless `PATH` already has the unpacked tools. They come last, so that
/// a later installation replaces them.
pub(crate) fn extend_path() -> Result<(), Failure> {
    let mut dirs: Vec<PathBuf> = env::var_os("PATH").iter().flat_map(env::split_paths).collect();
    if dirs.contains(&apt::wrappers()) {
        return Ok(());
    }
    // After a plain su(1), `PATH` lacks the first two.
    dirs.extend(["/usr/sbin".into(), "/sbin".into(), apt::wrappers()]);
    let mut again = Command::new(env::current_exe().map_err(Failure::new)?);
    again.env("PATH", env::join_paths(dirs).map_err(Failure::new)?);
    Err(Failure::new(again.args(env::args_os().skip(1)).exec()))
}

/// The option for an xtask process that has no terminal on which to ask.
pub(crate) const NO_INSTALL: &str = "--no-install";

/// The source of missing tools.
pub(crate) struct Tools {
    may_install: bool,
    /// The programs that were missing. None is asked for twice.
    tried: Mutex<BTreeSet<&'static str>>,
}

impl Tools {
    /// Without `may_install`, missing tools are only named.
    pub(crate) fn new(may_install: bool) -> Tools {
        Tools { may_install, tried: Mutex::default() }
    }

    /// The option with which another xtask process follows the same policy.
    pub(crate) fn option(&self) -> Option<&'static str> {
        (!self.may_install).then_some(NO_INSTALL)
    }

    /// Installs the tool if necessary. Fails if it is unavailable.
    pub(crate) fn need(&self, tool: &Tool) -> Result<(), Failure> {
        self.need_all([tool])
    }

    /// The same for several tools, with one question for all.
    pub(crate) fn need_all<'a>(
        &self,
        tools: impl IntoIterator<Item = &'a Tool>,
    ) -> Result<(), Failure> {
        match self.provide(tools).first() {
            Some(tool) => Err(Failure(format!("{} is required", tool.program))),
            None => Ok(()),
        }
    }

    /// Checks that volumes can be mounted, and installs fusermount3 if necessary.
    pub(crate) fn need_mounts(&self) -> Result<(), Failure> {
        check_fuse()?;
        self.need(&FUSERMOUNT)
    }

    /// Installs the tool if necessary. Returns `false` if it is unavailable.
    pub(crate) fn have(&self, tool: &Tool) -> bool {
        self.provide([tool]).is_empty()
    }

    /// Installs the missing ones of these tools, and returns those that are still missing.
    pub(crate) fn provide<'a>(&self, tools: impl IntoIterator<Item = &'a Tool>) -> Vec<&'a Tool> {
        let mut tried = self.tried.lock().unwrap_or_else(PoisonError::into_inner);
        let mut missing: Vec<&Tool> = tools.into_iter().filter(|it| !it.is_present()).collect();
        let new: Vec<&Tool> =
            missing.iter().copied().filter(|tool| tried.insert(tool.program)).collect();
        let has_apt = find("apt-get").is_some();
        if self.may_install
            && has_apt
            && !new.is_empty()
            && let Err(failure) = apt::provide(&new)
        {
            eprintln!("xtask: {failure}");
        }
        for Tool { program, package } in new.iter().filter(|tool| !tool.is_present()) {
            match has_apt {
                true => eprintln!("xtask: {program} is missing: apt-get install {package}"),
                false => eprintln!("xtask: {program} is missing: install the package that has it"),
            }
        }
        missing.retain(|tool| !tool.is_present());
        missing
    }
}

/// Checks that this user can use FUSE. Users other than root mount through fusermount3.
pub(crate) fn check_fuse() -> Result<(), Failure> {
    let opens = File::options().read(true).write(true).open("/dev/fuse").is_ok();
    let is_root = rustix::process::geteuid().is_root();
    let missing = match opens {
        false => "access to /dev/fuse",
        true if is_root && !needs::mounts_fuse() => "CAP_SYS_ADMIN",
        true => return Ok(()),
    };
    Err(Failure(format!(
        "mounts need {missing}: load the fuse kernel module and run this as root; start a \
         container with docker run --device /dev/fuse --cap-add SYS_ADMIN"
    )))
}
