//! The server image as a Debian package of its own, with its ISO file, the unit that runs it in
//! QEMU, and the decoder of its trace.
//!
//! # Invariants
//!
//! * The unit runs the packaged script, and the script boots the packaged image.

use super::{clear, verify};
use crate::files::{read, write};
use crate::tools::{Failure, Tools, root, run_quietly, version};
use crate::{image, licences, trace};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const UNIT: &str = "outrider-image@.service";
/// The installed paths.
const SCRIPT: &str = "/usr/lib/outrider/run-image";
const IMAGE: &str = "/usr/lib/outrider/outrider-image";
const ISO: &str = "/usr/lib/outrider/outrider-image.iso";
const DECODER: &str = "/usr/bin/outrider-trace";
/// The end of the package's copyright file.
const OTHER_LICENCES: &str =
    "\nThe ISO file also has GNU GRUB, under the GPL, version 3 or later: see copyright.grub.\n";

/// Builds the image and its package, and returns the package's path.
pub(super) fn deb(tools: &Tools, dir: &Path, dev: bool) -> Result<PathBuf, Failure> {
    let image_path = image::build()?;
    let whole = dir.join("image");
    clear(&whole)?;
    let packaging = root().join("xtask/packaging");
    let unit = read(&packaging.join(UNIT))?;
    let script = read(&packaging.join("run-image"))?;
    if !unit.contains(SCRIPT) || !script.contains(IMAGE) {
        return Err(Failure(format!("{UNIT} must run {SCRIPT}, which must boot {IMAGE}")));
    }
    let at = |path: &str| whole.join(path.trim_start_matches('/'));
    let iso = image::iso::build(tools, &image_path)?;
    write(&at(ISO), fs::read(&iso).map_err(|error| Failure::at(&iso, error))?, 0o644)?;
    write(&at("usr/share/doc/outrider-image/copyright.grub"), image::iso::grub_notice()?, 0o644)?;
    write(&at(IMAGE), [], 0o644)?;
    // The symbol table stays: it holds the format strings of the trace.
    let mut strip = Command::new("strip");
    run_quietly("strip", strip.arg("--strip-debug").arg("-o").arg(at(IMAGE)).arg(image_path))?;
    run_quietly("chmod", Command::new("chmod").arg("644").arg(at(IMAGE)))?;
    write(&at(DECODER), [], 0o755)?;
    let decoder = trace::build_decoder(dev)?;
    run_quietly("strip", Command::new("strip").arg("-o").arg(at(DECODER)).arg(decoder))?;
    run_quietly("chmod", Command::new("chmod").arg("755").arg(at(DECODER)))?;
    let licences = licences::of_in(&trace::manifest(), trace::PACKAGE)?;
    write(&at("usr/share/doc/outrider-image/copyright.outrider-trace"), licences, 0o644)?;
    write(&at(SCRIPT), &script, 0o755)?;
    write(&at("usr/lib/systemd/system").join(UNIT), &unit, 0o644)?;
    // systemd checks that the programs of a unit exist.
    verify(&dir.join("units"), UNIT, &unit.replace(SCRIPT, &at(SCRIPT).display().to_string()))?;
    let licences = licences::of(image::PACKAGE)? + OTHER_LICENCES;
    write(&at("usr/share/doc/outrider-image/copyright"), licences, 0o644)?;
    let size = |path| fs::metadata(at(path)).map_err(|error| Failure::at(&at(path), error));
    let bytes = size(IMAGE)?.len() + size(ISO)?.len() + size(DECODER)?.len();
    let control = read(&packaging.join("debian/image-control"))?
        .replace("@VERSION@", &version())
        .replace("@GRUB@", &image::iso::grub_source()?)
        .replace("@KIB@", &bytes.div_ceil(1024).to_string());
    write(&whole.join("DEBIAN/control"), &control, 0o644)?;
    let postinst = read(&packaging.join("debian/postinst"))?;
    write(&whole.join("DEBIAN/postinst"), &postinst, 0o755)?;
    write(&whole.join("DEBIAN/postrm"), read(&packaging.join("debian/image-postrm"))?, 0o755)?;
    let path = dir.join(format!("outrider-image_{}_amd64.deb", version()));
    let mut build = Command::new("dpkg-deb");
    build.args(["--root-owner-group", "--build"]).arg(&whole).arg(&path);
    run_quietly("dpkg-deb", &mut build)?;
    Ok(path)
}
