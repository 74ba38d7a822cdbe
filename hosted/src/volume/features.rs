//! Names of a volume's incompatible features.

use outrider_core::format::features::FEATURES;

/// The names of the features in `incompat`. A feature of a newer version is named `bitN`.
pub(crate) fn names(incompat: u64) -> Vec<String> {
    let name = |bit: u32| match FEATURES.iter().find(|feature| feature.bit == 1 << bit) {
        Some(feature) => feature.name.to_owned(),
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
        assert_eq!(names(INCOMPAT_KNOWN)[..4], ["acls", "journals", "settings", "redundancy"]);
        assert_eq!(names(1 | 1 << 63), ["acls", "bit63"]);
        assert!(names(0).is_empty());
    }
}
