//! Names of a volume's incompatible features, and of the sets in which versions have added them.

use outrider_core::format::features::{
    FEATURES, Feature, INCOMPAT_ACLS, INCOMPAT_ARCHIVE, INCOMPAT_CLONES, INCOMPAT_DECLARATIONS,
    INCOMPAT_DEFAULT, INCOMPAT_INODE_LOCKS, INCOMPAT_JOURNALS, INCOMPAT_KNOWN,
    INCOMPAT_METADATA_QUOTAS, INCOMPAT_QUOTAS, INCOMPAT_SETTINGS, INCOMPAT_SNAPSHOTS,
};

/// The features of version 0.2 that leave nothing to choose. A set is accepted wherever a feature
/// is, and its `bit` has all of its members.
pub(crate) const SET_0_2: Feature = Feature {
    bit: INCOMPAT_ACLS
        | INCOMPAT_JOURNALS
        | INCOMPAT_SETTINGS
        | INCOMPAT_DECLARATIONS
        | INCOMPAT_ARCHIVE
        | INCOMPAT_INODE_LOCKS,
    name: "0.2",
    is_online: true,
    is_default: true,
};

/// The names of the features in `incompat`. A feature of a newer version is named `bitN`.
pub(crate) fn names(incompat: u64) -> Vec<String> {
    let name = |bit: u32| match FEATURES.iter().find(|feature| feature.bit == 1 << bit) {
        Some(feature) => feature.name.to_owned(),
        None => format!("bit{bit}"),
    };
    (0..u64::BITS).filter(|bit| incompat & (1 << bit) != 0).map(name).collect()
}

/// The same in few words: the newest whole set, and the features beyond it. The set 0.1 is empty.
pub(crate) fn summary(incompat: u64) -> String {
    let (set, rest) = match incompat & SET_0_2.bit == SET_0_2.bit {
        true => (SET_0_2.name, incompat & !SET_0_2.bit),
        false => ("0.1", incompat),
    };
    [vec![set.to_owned()], names(rest)].concat().join(",")
}

/// A volume's features for an operator: as additions to those of a new volume, if it has those.
pub(crate) fn describe(incompat: u64) -> String {
    if incompat & INCOMPAT_DEFAULT != INCOMPAT_DEFAULT {
        return format!("features {}", summary(incompat));
    }

    match names(incompat & !INCOMPAT_DEFAULT).as_slice() {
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
    let needed = if feature.bit == INCOMPAT_SNAPSHOTS { INCOMPAT_CLONES } else { 0 };
    Ok(Feature { bit: feature.bit | needed, ..feature })
}

/// The features to add for a request of `wanted`, on a volume that has `present`.
///
/// New quotas come with `metadata-quotas`, because without it one user can fill the volume. A
/// volume that has quotas already stays as it is, so that a repeated command changes nothing.
pub(crate) fn with_implied(wanted: u64, present: u64) -> u64 {
    let adds_quotas = wanted & !present & INCOMPAT_QUOTAS != 0;
    if adds_quotas { wanted | INCOMPAT_METADATA_QUOTAS } else { wanted }
}

fn find(name: &str) -> Result<Feature, String> {
    let found = FEATURES.iter().chain([&SET_0_2]).find(|feature| feature.name == name);
    found.copied().ok_or_else(|| {
        let (all, members) = (summary(INCOMPAT_KNOWN), names(SET_0_2.bit).join(", "));
        let all = all.replace(',', ", ");
        format!("unknown feature {name:?}; the features are {all}; the set 0.2 has {members}")
    })
}

/// An entry of a list that selects features.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Choice {
    /// `NAME`.
    With(u64),
    /// `^NAME`, or `none` for all.
    Without(u64),
}

impl Choice {
    pub(crate) fn parse(text: &str) -> Result<Choice, String> {
        match text.strip_prefix('^') {
            None if text == "none" => Ok(Choice::Without(u64::MAX)),
            None => parse(text).map(|feature| Choice::With(feature.bit)),
            Some(name) => find(name).map(|feature| Choice::Without(feature.bit)),
        }
    }

    /// These features, with this entry applied.
    pub(crate) fn apply(self, features: u64) -> u64 {
        match self {
            Choice::With(bits) => features | with_implied(bits, features),
            Choice::Without(INCOMPAT_QUOTAS) => {
                features & !(INCOMPAT_QUOTAS | INCOMPAT_METADATA_QUOTAS)
            }
            Choice::Without(INCOMPAT_CLONES) => features & !(INCOMPAT_CLONES | INCOMPAT_SNAPSHOTS),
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
    fn snapshots_never_come_without_clones() {
        let apply = |bits, text| Choice::parse(text).unwrap().apply(bits);
        let both = apply(0, "snapshots");
        assert_eq!(names(both), ["clones", "snapshots"]);
        assert_eq!([apply(both, "^snapshots"), apply(both, "^clones")], [apply(0, "clones"), 0]);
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
             snapshot-holds"
        );
        assert_eq!(summary(parse("0.2").unwrap().bit), "0.2");
        assert_eq!([0, parse("journals").unwrap().bit].map(summary), ["0.1", "0.1,journals"]);
    }
}
