//! The licence texts of the linked libraries, which must be distributed with the program.

use crate::files::read;
use crate::tools::{Failure, cargo, output, root, version};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// Prefixes of the names of licence files.
const NAMES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "UNLICENSE"];

/// The licences for a package of the main workspace.
pub(crate) fn of(package: &str) -> Result<String, Failure> {
    of_in(&root().join("Cargo.toml"), package)
}

/// The licences for a package of the workspace with this manifest.
pub(crate) fn of_in(workspace: &Path, package: &str) -> Result<String, Failure> {
    let own = ["LICENSE-MIT", "LICENSE-APACHE"].map(|name| read(&root().join(name)));
    let [mit, apache] = own;
    Ok(format!(
        "Outrider {} is licensed under either of these, at your choice; the libraries in \
         the program have licences of their own, which follow. The source code of each library \
         is published as the crate of that name and version.\n\n{}\n\n{}\n\n{}",
        version(),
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
        let missing = || Failure(format!("cargo metadata has no path for {library}"));
        let manifest = manifests.get(&library).ok_or_else(missing)?;
        let dir = manifest["manifest_path"].as_str().and_then(|path| Path::new(path).parent());
        let dir = dir.ok_or_else(missing)?;
        let mut has_licence = false;
        for entry in fs::read_dir(dir).map_err(|error| Failure::at(dir, error))? {
            let path = entry.map_err(|error| Failure::at(dir, error))?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
            if path.is_file() && NAMES.iter().any(|start| name.starts_with(start)) {
                texts.entry(read(&path)?).or_default().insert(library.clone());
                has_licence = true;
            }
        }
        if !has_licence {
            let text = declared_licence(manifest)
                .ok_or_else(|| Failure(format!("{library} has no licence in {}", dir.display())))?;
            texts.entry(text).or_default().insert(library.clone());
        }
    }
    let show = |(text, of): (&String, &BTreeSet<String>)| {
        let of = of.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        format!("---- {of}\n\n{}\n", text.trim_end())
    };
    Ok(texts.iter().map(show).collect::<Vec<_>>().join("\n"))
}

/// The notice for a library without a licence file, if its manifest offers one of the two licences
/// whose texts Outrider ships. The MIT licence also requires the copyright holders.
fn declared_licence(manifest: &Value) -> Option<String> {
    let declared = manifest["license"].as_str()?;
    let offers = |licence: &str| declared.split(" OR ").any(|choice| choice == licence);
    if offers("Apache-2.0") {
        return Some("Used under the Apache License 2.0, whose text is above.".to_owned());
    }
    let authors: Vec<&str> =
        manifest["authors"].as_array()?.iter().filter_map(Value::as_str).collect();
    let authors = authors.join(", ");
    (offers("MIT") && !authors.is_empty()).then(|| {
        format!("Copyright (c) {authors}\nUsed under the MIT licence, whose text is above.")
    })
}

/// The third-party libraries that the package links, as `name version`.
fn libraries(workspace: &Path, package: &str) -> Result<BTreeSet<String>, Failure> {
    let mut tree = cargo();
    tree.args(["tree", "--package", package, "--edges", "normal,no-proc-macro"]);
    // Some of the image's libraries come with its feature.
    tree.args(["--prefix", "none", "--no-dedupe", "--format", "{p}", "--all-features"]);
    tree.arg("--manifest-path").arg(workspace);
    let tree = output("cargo tree", &mut tree)?;
    // Workspace members are listed with their paths.
    let others = tree.lines().filter(|line| !line.contains('/'));
    Ok(others.map(|line| line.trim().replacen(" v", " ", 1)).collect())
}

/// Cargo's metadata for each package, by `name version`.
fn manifests(workspace: &Path) -> Result<BTreeMap<String, Value>, Failure> {
    let mut metadata = cargo();
    // The dependencies for other platforms have not been downloaded.
    let platform = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    metadata.args(["metadata", "--format-version", "1", "--filter-platform", &platform]);
    metadata.arg("--all-features").arg("--manifest-path").arg(workspace);
    let metadata = output("cargo metadata", &mut metadata)?;
    let wrong = || Failure::new("unexpected output from cargo metadata");
    let metadata: Value = serde_json::from_str(&metadata).map_err(|_| wrong())?;
    let packages = metadata["packages"].as_array().ok_or_else(wrong)?;
    let word = |package: &Value, key: &str| package[key].as_str().unwrap_or_default().to_owned();
    let entry = |package: &Value| {
        let name = format!("{} {}", word(package, "name"), word(package, "version"));
        (name, package.clone())
    };
    Ok(packages.iter().map(entry).collect())
}

#[cfg(test)]
mod tests {
    use super::declared_licence;
    use serde_json::json;

    #[test]
    fn library_without_licence_file_needs_a_known_licence() {
        let notice = |licence, authors: &[&str]| {
            declared_licence(&json!({ "license": licence, "authors": authors }))
        };
        assert!(notice("MIT OR Apache-2.0", &[]).unwrap().contains("Apache"));
        assert!(notice("MIT", &["A", "B"]).unwrap().starts_with("Copyright (c) A, B\n"));
        assert_eq!(notice("MIT", &[]), None);
        assert_eq!(notice("MPL-2.0", &["A"]), None);
    }
}
