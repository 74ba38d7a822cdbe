//! Replicas: their state, and the names of the snapshots that a volume keeps for them.
//!
//! A replica has the blocks of some snapshots of its *source*, at the same addresses, and no root.
//! Its super block has the mark [`INCOMPAT_REPLICA`](super::features::INCOMPAT_REPLICA).
//!
//! # Invariants
//!
//! * A copy of the state is a [`ReplicaRecord`], the records of the listed snapshots, and those of
//!   the pending ones. Both groups ascend by era. The valid copy with the highest `seq` counts.
//! * A snapshot belongs to a replica only if its name ends with a part of its token. So no name
//!   that an operator has chosen passes for one.

use super::BlockNo;
use super::incident::IncidentList;
use super::snapshots::{NAME_BYTES_MAX, ScheduleRecord, SnapshotName, SnapshotSpec};
use crate::{mutant, record};
use core::fmt::Write;
use zerocopy::little_endian::{I64, U16, U32, U64};

pub use super::health_block::{REPLICA_NAME_BYTES_MAX, is_replica_name};

/// The first blocks of the two copies of the state. A volume does not use them.
pub const STATE_BLKNOS: [BlockNo; 2] = [BlockNo(128), BlockNo(184)];
/// The room for each copy, in blocks.
pub const STATE_BLOCKS: u64 = 56;
/// The `magic` of a [`ReplicaRecord`].
pub const STATE_MAGIC: [u8; 4] = *b"ORrs";

const PREFIX: &str = "replica-";

record! {
    /// The numbers that a volume has used, as in its root.
    pub struct CountersRecord [72] {
        /// The highest election round.
        round: U64,
        /// The highest commit number.
        commit: U64,
        /// The root's `next_client`.
        next_client: U64,
        /// The root's `next_ino`.
        next_ino: U64,
        /// The root's `next_seq`.
        next_seq: U64,
        /// The root's `next_run`.
        next_run: U64,
        /// The root's `next_job`.
        next_job: U64,
        /// The root's `next_view_ino`.
        next_view_ino: U64,
        /// The root's `era`.
        era: U64,
    }

    /// How far the update to the pending snapshots has come. All zero at its start.
    pub struct UpdateRecord [40] {
        /// All blocks of their files below this one are durable.
        fetched: U64,
        /// The checksums of the snapshots before this era are verified.
        checked_era: U64,
        /// So are those of that snapshot's inodes below this number.
        checked_ino: U64,
        /// The blocks without checksums below this one were read back, and equal the source's.
        compared: U64,
        /// The blocks that remain to be fetched.
        blocks_left: U64,
    }

    /// The comparisons of a replica with its source.
    pub struct VerifyRecord [32] {
        /// The block at which the present pass continues.
        cursor: U64,
        /// The blocks that differ, as far as the present pass has come.
        differing: U64,
        /// The end of the last complete pass, in seconds since 1970; 0 without one.
        ended_s: I64,
        /// The blocks that differed in that pass.
        differed: U64,
    }

    /// What a state has had since version 0.6. Both lists of bad data follow it.
    pub struct AnnexRecord [416] {
        /// CRC-32C, seeded as for metadata, of the rest of this record and of the lists.
        crc: U32,
        /// The highest era of any base. The replica may have a good copy of any older block.
        known_era: U32,
        /// The number of `BadRangeRecord`s for the replica's own bad blocks.
        own_ranges: U16,
        /// The number of those from the source's list, which follow them.
        source_ranges: U16,
        /// 1 if the last update came from a source that is not in use.
        was_passive: u8,
        /// When a clone of the history was last deleted for lack of space, in hours since 1970 and
        /// little-endian; 0 if none was.
        early_deletion_hour: [u8; 3],
        /// The blocks that files have given up since the last trim.
        freed_blocks: U64,
        /// The time of that trim, in seconds since 1970; 0 without one.
        trimmed_s: I64,
        /// The source's schedule of snapshots.
        schedule: ScheduleRecord,
    }

    /// The part of a state that follows the annex, unless it would be all zeros.
    pub struct FindingsRecord [3380] {
        /// CRC-32C, seeded as for metadata, of the rest of this record.
        crc: U32,
        /// The first blocks of the last ranges that the source was told to be bad, and that only
        /// older snapshots have. Then zeros.
        told: [U64; 16],
        /// The losses in files that the source lists.
        losses: IncidentList,
    }

    /// The start of a copy of a replica's state.
    pub struct ReplicaRecord [1024] {
        /// CRC-32C, seeded as for metadata, of the rest of this record and of those that follow.
        crc: U32,
        /// `ORrs`.
        magic: [u8; 4],
        /// The file system ID.
        fsid: U64,
        /// Increases with each change.
        seq: U64,
        /// Random. The upper half of the tokens of its snapshots.
        id: U32,
        /// The number of listed snapshots, which are complete. The newest is the *base*.
        listed: U16,
        /// The number of pending snapshots, which an update is fetching.
        pending: U16,
        /// 1 if `counters` are those of a volume that was demoted, and so used no later numbers.
        is_final: u8,
        /// 1 if the operator has agreed that a rebase discards snapshots.
        may_discard: u8,
        /// The lower half of `seq` if an `AnnexRecord` follows the snapshots. A state that was
        /// stored without one may have an earlier value here.
        annex_seq: U32,
        /// `seq` modulo 65535, plus 1, if a `FindingsRecord` follows the annex. A state that was
        /// stored without one may have an earlier value here.
        findings_seq: U16,
        /// A hash of the source's cluster key.
        source_key: [u8; 16],
        /// The ID of the host that updates the replica.
        owner: [u8; 16],
        /// That host's name, followed by zeros.
        owner_name: [u8; 64],
        /// The highest numbers that any source has used.
        counters: CountersRecord,
        /// The progress of the update.
        update: UpdateRecord,
        /// The progress of the comparison.
        verify: VerifyRecord,
        /// The number of bad blocks that an update was last told to accept.
        accepted_blocks: U64,
        /// The time of that update, in seconds since 1970.
        accepted_s: I64,
        /// The time of `error`, in seconds since 1970.
        error_s: I64,
        /// Why the last update has failed, in UTF-8 and followed by zeros. Empty after a success.
        error: [u8; 720],
    }
}

/// The name of the snapshot with this token that a volume keeps for a replica: `replica-NAME-` and
/// the token's lower half in hexadecimal. `None` if no replica can have that name.
#[must_use]
pub fn snapshot_name(replica: &str, token: u64) -> Option<SnapshotName> {
    let mut name = heapless::String::<NAME_BYTES_MAX>::new();
    write!(name, "{PREFIX}{replica}-{:08x}", token as u32).ok()?;
    SnapshotName::new(&name).filter(|_| is_replica_name(replica))
}

impl SnapshotSpec {
    /// The name of the replica for which the volume keeps this snapshot, if it does.
    #[must_use]
    pub fn replica(&self) -> Option<&str> {
        let (replica, _) = self.name.as_str().strip_prefix(PREFIX)?.rsplit_once('-')?;
        (snapshot_name(replica, self.token)? == self.name).then_some(replica)
    }

    /// Whether the volume keeps this snapshot for the replica with this name.
    #[must_use]
    pub fn is_of_replica(&self, name: &str) -> bool {
        let own = self.replica();
        mutant!(ReplicaNameByPrefix => return own.is_some_and(|it| it.starts_with(name)));
        own == Some(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_with_its_token_belongs_to_a_replica() {
        let spec = |name, token| SnapshotSpec::new(SnapshotName::new(name).unwrap(), token, 0);
        let token = 0x7777_7777_0000_00ab;
        assert_eq!(snapshot_name("main-2", token).unwrap().as_str(), "replica-main-2-000000ab");
        assert_eq!(spec("replica-main-2-000000ab", token).replica(), Some("main-2"));
        for name in ["replica-main-000000ac", "replica-000000ab", "replica--000000ab", "replica"] {
            assert_eq!(spec(name, token).replica(), None, "{name}");
        }
        assert!(snapshot_name(&"n".repeat(REPLICA_NAME_BYTES_MAX), token).is_some());
        assert!(["", "a b", "a/b"].iter().all(|name| snapshot_name(name, token).is_none()));
    }
}
