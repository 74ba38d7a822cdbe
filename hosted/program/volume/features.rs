//! Names of a volume's incompatible features, and the refusal of a volume that lacks required ones.

use crate::failure::Failure;
use outrider_core::format::features::{
    CONVERSION_ADVICE, FEATURES, Feature, IMPLIED, INCOMPAT_CHECKSUMS, INCOMPAT_CLONES,
    INCOMPAT_DEFAULT, INCOMPAT_METADATA_QUOTAS, INCOMPAT_ONLINE, INCOMPAT_OVERWRITE_CHECKSUMS,
    INCOMPAT_QUOTAS, INCOMPAT_REQUIRED, INCOMPAT_SNAPSHOT_HOLDS, INCOMPAT_SNAPSHOTS,
};
use outrider_core::format::super_block::Super;
use outrider_util::command;
use std::path::Path;

/// The required features, under the number of the release whose format first had them all. The set
/// is accepted wherever a feature is.
const REQUIRED: Feature =
    Feature { bit: INCOMPAT_REQUIRED, name: "0.2", is_online: false, is_default: true };

/// Fails for a volume that must be converted before it is served or mounted.
pub(crate) fn require(device: &Path, volume: &Super) -> Result<(), Failure> {
    if volume.needs_conversion() { Err(unconverted(device)) } else { Ok(()) }
}

/// The refusal of such a volume, with the command that converts it.
pub(crate) fn unconverted(device: &Path) -> Failure {
    let convert = command!("outrider tune -O 0.2 {}", device);
    Failure::new(format!("{} {CONVERSION_ADVICE} {convert}", device.display()))
}

/// All features that have a name.
fn all() -> impl Iterator<Item = Feature> {
    let implied = IMPLIED.iter().map(|&(bit, name)| Feature {
        bit,
        name,
        is_online: bit & INCOMPAT_ONLINE != 0,
        is_default: bit & INCOMPAT_DEFAULT != 0,
    });
    FEATURES.iter().copied().chain(implied)
}

/// The names of the features in `incompat`. A feature of a newer version is named `bitN`.
pub(crate) fn names(incompat: u64) -> Vec<String> {
    let name = |bit: u32| match all().find(|feature| feature.bit == 1 << bit) {
        Some(feature) => feature.name.to_owned(),
        None => format!("bit{bit}"),
    };
    (0..u64::BITS).filter(|bit| incompat & (1 << bit) != 0).map(name).collect()
}

/// The same in few words: the format, and the optional features.
pub(crate) fn summary(incompat: u64) -> String {
    let incompat = incompat & !INCOMPAT_SNAPSHOT_HOLDS;
    let (set, rest) = match incompat & REQUIRED.bit == REQUIRED.bit {
        true => (REQUIRED.name, incompat & !REQUIRED.bit),
        false => ("0.1", incompat),
    };
    [vec![set.to_owned()], names(rest)].concat().join(",")
}

/// A volume's features for an operator: as additions to those of a new volume, if it has those.
pub(crate) fn describe(incompat: u64) -> String {
    if incompat & INCOMPAT_DEFAULT != INCOMPAT_DEFAULT {
        return format!("features {}", summary(incompat));
    }

    match names(incompat & !(INCOMPAT_DEFAULT | INCOMPAT_SNAPSHOT_HOLDS)).as_slice() {
        [] => "with the default features".to_owned(),
        [only] => format!("with the default features, plus {only}"),
        [others @ .., last] => {
            format!("with the default features, plus {} and {last}", others.join(", "))
        }
    }
}

/// Parses the name of a feature, or of a set. Its `bit` includes the features that it needs.
pub(crate) fn parse(name: &str) -> Result<Feature, String> {
    let feature = find(name)?;
    let needed = match feature.bit {
        INCOMPAT_SNAPSHOTS => INCOMPAT_CLONES,
        INCOMPAT_OVERWRITE_CHECKSUMS => INCOMPAT_CHECKSUMS,
        _ => 0,
    };
    Ok(Feature { bit: feature.bit | needed, ..feature })
}

/// The features to add for a request of `wanted`, on a volume that has `present`.
///
/// New quotas come with `metadata-quotas`, because without it one user can fill the volume. New
/// snapshots come with holds, and new checksums with `overwrite-checksums`. A volume that has any
/// of those already stays as it is, so that a repeated command changes nothing.
pub(crate) fn with_implied(wanted: u64, present: u64) -> u64 {
    let implied = |by: u64, bit: u64| if wanted & !present & by != 0 { bit } else { 0 };
    wanted
        | implied(INCOMPAT_QUOTAS, INCOMPAT_METADATA_QUOTAS)
        | implied(INCOMPAT_SNAPSHOTS, INCOMPAT_SNAPSHOT_HOLDS)
        | implied(INCOMPAT_CHECKSUMS, INCOMPAT_OVERWRITE_CHECKSUMS)
}

fn find(name: &str) -> Result<Feature, String> {
    all().chain([REQUIRED]).find(|feature| feature.name == name).ok_or_else(|| {
        let optional = Vec::from_iter(FEATURES.iter().map(|feature| feature.name));
        format!("unknown feature {name:?}; the features are {}", optional.join(", "))
    })
}

/// An entry of a list that selects features.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Choice {
    /// `NAME`.
    With(u64),
    /// `^NAME`, or `none` for all that are optional.
    Without(u64),
}

impl Choice {
    pub(crate) fn parse(text: &str) -> Result<Choice, String> {
        match text.strip_prefix('^') {
            None if text == "none" => Ok(Choice::Without(!INCOMPAT_REQUIRED)),
            None => parse(text).map(|feature| Choice::With(feature.bit)),
            Some(name) => match find(name)?.bit {
                bit if bit & INCOMPAT_REQUIRED != 0 => Err(format!("every volume needs {name}")),
                bit => Ok(Choice::Without(bit)),
            },
        }
    }

    /// These features, with this entry applied.
    pub(crate) fn apply(self, features: u64) -> u64 {
        match self {
            Choice::With(bits) => features | with_implied(bits, features),
            Choice::Without(INCOMPAT_QUOTAS) => {
                features & !(INCOMPAT_QUOTAS | INCOMPAT_METADATA_QUOTAS)
            }
            Choice::Without(bit @ (INCOMPAT_CLONES | INCOMPAT_SNAPSHOTS)) => {
                features & !(bit | INCOMPAT_SNAPSHOTS | INCOMPAT_SNAPSHOT_HOLDS)
            }
            Choice::Without(INCOMPAT_CHECKSUMS) => {
                features & !(INCOMPAT_CHECKSUMS | INCOMPAT_OVERWRITE_CHECKSUMS)
            }
            Choice::Without(bits) => features & !bits,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Choice, INCOMPAT_DEFAULT, describe, names, parse, summary};
    use outrider_core::format::super_block::INCOMPAT_KNOWN;

    #[test]
    fn supported_features_have_names_and_others_have_numbers() {
        assert_eq!(names(INCOMPAT_KNOWN)[..4], ["acls", "journals", "settings", "redundancy"]);
        assert_eq!(names(1 | 1 << 63), ["acls", "bit63"]);
        assert!(names(0).is_empty());
    }

    #[test]
    fn snapshots_come_with_clones_and_holds() {
        let apply = |bits, text| Choice::parse(text).unwrap().apply(bits);
        let both = apply(0, "snapshots");
        assert_eq!(names(both), ["clones", "snapshots", "snapshot-holds"]);
        assert_eq!([apply(both, "^snapshots"), apply(both, "^clones")], [apply(0, "clones"), 0]);
    }

    #[test]
    fn required_features_cannot_be_omitted() {
        assert_eq!(summary(Choice::parse("none").unwrap().apply(INCOMPAT_KNOWN)), "0.2");
        for text in ["^journals", "^0.2"] {
            assert!(Choice::parse(text).unwrap_err().starts_with("every volume needs"));
        }
    }

    #[test]
    fn only_new_quotas_come_with_metadata_quotas() {
        let apply = |bits, text| Choice::parse(text).unwrap().apply(bits);
        let both = apply(0, "quotas");
        assert_eq!(names(both), ["quotas", "metadata-quotas"]);
        assert_eq!(apply(both, "^quotas"), 0);

        let older = apply(both, "^metadata-quotas");
        assert_eq!(names(apply(older, "quotas")), ["quotas"]);
    }

    #[test]
    fn features_are_described_against_those_of_a_new_volume() {
        let snapshots = parse("snapshots").unwrap().bit;
        assert_eq!(describe(INCOMPAT_DEFAULT), "with the default features");
        assert_eq!(
            describe(INCOMPAT_DEFAULT | snapshots),
            "with the default features, plus clones and snapshots"
        );
        assert_eq!(describe(parse("0.2").unwrap().bit), "features 0.2");
    }

    #[test]
    fn whole_set_is_shown_by_its_name() {
        assert_eq!(
            summary(INCOMPAT_KNOWN),
            "0.2,redundancy,quotas,wire-encryption,clones,snapshots,checksums,metadata-quotas,\
             overwrite-checksums"
        );
        assert_eq!(summary(parse("0.2").unwrap().bit), "0.2");
        assert_eq!([0, parse("journals").unwrap().bit].map(summary), ["0.1", "0.1,journals"]);
    }
}
