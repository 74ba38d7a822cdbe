//! The installation of missing tools from Debian's packages.
//!
//! # Invariants
//!
//! * No installed package is removed. If apt would have to, the tool is unpacked below the target
//!   directory instead. So is QEMU for a user other than root.
//! * The packages are named first. On a terminal, nothing is installed without the user's consent.
//! * An unpacked program gets its wrapper last, so an interrupted run is repeated by the next.

use super::{Failure, QEMU, Tool, output, succeed, target};
use crate::files::write;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

/// The directory with the wrappers of unpacked programs.
pub(super) fn wrappers() -> PathBuf {
    target().join("tools/bin")
}

/// The directory with the files of unpacked packages.
pub(super) fn unpacked() -> PathBuf {
    target().join("tools/root")
}

/// What `apt-get install` would do.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    /// Names and versions.
    installs: Vec<(String, String)>,
    removes: Vec<String>,
}

impl Plan {
    fn of(tools: &[&Tool]) -> Result<Plan, Failure> {
        let simulated = output("apt-get --simulate", install_command(tools).arg("--simulate"))?;
        Ok(Plan::parse(&simulated))
    }

    /// Reads the lines `Inst NAME [OLD] (VERSION ...)` and `Remv NAME [OLD]`.
    fn parse(simulated: &str) -> Plan {
        let mut plan = Plan::default();
        for mut words in simulated.lines().map(str::split_whitespace) {
            match (words.next(), words.next(), words.find_map(|word| word.strip_prefix('('))) {
                (Some("Inst"), Some(name), Some(version)) => {
                    plan.installs.push((name.into(), version.into()));
                }
                (Some("Remv" | "Purg"), Some(name), _) => plan.removes.push(name.into()),
                _ => {}
            }
        }
        plan
    }

    fn names(&self) -> String {
        self.installs.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(" ")
    }
}

/// Installs or unpacks those of the tools that this user can get.
pub(super) fn provide(tools: &[&Tool]) -> Result<(), Failure> {
    let is_root = rustix::process::geteuid().is_root();
    // One unreachable repository fails the update, although the others may have the packages.
    if is_root && let Err(failure) = succeed("apt-get update", apt_get().args(["-qq", "update"])) {
        eprintln!("xtask: {failure}");
    }
    let (mut to_install, mut to_unpack) = (Vec::new(), Vec::new());
    for &tool in tools.iter().filter(|tool| is_root || tool.package == QEMU.package) {
        match Plan::of(&[tool]) {
            Ok(plan) if plan.installs.is_empty() => {}
            Ok(plan) if is_root && plan.removes.is_empty() => to_install.push(tool),
            // Other programs look for their files only in the usual places.
            Ok(plan) if Path::new(tool.program).is_absolute() && !tool.is_of_qemu() => {
                eprintln!(
                    "xtask: installing {} would remove {}",
                    tool.package,
                    plan.removes.join(" ")
                );
            }
            Ok(plan) => to_unpack.push((tool, plan)),
            Err(failure) => eprintln!("xtask: {}: {failure}", tool.package),
        }
    }
    if !to_install.is_empty() {
        eprintln!("xtask: packages to install: {}", Plan::of(&to_install)?.names());
    }
    for (tool, plan) in &to_unpack {
        let reason = match is_root {
            true => format!("would remove {}", plan.removes.join(" ")),
            false => "needs root".to_owned(),
        };
        eprintln!("xtask: installing {} {reason}", tool.package);
        eprintln!("xtask: packages to unpack in {}: {}", unpacked().display(), plan.names());
    }
    if (to_install.is_empty() && to_unpack.is_empty()) || !has_consent()? {
        return Ok(());
    }
    if !to_install.is_empty() {
        let mut install = install_command(&to_install);
        // Keep apt's output out of the task's results.
        succeed("apt-get install", install.args(["-qq", "--no-remove"]).stdout(Stdio::null()))?;
    }
    to_unpack.iter().try_for_each(|(tool, plan)| unpack(tool, plan))
}

fn apt_get() -> Command {
    let mut command = Command::new("apt-get");
    command.env("DEBIAN_FRONTEND", "noninteractive").env("LC_ALL", "C").stdin(Stdio::null());
    command
}

fn install_command(tools: &[&Tool]) -> Command {
    let mut command = apt_get();
    command.args(["install", "--no-install-recommends"]);
    command.args(tools.iter().map(|tool| tool.package));
    command
}

/// Asks if there is a terminal. The end of its input is a refusal.
fn has_consent() -> Result<bool, Failure> {
    if !io::stdin().is_terminal() {
        return Ok(true);
    }
    const QUESTION: &str = "xtask: get these packages? [Y/n] ";
    // The standard error may be redirected to a file.
    if fs::write("/dev/tty", QUESTION).is_err() {
        eprint!("{QUESTION}");
    }
    let mut answer = String::new();
    let length = io::stdin().read_line(&mut answer).map_err(Failure::new)?;
    Ok(length > 0 && ["", "y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

/// Downloads the plan's packages, and extracts their files.
fn extract(plan: &Plan) -> Result<(), Failure> {
    let root = unpacked();
    let failed = |error| Failure::at(&root, error);
    fs::create_dir_all(&root).map_err(failed)?;
    let downloads = tempfile::tempdir().map_err(Failure::new)?;
    if rustix::process::geteuid().is_root() {
        // apt downloads as this user.
        output("chown", Command::new("chown").arg("_apt").arg(downloads.path()))?;
    }
    let mut download = apt_get();
    download.current_dir(&downloads).args(["-qq", "download"]);
    download.args(plan.installs.iter().map(|(name, version)| format!("{name}={version}")));
    succeed("apt-get download", &mut download)?;
    for package in fs::read_dir(&downloads).map_err(failed)? {
        let package = package.map_err(failed)?.path();
        output("dpkg-deb", Command::new("dpkg-deb").arg("--extract").arg(package).arg(&root))?;
    }
    Ok(())
}

fn unpack(tool: &Tool, plan: &Plan) -> Result<(), Failure> {
    extract(plan)?;
    if Path::new(tool.program).is_absolute() {
        return Ok(());
    }
    let has_program = |dir: &&str| unpacked().join(dir).join(tool.program).exists();
    let dir = ["usr/bin", "usr/sbin", "bin", "sbin"].into_iter().find(has_program);
    let dir = dir.ok_or_else(|| Failure(format!("{} has no {}", tool.package, tool.program)))?;
    write(&wrappers().join(tool.program), wrapper(tool, dir), 0o755)
}

/// A script that runs the unpacked program in `dir` with its libraries and data.
fn wrapper(tool: &Tool, dir: &str) -> String {
    let (program, lib) = (tool.program, format!("lib/{}-linux-gnu", env::consts::ARCH));
    let data = match tool.package.starts_with("qemu-system-") {
        true => r#" -L "$R/usr/share/qemu" -L "$R/usr/share/seabios" -L "$R/usr/lib/ipxe/qemu""#,
        false => "",
    };
    format!(
        "#!/bin/sh\nR=${{0%/*}}/../root\n\
         export LD_LIBRARY_PATH=\"$R/usr/{lib}:$R/{lib}\" QEMU_MODULE_DIR=\"$R/usr/{lib}/qemu\"\n\
         exec \"$R/{dir}/{program}\"{data} \"$@\"\n"
    )
}

#[cfg(test)]
mod tests {
    use super::Plan;

    #[test]
    fn plan_has_new_versions_and_removals() {
        let plan = Plan::parse(
            "The following packages will be REMOVED:\n  qemu-utils\n\
             Remv qemu-utils [1:10.0.2+ds-2~bpo12+1]\n\
             Inst libfdt1 [1.6.0-1] (1.6.1-4+b1 Debian:12.15/oldstable [amd64])\n\
             Inst seabios (1.16.2-1 Debian:12.15/oldstable [all])\n\
             Conf seabios (1.16.2-1 Debian:12.15/oldstable [all])\n",
        );
        let installs = [("libfdt1", "1.6.1-4+b1"), ("seabios", "1.16.2-1")];
        let installs = installs.map(|(name, version)| (name.into(), version.into())).into();
        assert_eq!(plan, Plan { installs, removes: vec!["qemu-utils".into()] });
    }
}
