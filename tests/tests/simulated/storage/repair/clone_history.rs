//! Clones that a mount has made, changed and deleted: the loss of each metadata block in turn.

use super::disk::{Disk, root, spoiled};
use super::several_blocks::create;
use outrider_core::client::op::clones::{CloneMode, CloneOp};
use outrider_core::client::op::{Op, OpenAccess, OpenHow, Reply};
use outrider_core::format::features::{INCOMPAT_CLONES, INCOMPAT_DEFAULT, INCOMPAT_REDUNDANCY};
use outrider_core::format::super_block::Super;
use outrider_core::lsm::picker::Policy;
use outrider_core::server::ServerLimits;
use outrider_direct::repair::report::NoteKind;
use outrider_tests::check::image::check;
use outrider_tests::crash::parts::{Part, parts};
use outrider_tests::crash::volume::{MountedImage, Tree, read_tree};
use outrider_tests::fixtures::journals;
use outrider_tests::model::script::{OpenArg, Step, Subject};
use outrider_tests::model::walk::{Executor, Walk};
use outrider_tests::model::{ModelRequest, User};
use outrider_tests::sim::cluster::volume::{BLOCKS, formatted_as, volume};
use outrider_tests::sim::disk_image::DiskImage;

struct Host(Walk<MountedImage>);

impl Host {
    fn mount(image: DiskImage, power: u8) -> Host {
        let volume = volume(&image).unwrap();
        // Older versions of the items stay, for a loss to uncover.
        let compaction = Policy { level_0_runs: 32, ..Policy::STANDARD };
        let limits = ServerLimits { compaction, ..ServerLimits::for_clients(4) };
        let cluster = MountedImage::with_limits(image, volume, power, limits);
        cluster.mount().unwrap();
        Host(Walk::over(cluster))
    }

    fn run(&mut self, steps: &[Step]) {
        steps.iter().for_each(|step| drop(self.0.run(&User::ROOT, step).unwrap()));
    }

    fn execute(&mut self, op: &Op) -> Reply {
        let now = Walk::<MountedImage>::START;
        let request = ModelRequest { user: &User::ROOT, now, op, data: &[], reply_capacity: None };
        self.0.model.execute(&request).unwrap().reply
    }

    fn clone_file(&mut self, source: &str, name: &'static str) {
        self.run(&create(name, 1, 1));
        let (_, inos) = read_tree(&mut self.0.model).unwrap();
        let [source, ino] = [source, name].map(|name| inos[&format!("/{name}")]);
        let open = Op::Open { ino, how: OpenHow::new(OpenAccess::Write) };
        let Reply::Opened(handle) = self.execute(&open) else { panic!("no handle") };
        let (len, mode) = (u64::MAX, CloneMode::Whole);
        self.execute(&Op::Clone(CloneOp { source, from: 0, ino, handle, to: 0, len, mode }));
        self.execute(&Op::Release { ino, handle });
    }

    fn overwrite_and_sync(&mut self, name: &'static str, at: u64) {
        let how = OpenArg { read: true, write: true, create: None, truncate: false, append: false };
        self.run(&[
            Step::Open { slot: 0, path: vec![name], how },
            Step::Write { slot: 0, at, len: 100, byte: 99 },
            Step::Fsync { slot: 0 },
            Step::Close { slot: 0 },
        ]);
    }

    fn image(&self) -> DiskImage {
        self.0.model.world().borrow().disk().image()
    }

    fn unmount(self) -> DiskImage {
        self.0.model.unmount().unwrap();
        self.image()
    }
}

/// A crashed volume whose journal has additions and drops, and its files.
fn crashed() -> (DiskImage, Super, Tree) {
    let features = INCOMPAT_DEFAULT & !INCOMPAT_REDUNDANCY | INCOMPAT_CLONES;
    let (image, volume) = formatted_as(1, BLOCKS, features);
    let mut host = Host::mount(image, 1);
    host.run(&[create("template", 2, 24), create("old", 3, 8)].concat());
    host.0.model.idle().unwrap();
    ["a", "b", "c"].into_iter().for_each(|name| host.clone_file("template", name));
    host.clone_file("old", "old copy");
    host.0.model.idle().unwrap();
    host.overwrite_and_sync("a", 0);
    host.run(&["old", "old copy"].map(|name| Step::Unlink { path: vec![name] }));
    let mut host = Host::mount(host.unmount(), 2);
    host.run(&create("new", 4, 8));
    host.clone_file("new", "new copy");
    host.0.model.idle().unwrap();
    host.clone_file("a", "d");
    host.overwrite_and_sync("b", 70_000);
    let image = host.image();
    assert!(!journals::read(&image, &volume, &root(&image))[0].runs.is_empty());
    (image, volume, read_tree(&mut host.0.model).unwrap().0)
}

/// The files that a mount without a server shows.
fn files(image: &DiskImage) -> Tree {
    let mut mount = MountedImage::serverless(image.clone(), volume(image).unwrap()).unwrap();
    mount.mount().unwrap();
    read_tree(&mut mount).unwrap().0
}

#[test]
fn no_lost_block_changes_a_clone_silently() {
    let (image, volume, expected) = crashed();
    assert_eq!(files(&image), expected);
    let shared = root(&image).fields().shared.node.blkno().0;
    let mut is_source_rescued = false;
    for place in parts(&image, &volume) {
        if !matches!(place.part, Part::Root | Part::Node(_) | Part::Items) {
            continue;
        }
        for lost in [vec![place.blkno.0], vec![place.blkno.0, shared]] {
            let mut disk = Disk::new(&spoiled(&image, lost));
            let report = disk.repair_cleanly().unwrap();
            assert!(place.part == Part::Items || !report.has_loss(), "{place:?}: {report:?}");
            let found = files(&disk.image);
            assert!(report.has_loss() || found == expected, "{place:?}");
            // Its older extent lacks the flag, and has the blocks of its clones.
            is_source_rescued |= found.iter().any(|(path, file)| {
                path.ends_with("-template") && file.data == expected["/template"].data
            });
            if report.notes.iter().any(|it| it.kind == NoteKind::Journal && it.may_lose_data) {
                continue;
            }
            for (path, file) in found.iter().filter(|(path, _)| !path.starts_with("/lost+found")) {
                assert!(file.data == expected[path].data, "{place:?}: {path}: {report:?}");
            }
        }
    }
    assert!(is_source_rescued);
}

#[test]
fn rebuilt_table_serves_until_the_last_clone_is_deleted() {
    let (image, _, expected) = crashed();
    let mut disk = Disk::new(&spoiled(&image, [root(&image).fields().loans.node.blkno().0]));
    let report = disk.repair_cleanly().unwrap();
    assert!(report.notes.iter().all(|note| note.kind != NoteKind::Space), "{report:?}");
    let mut host = Host::mount(disk.image, 3);
    host.overwrite_and_sync("template", 0);
    assert_eq!(read_tree(&mut host.0.model).unwrap().0["/c"], expected["/c"]);
    let names = ["template", "a", "b", "c", "d", "new", "new copy"];
    host.run(&names.map(|name| Step::Unlink { path: vec![name] }));
    host.0.model.quiesce().unwrap();
    let image = host.unmount();
    assert_eq!(check(&image, &volume(&image).unwrap()), []);
    assert_eq!(root(&image).fields().saved_blocks.get(), 0);
}
