//! The licence texts of the linked libraries, which must be distributed with the program.

use super::{VERSION, failed, read};
use crate::tools::{Failure, cargo, output, root};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// Prefixes of the names of licence files.
const NAMES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "UNLICENSE"];

/// The licences for a package of the main workspace.
pub(super) fn of(package: &str) -> Result<String, Failure> {
    of_in(&root().join("Cargo.toml"), package)
}

/// The licences for a package of the workspace with this manifest.
pub(super) fn of_in(workspace: &Path, package: &str) -> Result<String, Failure> {
    let own = ["LICENSE-MIT", "LICENSE-APACHE"].map(|name| read(&root().join(name)));
    let [mit, apache] = own;
    Ok(format!(
        "Outrider {VERSION} is licensed under either of these, at your choice; the libraries in \
         the program have licences of their own, which follow.\n\n{}\n\n{}\n\n{}",
        mit?,
        apache?,
        of_libraries(workspace, package)?
    ))
}

/// Each distinct licence text, headed by the libraries that use it.
fn of_libraries(workspace: &Path, package: &str) -> Result<String, Failure> {
    let mut texts: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let manifests = manifests(workspace)?;
    for library in libraries(workspace, package)? {
        let manifest = manifests.get(&library);
        let dir = manifest.and_then(|(path, _)| Path::new(path).parent());
        let dir =
            dir.ok_or_else(|| Failure(format!("cargo metadata has no path for {library}")))?;
        let mut has_licence = false;
        for entry in fs::read_dir(dir).map_err(|error| failed(dir, error))? {
            let path = entry.map_err(|error| failed(dir, error))?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
            if path.is_file() && NAMES.iter().any(|start| name.starts_with(start)) {
                texts.entry(read(&path)?).or_default().insert(library.clone());
                has_licence = true;
            }
        }
        // Apache-2.0 has one text for all works, so a crate under it needs no file of its own.
        let declared = manifest.map_or("", |(_, licence)| licence);
        if !has_licence && declared.split(" OR ").any(|choice| choice == "Apache-2.0") {
            let text = "Used under the Apache License 2.0, whose text is above.".to_owned();
            texts.entry(text).or_default().insert(library.clone());
        } else if !has_licence {
            return Err(Failure(format!("{library} has no licence in {}", dir.display())));
        }
    }
    let show = |(text, of): (&String, &BTreeSet<String>)| {
        let of = of.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        format!("---- {of}\n\n{}\n", text.trim_end())
    };
    Ok(texts.iter().map(show).collect::<Vec<_>>().join("\n"))
}

/// The third-party libraries that the package links, as `name version`.
fn libraries(workspace: &Path, package: &str) -> Result<BTreeSet<String>, Failure> {
    let mut tree = cargo();
    tree.args(["tree", "--package", package, "--edges", "normal,no-proc-macro"]);
    tree.args(["--prefix", "none", "--no-dedupe", "--format", "{p}"]);
    tree.arg("--manifest-path").arg(workspace);
    let tree = output("cargo tree", &mut tree)?;
    // Workspace members are listed with their paths.
    let others = tree.lines().filter(|line| !line.contains('/'));
    Ok(others.map(|line| line.trim().replacen(" v", " ", 1)).collect())
}

/// The manifest path and the declared licence of each package.
fn manifests(workspace: &Path) -> Result<BTreeMap<String, (String, String)>, Failure> {
    let mut metadata = cargo();
    // The dependencies for other platforms have not been downloaded.
    let platform = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    metadata.args(["metadata", "--format-version", "1", "--filter-platform", &platform]);
    metadata.arg("--manifest-path").arg(workspace);
    let metadata = output("cargo metadata", &mut metadata)?;
    let wrong = || Failure::new("unexpected output from cargo metadata");
    let metadata: Value = serde_json::from_str(&metadata).map_err(|_| wrong())?;
    let packages = metadata["packages"].as_array().ok_or_else(wrong)?;
    let word = |package: &Value, key: &str| package[key].as_str().unwrap_or_default().to_owned();
    let entry = |package: &Value| {
        let name = format!("{} {}", word(package, "name"), word(package, "version"));
        (name, (word(package, "manifest_path"), word(package, "license")))
    };
    Ok(packages.iter().map(entry).collect())
}
