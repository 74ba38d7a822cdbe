//! The volume under test. A real client and server build it, in step with the model, until older
//! versions and tombstones lie in at least three levels.

use super::files::{self, ACL, Files, ROOT};
use outrider_core::client::op::{NameBuf, NewMode, Op, RenameMode, Reply, XattrMode};
use outrider_core::format::item::FileKind;
use outrider_core::format::super_block::Super;
use outrider_core::format::{Block, Ino};
use outrider_core::lsm::picker::Policy;
use outrider_core::server::{Server, ServerLimits};
use outrider_tests::check::image::check;
use outrider_tests::crash::parts::{Part, Place, newest, parts};
use outrider_tests::crash::volume::MountedImage;
use outrider_tests::model::User;
use outrider_tests::model::script::{OpenArg, Path, Step, Subject};
use outrider_tests::model::walk::Walk;
use outrider_tests::sim::cluster::volume::{formatted, formatted_without_redundancy};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::rng::Rng;
use outrider_tests::sim::time::SECOND;
use outrider_tests::sim::trace::HostId;
use outrider_tests::sim::world::World;
use std::collections::BTreeMap;

const DIRS: [&[&str]; 4] = [&["a"], &["b"], &["a", "deep"], &["a", "deep", "deeper"]];

pub(crate) struct Sample {
    pub(crate) image: DiskImage,
    pub(crate) volume: Super,
    /// The device at earlier times, oldest first.
    pub(crate) earlier: Vec<DiskImage>,
    /// All its metadata blocks.
    pub(crate) places: Vec<Place>,
    pub(crate) level_runs: Vec<u64>,
    /// Its files, which are those of the model.
    pub(crate) files: Files,
    /// The highest inode number that was ever lent.
    pub(crate) highest_ino: Ino,
}

/// Mounts an image under a server that compacts early, into small runs.
pub(crate) fn mount(image: DiskImage, volume: Super, power: u8) -> Result<MountedImage, String> {
    let compaction = Policy { level_0_runs: 4, level_0_blocks: 12, small_blocks: 2, fanout: 2 };
    // Runs with parity get an index only from nine item blocks on. The others are so short that
    // the manifest needs several nodes.
    let run_blocks = if volume.volume().is_redundant { 12 } else { 4 };
    let limits = ServerLimits { compaction, run_blocks, ..ServerLimits::for_clients(4) };
    let cluster = MountedImage::with_limits(image, volume, power, limits);
    cluster.mount().map(|()| cluster)
}

/// Makes directories, whose numbers must be above `highest`, until there has been a compaction.
pub(crate) fn write_and_compact(cluster: &MountedImage, highest: Ino) -> Result<(), String> {
    for number in 0..20 {
        let name = NameBuf::parse(format!("after-{number}").as_bytes()).unwrap();
        let op = Op::Mkdir { dir: ROOT, name, mode: NewMode { permissions: 0o755, umask: 0 } };
        match files::execute(&mut cluster.clone(), &op).map(|output| output.reply) {
            Ok(Reply::Entry(attr)) if attr.ino > highest => cluster.idle()?,
            other => return Err(format!("above inode {highest}, mkdir gives {other:?}")),
        }
        if number > 0 && cluster.compactions() > 0 {
            return cluster.unmount();
        }
    }
    Err("nothing is compacted".to_owned())
}

/// An ACL that denies user 7 what the mode grants. `users` more entries make it longer.
fn acl(users: u32) -> Vec<u8> {
    let named = (7..8 + users).map(|user| (0x02, 0, user));
    let rest = [(0x04, 4, !0), (0x10, 4, !0), (0x20, 4, !0)];
    let entries = [(0x01, 6, !0u32)].into_iter().chain(named).chain(rest);
    let entry = |(tag, permissions, id): (u8, u8, u32)| {
        [tag, 0, permissions, 0].into_iter().chain(id.to_le_bytes())
    };
    [2, 0, 0, 0].into_iter().chain(entries.flat_map(entry)).collect()
}

struct History {
    mount: Walk<MountedImage>,
    model: Walk,
    rng: Rng,
    /// The paths of the regular files.
    files: Vec<Path>,
    names: u64,
}

impl History {
    fn run(&mut self, step: &Step) {
        let (made, expected) =
            (self.mount.run(&User::ROOT, step), self.model.run(&User::ROOT, step));
        assert_eq!(made, expected, "{step:?}");
    }

    fn below(&mut self, end: usize) -> usize {
        (self.rng.number() % end as u64) as usize
    }

    fn new_path(&mut self) -> Path {
        self.names += 1;
        let name: &str = format!("name-{}", self.names).leak();
        [DIRS[self.below(DIRS.len())], &[name]].concat()
    }

    fn write(&mut self, path: &Path, at: u64, truncate: bool) {
        let how = OpenArg { read: true, write: true, create: Some(0o644), truncate, append: false };
        let (len, byte) = (1 + self.below(6000) as u32, 1 + self.below(255) as u8);
        self.run(&Step::Open { slot: 0, path: path.clone(), how });
        self.run(&Step::Write { slot: 0, at, len, byte });
        self.run(&Step::Close { slot: 0 });
    }

    /// The model has no ACLs, so it only gets the mode that the ACL implies.
    fn set_acl(&mut self, path: Path, users: u32) {
        self.model.run(&User::ROOT, &Step::Chmod { path: path.clone(), mode: 0o644 }).unwrap();
        let step = Step::Setxattr { path, name: ACL, value: acl(users), mode: XattrMode::Any };
        self.mount.run(&User::ROOT, &step).unwrap();
    }

    fn create(&mut self) {
        let path = self.new_path();
        match self.below(12) {
            0 => self.run(&Step::Symlink { target: "some/where".repeat(70).leak(), path }),
            1 => self.run(&Step::Mknod { path, kind: FileKind::Fifo, mode: 0o644 }),
            2 => self.run(&Step::Mkdir { path, mode: 0o755 }),
            _ => {
                self.write(&path, 0, false);
                self.run(&Step::Chown { path: path.clone(), uid: Some(1000), gid: Some(100) });
                self.files.push(path);
            }
        }
    }

    fn change(&mut self) {
        let at = self.below(self.files.len());
        let (path, mode) = (self.files[at].clone(), RenameMode::Replace);
        match self.below(12) {
            0 => self.write(&path, 0, true),
            1 => self.write(&path, 5 * 4096, false),
            2 => self.run(&Step::Chmod { path, mode: 0o600 }),
            3 => self.run(&Step::Chown { path, uid: Some(1001), gid: None }),
            4 => {
                self.files[at] = self.new_path();
                self.run(&Step::Rename { path, to: self.files[at].clone(), mode });
            }
            5 => {
                let to = self.new_path();
                self.write(&to, 0, false);
                self.run(&Step::Rename { path: to, to: path, mode });
            }
            6 => {
                let to = self.new_path();
                self.run(&Step::Link { path, to: to.clone() });
                self.files.push(to);
            }
            7 => self.set_acl(path, 0),
            8 => {
                let value = vec![self.below(256) as u8; self.below(900)];
                self.run(&Step::Setxattr { path, name: "user.one", value, mode: XattrMode::Any });
            }
            9 => self.run(&Step::Removexattr { path, name: "user.one" }),
            _ => {
                self.files.swap_remove(at);
                self.run(&Step::Unlink { path });
            }
        }
    }

    fn round(&mut self, creates: usize, changes: usize) -> DiskImage {
        (0..creates).for_each(|_| self.create());
        (0..changes).for_each(|_| self.change());
        self.mount.model.idle().unwrap();
        self.mount.model.world().borrow().disk().image()
    }
}

impl Sample {
    pub(crate) fn new(is_redundant: bool) -> Sample {
        let (image, volume) =
            if is_redundant { formatted(1) } else { formatted_without_redundancy(1) };
        let cluster = mount(image, volume, 1).unwrap();
        let (mount, model) = (Walk::over(cluster.clone()), Walk::new(0o755));
        let mut history = History { mount, model, rng: Rng::new(1), files: Vec::new(), names: 0 };
        for path in DIRS {
            history.run(&Step::Mkdir { path: path.to_vec(), mode: 0o755 });
        }
        // This ACL is longer than a block, so some block holds a part of it but not the inode.
        history.write(&vec!["guarded"], 0, false);
        history.set_acl(vec!["guarded"], 495);
        let mut earlier = vec![history.round(40, 0)];
        let level_runs = |image: &DiskImage| -> Vec<u64> {
            newest(image, &volume).unwrap().1.fields().level_runs.map(|runs| runs.get()).to_vec()
        };
        let has_three_levels =
            |image: &DiskImage| level_runs(image).iter().filter(|runs| **runs > 0).count() >= 3;
        while earlier.len() < 14 || !has_three_levels(&earlier[earlier.len() - 1]) {
            assert!(earlier.len() < 40, "the runs do not reach three levels");
            earlier.push(history.round(10, 20));
        }
        history.run(&Step::Chmod { path: DIRS[2].to_vec(), mode: 0o700 });
        history.round(10, 50);
        let files = files::read(&mut cluster.clone()).unwrap();
        assert_same(&files, &files::read(&mut history.model.model).unwrap());
        cluster.unmount().unwrap();
        // If roots are lost, the nodes of an unfinished commit look like lost changes.
        let is_between_commits = |world: &World| {
            let store = world.guest::<Server<'static>>(HostId(0)).unwrap().store();
            store.open_commit() == store.root().map(|root| root.commit().next())
        };
        assert!(cluster.world().borrow_mut().run_until(SECOND, is_between_commits).unwrap());

        let mut image = cluster.world().borrow().disk().image();
        image.merge_overlay();
        assert_eq!(check(&image, &volume), []);
        assert!(has_three_levels(&image), "{:?}", level_runs(&image));
        let highest_ino = Ino(newest(&image, &volume).unwrap().1.fields().next_ino.get() - 1);
        let (places, level_runs) = (places(&image, &volume), level_runs(&image));
        Sample { image, volume, earlier, places, level_runs, files, highest_ino }
    }
}

/// Compares files by path, because the model has other inode numbers.
fn assert_same(found: &Files, model: &Files) {
    let by_path = |files: &Files| -> BTreeMap<_, _> {
        let seen = |(ino, file): (&Ino, &files::File)| {
            let attr = &file.attr;
            let attr = (attr.kind, attr.permissions, attr.uid, attr.gid, attr.nlink);
            let mut xattrs = file.xattrs.clone();
            xattrs.remove(ACL.as_bytes());
            (files::paths(files, *ino), (attr, file.data.clone(), xattrs))
        };
        files.iter().map(seen).collect()
    };
    assert!(by_path(found) == by_path(model), "the volume differs from the model");
}

/// The metadata blocks, with the mirrors of nodes and roots.
fn places(image: &DiskImage, volume: &Super) -> Vec<Place> {
    let mut places = parts(image, volume);
    for Place { part, blkno } in places.clone() {
        let mirror = match part {
            Part::Node(_) => volume.volume().is_redundant.then(|| blkno.plus(1)),
            Part::Root | Part::OldRoot => volume.other_root_copy(blkno),
            _ => None,
        };
        places.extend(mirror.map(|blkno| Place { part, blkno }));
    }
    places.retain(|place| image.block(place.blkno.0).0 != Block::ZERO.0);
    places
}
