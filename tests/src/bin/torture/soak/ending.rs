//! The last checks of a soak, and the deliberate corruptions that must fail it.

use super::events::{GROWTH_MIB, REMOVE_EXPORTS};
use super::{Soak, array, number};
use outrider_cluster::Failure;
use std::collections::BTreeMap;

/// Each inode once: its number, owner, type and sectors.
const INODES: &str = "find $MOUNT -printf '%i %U %y %b\\n' | sort -u";
const UNMOUNT_AFTER_LOSS: &str = "said=$(outrider umount $MOUNT 2>&1) ||
    [[ $said == *'unmounted, but'*'may have lost'* ]] || { echo $said >&2; false; }";
const NO_CHECKSUM_ERRORS: &str = "outrider counters $MOUNT | grep 'checksum_errors.* 0$'";
const ALL_PROTECTED: &str = "outrider checksums show -r $MOUNT/load | grep ', 0 B unprotected$'";
/// The runs and tree nodes of an empty volume, at most.
const EMPTY_BLOCKS: u64 = 32;

/// A change of overwritten data behind the back of the mounts.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(super) enum Corruption {
    /// One bit of a file's data changes.
    Bit,
    /// A synced block gets its previous contents back.
    LostWrite,
}

impl Soak<'_> {
    /// The workers must be held.
    pub(super) fn corrupt(&self, corruption: Corruption) -> Result<(), Failure> {
        let overwrite = || {
            let stat = format!("stat --extents $MOUNT/load/{}", self.work.overwrite(0)?);
            number(&self.hosts.ask(0, &stat)?["files"][0]["extents"][0]["device_block"])
        };
        let mut old = Vec::new();
        self.change_block(overwrite()?, |block| old = block.to_vec())?;
        self.change_block(overwrite()?, |block| match corruption {
            Corruption::Bit => block[2000] ^= 1,
            Corruption::LostWrite => block.copy_from_slice(&old),
        })
    }

    /// Checks the volume, empties it, and stops it. The workload must have ended.
    pub(super) fn finish(&mut self) -> Result<(), Failure> {
        let hosts = 0..self.clients.len();
        hosts.clone().try_for_each(|host| self.run(host, REMOVE_EXPORTS))?;
        self.say(self.hosts.sh(0, "outrider scrub --data --rate 1G $MOUNT")?.trim());
        self.run(0, ALL_PROTECTED)?;
        hosts.clone().try_for_each(|host| self.run(host, NO_CHECKSUM_ERRORS))?;
        self.fail_over()?;
        self.recount()?;
        self.run(0, "outrider check $DEVICE; rm -rf $MOUNT/load $MOUNT/clones $MOUNT/aged")?;
        self.recount()?;
        for host in hosts {
            let has_failed = self.work.failing[host].has_held_since(0);
            self.run(host, if has_failed { UNMOUNT_AFTER_LOSS } else { "outrider umount $MOUNT" })?;
        }
        // Each growth leaves its spare super block in quarantine for good.
        let former_spares = (self.mib - self.options.volume_mib()) / GROWTH_MIB;
        let blocks = self.wait("all space is free", "check $DEVICE", |check| {
            let blocks = &check["counts"]["blocks"];
            let is_empty = check["counts"]["inodes"] == 1
                && ["files", "freed", "lent"].iter().all(|it| blocks[it] == 0)
                && blocks["quarantine"] == former_spares
                && blocks["runs"].as_u64()? + blocks["nodes"].as_u64()? <= EMPTY_BLOCKS;
            is_empty.then(|| blocks.to_string())
        })?;
        self.say(&format!("all space has come back: {blocks}"));
        self.require_no_incident()?;
        self.hosts.stop()?;
        self.run(0, "outrider check $DEVICE")?;
        self.say("check is clean");
        Ok(())
    }

    /// Waits until the usage of each user is that of its files.
    fn recount(&self) -> Result<(), Failure> {
        let mut counted = BTreeMap::<u64, [u64; 2]>::new();
        for line in self.hosts.sh(1, INODES)?.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let parse = |at: usize| words[at].parse::<u64>().map_err(Failure::new);
            let [inodes, bytes] = counted.entry(parse(1)?).or_default();
            *inodes += 1;
            *bytes += if words[2] == "f" { parse(3)? * 512 } else { 0 };
        }
        let what = format!("usage equals the recount of inodes and bytes by user: {counted:?}");
        self.wait(&what, "quota list $MOUNT", |list| {
            let users = array(&list["accounts"]).iter().filter(|it| it["kind"] == "user");
            let mut listed = BTreeMap::new();
            for user in users.filter(|it| it["inodes"] != 0 || it["bytes"] != 0) {
                listed.insert(
                    user["id"].as_u64()?,
                    [user["inodes"].as_u64()?, user["bytes"].as_u64()?],
                );
            }
            (listed == counted).then_some(())
        })?;
        self.say(&what);
        Ok(())
    }
}
