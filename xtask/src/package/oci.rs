//! The container image of the Kubernetes driver, as an OCI archive with one layer.
//!
//! # Invariants
//!
//! * The image has both programs, the libraries that they load, and the licences of all.
//! * Its name is the chart's default.
//! * The same programs and libraries give the same archive.

use super::tree::{chmod, clear};
use crate::arch::Arch;
use crate::files::{read, write};
use crate::licences;
use crate::tools::{Failure, Profile, output, run_quietly};
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Each program and its crate.
pub(crate) const PROGRAMS: [(&str, &str); 2] =
    [("outrider", "outrider-hosted"), ("outrider-csi", "outrider-csi")];
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

/// Builds the image's programs, and returns their directory.
pub(crate) fn build_programs(profile: Profile) -> Result<PathBuf, Failure> {
    PROGRAMS.iter().try_for_each(|(name, _)| profile.build(name).map(drop))?;
    Ok(profile.dir())
}

/// Writes the archive into `dir`, from the directory `programs`. Returns its path.
pub(crate) fn archive(dir: &Path, programs: &Path) -> Result<PathBuf, Failure> {
    let work = dir.join("oci");
    let (tree, layout, scratch) = (work.join("tree"), work.join("layout"), work.join("blob"));
    clear(&work)?;
    stage(&tree, programs)?;
    tar(&tree, &["."], &scratch)?;
    let layer = add_blob(&layout, LAYER, &scratch)?;
    let add_json = |kind: &str, value: Value| {
        write(&scratch, value.to_string(), 0o644)?;
        add_blob(&layout, kind, &scratch)
    };
    let config = json!({
        "architecture": Arch::Native.debian_name()?,
        "os": "linux",
        "config": { "Entrypoint": ["/usr/bin/outrider-csi"], "Env": ["PATH=/usr/bin"] },
        "rootfs": { "type": "layers", "diff_ids": [layer["digest"]] },
    });
    let config = add_json(CONFIG, config)?;
    let manifest =
        json!({ "schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer] });
    let mut manifest = add_json(MANIFEST, manifest)?;
    manifest["annotations"] = json!({
        "io.containerd.image.name": format!("localhost/outrider:{VERSION}"),
        "org.opencontainers.image.ref.name": VERSION,
    });
    let index = json!({ "schemaVersion": 2, "manifests": [manifest] });
    write(&layout.join("index.json"), index.to_string(), 0o644)?;
    write(&layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#, 0o644)?;
    let path = dir.join(format!("outrider-{VERSION}-{}.oci.tar", std::env::consts::ARCH));
    tar(&layout, &["oci-layout", "index.json", "blobs"], &path)?;
    clear(&work)?;
    Ok(path)
}

/// Stages the image's files at `tree`.
fn stage(tree: &Path, programs: &Path) -> Result<(), Failure> {
    for (name, package) in PROGRAMS {
        let program = tree.join("usr/bin").join(name);
        write(&program, [], 0o755)?;
        run_quietly(
            "strip",
            Command::new("strip").arg("-o").arg(&program).arg(programs.join(name)),
        )?;
        write(
            &tree.join(format!("usr/share/doc/{name}/copyright")),
            licences::of(package)?,
            0o644,
        )?;
        let loaded =
            output("ldd", Command::new("ldd").env_remove("LD_LIBRARY_PATH").arg(&program))?;
        for library in loaded.split_whitespace().filter(|word| word.starts_with('/')) {
            copy_into(tree, library)?;
            copy_licences(tree, library)?;
        }
    }
    chmod(tree, "u=rwX,go=rX")
}

/// Copies the copyright file of a library's Debian package, and the licences that it refers to.
fn copy_licences(tree: &Path, library: &str) -> Result<(), Failure> {
    const COMMON: &str = "/usr/share/common-licenses";
    // The package may list the file below /usr.
    let mut search = Command::new("dpkg-query");
    let found = output("dpkg-query", search.arg("--search").arg(format!("*{library}")))?;
    let mut owners = found.lines().filter(|line| !line.starts_with("diversion "));
    let (package, _) = owners
        .find_map(|line| line.split_once(':'))
        .ok_or_else(|| Failure(format!("{library} is in no package, so its licence is unknown")))?;
    let copyright = format!("/usr/share/doc/{package}/copyright");
    let text = read(Path::new(&copyright))?;
    for entry in fs::read_dir(COMMON).map_err(|error| Failure::at(Path::new(COMMON), error))? {
        let path = entry.map_err(|error| Failure::at(Path::new(COMMON), error))?.path();
        if let Some(path) = path.to_str().filter(|path| text.contains(path)) {
            copy_into(tree, path)?;
        }
    }
    copy_into(tree, &copyright)
}

/// Copies a file of this machine to the same path below `tree`.
fn copy_into(tree: &Path, file: &str) -> Result<(), Failure> {
    run_quietly("cp", Command::new("cp").args(["--dereference", "--parents", file]).arg(tree))
}

/// Moves `file` among the layout's blobs, and returns its descriptor.
fn add_blob(layout: &Path, kind: &str, file: &Path) -> Result<Value, Failure> {
    let printed = output("sha256sum", Command::new("sha256sum").arg("--zero").arg(file))?;
    let digest = printed.split(' ').next().unwrap_or_default();
    let size = fs::metadata(file).map_err(|error| Failure::at(file, error))?.len();
    let blobs = layout.join("blobs/sha256");
    fs::create_dir_all(&blobs)
        .and_then(|()| fs::rename(file, blobs.join(digest)))
        .map_err(|error| Failure::at(&blobs, error))?;
    Ok(json!({ "mediaType": kind, "digest": format!("sha256:{digest}"), "size": size }))
}

fn tar(dir: &Path, members: &[&str], to: &Path) -> Result<(), Failure> {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--sort=name", "--mtime=@0", "--owner=0", "--group=0"]);
    tar.args(["--numeric-owner", "--file"]).arg(to).arg("--directory").arg(dir);
    run_quietly("tar", tar.args(members))
}

#[cfg(test)]
mod tests {
    use super::VERSION;

    #[test]
    fn chart_has_the_version_of_the_image() {
        let chart = include_str!("../../../hosted/csi/chart/Chart.yaml");
        assert!(chart.contains(&format!("\nversion: {VERSION}\nappVersion: {VERSION}\n")));
    }
}
