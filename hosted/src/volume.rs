//! Direct access to a volume's device, without a server: finding, opening and reading it.

pub(crate) mod address;
pub(crate) mod boot_sector;
pub(crate) mod closed;
pub(crate) mod declarations;
pub(crate) mod device;
pub(crate) mod direct_device;
pub(crate) mod exclusive;
pub(crate) mod features;
mod given_up;
pub(crate) mod journals;
pub(crate) mod lookups;
pub(crate) mod mkfs;
pub(crate) mod page_cache;
pub(crate) mod paths;
pub(crate) mod random;
pub(crate) mod reader;
pub(crate) mod repair;
pub(crate) mod replica;
pub(crate) mod rereads;
pub(crate) mod reservation;
pub(crate) mod search;
pub(crate) mod servers;
pub(crate) mod signature;
pub(crate) mod slot_writer;
mod spare;
pub(crate) mod tag;
pub(crate) mod tune;
