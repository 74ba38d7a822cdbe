//! What the policy needs of a target. `backend` implements it, and so does the tests' model.

use crate::error::Result;
use bytes::Bytes;

/// An object in a listing.
#[derive(Debug)]
pub(crate) struct Listed {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// When it was written, by the target's clock.
    pub(crate) time_ms: u64,
}

/// Named objects. A put is atomic, and durable when it returns. One that fails may take effect at
/// any later time. No conditional put is needed, since many servers ignore the condition.
pub(crate) trait Store: Sync {
    fn put(&self, name: &str, bytes: Bytes) -> Result<()>;
    /// `None` if there is no such object. One of more than `bytes_max` is corrupt.
    fn get(&self, name: &str, bytes_max: u64) -> Result<Option<Bytes>>;
    fn size(&self, name: &str) -> Result<Option<u64>>;
    /// Calls `each` for the objects in a folder and below it, in any order.
    fn list(&self, folder: &str, each: &mut dyn FnMut(Listed) -> Result<()>) -> Result<()>;
    /// The object need not exist.
    fn delete(&self, name: &str) -> Result<()>;
}
