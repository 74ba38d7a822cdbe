//! The tests of the workspace's sources and documents. They read files as text.

mod documents;
mod mutants;
mod sources;

use std::path::{Path, PathBuf};

/// The root of the workspace.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}
