//! The readers of a volume's metadata, which need no server.

pub(crate) mod declarations;
pub(crate) mod files_with_bad_blocks;
pub(crate) mod journals;
pub(crate) mod lookups;
pub(crate) mod paths;
pub(crate) mod reader;
