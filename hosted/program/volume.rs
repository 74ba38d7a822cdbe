//! Direct access to a volume's device, without a server: finding, opening and reading it.

pub(crate) mod closed;
pub(crate) mod device;
pub(crate) mod exclusive;
pub(crate) mod features;
pub(crate) mod find;
pub(crate) mod metadata;
pub(crate) mod offline;
pub(crate) mod random;
pub(crate) mod servers;
