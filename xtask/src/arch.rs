//! The processor that programs are built for: that of this machine, or arm64 by a cross compiler.

use crate::tools::{Failure, Profile, Tool, Tools, cargo, output, succeed, target};
use serde_json::Value;
use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const TRIPLE: &str = "aarch64-unknown-linux-gnu";
/// The directory of the cross compiler's C library.
const LIBRARIES: &str = "/usr/aarch64-linux-gnu";
const GCC: Tool = Tool { program: "aarch64-linux-gnu-gcc", package: "gcc-aarch64-linux-gnu" };
const LIBC: Tool =
    Tool { program: "/usr/aarch64-linux-gnu/lib/libc.so", package: "libc6-dev-arm64-cross" };
/// It runs single programs, and registers nothing with the kernel.
const EMULATOR: Tool = Tool { program: "qemu-aarch64", package: "qemu-user" };

/// A processor.
#[derive(Debug, Default)]
pub(crate) enum Arch {
    /// That of this machine.
    #[default]
    Native,
    /// arm64, by a cross compiler.
    Arm64,
}

impl Arch {
    /// Gets the tools that build for arm64.
    pub(crate) fn arm64(tools: &Tools) -> Result<Arch, Failure> {
        if env::consts::ARCH == "aarch64" {
            return Ok(Arch::Native);
        }
        let mut rustc = Command::new("rustc");
        let dir = output("rustc", rustc.args(["--print", "target-libdir", "--target", TRIPLE]))?;
        if !Path::new(dir.trim()).is_dir() {
            return Err(Failure(format!(
                "Rust's standard library for arm64 is missing; run rustup target add {TRIPLE}"
            )));
        }
        tools.need_all(&[GCC, LIBC, EMULATOR])?;
        Ok(Arch::Arm64)
    }

    /// Its name in Rust, in RPM and in `uname -m`.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Arch::Native => env::consts::ARCH,
            Arch::Arm64 => "aarch64",
        }
    }

    /// Its name in Debian and in container images.
    pub(crate) fn debian_name(&self) -> Result<String, Failure> {
        let mut dpkg = Command::new("dpkg");
        match self {
            Arch::Native => Ok(output("dpkg", dpkg.arg("--print-architecture"))?.trim().into()),
            Arch::Arm64 => Ok("arm64".into()),
        }
    }

    /// The directory of its builds.
    pub(crate) fn dir(&self) -> PathBuf {
        match self {
            Arch::Native => target(),
            Arch::Arm64 => target().join("arm64"),
        }
    }

    /// A command of cargo that builds for it.
    pub(crate) fn cargo(&self) -> Command {
        let mut cargo = cargo();
        if let Arch::Arm64 = self {
            let variable = format!("CARGO_TARGET_{}", TRIPLE.to_uppercase().replace('-', "_"));
            cargo.env("CARGO_BUILD_TARGET", TRIPLE).env("CARGO_TARGET_DIR", self.dir());
            cargo.env(format!("{variable}_LINKER"), GCC.program);
            cargo.env(format!("{variable}_RUNNER"), format!("{} -L {LIBRARIES}", EMULATOR.program));
        }
        cargo
    }

    /// Builds a program, and returns its path.
    pub(crate) fn build(&self, profile: Profile, program: &str) -> Result<PathBuf, Failure> {
        match self {
            Arch::Native => profile.build(program),
            Arch::Arm64 => self.executable("build", profile.name(), &["--bin", program]),
        }
    }

    /// Builds a program of tests, and returns its path. It is for tests that only drive other
    /// programs, so nothing is optimised.
    pub(crate) fn build_tests(&self, name: &str) -> Result<PathBuf, Failure> {
        const SMALL: &str = "--config=profile.debugging.debug=false";
        self.executable("test", "debugging", &[SMALL, "--no-run", "--test", name])
    }

    /// Runs a command of cargo whose arguments end with a program's name, and returns its path.
    fn executable(&self, verb: &str, profile: &str, words: &[&str]) -> Result<PathBuf, Failure> {
        let name = words.last().copied().unwrap_or_default();
        let command = || {
            let mut cargo = self.cargo();
            cargo.args([verb, "--profile", profile]).args(words);
            cargo
        };
        // The first run shows the progress, and the second only lists what is built.
        succeed(&format!("building {name} for {}", self.name()), &mut command())?;
        let listed = output("cargo", command().arg("--message-format=json").stderr(Stdio::null()))?;
        let messages = listed.lines().filter_map(|line| line.parse::<Value>().ok());
        let mut own = messages.filter(|message| message["target"]["name"] == name);
        let path = own.find_map(|message| message["executable"].as_str().map(PathBuf::from));
        path.ok_or_else(|| Failure(format!("cargo has built no {name}")))
    }

    /// A command that runs one of its programs on this machine.
    pub(crate) fn command(&self, program: &Path) -> Command {
        let Arch::Arm64 = self else { return Command::new(program) };
        let mut emulator = Command::new(EMULATOR.program);
        emulator.args(["-L", LIBRARIES]).arg(program);
        emulator
    }

    /// The directory of its shared libraries, unless they are this machine's.
    pub(crate) fn libraries(&self) -> Option<String> {
        matches!(self, Arch::Arm64).then(|| format!("{LIBRARIES}/lib"))
    }

    /// The command `strip` for its programs.
    pub(crate) fn strip(&self) -> Command {
        Command::new(match self {
            Arch::Native => "strip",
            Arch::Arm64 => "aarch64-linux-gnu-strip",
        })
    }
}
