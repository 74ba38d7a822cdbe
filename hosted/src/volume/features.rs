//! Names of a volume's incompatible features.

use outrider_core::format::features::{FEATURES, Feature, INCOMPAT_KNOWN};

/// The names of the features in `incompat`. A feature of a newer version is named `bitN`.
pub(crate) fn names(incompat: u64) -> Vec<String> {
    let name = |bit: u32| match FEATURES.iter().find(|feature| feature.bit == 1 << bit) {
        Some(feature) => feature.name.to_owned(),
        None => format!("bit{bit}"),
    };
    (0..u64::BITS).filter(|bit| incompat & (1 << bit) != 0).map(name).collect()
}

/// Parses the name of a feature.
pub(crate) fn parse(name: &str) -> Result<Feature, String> {
    FEATURES.iter().find(|feature| feature.name == name).copied().ok_or_else(|| {
        format!("unknown feature {name:?}; the features are {}", names(INCOMPAT_KNOWN).join(", "))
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
            Some(name) => parse(name).map(|feature| Choice::Without(feature.bit)),
        }
    }

    /// These features, with this entry applied.
    pub(crate) fn apply(self, features: u64) -> u64 {
        match self {
            Choice::With(bits) => features | bits,
            Choice::Without(bits) => features & !bits,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::names;
    use outrider_core::format::super_block::INCOMPAT_KNOWN;

    #[test]
    fn supported_features_have_names_and_others_have_numbers() {
        assert_eq!(names(INCOMPAT_KNOWN)[..4], ["acls", "journals", "settings", "redundancy"]);
        assert_eq!(names(1 | 1 << 63), ["acls", "bit63"]);
        assert!(names(0).is_empty());
    }
}
