//! The file system exerciser fsx, which the soak, the scripts and the guests run.

use crate::arch::Arch;
use crate::tools::{Failure, Tools, find, succeed};
use std::path::PathBuf;

const FSX_CRATE: &str = "fsx@0.3.2";

/// The program of the crate fsx, which Debian does not package.
pub(crate) fn fsx(tools: &Tools) -> Result<PathBuf, Failure> {
    match std::env::var_os("FSX").map(PathBuf::from).or_else(|| find("fsx")) {
        Some(given) => given.canonicalize().map_err(|error| Failure::at(&given, error)),
        None => build_fsx(tools, &Arch::Native),
    }
}

/// Builds that program for a processor, unless it was built before.
pub(crate) fn build_fsx(tools: &Tools, arch: &Arch) -> Result<PathBuf, Failure> {
    let root = arch.dir().join("tools");
    let program = root.join("bin/fsx");
    if program.exists() {
        return Ok(program);
    }
    if tools.option().is_some() {
        let remedy = format!("cargo install {FSX_CRATE}, or omit --no-install");
        return Err(Failure(format!("fsx is missing: {remedy}")));
    }
    let mut install = arch.cargo();
    install.args(["install", "--locked", "--debug", FSX_CRATE, "--root"]).arg(&root);
    succeed("building fsx", install.env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
    Ok(program)
}
