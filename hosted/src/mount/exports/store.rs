//! The state of an export that outlasts its process.

use super::ledger::Ledger;
use crate::sys::bundle::{Fd, Slot};
use serde::{Deserialize, Serialize};
use std::io;

/// The places in which an export's thread keeps its state up to date.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Store {
    pub(super) state: Slot,
    pub(super) ledger: Fd,
}

impl Store {
    pub(super) fn new() -> io::Result<Store> {
        Ok(Store { state: Slot::new()?, ledger: Ledger::create()? })
    }
}
