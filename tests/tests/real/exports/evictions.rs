//! Guests whose mount loses its lease, or is evicted.

use super::guest::{FLUSH, Guest, READ, WRITE};
use super::{IOERR, Site};
use crate::failure::lease_end::{MARKED, Refusal, count_marked};
use crate::volume::Volume;
use rustix::process::Signal;

/// A guest on `one`, which has flushed a block of ones.
fn site(options: &str) -> Option<(Site, Guest)> {
    let site = Site::on(Volume::of_voters("256M", 1, 11_000)?, None, options)?;
    let mut guest = Guest::on(&site.export("one", &[]));
    guest.run(WRITE, 0, &[1; 4096]).and(guest.run(FLUSH, 0, &[])).unwrap();
    Some((site, guest))
}

#[test]
fn guest_goes_on_unless_another_has_changed_its_image() {
    let Some((mut site, mut guest)) = site("nowatchdog") else { return };
    // Each of the others has its modification time set to the present, or to the past.
    let mut others = ["now", "yesterday"].map(|name| {
        site.sh(&format!("truncate -s 1M one/{name}"));
        site.volume.succeeds(&["export", "add", &format!("one/{name}"), name]);
        let mut other = Guest::on(&site.path(name));
        other.run(WRITE, 0, &[1; 4096]).and(other.run(FLUSH, 0, &[])).unwrap();
        other
    });
    site.one.process.signal(Signal::STOP);
    site.server.expect_line("evicted");
    site.sh("ls -l two; for it in now yesterday; do touch -cm -d $it two/$it; done");
    guest.send(&[0, 4 << 20].map(|at| (WRITE, at, vec![2; 4096])));
    for other in &mut others {
        other.send(&[(WRITE, 0, vec![2; 4096])]);
    }
    site.one.process.signal(Signal::CONT);
    assert!(guest.finish().iter().all(Result::is_ok));
    guest.run(FLUSH, 0, &[]).unwrap();
    assert!(others.map(|mut other| other.finish()) == [[IOERR], [IOERR]]);
    assert_eq!(
        site.sh("cd two; tail -c 4M image | head -qc 1 - image now yesterday"),
        [2, 2, 1, 1]
    );
    site.finish();
}

#[test]
fn guest_that_has_lost_a_write_fails_and_the_next_finds_the_flushed_ones() {
    let Some((mut site, mut guest)) = site("nowatchdog,nojournal") else { return };
    // Without a journal and a server, no sync ends.
    site.server.kill();
    guest.run(WRITE, 4096, &[2; 4096]).unwrap();
    site.one.process.signal(Signal::STOP);
    site.server = site.volume.serve();
    site.server.expect_line("evicted");
    guest.send(&[(WRITE, 0, vec![2; 4096])]);
    site.one.process.signal(Signal::CONT);
    assert_eq!(guest.finish(), [IOERR]);
    site.one.process.expect_line("rejoined");
    site.await_state("one", "lost");
    site.volume.succeeds(&["reload", "one"]);
    assert_eq!([READ, WRITE].map(|kind| guest.run(kind, 0, &[2; 4096])), [IOERR; 2]);
    drop(guest);
    let mut guest = Guest::on(&site.path("one.sock"));
    assert_eq!(guest.run(READ, 0, &[0; 4096]), Ok(vec![1; 4096]));
    guest.run(FLUSH, 0, &[]).unwrap();
}

#[test]
fn all_requests_fail_if_the_mount_does_not_rejoin() {
    let Some((mut site, mut guest)) = site("nowatchdog,rejoin=never") else { return };
    site.one.process.signal(Signal::STOP);
    site.server.expect_line("evicted");
    guest.send(&[(WRITE, 0, vec![2; 4096])]);
    site.one.process.signal(Signal::CONT);
    assert_eq!(guest.finish(), [IOERR]);
    site.volume.succeeds(&["export", "remove", "-f", "one.sock"]);
}

#[test]
fn refused_write_of_a_guest_waits_for_the_lease() {
    let Some((mut site, mut guest)) = site("nowatchdog") else { return };
    // Only the first overwrite of a block removes its checksum.
    guest.run(WRITE, 0, &[2; 4096]).and(guest.run(FLUSH, 0, &[])).unwrap();
    let Some(mut refusal) = Refusal::begin(&site.one, "io_uring_enter", "EAGAIN") else { return };
    guest.send(&[(WRITE, 0, MARKED.to_vec())]);
    refusal.await_first();
    assert_eq!(refusal.outlast_lease(&site.volume, &mut site.server, &mut site.one), 0);

    site.server = site.volume.serve();
    assert_eq!(guest.finish(), [Ok(MARKED.to_vec())]);
    assert_eq!(count_marked(&site.volume), 1);
    site.finish();
}
