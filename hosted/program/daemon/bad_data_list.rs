//! The readings of the list of bad data that a mount asks for, to know what no doubt excuses.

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
        let mut source = None;
        for number in numbers {
            source = source.or_else(|| Source::open(&path));
            answer(number, source.as_ref().and_then(Source::read).as_ref());
        }
    };
    thread::Builder::new().name("bad-data-list".to_owned()).spawn(serve).map(drop)
}

/// Where the list is. A failure to find or to read it is one that `status` reports.
enum Source {
    Volume(Box<Volume>),
    /// A replica, which no update changes while it is mounted.
    Replica(Box<BadRanges>),
}

impl Source {
    fn open(path: &Path) -> Option<Source> {
        Some(match find_unless_volume(path).ok()? {
            Some(replica) => Source::Replica(Box::new(replica.bad_data)),
            None => Source::Volume(Box::new(Volume::open(path).ok()?)),
        })
    }

    fn read(&self) -> Option<BadRanges> {
        match self {
            Source::Volume(volume) => Some(volume.admin_state_at_once().ok()?.ranges),
            Source::Replica(entries) => Some(BadRanges::clone(entries)),
        }
    }
}
