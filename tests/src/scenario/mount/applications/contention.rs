//! The calls of the scenario `permissions`: several users, few names.

use super::{Application, root_of};
use crate::model::kernel::Failure;
use crate::model::kernel::calls::{OpenFlags, Path};
use crate::model::{User, name};
use outrider_core::client::op::{RenameMode, SetAttr};

const FILE_MODES: [u16; 4] = [0o600, 0o640, 0o660, 0o666];
const DIRECTORY_MODES: [u16; 6] = [0o755, 0o770, 0o777, 0o777, 0o1777, 0o2777];

impl Application {
    fn pick<T: Copy>(&self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize]
    }

    /// Root, or one of three users, of which the second is also in the group of the first.
    fn some_user(&self) -> User {
        let uid = self.pick(&[0, 1, 1, 2, 2, 3, 3]);
        User { uid, gid: uid, groups: if uid == 2 { vec![1] } else { Vec::new() } }
    }

    /// A name in the round's sticky directory, or in its subdirectory `d`.
    fn contended_path(&self, round: u32) -> Path {
        let mut path = root_of(round);
        path.extend((self.below(2) == 0).then(|| name("d")));
        path.push(name(self.pick(&["a", "b"])));
        path
    }

    /// Makes one call as some user.
    pub(super) async fn contend(&self, round: u32, changes_modes: bool) -> Result<(), Failure> {
        let path = self.contended_path(round);
        let subdirectory = [root_of(round), vec![name("d")]].concat();
        let (process, root) = (self.process.as_user(self.some_user()), &self.process);
        match self.below(if changes_modes { 24 } else { 20 }) {
            0..5 => {
                let truncate = self.below(4) == 0;
                let flags = OpenFlags { create: true, truncate, ..OpenFlags::default() };
                let file = process.with_mode(self.pick(&FILE_MODES)).open(&path, flags).await?;
                process.close(file).await
            }
            5..7 => process.with_mode(self.pick(&DIRECTORY_MODES)).mkdir(&path).await.map(drop),
            7 => root.with_mode(0o777).mkdir(&subdirectory).await.map(drop),
            8..11 => process.remove(&path, false).await,
            11..13 => process.remove(&path, true).await,
            13..18 => {
                let mode = self.pick(&[RenameMode::Replace, RenameMode::Exchange]);
                process.rename(&path, &self.contended_path(round), mode).await
            }
            18 => process.link(&path, &self.contended_path(round)).await,
            19 => process.symlink(&path, b"target").await.map(drop),
            20..22 => root.chmod(&subdirectory, self.pick(&DIRECTORY_MODES)).await,
            22 => process.chmod(&path, self.pick(&[0o700, 0o777])).await,
            _ => {
                let uid = Some(self.some_user().uid);
                root.setattr(&path, SetAttr { uid, ..SetAttr::default() }).await
            }
        }
    }
}
