//! The program `passthrough_hp`: libfuse's example of a fast file system in a process.
//!
//! It is in no package that can be installed, so it is built from Debian's source of libfuse, below
//! cargo's target directory. Nothing is installed, and apt's own lists are left alone.

use crate::tools::{Failure, output, succeed, target};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Builds it, if that wasn't done before. `None`, with the reason said, where it can't be built.
pub(super) fn build() -> Option<PathBuf> {
    let dir = target().join("passthrough");
    let program = dir.join("passthrough_hp");
    if program.exists() {
        return Some(program);
    }
    match build_in(&dir) {
        Ok(()) => Some(program),
        Err(Failure(why)) => {
            eprintln!("xtask: passthrough_hp is not measured, for it can't be built: {why}");
            None
        }
    }
}

fn build_in(dir: &Path) -> Result<(), Failure> {
    let fail = |error| Failure(format!("{}: {error}", dir.display()));
    for sub in ["lists/partial", "cache/archives/partial"] {
        fs::create_dir_all(dir.join(sub)).map_err(fail)?;
    }
    let release =
        output("sh", Command::new("sh").args(["-c", ". /etc/os-release; echo $VERSION_CODENAME"]))?;
    let from = format!("http://deb.debian.org/debian {} main\n", release.trim());
    fs::write(dir.join("sources.list"), format!("deb {from}deb-src {from}")).map_err(fail)?;
    apt(dir, &["update"])?;
    apt(dir, &["download", "libfuse3-dev"])?;
    apt(dir, &["source", "--download-only", "fuse3"])?;
    let script = "dpkg-deb --extract libfuse3-dev_*.deb dev
        mkdir -p source
        tar --extract --strip-components 1 --directory source --file fuse3_*.orig.tar.*z
        c++ -std=c++17 -O2 -pthread -D_FILE_OFFSET_BITS=64 -DHAVE_SETXATTR \
            -I dev/usr/include/fuse3 source/example/passthrough_hp.cc \
            -l:libfuse3.so.3 -o passthrough_hp";
    let mut build = Command::new("sh");
    build.args(["-ec", script]).current_dir(dir);
    succeed("building passthrough_hp", &mut build)
}

/// Runs apt-get with lists and a cache of its own.
fn apt(dir: &Path, arguments: &[&str]) -> Result<(), Failure> {
    let mut command = Command::new("apt-get");
    for (name, value) in [
        ("Dir::Etc::sourcelist", dir.join("sources.list").display().to_string()),
        ("Dir::Etc::sourceparts", "-".to_owned()),
        ("Dir::State::lists", dir.join("lists").display().to_string()),
        ("Dir::Cache", dir.join("cache").display().to_string()),
        ("APT::Sandbox::User", "root".to_owned()),
    ] {
        command.arg("-o").arg(format!("{name}={value}"));
    }
    command.arg("-qq").args(arguments).current_dir(dir).stdout(Stdio::null());
    succeed(&format!("apt-get {}", arguments.join(" ")), &mut command)
}
