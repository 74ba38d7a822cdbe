//! The work of the commands that change a device which is not in use.

pub(crate) mod boot_sector;
pub(crate) mod mkfs;
pub(crate) mod repair;
pub(crate) mod replica;
pub(crate) mod tune;
