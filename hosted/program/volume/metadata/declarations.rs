//! Reading the clients' declarations of the files that they write.

use crate::failure::Failure;
use crate::volume::metadata::reader::{Volume, whole};
use outrider_core::format::file_set::FileRanges;
use outrider_core::format::records::{ClientKey, ClientPart};
use outrider_core::format::root::Root;
use outrider_direct::read::walk::Tree;
use std::collections::BTreeMap;

/// The first and last inode of each range, by client id.
pub(crate) type Declarations = BTreeMap<u64, Vec<[u64; 2]>>;

/// Reads the declarations of the clients that have one in `root`.
pub(crate) fn read(volume: &Volume, root: &Root) -> Result<Declarations, Failure> {
    let mut all = Declarations::new();
    volume.each(root, Tree::Clients, &mut |key, value| {
        let key = whole::<ClientKey>(key)?;
        if key.part == ClientPart::Declaration as u8 {
            let ranges = FileRanges::parse(value)?.records().iter();
            let ranges = ranges.map(|range| [range.first.get(), range.last.get()]);
            all.insert(key.client.get(), ranges.collect());
        }
        Ok(())
    })?;
    Ok(all)
}
