//! The `quotas` benchmark: runs `tests/scripts/quotas.py`, which describes it.

use crate::tools::{Failure, PYTHON, Tools, build_program, root, succeed};
use std::process::Command;

/// Runs the script with `options`.
pub(crate) fn run(tools: &Tools, options: &[String]) -> Result<(), Failure> {
    let mut python = Command::new(PYTHON.program);
    python.arg("-B").arg(root().join("tests/scripts/quotas.py")).args(options);
    tools.need(&PYTHON)?;
    if !options.iter().any(|option| ["-h", "--help"].contains(&option.as_str())) {
        tools.need_mounts()?;
        python.env("OUTRIDER", build_program(false)?);
    }
    succeed("quotas.py", &mut python)
}
