//! The faults of a client and of its archiver, as another host sees them.

use super::site::{Site, poll};
use super::{Remedy, remedy};
use crate::process::{Process, build};
use rustix::process::Signal;

/// The lock wait from which `OutriderRequestsWait` fires. The condition begins earlier.
const ALERTED_WAIT_S: f64 = 30.0;

/// The remedy for a host that does not respond.
fn resume() -> Remedy {
    remedy(|site, _| site.client().signal(Signal::CONT))
}

pub(super) fn client_is_paused(site: &mut Site) -> Remedy {
    site.volume.await_paths();
    site.client().signal(Signal::STOP);

    resume()
}

pub(super) fn client_misses_a_new_leader(site: &mut Site) -> Remedy {
    site.sh("echo text >one/file; sync one");
    site.client().signal(Signal::STOP);
    site.stop_server();
    site.start_server();

    resume()
}

pub(super) fn client_delays_a_deletion(site: &mut Site) -> Remedy {
    site.sh("echo text >one/file; outrider snapshot create one old; cat one/.snapshots/old/file");
    site.client().signal(Signal::STOP);
    let mut deletion = site.spawn("outrider snapshot delete --wait volume old");

    remedy(move |site, _| {
        site.client().signal(Signal::CONT);
        assert!(deletion.wait().success(), "{:?}", deletion.take_lines());
    })
}

pub(super) fn client_blocks_a_reader(site: &mut Site) -> Remedy {
    site.sh("echo text >one/file");
    site.client().signal(Signal::STOP);
    let mut reader = site.spawn("grep -q text two/file");
    poll("the wait is long enough for the alert", || {
        (site.scrape().value("outrider_longest_lock_wait_seconds") > ALERTED_WAIT_S).then_some(())
    });

    remedy(move |site, _| {
        site.client().signal(Signal::CONT);
        assert!(reader.wait().success());
    })
}

/// The mount has no watchdog that would report its exit.
pub(super) fn host_dies(site: &mut Site) -> Remedy {
    site.sh("echo text >one/file; sync one/file");
    site.one.take().unwrap().kill();

    remedy(|site, finding| _ = site.sh(finding.command("outrider fenced")))
}

/// The client rejoins and has lost nothing, so the condition ends by itself.
pub(super) fn client_is_evicted(site: &mut Site) -> Remedy {
    site.client().signal(Signal::STOP);
    site.await_finding("recent-eviction", "");
    site.client().signal(Signal::CONT);
    site.client().expect_line("rejoined the volume");

    remedy(|site, _| _ = site.sh("echo text >one/file; grep text two/file"))
}

pub(super) fn clock_is_ahead(site: &mut Site) -> Remedy {
    let mount_at = |site: &mut Site, offset| {
        site.one.take().unwrap().stop();
        site.clock = offset;
        site.mount_one();
        site.clock = None;
    };
    mount_at(site, Some("+1h"));

    remedy(move |site, _| mount_at(site, None))
}

/// An agent other than the archiver gives up on an offline file.
pub(super) fn recall_fails(site: &mut Site) -> Remedy {
    let version = site.sh("echo text >good; cp good one/file; outrider seal one/file");
    let version = version.trim().to_owned();
    site.sh(&format!("outrider release -V {version} one/file"));

    let mut reader = site.spawn("cat one/file");
    poll("the reader has ended", || {
        site.sh("outrider data-wait-err -I $(stat -c %i two/file) two");
        (!reader.is_running()).then_some(())
    });
    reader.expect_line("Input/output error");

    remedy(move |site, _| {
        site.sh(&format!("outrider stage -V {version} good two/file; cmp good one/file"));
        site.accepted = &["calls-failing"];
    })
}

fn start_archiver(site: &Site) -> Process {
    let options = "--settle 0s --poll-interval 100ms --catalog-interval 1s";
    site.spawn(&format!("outrider archive run {options} one $PWD/store"))
}

/// Starts an archiver, and has it take `file` offline, which is a copy of `good`.
fn archive_file(site: &Site) -> Process {
    build("outrider-archive");
    site.sh("mkdir store; head -c 1M /dev/urandom >good; cp good one/file");
    let archiver = start_archiver(site);

    let release = "outrider archive sync one; outrider archive release one/file";
    poll("the file is offline", || site.try_sh(release).status.success().then_some(()));
    archiver
}

pub(super) fn archive_loses_an_object(site: &mut Site) -> Remedy {
    let mut archiver = archive_file(site);
    let object = site.sh("find store -type f -size +512k").trim().to_owned();
    site.sh(&format!("mv {object} lost"));
    site.fails("cat one/file", "Input/output error");

    remedy(move |site, finding| {
        let status = site.exits(&format!("{} one", finding.command("outrider archive status")), 3);
        assert!(status.contains(object.rsplit('/').next().unwrap()), "{status}");

        site.sh(&format!("mv lost {object}"));
        poll("the file is back", || {
            site.try_sh("cmp good one/file").status.success().then_some(())
        });
        site.accepted = &["archiver-failing", "calls-failing"];
        site.await_health();
        archiver.kill();
    })
}

pub(super) fn archiver_is_stopped(site: &mut Site) -> Remedy {
    archive_file(site).kill();
    let mut reader = site.spawn("cmp good one/file");

    remedy(move |site, _| {
        let mut archiver = start_archiver(site);
        assert!(reader.wait().success());
        archiver.kill();
    })
}
