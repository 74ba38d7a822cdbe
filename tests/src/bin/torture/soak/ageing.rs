//! The ageing of the soak's volume, before the workload starts.

use super::{Soak, array};
use outrider_cluster::Failure;
use outrider_core::store::reserves::LONG_BLOCKS;

/// Writes a file of 4 MiB in random pages. Another takes all space but 32 MiB, and then keeps only
/// single blocks, with fragments between them.
const AGE: &str = r#"mkdir $MOUNT/aged; cd $MOUNT/aged; python3 -c '
import ctypes, os, random, sys
random.seed(sys.argv[1])
file, pins = (os.open(name, os.O_RDWR | os.O_CREAT, 0o644) for name in ("file", "pins"))
os.ftruncate(file, 512 * 8192)
for page in random.sample(range(512), 512):
    assert os.pwrite(file, b"%07d\n" % page * 1024, page * 8192) == 8192
space = os.statvfs(".")
at, end = 0, space.f_bavail * space.f_frsize - (32 << 20)
os.posix_fallocate(pins, 0, end)
fallocate, PUNCH = ctypes.CDLL(None, use_errno=True).fallocate, 3
while at < end:
    length = 4096 * int(random.triangular(1, 32, 32))
    if fallocate(pins, PUNCH, ctypes.c_long(at), ctypes.c_long(length)):
        sys.exit(os.strerror(ctypes.get_errno()))
    at += length + 4096
os.fsync(file)
os.fsync(pins)'"#;
/// Reads that file in sequence, and compares it.
pub(super) const VERIFY: &str = "cmp <(uniq -c $MOUNT/aged/file) <(seq -f '   1024 %07g' 0 511)";
const EXTENTS_MIN: usize = 256;
const FRAGMENTS_MIN: usize = 1000;

impl Soak<'_> {
    /// Fragments a file and most of the free space.
    pub(super) fn age(&self) -> Result<(), Failure> {
        // The first host would discard each fragment.
        self.run(1, &format!("{AGE} {}", self.options.seed))?;
        let stat = self.hosts.ask(1, "stat --extents $MOUNT/aged/file")?;
        let extents = array(&stat["files"][0]["extents"]).len();
        if extents < EXTENTS_MIN {
            return Err(Failure(format!("the aged file has only {extents} extents")));
        }
        let free = self.wait("the free space is fragmented", "print $DEVICE alloc", |report| {
            let free = array(&report["alloc"]["free"]).iter();
            let lengths = free.filter_map(|it| it.as_str()?.split_once('+')?.1.parse::<u64>().ok());
            let (short, long): (Vec<_>, Vec<_>) = lengths.partition(|it| *it < LONG_BLOCKS);
            (short.len() >= FRAGMENTS_MIN && short.iter().sum::<u64>() > long.iter().sum())
                .then(|| format!("{} fragments and {} long extents", short.len(), long.len()))
        })?;
        self.say(&format!("aged: a file has {extents} extents, and {free} are free"));
        Ok(())
    }
}
