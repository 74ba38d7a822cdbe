//! The files that a repair has left only in `lost+found`. Their copies are not lost, since the
//! catalogs have that as a rename.

use super::selection::Ancestry;
use crate::catalog::{self, Catalog};
use crate::context::Context;
use crate::error::{Error, Result, unless_stale};
use crate::names::Text;
use crate::report::log;
use crate::volume::{Ino, ROOT};
use std::collections::BTreeMap;

const NAME: &str = "lost+found";

/// A sentence for each, with its last other path if a catalog has one.
pub(crate) fn list(cx: &Context<'_>) -> Result<Vec<String>> {
    let (volume, mut remarks) = (cx.volume, Vec::new());
    let dir = volume.children(ROOT)?.into_iter().find(|it| it.is_dir && it.name == NAME.as_bytes());
    let Some(dir) = dir.map(|dir| dir.ino) else { return Ok(remarks) };
    let mut found = BTreeMap::<Ino, Text>::new();
    for child in volume.children(dir)? {
        let links = unless_stale(volume.links(child.ino))?;
        if links.is_some_and(|links| links.iter().all(|(parent, _)| *parent == dir)) {
            found.insert(child.ino, Text(child.name));
        }
    }
    let (fsid, mut ancestry) = (volume.fsid(), Ancestry::default());
    for (name, _) in catalog::list(cx.store)?.into_iter().rev() {
        if found.is_empty() {
            break;
        }
        let Catalog { header, entries, .. } = match Catalog::read(cx.store, name) {
            Ok(catalog) if catalog.header.fsid.as_ref().is_some_and(|it| *it != fsid) => continue,
            Err(error @ Error::Object { .. }) => {
                log(&error.to_string());
                continue;
            }
            catalog => catalog?,
        };
        for entry in entries.iter().filter(|it| it.links.first().is_some_and(|it| it.0 != dir)) {
            let Some(name) = found.remove(&entry.ino) else { continue };
            let above = ancestry.path(cx.store, &header, entry.links[0].0)?;
            let path: Vec<_> =
                above.iter().chain([entry]).map(|it| it.links[0].1.to_string()).collect();
            remarks.push(format!("{} is only in {NAME}, as {name}", path.join("/")));
        }
    }
    remarks.sort();
    remarks.extend(found.values().map(|name| format!("{NAME}/{name} has no other known path")));
    Ok(remarks)
}
