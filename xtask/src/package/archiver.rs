//! The archiver as a Debian package of its own, with its systemd files, manuals and licences.
//!
//! # Invariants
//!
//! * The unit runs the packaged program.

use super::tree::{Tree, chmod, clear};
use super::{libraries, verify};
use crate::arch::Arch;
use crate::files::{read, write};
use crate::licences;
use crate::tools::{Failure, Profile, root, run_quietly, version};
use std::path::{Path, PathBuf};
use std::process::Command;

const NAME: &str = "outrider-archive";
const UNIT: &str = "outrider-archive@.service";
const GENERATOR: &str = "outrider-archive-generator";
/// The installed path.
const PROGRAM: &str = "/usr/bin/outrider-archive";

/// Builds the program and its package, and returns the package's path.
pub(super) fn deb(
    arch: &Arch,
    dir: &Path,
    dev: bool,
    compression: &str,
) -> Result<PathBuf, Failure> {
    let (built, whole) =
        (arch.build(Profile::Dist.unless_dev(dev), "outrider-archive")?, dir.join("archiver"));
    clear(&whole)?;
    let packaging = root().join("xtask/packaging");
    let unit = read(&packaging.join(UNIT))?;
    if !unit.contains(PROGRAM) {
        return Err(Failure(format!("{UNIT} doesn't run {PROGRAM}")));
    }
    let program = whole.join(PROGRAM.trim_start_matches('/'));
    write(&program, [], 0o755)?;
    run_quietly("strip", arch.strip().arg("-o").arg(&program).arg(&built))?;
    chmod(&program, "755")?;
    write(&whole.join("usr/lib/systemd/system").join(UNIT), &unit, 0o644)?;
    verify(&dir.join("units"), UNIT, &unit.replace(PROGRAM, &program.display().to_string()))?;
    let generator = whole.join("usr/lib/systemd/system-generators").join(GENERATOR);
    write(&generator, read(&packaging.join(GENERATOR))?, 0o755)?;
    let tree = Tree::at(&whole);
    tree.put_manuals(arch, &built)?;
    write(&whole.join("usr/share/doc").join(NAME).join("copyright"), licences::of(NAME)?, 0o644)?;
    let architecture = arch.debian_name()?;
    let control = read(&packaging.join("debian/archive-control"))?
        .replace("@VERSION@", &version())
        .replace("@ARCHITECTURE@", &architecture)
        .replace("@LIBRARIES@", &libraries(arch, dir, &program)?)
        .replace("@KIB@", &tree.kib()?.to_string());
    write(&whole.join("DEBIAN/control"), &control, 0o644)?;
    for script in ["postinst", "prerm", "postrm"] {
        let text = read(&packaging.join(format!("debian/archive-{script}")))?;
        write(&whole.join("DEBIAN").join(script), &text, 0o755)?;
    }
    let path = dir.join(format!("{NAME}_{}_{architecture}.deb", version()));
    let mut build = Command::new("dpkg-deb");
    build.args(["--root-owner-group", "-Z", compression, "--build"]).arg(&whole).arg(&path);
    run_quietly("dpkg-deb", &mut build)?;
    Ok(path)
}
