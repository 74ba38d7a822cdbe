//! Programs of published crates that Debian does not package.

use crate::arch::Arch;
use crate::tools::{Failure, Tools, find, succeed};
use std::path::PathBuf;

/// A crate with a program of the same name.
pub(crate) struct Published {
    name: &'static str,
    version: &'static str,
}

/// The file system exerciser that the soak, the scripts and the guests run.
pub(crate) const FSX: Published = Published { name: "fsx", version: "0.3.2" };

/// The generator of the manual's site.
pub(crate) const MDBOOK: Published = Published { name: "mdbook", version: "0.5.2" };

impl Published {
    /// The program: from the variable with its name in capitals, from `PATH`, or else built.
    pub(crate) fn provide(&self, tools: &Tools) -> Result<PathBuf, Failure> {
        let named = std::env::var_os(self.name.to_uppercase()).map(PathBuf::from);
        match named.or_else(|| find(self.name)) {
            Some(given) => given.canonicalize().map_err(|error| Failure::at(&given, error)),
            None => self.build(tools, &Arch::Native),
        }
    }

    /// Builds the program for a processor, unless it was built before.
    pub(crate) fn build(&self, tools: &Tools, arch: &Arch) -> Result<PathBuf, Failure> {
        let Published { name, version } = self;
        let root = arch.dir().join("tools");
        let program = root.join("bin").join(name);
        if program.exists() {
            return Ok(program);
        }

        let package = format!("{name}@{version}");
        if tools.option().is_some() {
            let remedy = format!("cargo install {package}, or omit --no-install");
            return Err(Failure(format!("{name} is missing: {remedy}")));
        }
        let mut install = arch.cargo();
        install.args(["install", "--locked", "--debug", &package, "--root"]).arg(&root);
        succeed(&format!("building {name}"), install.env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
        Ok(program)
    }
}
