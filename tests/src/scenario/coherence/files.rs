//! The volume on which the coherence scenarios start.

use super::page_sizes::PageSizes;
use crate::model::walk::Executor;
use crate::model::{ModelRequest, User, name};
use crate::sim::cluster::handle::MountHandle;
use crate::sim::cluster::programs::MountProgram;
use crate::sim::cluster::volume::{BLOCKS, formatted_as};
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::time::SECOND;
use crate::sim::trace::HostId;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{NewMode, NewNode, Op, Reply, SetAttr};
use outrider_core::format::Ino;
use outrider_core::format::features::INCOMPAT_REQUIRED;
use outrider_core::format::item::Time;
use outrider_core::server::Server;
use outrider_hal::BLOCK_BYTES;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The directories, and the pages of the file that each has. A directory in the root has a lock of
/// its own.
const DIRS: [(&str, u64); 16] = [
    ("one", 0),
    ("two", 0),
    ("first", 0),
    ("second", 0),
    ("owned", 0),
    ("acl", 0),
    ("mapped", 2),
    ("listed", 0),
    ("counter0", 1),
    ("counter1", 1),
    ("log0", 0),
    ("log1", 0),
    ("mapped0", 1),
    ("mapped1", 1),
    ("lock", 1),
    ("guarded", 1),
];

/// The name of the file in each directory.
pub(super) const NAME: &str = "file";

/// A file and its directory.
#[derive(Debug, Clone, Copy)]
pub(super) struct Own {
    pub(super) dir: Ino,
    pub(super) ino: Ino,
}

/// The files, by the names of their directories.
#[derive(Clone)]
pub(super) struct Files(BTreeMap<&'static str, Own>);

impl Files {
    /// Makes the volume without faults, with these features beside the required ones. Returns the
    /// plan of a cluster on it, whose kernels cache.
    pub(super) fn make<'c>(seed: u64, servers: u16, features: u64) -> (Builder<'c>, Files) {
        let device = formatted_as(servers, BLOCKS, INCOMPAT_REQUIRED | features);
        let cluster = Builder::new(seed).on(device).mounts(1);
        let Cluster { world, volume, mounts, .. } = cluster.start().expect("nothing fails");
        let mount = MountHandle { world: Rc::new(RefCell::new(world)), host: mounts[0] };
        let make = |op: &Op| {
            let (user, now) = (&User::ROOT, Time::default());
            let done = mount.clone().execute(&ModelRequest {
                user,
                now,
                op,
                data: &[],
                reply_capacity: None,
            });
            match done.expect("nothing fails").reply {
                Reply::Entry(attr) | Reply::Attr(attr) => attr.ino,
                reply => panic!("{reply:?}"),
            }
        };
        let (mode, node) = (NewMode { permissions: 0o755, umask: 0 }, NewNode::Regular);
        let page = PageSizes::draw(seed).largest.bytes();
        // The last of several large pages ends within a block, and has whole blocks past EOF.
        let cut = if page > BLOCK_BYTES as u64 { page / 4 + 100 } else { 0 };
        let files = DIRS.map(|(text, pages)| {
            let dir = make(&Op::Mkdir { dir: ROOT, name: name(text), mode });
            let ino = make(&Op::Mknod { dir, name: name(NAME), mode, node });
            let size = pages * page - if pages > 1 { cut } else { 0 };
            let set = SetAttr { size: Some(size), ..SetAttr::default() };
            (text, Own { dir, ino: make(&Op::Setattr { ino, handle: None, set }) })
        });
        mount.unmount();
        let mut world = mount.world.borrow_mut();
        world.with(HostId(0), |server: &mut Server<'_>, _| server.stop());
        world.run(SECOND).expect("nothing fails");
        let cluster = Builder::new(seed).on((world.disk().image(), volume)).servers(servers);
        (cluster.each_mount(MountProgram::cache_metadata), Files(files.into()))
    }

    pub(super) fn of(&self, dir: &str) -> Own {
        self.0[dir]
    }
}
