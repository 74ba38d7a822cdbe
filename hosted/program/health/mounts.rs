//! The problems of this host's mounts.
//!
//! A mount that is dead, hung or absent cannot tell the leader, so these are found only on its own
//! host. See `docs/recover/failures.md`.

use super::observations::Observations;
use crate::admin::local_mounts::{LocalMount, MountHealth};
use outrider_util::command;
use outrider_util::shell::Words;
use std::path::PathBuf;

/// Local mounts that are dead, evicted or hung, or have lost files.
pub(super) fn broken(observations: &Observations<'_>) -> Vec<String> {
    let describe = |mount: &LocalMount| {
        let at = mount.at.display();
        Some(match &mount.health {
            MountHealth::Responsive { lost: 0, .. } => return None,
            MountHealth::Responsive { lost, .. } => format!(
                "the mount at {at} was evicted, and {} with EIO until closed; restart the programs \
                 that were writing or held locks, which `{fuser}` lists",
                match lost {
                    1 => "1 open file there fails".to_owned(),
                    _ => format!("{lost} open files there fail"),
                },
                fuser = command!("fuser -vm {}", mount.at)
            ),
            MountHealth::Dead => format!(
                "the mount at {at} is dead; remove it with `{detach}` and mount it again",
                detach = command!("umount -l {}", mount.at)
            ),
            MountHealth::Evicted => format!(
                "the mount at {at} was evicted and fails all requests; unmount it and mount it \
                 again"
            ),
            MountHealth::Hung(stopped) if stopped.is_empty() => format!(
                "the mount at {at} is hung; see the system log, or abort it with `{abort}`",
                abort = command!("umount -f {}", mount.at)
            ),
            MountHealth::Hung(stopped) => {
                let ids: Vec<String> = stopped.iter().map(u32::to_string).collect();
                let ids = ids.join(" ");
                format!(
                    "the mount at {at} is hung because its process is paused; resume it with \
                     `{resume}`",
                    resume = command!("kill -CONT {}", Words(&ids))
                )
            }
        })
    };
    observations.mounts_here.iter().filter_map(describe).collect()
}

/// Local mounts that have lost their client, and have no new one yet. The leader knows nothing of
/// them once the old client has said farewell.
pub(super) fn not_rejoined(observations: &Observations<'_>) -> Vec<String> {
    let is_rejoining = |mount: &&LocalMount| {
        matches!(mount.health, MountHealth::Responsive { is_rejoining: true, .. })
    };
    let describe = |mount: &LocalMount| {
        let at = mount.at.display();
        format!(
            "the mount at {at} was evicted and has not rejoined, so all its calls wait; if that \
             lasts, see the system log, or abort it with `{abort}`",
            abort = command!("umount -f {}", mount.at)
        )
    };
    observations.mounts_here.iter().filter(is_rejoining).map(describe).collect()
}

/// Mounts that fstab asks for, and that are absent.
pub(super) fn missing(observations: &Observations<'_>) -> Vec<String> {
    let describe = |at: &PathBuf| {
        let mount = command!("mount {}", at);
        let at = at.display();
        format!("{at} is in /etc/fstab, but is not mounted; run `{mount}`, or mark it noauto")
    };
    observations.mounts_missing.iter().map(describe).collect()
}
