//! The operations of an archive agent on one file.

use super::{OpAttempt, Stop};
use crate::client::op::archive::ArchiveOp;
use crate::client::op::{OpError, Reply};

impl OpAttempt<'_, '_, '_, '_> {
    pub(super) fn archive(&mut self, _op: &ArchiveOp) -> Result<Reply, Stop> {
        Err(OpError::NotSupported.into())
    }
}
