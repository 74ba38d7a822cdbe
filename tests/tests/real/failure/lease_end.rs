//! Writes that a mount repeats while its lease ends.
//!
//! The kernel can refuse a system call for any length of time, and another host may own the blocks
//! by the time that it accepts the call. Here strace makes it refuse, and the server is killed.
//!
//! Needs root, /dev/fuse, loop devices and strace.

use crate::loop_device::LoopDevice;
use crate::needs::skip;
use crate::process::Process;
use crate::volume::{Mount, Volume};
use rustix::process::Signal;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

/// The contents of the blocks that the tests write.
pub(crate) const MARKED: [u8; 4096] = [0xa7; 4096];
/// The number of scattered blocks, each of which is a write of its own.
const WRITES: usize = 64;
const STRIDE: usize = 64 << 10;
/// A mount repeats a refused call within a millisecond.
const REPEATED_WITHIN: Duration = Duration::from_secs(1);

/// The failure of one system call in all threads of a mount.
pub(crate) struct Refusal {
    strace: Process,
}

impl Refusal {
    /// Makes `call` fail with `errno`. `None` if the test must be skipped.
    pub(crate) fn begin(mount: &Mount, call: &str, errno: &str) -> Option<Refusal> {
        if !Command::new("strace").arg("true").output().is_ok_and(|run| run.status.success()) {
            skip("strace");
            return None;
        }

        let mut command = Command::new("strace");
        command.args([format!("--trace={call}"), format!("--inject={call}:error={errno}")]);
        command.args(["-f", "-s0", "-p", &mount.process.id().to_string()]);
        let mut strace = Process::start(&mut command);
        strace.expect_line("attached");
        Some(Refusal { strace })
    }

    /// Waits until a call has been refused.
    pub(crate) fn await_first(&mut self) {
        self.strace.expect_line("INJECTED");
    }

    /// Lets the lease expire, and then ends the refusal. Requires that the device stays unchanged,
    /// and returns the number of its marked blocks.
    pub(crate) fn outlast_lease(
        mut self,
        volume: &Volume,
        server: &mut Process,
        mount: &mut Mount,
    ) -> usize {
        server.kill();
        mount.process.expect_line("requests are blocked");
        let before = count_marked(volume);

        self.strace.signal(Signal::TERM);
        self.strace.wait();
        thread::sleep(REPEATED_WITHIN);
        assert_eq!(count_marked(volume), before, "blocks were written without a lease");
        before
    }
}

/// The number of blocks of the device that are [`MARKED`].
pub(crate) fn count_marked(volume: &Volume) -> usize {
    let device = fs::read(volume.device()).unwrap();
    device.chunks(MARKED.len()).filter(|block| *block == MARKED).count()
}

fn assert_writes_wait_for_the_lease(call: &str, errno: &str) {
    // Without checksums, an overwrite is accepted at once.
    let options = ["--recovery-ms", "11000", "-O", "^checksums"];
    let Some(volume) = Volume::with("64M", 1, &options) else { return };
    // A file in memory has no io_uring.
    let Some(device) = LoopDevice::over(&volume.device()) else { return };
    let mut server = volume.serve();
    let at = volume.at("at");
    let arguments = ["mount", "-f", "-o", "nowatchdog", device.name(), "at"];
    let mut mount = Mount::start(&mut volume.command(&arguments), &at);
    let file = File::create(at.join("file")).unwrap();
    file.write_all_at(&vec![0; WRITES * STRIDE], 0).unwrap();
    file.sync_all().unwrap();

    let Some(mut refusal) = Refusal::begin(&mount, call, errno) else { return };
    let is_refused = AtomicBool::new(false);
    thread::scope(|scope| {
        // A write can block until the lease is back, because the mount bounds its write-behind.
        scope.spawn(|| {
            while !is_refused.load(SeqCst) {
                for nth in 0..WRITES {
                    file.write_all_at(&MARKED, (nth * STRIDE) as u64).unwrap();
                }
            }
        });
        refusal.await_first();
        is_refused.store(true, SeqCst);
        refusal.outlast_lease(&volume, &mut server, &mut mount);
        server = volume.serve();
    });

    // No write is lost if the lease is renewed.
    file.sync_all().unwrap();
    assert_eq!(count_marked(&volume), WRITES);

    drop(file);
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn refused_submission_waits_for_the_lease() {
    assert_writes_wait_for_the_lease("io_uring_enter", "EAGAIN");
}

#[test]
fn interrupted_write_waits_for_the_lease() {
    assert_writes_wait_for_the_lease("pwritev", "EINTR");
}
