//! Benchmarks that are scripts in `tests/scripts`, which start their own hosts.

use crate::tools::{Failure, PYTHON, Tools, build_program, build_test_program, root, succeed};
use std::process::Command;

/// Runs a script with `options`.
pub(crate) fn run(tools: &Tools, script: &str, options: &[String]) -> Result<(), Failure> {
    let mut python = Command::new(PYTHON.program);
    python.arg("-B").arg(root().join("tests/scripts").join(script)).args(options);
    tools.need(&PYTHON)?;
    if !options.iter().any(|option| ["-h", "--help"].contains(&option.as_str())) {
        tools.need_mounts()?;
        python.env("OUTRIDER", build_program(false)?);
        python.env("HOSTS", build_test_program("hosts")?);
    }
    succeed(script, &mut python)
}
