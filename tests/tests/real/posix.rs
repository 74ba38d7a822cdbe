//! POSIX and Linux behaviour of a mount.

pub(crate) mod acls;
pub(crate) mod atime;
pub(crate) mod chattr;
pub(crate) mod copies;
pub(crate) mod directories;
pub(crate) mod errno_effects;
pub(crate) mod file_locks;
pub(crate) mod files;
pub(crate) mod handles;
pub(crate) mod limits;
pub(crate) mod permissions;
pub(crate) mod pid_namespace;
pub(crate) mod preallocation;
pub(crate) mod syncfs;
pub(crate) mod tmpfile;
pub(crate) mod whiteouts;
pub(crate) mod write_flags;
