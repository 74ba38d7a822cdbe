//! What the policy needs of a target. `backend` implements it, and so does the tests' model.

use crate::bad_catalogs::BadCatalogs;
use crate::error::Result;
use bytes::Bytes;
use std::time::Duration;

/// An object in a listing.
#[derive(Debug)]
pub(crate) struct Listed {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// When it was written, by the target's clock.
    pub(crate) time_ms: u64,
}

/// Where a read may get its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Also from a cache of this host. Such a read proves nothing about what is stored.
    Cache,
    Device,
}

/// Named objects. A put is atomic, and durable when it returns. One that fails may take effect at
/// any later time. No conditional put is needed, since many servers ignore the condition.
pub(crate) trait Store: Sync {
    fn put(&self, name: &str, bytes: Bytes) -> Result<()>;
    /// `None` if there is no such object. One of more than `bytes_max` is corrupt.
    fn get_from(&self, name: &str, bytes_max: u64, origin: Origin) -> Result<Option<Bytes>>;
    /// The same, from the device.
    fn get(&self, name: &str, bytes_max: u64) -> Result<Option<Bytes>> {
        self.get_from(name, bytes_max, Origin::Device)
    }
    fn size(&self, name: &str) -> Result<Option<u64>>;
    /// When an object was written, by the target's clock.
    fn time_ms(&self, name: &str) -> Result<Option<u64>>;
    /// Reads the owner. Fails in an outage.
    fn check_readable(&self) -> Result<()>;
    /// Gives the target time to recover.
    fn pause(&self, time: Duration);
    /// Calls `each` for the objects in a folder and below it, in any order.
    fn list(&self, folder: &str, each: &mut dyn FnMut(Listed) -> Result<()>) -> Result<()>;
    /// The object need not exist.
    fn delete(&self, name: &str) -> Result<()>;
    fn bad_catalogs(&self) -> &BadCatalogs;
}
