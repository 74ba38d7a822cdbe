//! The incompatible features of a volume: their bits, their names, and how each is enabled.
//!
//! # Invariants
//!
//! * A volume is served only with all of [`INCOMPAT_REQUIRED`], so no live code asks for those.
//! * A feature is never disabled.
//! * A program that does not know a feature of a volume neither reads nor writes that volume.

/// Incompatible feature: access control lists, which every mount enforces, and extended attributes
/// of 64 KiB.
pub const INCOMPAT_ACLS: u64 = 1;
/// Incompatible feature: client journals, which hold changes that are not yet in any root.
pub const INCOMPAT_JOURNALS: u64 = 1 << 4;
/// Incompatible feature: roots and quorum blocks hold the [settings](super::settings) that change
/// while the volume is in use.
pub const INCOMPAT_SETTINGS: u64 = 1 << 5;
/// Incompatible feature: redundant metadata. Runs have a parity block, and tree nodes and roots
/// have a second copy.
pub const INCOMPAT_REDUNDANCY: u64 = 1 << 6;
/// Incompatible feature: [quotas](super::quota). Inodes have projects, and every change of a
/// counted inode updates usage counters.
pub const INCOMPAT_QUOTAS: u64 = 1 << 7;
/// Incompatible feature: clients declare the files that they write, and only these wait when a
/// client is evicted.
pub const INCOMPAT_DECLARATIONS: u64 = 1 << 8;
/// Incompatible feature: archives. Files can be sealed and have offline data, and extended
/// attributes can have tags.
pub const INCOMPAT_ARCHIVE: u64 = 1 << 9;
/// Incompatible feature: a contended file gets a cluster lock of its own, and grants of its group
/// exclude it.
pub const INCOMPAT_INODE_LOCKS: u64 = 1 << 11;
/// Incompatible feature: the leader serves only encrypted connections. It changes nothing on the
/// device.
pub const INCOMPAT_WIRE_ENCRYPTION: u64 = 1 << 13;
/// Incompatible feature: files can [share blocks](super::references).
pub const INCOMPAT_CLONES: u64 = 1 << 14;
/// Incompatible feature: [snapshots](super::snapshots). It includes [`INCOMPAT_CLONES`].
pub const INCOMPAT_SNAPSHOTS: u64 = 1 << 15;
/// Incompatible feature: [checksums of file data](super::checksums).
pub const INCOMPAT_CHECKSUMS: u64 = 1 << 16;
/// Incompatible feature: extended attributes and hard links are charged as space. It takes effect
/// only with [`INCOMPAT_QUOTAS`].
pub const INCOMPAT_METADATA_QUOTAS: u64 = 1 << 17;
/// Incompatible feature: holds, which keep snapshots from being deleted. It comes with
/// [`INCOMPAT_SNAPSHOTS`], and a volume that has those without it gets it at its first hold.
pub const INCOMPAT_SNAPSHOT_HOLDS: u64 = 1 << 19;
/// Incompatible feature: overwritten data keeps checksums, because its regions are
/// [marked](super::marks), and late writes hit only [exposed](super::exposure) blocks. It takes
/// effect only with [`INCOMPAT_CHECKSUMS`].
pub const INCOMPAT_OVERWRITE_CHECKSUMS: u64 = 1 << 20;

/// The features without which a volume is not served. Adding them changes only the super block.
pub const INCOMPAT_REQUIRED: u64 = INCOMPAT_ACLS
    | INCOMPAT_JOURNALS
    | INCOMPAT_SETTINGS
    | INCOMPAT_DECLARATIONS
    | INCOMPAT_ARCHIVE
    | INCOMPAT_INODE_LOCKS;
/// What to say of a volume that lacks some of them, between its name and the command.
pub const CONVERSION_ADVICE: &str = "lacks features that this version requires; unmount it \
                                     everywhere, stop its servers, and convert it with";

/// Not a feature, but a mark in the same field of the super block: after a repair, any file may
/// show the data of another. Mounts serve only the administrator.
/// It is set and cleared offline, and is never in the [settings](super::settings).
pub const INCOMPAT_CLOSED: u64 = 1 << 12;
/// Another such mark: the device is a [replica](super::replica), and no volume. It is not among the
/// known bits, so a program refuses the device unless it asks for a replica.
pub const INCOMPAT_REPLICA: u64 = 1 << 18;

/// An incompatible feature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Feature {
    /// Its mask in `incompat`.
    pub bit: u64,
    /// Its name in commands and reports.
    pub name: &'static str,
    /// It can be enabled while the volume is in use.
    pub is_online: bool,
    /// New volumes have it.
    pub is_default: bool,
}

/// The features that a volume may have or lack, by ascending bit.
pub const FEATURES: &[Feature] = &[
    // Every tree node must be rewritten.
    Feature { bit: INCOMPAT_REDUNDANCY, name: "redundancy", is_online: false, is_default: true },
    Feature { bit: INCOMPAT_QUOTAS, name: "quotas", is_online: true, is_default: false },
    // Connections are encrypted without it too. It only keeps out the nodes that do not encrypt.
    Feature {
        bit: INCOMPAT_WIRE_ENCRYPTION,
        name: "wire-encryption",
        is_online: true,
        is_default: false,
    },
    Feature { bit: INCOMPAT_CLONES, name: "clones", is_online: true, is_default: false },
    Feature { bit: INCOMPAT_SNAPSHOTS, name: "snapshots", is_online: true, is_default: false },
    Feature { bit: INCOMPAT_CHECKSUMS, name: "checksums", is_online: true, is_default: true },
    Feature {
        bit: INCOMPAT_METADATA_QUOTAS,
        name: "metadata-quotas",
        is_online: true,
        is_default: false,
    },
    Feature {
        bit: INCOMPAT_OVERWRITE_CHECKSUMS,
        name: "overwrite-checksums",
        is_online: true,
        is_default: true,
    },
];

/// The names of the other bits, which leave nothing to choose.
pub const IMPLIED: &[(u64, &str)] = &[
    (INCOMPAT_ACLS, "acls"),
    (INCOMPAT_JOURNALS, "journals"),
    (INCOMPAT_SETTINGS, "settings"),
    (INCOMPAT_DECLARATIONS, "declarations"),
    (INCOMPAT_ARCHIVE, "archive"),
    (INCOMPAT_INODE_LOCKS, "inode-locks"),
    (INCOMPAT_SNAPSHOT_HOLDS, "snapshot-holds"),
];

/// The supported features. A volume with any other cannot be used.
pub const INCOMPAT_KNOWN: u64 = INCOMPAT_REQUIRED | INCOMPAT_SNAPSHOT_HOLDS | mask(false, false);
/// The features that can be enabled while a volume is in use.
pub const INCOMPAT_ONLINE: u64 = INCOMPAT_SNAPSHOT_HOLDS | mask(true, false);
/// The features that the settings of a root can add to those of the super block. A volume that got
/// the required ones in use has them there.
pub const INCOMPAT_IN_ROOT: u64 =
    INCOMPAT_ONLINE | INCOMPAT_REQUIRED & !(INCOMPAT_ACLS | INCOMPAT_SETTINGS);
/// The features of a new volume.
pub const INCOMPAT_DEFAULT: u64 = INCOMPAT_REQUIRED | mask(false, true);

const fn mask(only_online: bool, only_default: bool) -> u64 {
    let (mut mask, mut index) = (0, 0);
    while index < FEATURES.len() {
        let feature = &FEATURES[index];
        if (feature.is_online || !only_online) && (feature.is_default || !only_default) {
            mask |= feature.bit;
        }
        index += 1;
    }
    mask
}
