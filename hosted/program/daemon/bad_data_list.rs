//! The readings of the list of bad data that a mount asks for before it excuses a mismatch.

use crate::volume::metadata::reader::Volume;
use crate::volume::offline::replica::find_unless_volume;
use outrider_core::format::bad_data::BadRanges;
use rustix::fs::{Mode, OFlags};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::thread;

/// Starts a thread that reads the list once for each number that it receives, and passes both to
/// `answer`. It ends with the sender.
pub(crate) fn serve(
    path: &Path,
    numbers: Receiver<u64>,
    answer: impl Fn(u64, Option<&BadRanges>) + Send + 'static,
) -> io::Result<()> {
    // The path may vanish while the volume is mounted, or come to name another device.
    let device = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let serve = move || {
        let path = PathBuf::from(format!("/proc/self/fd/{}", device.as_raw_fd()));
        numbers.iter().for_each(|number| answer(number, read(&path).as_ref()));
    };
    thread::Builder::new().name("bad-data-list".to_owned()).spawn(serve).map(drop)
}

/// The list of a volume or of a replica. `None` if it cannot be read, which `status` reports.
fn read(path: &Path) -> Option<BadRanges> {
    match find_unless_volume(path).ok()? {
        Some(replica) => Some(replica.bad_data),
        None => Some(Volume::open(path).ok()?.admin_state().ok()?.ranges),
    }
}
