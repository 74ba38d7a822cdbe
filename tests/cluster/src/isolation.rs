//! A mount namespace for a whole run of tests.
//!
//! A program that creates a private mount namespace, as sandboxes and services do, gets a copy of
//! every mount that it sees. The copy keeps the file system alive, so a test that unmounts waits in
//! vain for the mount's process to end. Other programs therefore must not see the tests' mounts.
//!
//! The whole process has to move, because `/proc/self` shows the mounts of its main thread. A test
//! program does so before `main`, with [`isolate_mounts!`](crate::isolate_mounts).
//!
//! # Invariants
//!
//! * No mount or unmount in the namespace reaches another namespace.
//! * The namespace keeps no copy of another run's FUSE mounts, which would disturb that run.
//! * Descendants stay in the namespace, also if they are test programs.
#![expect(unsafe_code, reason = "the namespace and the environment belong to all threads")]

use crate::machine::mounts_of;
use crate::process::MEMORY;
use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The variable that is set in the namespace. A user can set it to stay outside.
pub const SKIP: &str = "OUTRIDER_TEST_KEEPS_NAMESPACE";

/// Makes a test program call [`isolation::enter`](crate::isolation::enter) before `main`.
#[macro_export]
macro_rules! isolate_mounts {
    () => {
        #[used]
        #[allow(unsafe_code, reason = "the test runner offers no hook before its threads start")]
        // SAFETY: the section holds pointers to C functions, which the C library calls in turn.
        #[unsafe(link_section = ".init_array")]
        static ISOLATE_MOUNTS: extern "C" fn() = {
            extern "C" fn enter() {
                $crate::isolation::enter();
            }
            enter
        };
    };
}

/// Moves this process, which must have only one thread, into a mount namespace of its own. Does
/// nothing without the privilege to mount. Any other failure only prints a note, because the tests
/// pass anyway on an idle machine.
pub fn enter() {
    if env::var_os(SKIP).is_some() {
        return;
    }
    match try_enter() {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::PERM) => {
            eprintln!("note: other programs may see the mounts of the tests: {error}");
        }
        Ok(()) | Err(_) => {}
    }
}

fn try_enter() -> io::Result<()> {
    if fs::read_dir("/proc/self/task")?.count() > 1 {
        return Err(io::Error::other("the process has several threads"));
    }
    // SAFETY: the descriptor table stays shared, and no other thread reads the environment.
    unsafe {
        unshare_unsafe(UnshareFlags::NEWNS)?;
        env::set_var(SKIP, "1");
    }

    // The host's later mounts still arrive, such as those of an automounter.
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    detach_other_runs()
}

/// Detaches the FUSE mounts inside the temporary directories, unless this run lies in one.
fn detach_other_runs() -> io::Result<()> {
    let temporary = [env::temp_dir(), PathBuf::from(MEMORY)];
    let needed = [env::current_dir()?, env::current_exe()?, env::temp_dir()];
    let is_of_other_run = |at: &Path| {
        temporary.iter().any(|dir| at.starts_with(dir) && at != dir)
            && !needed.iter().any(|path| path.starts_with(at))
    };

    for mount in mounts_of("self") {
        if mount.kind.starts_with("fuse") && is_of_other_run(&mount.path) {
            match unmount(&mount.path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
                // It has gone with its parent, or its run has removed it meanwhile.
                Ok(()) | Err(Errno::NOENT | Errno::INVAL) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}
