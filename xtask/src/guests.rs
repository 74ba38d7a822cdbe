//! A cluster of Linux guests on a shared disk: runs `tests/guests/main.py`, which describes it.

use crate::arch::Arch;
use crate::published::FSX;
use crate::tools::{
    Failure, IP, PYTHON, QEMU, Tool, Tools, build_test_program, root, succeed, target,
};
use crate::{image, package};
use std::path::PathBuf;
use std::process::Command;

/// The tools that build and run the guests.
pub(crate) const TOOLS: [Tool; 4] = [
    Tool { program: "mmdebstrap", package: "mmdebstrap" },
    Tool { program: "mke2fs", package: "e2fsprogs" },
    IP,
    QEMU,
];

/// QEMU's iSCSI driver, through which the server image reaches the disk.
const ISCSI_DRIVER: Tool =
    Tool { program: "/usr/lib/x86_64-linux-gnu/qemu/block-iscsi.so", package: "qemu-block-extra" };

/// The emulator of an arm64 host.
const QEMU_ARM64: Tool = Tool { program: "qemu-system-aarch64", package: "qemu-system-arm" };

/// Installs the tools, builds what the guests boot, and returns its directory.
pub(crate) fn build_image(tools: &Tools) -> Result<PathBuf, Failure> {
    const BUILD: &str = "import image, sys; image.Image(image.Path(sys.argv[1])).build()";
    tools.need_all(TOOLS.iter().chain(&[PYTHON, ISCSI_DRIVER]))?;
    let (mut python, dir) = (Command::new(PYTHON.program), target().join("guests/image"));
    python.env("PYTHONPATH", root().join("tests/guests")).args(["-B", "-c", BUILD]).arg(&dir);
    succeed("building the guests' image", &mut python).map(|()| dir)
}

/// Runs the script with `options`, and with this tree's package and image unless they name others.
pub(crate) fn run(tools: &Tools, options: &[String]) -> Result<(), Failure> {
    tools.need(&PYTHON)?;
    let mut python = Command::new(PYTHON.program);
    python.arg("-B").arg(root().join("tests/guests/main.py"));
    python.arg("--directory").arg(target().join("guests")).args(options);
    let has = |name: &str| options.iter().any(|option| option.split('=').next() == Some(name));
    if !has("-h") && !has("--help") {
        tools.need_all(TOOLS.iter().chain([&ISCSI_DRIVER]))?;
        python.env("HOSTS", build_test_program("hosts")?);
        if !has("--server-image") {
            let image = if has("--dev") { "/dev/null".into() } else { image::build()? };
            python.arg("--server-image").arg(image);
        }
        if !has("--package") {
            python.arg("--package").arg(package::uncompressed(tools, has("--dev"))?);
        }
        let runs = |incident: &str| has(incident) || has("all");
        if runs("fsx") {
            python.env("FSX", FSX.provide(tools)?);
        }
        if has("--arm64") {
            tools.need(&QEMU_ARM64)?;
            let arch = Arch::arm64(tools)?;
            python.env("ARM64_PACKAGE", package::uncompressed_for(tools, &arch, has("--dev"))?);
            if runs("fsx") {
                python.env("ARM64_FSX", FSX.build(tools, &arch)?);
            }
            if runs("posix") {
                python.env("ARM64_TESTS", arch.build_tests("real")?);
            }
        }
    }
    succeed("the guests", &mut python)
}
