//! Guests whose mount's process or server crashes.

use super::guest::{FLUSH, Guest, READ, WRITE};
use super::{IOERR, SIZE, Site, send_random};
use crate::process::until;
use crate::volume::Volume;
use outrider_tests::sim::rng::Rng;

#[test]
fn guest_outlasts_a_crash_with_requests_in_flight() {
    let Some(site) = Site::new() else { return };
    let mut guest = Guest::on(&site.export("one", &["--sync-first-writes"]));
    let (mut model, mut rng) = (vec![0; SIZE as usize], Rng::new(2));
    // So many are saved in groups.
    guest.add_queue(40);
    for round in 0..6 {
        let expected = send_random(&mut guest, &mut model, &mut rng);
        if round == 3 {
            site.one.crash();
        }
        assert!(guest.finish() == expected, "round {round}");
    }
    assert!(site.sh("cat two/image") == model);
    // No lost lock is left that would refuse a reload.
    site.volume.succeeds(&["reload", "one"]);
    guest.run(FLUSH, 0, &[]).unwrap();
    site.finish_after_crash();
}

#[test]
fn request_that_others_have_overtaken_is_repeated_alone() {
    let Some(site) = Site::new() else { return };
    site.sh("chown 4711 one/image");
    site.volume.succeeds(&["quota", "set", "--user", "4711", "--bytes", "4K", "two"]);
    let mut guest = Guest::on(&site.export("one", &["--no-space", "wait"]));
    // The export syncs this by itself.
    guest.run(WRITE, 0, &[1; 4096]).unwrap();
    until("it is synced", || (site.listed("one")["unsynced"] == false).then_some(()));
    guest.send(
        &[(WRITE, 1 << 20), (READ, 0), (READ, 0)].map(|(kind, at)| (kind, at, vec![2; 4096])),
    );
    site.await_state("one", "no_space");
    until("the reads have ended", || (site.listed("one")["reads"] == 2).then_some(()));
    site.one.crash();
    site.volume.succeeds(&["quota", "set", "--user", "4711", "--bytes", "1G", "two"]);
    assert!(guest.finish() == [2, 1, 1].map(|byte| Ok(vec![byte; 4096])));
    assert_eq!(["reads", "writes"].map(|it| site.listed("one")[it].clone()), [0, 1]);
    site.finish_after_crash();
}

#[test]
fn guest_fails_after_a_crash_that_loses_a_write_and_the_next_finds_the_flushed_ones() {
    let Some(volume) = Volume::make("256M") else { return };
    let Some(mut site) = Site::on(volume, None, "nojournal") else { return };
    let socket = site.export("one", &[]);
    let mut guest = Guest::on(&socket);
    guest.run(WRITE, 0, &[1; 4096]).and(guest.run(FLUSH, 0, &[])).unwrap();
    // Without a journal and a server, no sync ends.
    site.server.kill();
    guest.run(WRITE, 4096, &[2; 4096]).unwrap();
    site.one.crash();
    site.server = site.volume.serve();
    assert_eq!(guest.run(READ, 0, &[0; 4096]), IOERR);
    site.await_state("one", "lost");
    let status = String::from_utf8(site.volume.outrider(&["status", "one"]).stdout).unwrap();
    assert!(status.starts_with("degraded") && status.contains("lost"), "{status}");
    // A migration does not hide the loss.
    guest.stop();
    guest.connect(&site.export("two", &[]));
    assert_eq!(guest.run(FLUSH, 0, &[]), IOERR);
    site.await_state("one", "listening");
    assert_eq!(Guest::on(&socket).run(READ, 0, &[0; 4096]), Ok(vec![1; 4096]));
    site.finish_after_crash();
}

#[test]
fn first_write_fails_without_a_server_if_the_mount_does_not_wait() {
    let volume = Volume::of_voters("256M", 1, 11_000);
    let Some(mut site) = volume.and_then(|it| Site::on(it, None, "noserver=eio:1")) else { return };
    let mut guest = Guest::on(&site.export("one", &[]));
    site.sh("stat two/image");
    site.server.kill();
    assert_eq!(guest.run(WRITE, 0, &[1; 4096]), IOERR);
}

#[test]
fn export_whose_sync_keeps_failing_is_stuck() {
    let (volume, options) = (Volume::of_voters("256M", 1, 11_000), "nojournal,noserver=eio:1");
    let Some(mut site) = volume.and_then(|it| Site::on(it, None, options)) else { return };
    let mut guest = Guest::on(&site.export("one", &[]));
    guest.run(WRITE, 0, &[1; 4096]).unwrap();
    site.server.kill();
    guest.run(WRITE, 4096, &[2; 4096]).unwrap();
    site.await_state("one", "stuck");
    site.server = site.volume.serve();
    site.await_state("one", "running");
}
