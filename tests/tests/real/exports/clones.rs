//! Exported images that share blocks.

use super::guest::{DISCARD, Guest, READ, WRITE};
use super::{IOERR, SIZE, Site, range, send_random};
use crate::clones::{await_saved, fill};
use crate::volume::Volume;
use outrider_tests::sim::rng::Rng;
use rustix::io::Errno;

/// The image is a clone of `template`, which has no holes.
fn site() -> Option<Site> {
    let site = Site::on(Volume::with("256M", 1, &["-O", "clones"])?, None, "rw")?;
    site.sh(&format!("head -c {SIZE} /dev/urandom >one/template && cp one/template one/image"));
    Some(site)
}

#[test]
fn clones_of_a_running_disk_keep_their_contents_and_lack_its_mark() {
    let Some(site) = site() else { return };
    let (mut guest, mut rng) = (Guest::on(&site.export("one", &[])), Rng::new(1));
    let mut model = site.sh("cat one/template");
    let mut clones = vec![("two/template".to_owned(), model.clone())];
    for (round, mount) in ["one", "two"].repeat(3).into_iter().enumerate() {
        for _ in 0..2 {
            let expected = send_random(&mut guest, &mut model, &mut rng);
            assert!(guest.finish() == expected, "round {round}");
        }
        let name = format!("{mount}/{round}");
        site.volume.succeeds(&["clone", &format!("{mount}/image"), &name]);
        clones.push((name, model.clone()));
    }
    for (name, contents) in clones {
        assert!(site.sh(&format!("cat {name}")) == contents, "{name}");
    }
    let mark =
        |name| rustix::fs::getxattr(site.path(name), "trusted.outrider.export", &mut [0; 64]);
    assert_eq!(["one/image", "one/0"].map(mark), [Ok(40), Err(Errno::NODATA)]);
    site.finish();
}

#[test]
fn snapshots_of_a_running_disk_can_be_exported_and_replace_it_once_it_is_unused() {
    let Some(site) = site() else { return };
    site.volume.succeeds(&["enable", "snapshots", "one"]);
    let mut guest = Guest::on(&site.export("one", &[]));
    guest.run(WRITE, 0, &[1; 512]).unwrap();
    site.volume.succeeds(&["snapshot", "create", "two", "s"]);
    guest.run(WRITE, 0, &[2; 512]).unwrap();
    let old = "two/.snapshots/s/image";
    site.volume.fails(&["export", "add", old, "two.sock"], "ead-only");
    site.volume.succeeds(&["export", "add", "--read-only", old, "two.sock"]);
    assert_eq!(Guest::on(&site.path("two.sock")).run(READ, 0, &[0; 512]), Ok(vec![1; 512]));
    drop(guest);
    site.volume.fails(&["clone", "--replace", old, "two/image"], "locked or exported");
    site.volume.succeeds(&["export", "remove", "one.sock"]);
    site.volume.succeeds(&["clone", "--replace", old, "two/image"]);
    assert_eq!(Guest::on(&site.export("one", &[])).run(READ, 0, &[0; 512]), Ok(vec![1; 512]));
    site.finish();
}

#[test]
fn clone_is_a_thin_image_whose_writes_need_space() {
    let Some(site) = site() else { return };
    let (socket, old) = (site.export("one", &[]), site.sh("head -c 4096 one/template"));
    let (mut guest, (kind, at, data)) = (Guest::on(&socket), range(DISCARD, SIZE / 2, SIZE / 2, 0));
    guest.run(kind, at, &data).unwrap();
    await_saved(&site.volume, "volume", SIZE / 2);
    assert_eq!(site.sh("stat -c %b two/image"), format!("{}\n", SIZE / 1024).into_bytes());
    fill(&site.volume);
    assert_eq!(guest.run(WRITE, 512, &[1; 512]), IOERR);
    assert_eq!(guest.run(READ, 0, &[0; 4096]), Ok(old));
    drop(guest);

    site.volume.succeeds(&["export", "remove", "one.sock"]);
    site.sh(&format!("rm one/filler && sync one && fallocate -l {SIZE} one/image"));
    let mut guest = Guest::on(&site.export("one", &[]));
    guest.run(WRITE, 512, &[1; 512]).unwrap();
    assert_eq!(site.listed("one")["reserved"], true);
    site.finish();
}

#[test]
fn reserved_image_waits_for_the_space_that_sharing_needs_unless_told_to_fail() {
    let Some(site) = site() else { return };
    site.sh(&format!("fallocate -l {SIZE} one/image"));
    let (mut guest, (kind, at, data)) =
        (Guest::on(&site.export("one", &[])), range(DISCARD, 0, SIZE, 0));
    guest.run(WRITE, 0, &[1; 512]).unwrap();
    fill(&site.volume);
    guest.run(kind, at, &data).unwrap();
    site.export("one", &["--no-space", "fail"]);
    assert_eq!(guest.run(WRITE, SIZE / 2, &[2; 4096]), IOERR);
    site.export("one", &[]);
    guest.send(&[(WRITE, SIZE / 2, vec![2; 4096])]);
    site.await_state("one", "no_space");
    site.sh("rm one/filler");
    assert_eq!(guest.finish(), [Ok(vec![2; 4096])]);
    site.finish();
}
