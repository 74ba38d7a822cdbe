//! Writing and reading objects, always with a comparison.

use crate::error::{Error, Result};
use crate::mutant::mutant;
use crate::names::{Hash, OWNER};
use crate::record::{Record, Window};
use crate::store::{Origin, Store};
use bytes::Bytes;

/// The largest catalog or list that is read into memory.
pub(crate) const OBJECT_BYTES_MAX: u64 = 1 << 30;
pub(crate) const OWNER_BYTES_MAX: u64 = 4096;
/// The version of the formats of all objects. Those of version 1 are read too.
pub(crate) const FORMAT: u32 = 2;

/// Stores an object, reads it back and compares.
pub(crate) fn put_verified(store: &dyn Store, name: &str, bytes: &Bytes) -> Result<()> {
    if bytes.len() as u64 > OBJECT_BYTES_MAX {
        return Err(Error::object(name, "would be too large to read"));
    }
    store.put(name, bytes.clone())?;
    mutant!(CopyUnverified => return Ok(()));
    match holds(store, name, bytes)? {
        true => Ok(()),
        false => Err(Error::Store(format!("{name} differs from what was just written"))),
    }
}

/// Whether an object has these bytes.
pub(crate) fn holds(store: &dyn Store, name: &str, bytes: &Bytes) -> Result<bool> {
    match store.get(name, bytes.len() as u64) {
        Err(Error::Object { .. }) => Ok(false),
        read => Ok(read?.as_ref() == Some(bytes)),
    }
}

/// The error for an object that was not found. A target without its owner is probably a directory
/// that is not mounted, so that counts as an outage.
pub(crate) fn missing(store: &dyn Store, name: &str) -> Error {
    match store.size(OWNER) {
        Ok(Some(_)) => Error::object(name, "is missing"),
        Ok(None) => no_owner(),
        Err(error) => error,
    }
}

pub(crate) fn unreadable(name: &str, cause: &str) -> Error {
    Error::object(name, format!("is unreadable: {cause}"))
}

pub(crate) fn no_owner() -> Error {
    Error::Store(format!("it has no object {OWNER}; check its name, and that it is mounted"))
}

fn get_verified(
    store: &dyn Store,
    name: &str,
    (bytes_max, hash): (u64, Hash),
    origin: Origin,
) -> Result<Bytes> {
    let bytes = store.get_from(name, bytes_max, origin)?.ok_or_else(|| missing(store, name))?;
    mutant!(StageUnverified => return Ok(bytes));
    match Hash::of(&bytes) == hash {
        true => Ok(bytes),
        false => Err(Error::object(name, "is corrupt: its hash differs")),
    }
}

/// The windows of a copy.
pub(crate) fn windows(store: &dyn Store, record: &Record) -> Result<Vec<Window>> {
    if !record.list {
        let ranges = std::iter::once(0..record.size).collect();
        return Ok(vec![Window { ranges, blake3: record.blake3 }]);
    }
    let name = record.id.object("list");
    let list = get_verified(store, &name, (OBJECT_BYTES_MAX, record.blake3), Origin::Device)?;
    let windows = serde_json::from_slice::<Vec<Window>>(&list).ok();
    windows
        .filter(|windows| Window::are_valid(windows, record))
        .ok_or_else(|| Error::object(&name, "is corrupt: it is no list of this file's windows"))
}

/// The data of a window.
pub(crate) fn window_data(
    store: &dyn Store,
    record: &Record,
    window: &Window,
    origin: Origin,
) -> Result<Bytes> {
    let name = record.id.object(window.start());
    let data = get_verified(store, &name, (window.bytes(), window.blake3), origin)?;
    match data.len() as u64 == window.bytes() {
        true => Ok(data),
        false => Err(Error::object(&name, "is corrupt: its size differs")),
    }
}
