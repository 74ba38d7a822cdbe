//! The bootable medium: an ISO 9660 file with the image and Debian's GRUB, which BIOS and UEFI
//! machines boot as a CD or as a disk.
//!
//! * The medium has no options, so one file serves every slot of every volume.
//! * It carries the licences of both programs, and says where GRUB's source is.

use super::PACKAGE;
use crate::files::{read, write};
use crate::licences;
use crate::tools::{Failure, Tool, Tools, output, root, run_quietly};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const MKRESCUE: Tool = Tool { program: "grub-mkrescue", package: "grub-common" };
/// The loaders. grub-mkrescue silently leaves out one that is not installed.
const LOADERS: [Tool; 2] = [
    Tool { program: "/usr/lib/grub/i386-pc/boot_hybrid.img", package: "grub-pc-bin" },
    Tool { program: "/usr/lib/grub/x86_64-efi/kernel.img", package: "grub-efi-amd64-bin" },
];
/// The programs that grub-mkrescue runs.
const WRITERS: [Tool; 2] = [
    Tool { program: "xorriso", package: "xorriso" },
    Tool { program: "mformat", package: "mtools" },
];
/// GRUB's modules for `grub.cfg`.
const MODULES: &str = "normal echo multiboot2";
/// The list of the modules that the script of grub-mkrescue loads before.
const PARTITION_MODULES: &str = "/usr/lib/grub/i386-pc/partmap.lst";

/// The tools that build the medium.
pub(crate) fn needed_tools<'a>() -> impl Iterator<Item = &'a Tool> {
    [&MKRESCUE].into_iter().chain(&LOADERS).chain(&WRITERS)
}

/// Writes the medium beside `image`, and returns its path. A guest that starts meanwhile reads a
/// whole file.
pub(crate) fn build(tools: &Tools, image: &Path) -> Result<PathBuf, Failure> {
    tools.need_all(needed_tools())?;
    let path = image.with_extension("iso");
    let failed = |error| Failure::at(&path, error);
    let dir = tempfile::tempdir_in(image.with_file_name("")).map_err(failed)?;
    let (tree, new) = (dir.path().join("tree"), dir.path().join("iso"));
    let script = read(&root().join("xtask/packaging/iso/grub.cfg"))?;
    write(&tree.join("boot/grub/grub.cfg"), script, 0o644)?;
    write(&tree.join("copyright"), licences::of(PACKAGE)?, 0o644)?;
    write(&tree.join("copyright.grub"), grub_notice()?, 0o644)?;
    // GRUB would load the symbols too.
    let mut strip = Command::new("strip");
    run_quietly("strip", strip.arg("-o").arg(tree.join("boot/outrider-image")).arg(image))?;
    let modules = read(Path::new(PARTITION_MODULES))? + MODULES;
    let mut command = Command::new(MKRESCUE.program);
    command.args(["--fonts=", "--locales=", "--themes=", "--install-modules", &modules]);
    command.arg("-o").arg(&new).arg(&tree).args(["-quiet", "-volid", "OUTRIDER_IMAGE"]);
    run_quietly(MKRESCUE.program, &mut command)?;
    fs::rename(new, &path).map_err(failed)?;
    Ok(path)
}

/// The origin, the copyright notices and the licence of the GRUB on the medium.
pub(crate) fn grub_notice() -> Result<String, Failure> {
    const FORMAT: &str = "  ${Package} ${Version}: ${source:Package}=${source:Version}\n";
    let mut query = Command::new("dpkg-query");
    query.args(["--show", "--showformat", FORMAT]).args(LOADERS.map(|tool| tool.package));
    let notice = read(&root().join("xtask/packaging/iso/grub-notice"))?;
    Ok(notice.replace("@PACKAGES@", &output("dpkg-query", &mut query)?)
        + &read(Path::new("/usr/share/doc/grub-common/copyright"))?
        + &read(Path::new("/usr/share/common-licenses/GPL-3"))?)
}

/// GRUB's source package, for a `Built-Using` field.
pub(crate) fn grub_source() -> Result<String, Failure> {
    let format = "--showformat=${source:Package} (= ${source:Version})";
    output("dpkg-query", Command::new("dpkg-query").args(["--show", format, LOADERS[0].package]))
}
