//! The search for a volume: by its label, by its spare super block, or as data that mkfs would
//! overwrite.

pub(crate) mod by_label;
pub(crate) mod existing_data;
pub(crate) mod spare_super_block;
pub(crate) mod whole_device;
