//! What is installed on a host: as a Debian package, as an archive to unpack at `/`, and as an RPM
//! package.
//!
//! # Invariants
//!
//! * All hold the same tree, which is what `packaging/contents` lists, and pages that are made from
//!   the program's own descriptions and the project's documents.
//! * No script of a package stops a mount or a server.
//! * Units and rules run the program that the tree holds.

mod image;
mod licences;
mod tree;

use crate::tools::{Failure, Tool, Tools, build_program, output, root, target};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use tree::{Tree, clear};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// It comes with all others that Debian packages are made with.
const SHLIBDEPS: Tool = Tool { program: "dpkg-shlibdeps", package: "dpkg-dev" };
const RPMBUILD: Tool = Tool { program: "rpmbuild", package: "rpm" };
const ANALYZE: Tool = Tool { program: "systemd-analyze", package: "systemd" };

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Build the program without optimisation, to try the package.
    #[arg(long)]
    dev: bool,
    /// Make an RPM package as well.
    #[arg(long)]
    rpm: bool,
    /// Make a Debian package of the server image as well, which QEMU boots.
    #[arg(long)]
    image: bool,
}

/// Makes the packages, and prints where they are.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    if options.rpm {
        tools.need(&RPMBUILD)?;
    }
    let (dir, tree) = lay(tools, options.dev)?;
    let mut made = vec![archive(&dir, &tree)?];
    if options.rpm {
        made.push(rpm(&dir, &tree)?);
    }
    made.push(deb(&dir, &tree, "xz")?);
    if options.image {
        made.push(image::deb(&dir, options.dev)?);
    }
    for path in made {
        let bytes = fs::metadata(&path).map_err(|error| failed(&path, error))?.len();
        println!("{} ({} KiB)", path.display(), bytes / 1024);
    }
    Ok(())
}

/// Makes the Debian package of the program that tests use, and looks whether all is there.
pub(crate) fn check(tools: &Tools) -> Result<(), Failure> {
    let (dir, tree) = lay(tools, true)?;
    deb(&dir, &tree, "none").map(drop)
}

/// Lays out what is installed; answers where packages go, and the tree.
fn lay(tools: &Tools, dev: bool) -> Result<(PathBuf, Tree), Failure> {
    tools.need(&SHLIBDEPS)?;
    tools.need(&ANALYZE)?;
    let program = build_program(dev)?;
    let dir = target().join("packages");
    let tree = Tree::lay(&dir.join("tree"), &program)?;
    tree.compare(&read(&root().join("packaging/contents"))?)?;
    let unit = tree::unit()?.replace(tree::PROGRAM, &program.display().to_string());
    verify(&dir.join("units"), tree::UNIT, &unit)?;
    Ok((dir, tree))
}

/// Lets systemd read the unit of this name. What it runs must be there.
fn verify(dir: &Path, name: &str, unit: &str) -> Result<(), Failure> {
    write(&dir.join(name), unit, 0o644)?;
    let mut analyze = Command::new(ANALYZE.program);
    analyze.args(["verify", "--man=no"]).arg(dir.join(name.replace('@', "@0")));
    let said = analyze.output().map_err(|error| failed(Path::new(ANALYZE.program), error))?;
    let (status, said) = (said.status, String::from_utf8_lossy(&said.stderr).into_owned());
    // What it finds it only says, and it finds it in units of this machine as well.
    let stem = name.trim_end_matches(".service");
    match said.lines().find(|line| line.contains(stem)) {
        Some(line) => Err(Failure(format!("{name} is no good unit: {line}"))),
        None if !status.success() => Err(Failure(format!("systemd-analyze failed: {said}"))),
        None => Ok(()),
    }
}

/// The tree to unpack at `/`. Without its directories: where `/usr/sbin` is a link, it stays one.
fn archive(dir: &Path, tree: &Tree) -> Result<PathBuf, Failure> {
    let path = dir.join(format!("outrider-{VERSION}-{}.tar.xz", std::env::consts::ARCH));
    let list = dir.join("files");
    write(&list, tree.files()?.join("\n"), 0o644)?;
    let mut tar = Command::new("tar");
    tar.args(["--create", "--xz", "--owner=0", "--group=0", "--numeric-owner", "--directory"]);
    tar.arg(tree.root()).arg("--file").arg(&path).arg("--files-from").arg(&list);
    run_quietly("tar", &mut tar)?;
    Ok(path)
}

fn deb(dir: &Path, tree: &Tree, compression: &str) -> Result<PathBuf, Failure> {
    let mut architecture = Command::new("dpkg");
    let architecture = output("dpkg", architecture.arg("--print-architecture"))?;
    let architecture = architecture.trim();
    let whole = dir.join("deb");
    tree.copy_to(&whole)?;
    let from = root().join("packaging/debian");
    for script in ["postinst", "prerm", "postrm"] {
        write(&whole.join("DEBIAN").join(script), &read(&from.join(script))?, 0o755)?;
    }
    let control = read(&from.join("control"))?
        .replace("@VERSION@", VERSION)
        .replace("@ARCHITECTURE@", architecture)
        .replace("@LIBRARIES@", &libraries(dir, &whole)?)
        .replace("@KIB@", &tree.kib()?.to_string());
    write(&whole.join("DEBIAN/control"), &control, 0o644)?;
    let path = dir.join(format!("outrider_{VERSION}_{architecture}.deb"));
    let mut build = Command::new("dpkg-deb");
    build.args(["--root-owner-group", "-Z", compression, "--build"]).arg(&whole).arg(&path);
    run_quietly("dpkg-deb", &mut build)?;
    Ok(path)
}

/// The packages that hold the libraries which the program in this package is linked with, in the
/// versions that it needs.
fn libraries(dir: &Path, package: &Path) -> Result<String, Failure> {
    // It is asked about a source package, and wants to see one.
    let source = dir.join("source");
    let control = "Source: outrider\n\nPackage: outrider\nArchitecture: any\n";
    write(&source.join("debian/control"), control, 0o644)?;
    let mut ask = Command::new(SHLIBDEPS.program);
    ask.current_dir(&source).arg("-O").arg(package.join("usr/bin/outrider"));
    let said = output(SHLIBDEPS.program, &mut ask)?;
    let found = said.trim().strip_prefix("shlibs:Depends=").map(str::to_owned);
    found.ok_or_else(|| Failure(format!("{} said {said:?}", SHLIBDEPS.program)))
}

fn rpm(dir: &Path, tree: &Tree) -> Result<PathBuf, Failure> {
    let arch = std::env::consts::ARCH;
    let (spec, list) = (dir.join("outrider.spec"), dir.join("files.rpm"));
    let files: Vec<String> = tree.files()?.iter().map(|path| format!("/{path}")).collect();
    write(&list, files.join("\n"), 0o644)?;
    let text = read(&root().join("packaging/rpm/outrider.spec"))?
        .replace("@VERSION@", VERSION)
        .replace("@TREE@", &tree.root().display().to_string())
        .replace("@FILES@", &list.display().to_string());
    write(&spec, &text, 0o644)?;
    let define = |name: &str, value: &Path| format!("{name} {}", value.display());
    let mut build = Command::new(RPMBUILD.program);
    build.args(["-bb", "--quiet", "--target", arch]);
    build.args(["--define", &define("_topdir", &dir.join("rpm"))]);
    build.args(["--define", &define("_rpmdir", dir), "--define", "_build_name_fmt %{NAME}.rpm"]);
    run_quietly(RPMBUILD.program, build.arg(&spec))?;
    let path = dir.join(format!("outrider-{VERSION}-1.{arch}.rpm"));
    fs::rename(dir.join("outrider.rpm"), &path).map_err(|error| failed(&path, error))?;
    Ok(path)
}

/// Runs what has nothing to say unless it fails.
fn run_quietly(what: &str, command: &mut Command) -> Result<(), Failure> {
    output(what, command).map(drop)
}

fn failed(path: &Path, error: impl std::fmt::Display) -> Failure {
    Failure(format!("{}: {error}", path.display()))
}

fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| failed(path, error))
}

/// Writes a file, in directories that it makes.
fn write(path: &Path, bytes: impl AsRef<[u8]>, mode: u32) -> Result<(), Failure> {
    let write = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(path, bytes)?;
        fs::set_permissions(path, fs::Permissions::from_mode(mode))
    };
    write().map_err(|error: std::io::Error| failed(path, error))
}
