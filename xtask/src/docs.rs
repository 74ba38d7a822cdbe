//! The manual as a site with search. mdBook builds it from the pages in `docs`, in the order of
//! `docs/SUMMARY.md`.

mod chart;

use crate::published::MDBOOK;
use crate::tools::{Failure, Tools, root, succeed, target};
use std::process::Command;

/// Draws the chart of the speeds again, and builds the site.
pub(crate) fn run(tools: &Tools) -> Result<(), Failure> {
    chart::write()?;

    let site = target().join("docs");
    let mut mdbook = Command::new(MDBOOK.provide(tools)?);
    mdbook.arg("build").arg(root().join("docs")).arg("--dest-dir").arg(&site);
    succeed("building the site", &mut mdbook)?;
    println!("open {}", site.join("index.html").display());
    Ok(())
}
