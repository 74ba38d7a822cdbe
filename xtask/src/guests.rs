//! A cluster of Linux guests on a shared disk: runs `tests/guests/main.py`, which describes it.

use crate::package;
use crate::tools::{
    Failure, IP, PYTHON, QEMU, Tool, Tools, build_test_program, root, succeed, target,
};
use std::process::Command;

/// The tools that build and run the guests.
pub(crate) const TOOLS: [Tool; 4] = [
    Tool { program: "mmdebstrap", package: "mmdebstrap" },
    Tool { program: "mke2fs", package: "e2fsprogs" },
    IP,
    QEMU,
];

/// Runs the script with `options`, and with a package of this tree unless they name one.
pub(crate) fn run(tools: &Tools, options: &[String]) -> Result<(), Failure> {
    tools.need(&PYTHON)?;
    let mut python = Command::new(PYTHON.program);
    python.arg("-B").arg(root().join("tests/guests/main.py"));
    python.arg("--directory").arg(target().join("guests")).args(options);
    let has = |name: &str| options.iter().any(|option| option.split('=').next() == Some(name));
    if !has("-h") && !has("--help") {
        TOOLS.iter().try_for_each(|tool| tools.need(tool))?;
        python.env("HOSTS", build_test_program("hosts")?);
        if !has("--package") {
            python.arg("--package").arg(package::uncompressed(tools, false)?);
        }
    }
    succeed("the guests", &mut python)
}
