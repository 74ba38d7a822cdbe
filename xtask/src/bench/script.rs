//! Benchmarks that are scripts in `tests/scripts`, which start their own hosts.

use crate::tools::{
    Failure, PYTHON, Profile, Tools, build_program, build_test_program, root, succeed, wants_help,
};
use std::process::Command;

/// Runs a script with `options`.
pub(crate) fn run(tools: &Tools, script: &str, options: &[String]) -> Result<(), Failure> {
    let mut python = Command::new(PYTHON.program);
    python.arg("-B").arg(root().join("tests/scripts").join(script)).args(options);
    tools.need(&PYTHON)?;
    if !wants_help(options) {
        tools.need_mounts()?;
        python.env("OUTRIDER", build_program(Profile::Dist)?);
        python.env("HOSTS", build_test_program("hosts")?);
    }
    succeed(script, &mut python)
}
