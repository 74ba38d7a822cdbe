//! Disks whose only label lies beyond the first MiB.

use outrider_cluster::process::program;
use std::os::unix::fs::FileExt;
use std::process::Command;

#[test]
fn mkfs_refuses_a_distant_label() {
    const SIZE: u64 = 128 << 20;
    for (at, magic, name) in [
        (1 << 20, 0xc001_d00d_u32, "VMFS volume"),
        (2 << 20, 0x2fab_f15e, "VMFS file system"),
        (SIZE - 65536, 0xa92b_4efc, "RAID"),
        (SIZE - 8192, 0xa92b_4efc, "RAID"),
        (SIZE - 512, 0x11de_11de, "RAID"),
        (SIZE - 4096 + 60, 0x6b02_7483, "DRBD"),
    ] {
        let disk = tempfile::NamedTempFile::new().unwrap();
        disk.as_file().set_len(SIZE).unwrap();
        disk.as_file().write_all_at(&magic.to_le_bytes(), at).unwrap();
        let mut mkfs = Command::new(program());
        let output =
            mkfs.args(["mkfs", "-Q", "0,127.0.0.1,7000"]).arg(disk.path()).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && printed.contains(name), "{output:?}");
    }
}
