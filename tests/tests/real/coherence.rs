//! Two mounts of one volume see each other's changes.

pub(crate) mod changes;
pub(crate) mod data_cache;
pub(crate) mod feeds;
pub(crate) mod listings;
pub(crate) mod paged_reads;
pub(crate) mod pages;
pub(crate) mod reclaimable;
pub(crate) mod requests;
pub(crate) mod shared_directory;
pub(crate) mod threads;
pub(crate) mod write_back;
