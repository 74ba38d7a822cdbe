//! Volumes built by hand, and independent readers of disk images.

pub mod journals;
pub mod second_reader;
pub mod volumes;
