//! What commands read and request on a volume with many clones or snapshots.
//!
//! Also needs loop devices.

use crate::cli::offline_data::sh;
use crate::needs::Need;
use crate::volume::Volume;
use outrider_cluster::slow_disk::{Counts, HEARTBEAT_BLOCKS, SlowDisk};
use std::fs::File;
use std::os::unix::fs::FileExt;

const SCRUB: &str = "$O scrub --data --rate=1T one";

struct Site {
    disk: SlowDisk,
    volume: Volume,
}

impl Site {
    /// Does `work` while the volume is mounted at `one`.
    fn after(work: impl FnOnce(&Site)) -> Option<Site> {
        let volume = Volume::empty().filter(|_| Need::LoopDevices.is_met())?;
        let disk = SlowDisk::new(1024, HEARTBEAT_BLOCKS).unwrap();
        let site = Site { volume: volume.on(disk.path()), disk };
        site.volume.format(1, &["--lease-ms", "4000", "-O", "snapshots"]).unwrap();
        let mut server = site.volume.serve();
        let (mount, _) = site.volume.mount("one");
        work(&site);
        mount.stop();
        server.stop();
        Some(site)
    }

    /// Runs a script, in which `$D` is the device.
    fn count(&self, script: &str) -> Counts {
        self.disk.take_counts();
        sh(self.volume.dir(), &format!("set -e; D={}; {script}", self.disk.path().display()));
        let counts = self.disk.take_counts();
        println!("{script}: {counts:?}");
        counts
    }

    /// The FUSE requests so far, except for these kinds.
    fn requests(&self, ignored: &[&str]) -> u64 {
        let (mut text, at) = (vec![0; 1 << 16], self.volume.dir().join("one"));
        let len = rustix::fs::getxattr(at, "outrider.counters", &mut text[..]).unwrap();
        let lines = str::from_utf8(&text[..len]).unwrap().lines();
        let counters = lines.filter_map(|it| it.strip_prefix("fuse.")?.split_once(' '));
        let counters = counters.filter(|(kind, _)| !ignored.contains(kind));
        counters.map(|(_, count)| count.parse::<u64>().unwrap()).sum()
    }
}

#[test]
fn scrub_reads_the_blocks_of_clones_and_snapshots_once() {
    Site::after(|site| {
        site.count(
            "cd one; for f in template plain; do head -c 16M /dev/urandom >$f; done
            for n in $(seq 12); do $O clone template $n; done
            head -c 4K plain 1<>5; $O snapshot create . s",
        );
        let stored = 32 * 256;
        assert!((stored..stored * 6 / 5).contains(&site.count(SCRUB).blocks_read));
    });
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn unchanged_files_of_snapshots_cost_a_scrub_and_a_repair_nothing() {
    let site = Site::after(|site| {
        site.count(
            "cd one; for n in $(seq 2000); do echo old >$n; done
            for n in $(seq 16); do $O snapshot create . s$n; echo new >${n}00; done",
        );
        let before = site.requests(&[]);
        site.count(SCRUB);
        let requests = site.requests(&[]) - before;
        assert!((2000..4 * 2000).contains(&requests), "{requests}");
    });
    let Some(site) = site else { return };
    assert!(site.count("$O repair -n $D").blocks_read <= 3 * site.count("$O check $D").blocks_read);
}

#[test]
fn clone_of_a_tree_takes_few_requests_for_each_small_file() {
    const FILES: u64 = 400;
    // The number of these depends on how long the kernel may cache the replies.
    const CACHED: [&str; 3] = ["lookup", "getattr", "forget"];
    // CREATE, the clone, FLUSH, RELEASE, LISTXATTR, and a SETATTR each for the owner and the times.
    // Before it changes the owner, the kernel asks for the file's capabilities.
    const EACH: u64 = 8;
    Site::after(|site| {
        site.count(&format!(
            "mkdir one/dir; cd one/dir; for n in $(seq {FILES}); do echo $n >$n; done
            chown 9:9 *; chmod 664 *; $O snapshot create . s"
        ));
        for (source, target) in [(".snapshots/s/dir", "first"), ("first", "second")] {
            let before = site.requests(&CACHED);
            site.count(&format!("umask 22; $O clone -r one/{source} one/{target}"));
            let requests = site.requests(&CACHED) - before;
            assert!((FILES..(EACH + 1) * FILES).contains(&requests), "{source}: {requests}");
        }
        site.count("diff -r one/dir one/second");
    });
}

#[test]
fn clone_skips_huge_holes() {
    const OFFSETS: [u64; 4] = [0, (1 << 40) - 2, 5 << 50, i64::MAX as u64 - 4];
    Site::after(|site| {
        let path = |name: &str| site.volume.dir().join("one").join(name);
        let file = File::create(path("data")).unwrap();
        OFFSETS.iter().for_each(|at| file.write_all_at(b"text", *at).unwrap());
        site.count(&format!("truncate -s {} one/hole; $O snapshot create one s", i64::MAX));
        for (source, target) in [("data", "a"), (".snapshots/s/data", "b"), ("hole", "c")] {
            let before = site.requests(&[]);
            site.count(&format!("$O clone one/{source} one/{target}"));
            assert!(site.requests(&[]) - before < 100, "{source}");
            let (clone, mut found) = (File::open(path(target)).unwrap(), [1; 4]);
            assert_eq!(clone.metadata().unwrap().len(), i64::MAX as u64);
            for at in OFFSETS {
                clone.read_exact_at(&mut found, at).unwrap();
                assert_eq!(&found, if source == "hole" { &[0; 4] } else { b"text" });
            }
        }
    });
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn leaves_of_the_shared_table_are_read_together() {
    let site = Site::after(|site| {
        let file = File::create(site.volume.dir().join("one/image")).unwrap();
        file.set_len(8192 * 12_000).unwrap();
        (0..12_000)
            .for_each(|nth| file.write_all_at(&[1; 4096], nth * 7919 % 12_000 * 8192).unwrap());
        site.count("$O clone one/image one/clone; $O snapshot create one s");
    });
    let Some(site) = site else { return };
    let counts = site.count("$O print $D alloc >/dev/null");
    assert!(counts.waits + 20 <= counts.reads);
}
