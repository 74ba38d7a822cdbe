//! Names of a volume's incompatible features.

use outrider_core::format::super_block::{
    INCOMPAT_ACLS, INCOMPAT_DECLARATIONS, INCOMPAT_JOURNALS, INCOMPAT_REDUNDANCY,
};

/// Each name is also the `tune` option that enables the feature.
const NAMES: [(u64, &str); 4] = [
    (INCOMPAT_ACLS, "acls"),
    (INCOMPAT_JOURNALS, "journals"),
    (INCOMPAT_REDUNDANCY, "redundancy"),
    (INCOMPAT_DECLARATIONS, "declarations"),
];

/// The names of the features in `incompat`. A feature of a newer version is named `bitN`.
pub(crate) fn names(incompat: u64) -> Vec<String> {
    let name = |bit: u32| match NAMES.iter().find(|(mask, _)| *mask == 1 << bit) {
        Some((_, name)) => (*name).to_owned(),
        None => format!("bit{bit}"),
    };
    (0..u64::BITS).filter(|bit| incompat & (1 << bit) != 0).map(name).collect()
}

#[cfg(test)]
mod tests {
    use super::names;
    use outrider_core::format::super_block::INCOMPAT_KNOWN;

    #[test]
    fn supported_features_have_names_and_others_have_numbers() {
        assert_eq!(names(INCOMPAT_KNOWN), ["acls", "journals", "redundancy", "declarations"]);
        assert_eq!(names(1 | 1 << 63), ["acls", "bit63"]);
        assert!(names(0).is_empty());
    }
}
