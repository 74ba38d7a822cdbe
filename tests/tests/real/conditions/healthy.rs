//! The volumes that must stay healthy: a false warning is a fault too.

use super::alerts::{self, Scrape};
use super::site::{PLAIN, Setup, Site};
use std::thread;
use std::time::{Duration, Instant};

/// The length of a phase. Calls that lack space are reported after 5 s, and incidents within 2 s.
const PHASE: Duration = Duration::from_secs(7);

/// Repeats `work` for a phase, and asserts after each round that there is no condition.
fn stay_healthy(site: &Site, work: impl Fn()) -> Scrape {
    let start = Instant::now();
    while start.elapsed() < PHASE {
        work();
        let findings = site.findings();
        assert!(findings.is_empty(), "{findings:?}");
        thread::sleep(Duration::from_millis(500));
    }

    let scrape = site.scrape();
    assert_eq!(scrape.conditions(), [""; 0]);
    scrape
}

/// Asserts that no node has had an incident. A node reports all of them before it exits.
fn finish(mut site: Site) {
    site.stop();
    assert_eq!(site.sh("outrider incidents list volume"), "no incidents are listed\n");
    site.volume.check();
}

#[test]
fn new_busy_and_idle_volume_stays_healthy() {
    let Some(site) = Site::new(Setup { size: "128M", ..PLAIN }) else { return };
    let findings = site.findings();
    assert!(findings.is_empty(), "{findings:?}");
    let new = site.scrape();

    // Both mounts contend for one directory and one log.
    let work = "until [ -e stop ]; do head -c 256K /dev/zero >$0/$0.new; sync $0/$0.new
        mv $0/$0.new $0/$0; ls $0 >/dev/null; echo line >>$0/log; sleep 0.02; done";
    let mut writers = ["one", "two"].map(|at| site.spawn(&format!("sh -ec '{work}' {at}")));
    let busy = stay_healthy(&site, || {});
    site.sh("touch stop");
    for writer in &mut writers {
        assert!(writer.wait().success(), "{:?}", writer.take_lines());
    }
    site.sh("cmp one/two two/one; grep -q line one/log");

    let idle = stay_healthy(&site, || {});
    finish(site);
    alerts::assert_silence(&[&new, &busy, &idle]);
}

#[test]
fn errors_of_users_leave_the_volume_healthy() {
    const USER: &str = "setpriv --reuid 1000 --regid 1000 --clear-groups";
    let Some(site) = Site::new(Setup { mkfs: &["-O", "quotas"], ..PLAIN }) else { return };
    site.sh("chmod 755 .; mkdir -m 777 one/open; mkdir -m 700 one/private
        outrider quota set one --user 1000 --bytes 1M");
    let before = site.scrape();

    let map = r#"python3 -c 'import mmap, os
os.setgid(1000); os.setuid(1000); fd = os.open("one/open/mapped", os.O_RDWR | os.O_CREAT)
os.ftruncate(fd, 16 << 20); pages = mmap.mmap(fd, 0); pages[:] = b"x" * len(pages)
pages.close(); os.close(fd)'"#;
    site.fails(map, "OSError");
    site.sh("rm one/open/mapped");

    let during = stay_healthy(&site, || {
        site.fails(&format!("{USER} cat one/absent"), "No such file or directory");
        site.fails(&format!("{USER} ls one/private"), "Permission denied");
        site.fails(&format!("{USER} fallocate -l 8M one/open/large"), "Disk quota exceeded");
        site.fails(&format!("{USER} dd if=/dev/zero of=one/open/log bs=1M"), "Disk quota exceeded");
    });
    finish(site);
    alerts::assert_silence(&[&before, &during]);
}
