//! The `repair` benchmark: runs `tests/scripts/repair.py`, which describes it.

use crate::tools::{
    Failure, PYTHON, Profile, Tool, Tools, build_program, build_test_program, root, succeed,
    wants_help,
};
use std::process::Command;

const E2FSCK: Tool = Tool { program: "e2fsck", package: "e2fsprogs" };
pub(super) const TIME: Tool = Tool { program: "time", package: "time" };

/// Runs the script with `options`. `--program PATH` replaces the optimised build.
pub(crate) fn run(tools: &Tools, options: &[String]) -> Result<(), Failure> {
    let mut python = Command::new(PYTHON.program);
    python.arg("-B").arg(root().join("tests/scripts/repair.py"));
    tools.need(&PYTHON)?;
    if wants_help(options) {
        return succeed("repair.py", python.arg("--help"));
    }
    tools.need_mounts()?;
    tools.need_all(&[E2FSCK, TIME])?;
    let mut options = options.to_vec();
    let program = match options.iter().position(|option| option == "--program") {
        None => build_program(Profile::Dist)?,
        Some(at) => {
            let path = options.drain(at..options.len().min(at + 2)).nth(1);
            path.ok_or_else(|| Failure::new("--program needs a path"))?.into()
        }
    };
    python.env("OUTRIDER", program).env("FAULTY", build_test_program("faulty")?);
    python.env("HOSTS", build_test_program("hosts")?);
    succeed("repair.py", python.args(options))
}
