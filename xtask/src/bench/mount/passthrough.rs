//! The build of `passthrough_hp`, libfuse's example of a fast FUSE file system.
//!
//! No binary package contains it, so it is built from the distribution's source package of libfuse,
//! below cargo's target directory. The repositories are those of the machine's apt configuration.
//! Nothing is installed, and apt's own package lists are not modified.

use crate::tools::{Failure, output, succeed, target};
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Builds the program if necessary. If that fails, prints the reason and returns `None`.
pub(super) fn build() -> Option<PathBuf> {
    // Named after its build options, so that a program built without them is not reused.
    let dir = target().join("passthrough-xattr-utime");
    let program = dir.join("passthrough_hp");
    if program.exists() {
        return Some(program);
    }
    match build_in(&dir) {
        Ok(()) => Some(program),
        Err(Failure(why)) => {
            eprintln!("xtask: skipping passthrough_hp, which cannot be built: {why}");
            None
        }
    }
}

fn build_in(dir: &Path) -> Result<(), Failure> {
    let fail = |error| Failure(format!("{}: {error}", dir.display()));
    for sub in ["lists/partial", "cache/archives/partial"] {
        fs::create_dir_all(dir.join(sub)).map_err(fail)?;
    }
    copy_sources(&dir.join("sources"))?;
    // An unrelated repository may be unreachable. If a required one is, the downloads fail.
    if let Err(failure) = apt(dir, &["update"]) {
        eprintln!("xtask: {failure}");
    }
    apt(dir, &["download", "libfuse3-dev"])?;
    apt(dir, &["source", "--download-only", "fuse3"])?;
    let script = "dpkg-deb --extract libfuse3-dev_*.deb dev
        mkdir -p source
        tar --extract --strip-components 1 --directory source --file fuse3_*.orig.tar.*z
        c++ -std=c++17 -O2 -pthread -D_FILE_OFFSET_BITS=64 -DHAVE_SETXATTR -DHAVE_UTIMENSAT \
            -I dev/usr/include/fuse3 source/example/passthrough_hp.cc \
            -l:libfuse3.so.3 -o passthrough_hp";
    let mut build = Command::new("sh");
    build.args(["-ec", script]).current_dir(dir);
    succeed("building passthrough_hp", &mut build)
}

/// Copies the machine's apt sources into `to`, with source packages enabled.
fn copy_sources(to: &Path) -> Result<(), Failure> {
    let mut files = vec![apt_path("Dir::Etc::sourcelist/f")?];
    let parts = fs::read_dir(apt_path("Dir::Etc::sourceparts/d")?).into_iter().flatten();
    files.extend(parts.filter_map(|entry| Some(entry.ok()?.path())));
    // A previous attempt may have copied another configuration.
    let _ = fs::remove_dir_all(to);
    for (number, file) in files.iter().enumerate() {
        let Some(format @ ("list" | "sources")) = file.extension().and_then(OsStr::to_str) else {
            continue;
        };
        let Ok(text) = fs::read_to_string(file) else { continue };
        let copy = to.join(format!("{number}.{format}"));
        let written = fs::create_dir_all(to).and_then(|()| fs::write(&copy, enable_sources(&text)));
        written.map_err(|error| Failure(format!("{}: {error}", copy.display())))?;
    }
    Ok(())
}

/// The value of a path in apt's configuration.
fn apt_path(key: &str) -> Result<PathBuf, Failure> {
    let line = output("apt-config", Command::new("apt-config").args(["shell", "path", key]))?;
    let path = line.trim().strip_circumfix("path='", '\'');
    path.map(PathBuf::from).ok_or_else(|| Failure(format!("apt's configuration has no {key}")))
}

/// Adds `deb-src` to each repository of a sources file, in the one-line or the deb822 format.
fn enable_sources(text: &str) -> String {
    let convert = |line: &str| match line.trim_start().split_once([' ', '\t', ':']) {
        Some(("deb", rest)) => format!("deb {rest}\ndeb-src {rest}\n"),
        Some((field, _)) if field.eq_ignore_ascii_case("Types") => {
            "Types: deb deb-src\n".to_owned()
        }
        _ => format!("{line}\n"),
    };
    text.lines().map(convert).collect()
}

/// Runs apt-get with private sources, package lists and cache.
fn apt(dir: &Path, arguments: &[&str]) -> Result<(), Failure> {
    let mut command = Command::new("apt-get");
    for (name, value) in [
        ("Dir::Etc::sourcelist", "/dev/null".to_owned()),
        ("Dir::Etc::sourceparts", dir.join("sources").display().to_string()),
        ("Dir::State::lists", dir.join("lists").display().to_string()),
        ("Dir::Cache", dir.join("cache").display().to_string()),
        ("APT::Sandbox::User", "root".to_owned()),
    ] {
        command.arg("-o").arg(format!("{name}={value}"));
    }
    command.arg("-qq").args(arguments).current_dir(dir).stdout(Stdio::null());
    succeed(&format!("apt-get {}", arguments.join(" ")), &mut command)
}

#[cfg(test)]
mod tests {
    use super::enable_sources;

    #[test]
    fn source_packages_are_enabled_in_both_formats() {
        assert_eq!(
            enable_sources("# deb file:/off a b\ndeb [a=b] file:/r a b"),
            "# deb file:/off a b\ndeb [a=b] file:/r a b\ndeb-src [a=b] file:/r a b\n"
        );
        assert_eq!(
            enable_sources("Types: deb\nURIs: file:/r\n\nTypes: deb-src\n"),
            "Types: deb deb-src\nURIs: file:/r\n\nTypes: deb deb-src\n"
        );
    }
}
