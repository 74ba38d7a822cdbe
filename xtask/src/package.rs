//! Packaging: a Debian package, an archive to unpack at `/`, and an RPM package.
//!
//! # Invariants
//!
//! * All three contain the same tree: the files in `xtask/packaging/contents`, the manual pages
//!   that the program generates, and the project's documents.
//! * No package script stops a mount or a server.
//! * The systemd services and the udev rule run the packaged program.

mod archiver;
mod image;
pub(crate) mod oci;
mod tree;

use crate::arch::Arch;
use crate::files::{read, write};
use crate::tools::{Failure, Profile, Tool, Tools, output, root, run_quietly, target, version};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tree::{Tree, clear};

/// Its package also brings the other tools for building Debian packages.
const SHLIBDEPS: Tool = Tool { program: "dpkg-shlibdeps", package: "dpkg-dev" };
const RPMBUILD: Tool = Tool { program: "rpmbuild", package: "rpm" };
const ANALYZE: Tool = Tool { program: "systemd-analyze", package: "systemd" };

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Use the tests' quick build of the program, to try the package.
    #[arg(long)]
    dev: bool,
    /// Also build an RPM package.
    #[arg(long)]
    rpm: bool,
    /// Also build a Debian package of the server image.
    #[arg(long)]
    image: bool,
    /// Build only the container image for Kubernetes, as an OCI archive.
    #[arg(long, conflicts_with_all = ["rpm", "image"])]
    oci: bool,
    /// Build for arm64 hosts, with a cross compiler.
    #[arg(long, conflicts_with_all = ["rpm", "image", "oci"])]
    arm64: bool,
}

/// Builds the packages and prints their paths.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    if options.oci {
        let programs = oci::build_programs(Profile::Dist.unless_dev(options.dev))?;
        return print_size(&oci::archive(&target().join("packages"), &programs)?);
    }
    if options.rpm {
        tools.need(&RPMBUILD)?;
    }
    let arch = &if options.arm64 { Arch::arm64(tools)? } else { Arch::Native };
    let (dir, tree) = stage(tools, arch, options.dev)?;
    let mut made = vec![archive(arch, &dir, &tree)?];
    if options.rpm {
        made.push(rpm(&dir, &tree)?);
    }
    made.push(deb(arch, &dir, &tree, "xz")?);
    made.push(archiver::deb(arch, &dir, options.dev, "xz")?);
    if options.image {
        made.push(image::deb(tools, &dir, options.dev)?);
    }
    made.iter().try_for_each(|path| print_size(path))
}

fn print_size(path: &Path) -> Result<(), Failure> {
    let bytes = fs::metadata(path).map_err(|error| Failure::at(path, error))?.len();
    println!("{} ({} KiB)", path.display(), bytes / 1024);
    Ok(())
}

/// Builds the Debian package without compression, checks its contents, and returns its path. With
/// `dev`, it has the tests' build of the program.
pub(crate) fn uncompressed(tools: &Tools, dev: bool) -> Result<PathBuf, Failure> {
    uncompressed_for(tools, &Arch::Native, dev)
}

/// The same for this processor.
pub(crate) fn uncompressed_for(tools: &Tools, arch: &Arch, dev: bool) -> Result<PathBuf, Failure> {
    let (dir, tree) = stage(tools, arch, dev)?;
    deb(arch, &dir, &tree, "none")
}

/// Builds the archiver's package without compression, from the tests' build of the program.
pub(crate) fn check_archiver() -> Result<(), Failure> {
    archiver::deb(&Arch::Native, &target().join("packages"), true, "none").map(drop)
}

/// Stages the files to install. Returns the output directory and the tree.
fn stage(tools: &Tools, arch: &Arch, dev: bool) -> Result<(PathBuf, Tree), Failure> {
    tools.need(&SHLIBDEPS)?;
    tools.need(&ANALYZE)?;
    let program = arch.build(Profile::Dist.unless_dev(dev), "outrider")?;
    let dir = target().join("packages");
    let tree = Tree::stage(&dir.join("tree"), arch, &program)?;
    tree.compare(&read(&root().join("xtask/packaging/contents"))?)?;
    for name in tree::UNITS {
        let unit = tree::unit(name)?.replace(tree::PROGRAM, &program.display().to_string());
        verify(&dir.join("units"), name, &unit)?;
    }
    Ok((dir, tree))
}

/// Checks a unit with `systemd-analyze verify`. The programs that it runs must exist.
fn verify(dir: &Path, name: &str, unit: &str) -> Result<(), Failure> {
    write(&dir.join(name), unit, 0o644)?;
    let mut analyze = Command::new(ANALYZE.program);
    analyze.args(["verify", "--man=no"]).arg(dir.join(name.replace('@', "@0")));
    let printed =
        analyze.output().map_err(|error| Failure::at(Path::new(ANALYZE.program), error))?;
    let status = printed.status;
    let printed = String::from_utf8_lossy_owned(printed.stderr);
    // It reports problems without failing, and also reports those of this machine's own units.
    let stem = name.trim_end_matches(".service");
    match printed.lines().find(|line| line.contains(stem)) {
        Some(line) => Err(Failure(format!("{name} is not a valid unit: {line}"))),
        None if !status.success() => Err(Failure(format!("systemd-analyze failed: {printed}"))),
        None => Ok(()),
    }
}

/// Builds the archive. It lists no parent directories, so a symlink at `/usr/sbin` stays one.
fn archive(arch: &Arch, dir: &Path, tree: &Tree) -> Result<PathBuf, Failure> {
    let path = dir.join(format!("outrider-{}-{}.tar.xz", version(), arch.name()));
    let list = dir.join("files");
    write(&list, tree.files()?.join("\n"), 0o644)?;
    let mut tar = Command::new("tar");
    tar.args(["--create", "--xz", "--owner=0", "--group=0", "--numeric-owner", "--directory"]);
    tar.arg(tree.root()).arg("--file").arg(&path).arg("--files-from").arg(&list);
    tar.args(tree::SETTINGS);
    run_quietly("tar", &mut tar)?;
    Ok(path)
}

fn deb(arch: &Arch, dir: &Path, tree: &Tree, compression: &str) -> Result<PathBuf, Failure> {
    let architecture = &arch.debian_name()?;
    let whole = dir.join("deb");
    tree.copy_to(&whole)?;
    let from = root().join("xtask/packaging/debian");
    for script in ["postinst", "prerm", "postrm"] {
        write(&whole.join("DEBIAN").join(script), &read(&from.join(script))?, 0o755)?;
    }
    let control = read(&from.join("control"))?
        .replace("@VERSION@", &version())
        .replace("@ARCHITECTURE@", architecture)
        .replace("@LIBRARIES@", &libraries(arch, dir, &whole.join("usr/bin/outrider"))?)
        .replace("@KIB@", &tree.kib()?.to_string());
    write(&whole.join("DEBIAN/control"), &control, 0o644)?;
    let path = dir.join(format!("outrider_{}_{architecture}.deb", version()));
    let mut build = Command::new("dpkg-deb");
    build.args(["--root-owner-group", "-Z", compression, "--build"]).arg(&whole).arg(&path);
    run_quietly("dpkg-deb", &mut build)?;
    Ok(path)
}

/// A packaged program's library dependencies, as versioned Debian packages.
fn libraries(arch: &Arch, dir: &Path, program: &Path) -> Result<String, Failure> {
    // dpkg-shlibdeps requires a source package.
    let source = dir.join("source");
    let control = "Source: outrider\n\nPackage: outrider\nArchitecture: any\n";
    write(&source.join("debian/control"), control, 0o644)?;
    let mut command = Command::new(SHLIBDEPS.program);
    command.current_dir(&source).env("DEB_HOST_ARCH", arch.debian_name()?);
    command.args(arch.libraries().map(|dir| format!("-l{dir}"))).arg("-O").arg(program);
    let printed = output(SHLIBDEPS.program, &mut command)?;
    // The cross compiler's libraries name their packages with the architecture.
    let found = printed.trim().strip_prefix("shlibs:Depends=");
    let found = found.map(|list| list.replace(":arm64", "").replace("-arm64-cross", ""));
    found.ok_or_else(|| {
        Failure(format!("unexpected output from {}: {printed:?}", SHLIBDEPS.program))
    })
}

fn rpm(dir: &Path, tree: &Tree) -> Result<PathBuf, Failure> {
    let arch = std::env::consts::ARCH;
    let (spec, list) = (dir.join("outrider.spec"), dir.join("files.rpm"));
    let files: Vec<String> = tree.files()?.iter().map(|path| format!("/{path}")).collect();
    write(&list, files.join("\n"), 0o644)?;
    let text = read(&root().join("xtask/packaging/rpm/outrider.spec"))?
        .replace("@VERSION@", &version())
        .replace("@TREE@", &tree.root().display().to_string())
        .replace("@FILES@", &list.display().to_string());
    write(&spec, &text, 0o644)?;
    let define = |name: &str, value: &Path| format!("{name} {}", value.display());
    let mut build = Command::new(RPMBUILD.program);
    build.args(["-bb", "--quiet", "--target", arch]);
    build.args(["--define", &define("_topdir", &dir.join("rpm"))]);
    build.args(["--define", &define("_rpmdir", dir), "--define", "_build_name_fmt %{NAME}.rpm"]);
    run_quietly(RPMBUILD.program, build.arg(&spec))?;
    let path = dir.join(format!("outrider-{}-1.{arch}.rpm", version()));
    fs::rename(dir.join("outrider.rpm"), &path).map_err(|error| Failure::at(&path, error))?;
    Ok(path)
}
