//! The files of snapshots in the kernel's page cache.

use super::{MIB, site};
use crate::checksums::{Site, corrupt};
use crate::needs::Need;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;

const ATTEMPTS: usize = 5;

/// The bytes that a mount delivers to its kernel during a script.
fn bytes_read(site: &Site, mount: &str, script: &str) -> u64 {
    let total = || {
        let line = site.sh(&format!("$O metrics {mount} | grep '^outrider_mount_io_bytes_total'"));
        line.lines().next().unwrap().rsplit(' ').next().unwrap().parse::<u64>().unwrap()
    };
    let before = total();
    site.sh(script);
    total() - before
}

/// Runs `attempt` on a new site until it reports exactly these counts of bytes.
///
/// A kernel may reclaim pages at any time, and some do so without memory pressure. A mount that
/// drops pages which should stay, or keeps others, has wrong counts in every attempt.
#[track_caller]
fn assert_bytes_read(expected: &[u64], attempt: impl Fn(&Site) -> Vec<u64>) {
    let mut wrong = Vec::new();
    for _ in 0..ATTEMPTS {
        let Some(site) = site() else { return };
        let counts = attempt(&site);
        site.finish();
        if counts == expected {
            return;
        }
        wrong.push(counts);
    }
    panic!("expected {expected:?} bytes, but the attempts have read {wrong:?}");
}

#[test]
fn pages_stay_until_their_own_snapshot_is_deleted() {
    assert_bytes_read(&[2 * MIB, 2 * MIB, 2 * MIB, 0, 0, 0], |site| {
        site.sh("for name in r s t; do $O snapshot create one $name; done");
        let read = |name| bytes_read(site, "two", &format!("cmp good two/.snapshots/{name}/dir/a"));
        let mut counts = ["r", "s", "t", "s"].map(read).to_vec();
        site.sh("echo new 1<>one/dir/a; $O snapshot create one u");
        // Only `--wait` covers a mount that is not connected, as just after a reload.
        for (name, before, how) in [("r", ":", "two"), ("t", "$O reload two", "--wait one")] {
            let file = File::open(site.path(&format!("two/.snapshots/{name}/dir/a"))).unwrap();
            file.read_exact_at(&mut [0], 0).unwrap();
            site.sh(&format!("{before}; $O snapshot delete {how} {name}"));
            let error = file.read_at(&mut [0], 0).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::StaleNetworkFileHandle);
            counts.push(read("s"));
        }
        counts
    });
}

#[test]
fn mapping_keeps_its_pages_at_another_mmap_and_gets_sigbus_after_the_deletion() {
    if !Need::Python.is_met() {
        return;
    }
    let map = r#"import mmap, os, sys
pages = mmap.mmap(os.open("two/.snapshots/s/dir/a", 0), 0, prot=mmap.PROT_READ); pages[:]"#;
    assert_bytes_read(&[2 * MIB], |site| {
        site.sh("$O snapshot create one s");
        let count = bytes_read(site, "two", &format!("python3 -c '{map}; {map}'"));
        let status = site.sh(&format!(
            r#"ulimit -c 0; python3 -c '{map}; os.system(sys.argv[1]); pages[0]' \
            "$O reload two >&2; $O snapshot delete --wait one s >&2" || echo $?"#
        ));
        assert_eq!(status, "135\n");
        vec![count]
    });
}

#[test]
fn deletion_ends_readers_that_keep_loading_pages() {
    let Some(site) = site() else { return };
    for _ in 0..5 {
        site.sh("$O snapshot create one s");
        let files = [(); 3].map(|()| File::open(site.path("two/.snapshots/s/dir/a")).unwrap());
        let readers = files.map(|file| {
            std::thread::spawn(move || {
                let mut buffer = vec![0; MIB as usize];
                loop {
                    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
                    if let Err(error) = file.read_at(&mut buffer, 0) {
                        return error.kind();
                    }
                }
            })
        });
        site.sh("$O snapshot delete --wait one s");
        assert_eq!(readers.map(|it| it.join().unwrap()), [ErrorKind::StaleNetworkFileHandle; 3]);
    }
    site.finish();
}

#[test]
fn explicit_options_bypass_the_pages() {
    let Some(site) = site() else { return };
    site.sh("$O snapshot create one s");
    for option in ["nopagecache", "nocache"] {
        let (mount, _) = site.volume.mount_with(option, option);
        let twice = format!("cmp good {option}/.snapshots/s/dir/a;").repeat(2);
        assert_eq!(bytes_read(&site, option, &twice), 4 * MIB);
        mount.stop();
    }
    site.finish();
}

#[test]
fn direct_reads_and_scrub_find_corruption_behind_cached_pages() {
    let Some(site) = site() else { return };
    let (name, error) = (".snapshots/s/dir/a", "Input/output error");
    site.sh(&format!("$O snapshot create one s; rm one/dir/a; cmp good two/{name}"));
    corrupt(&site.volume, &format!("one/{name}"), MIB, |block| block[9] ^= 1);
    site.fails(&format!("dd if=two/{name} of=/dev/null bs=4K status=none iflag=direct"), error);
    assert_eq!(site.scrub("two", &[])["problems"][0]["paths"][0], name);
    // The kernel's readahead fails as a whole, but only the corrupt block is lost.
    let (cold, _) = site.volume.mount("cold");
    site.fails(&format!("dd if=cold/{name} of=/dev/null bs=4K status=none"), error);
    site.sh(&format!("cmp -n 1M good cold/{name}; cmp -i 1028K good cold/{name}"));
    cold.stop();
    site.finish();
}
