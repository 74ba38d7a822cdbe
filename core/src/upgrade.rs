//! Which releases can work together.
//!
//! A running cluster upgrades only from the release before, and only forward. So no code asks what
//! a peer knows. Anything older is refused before it does harm: a greeting by its
//! [features](crate::format::wire::greeting::FEATURES_REQUIRED), and a reload by its sender's
//! version.

/// The oldest release whose nodes can run beside this one's, or reload into it.
pub const OLDEST_PEER: &str = "0.6";

/// What to do about an older one.
pub const UPGRADE_ADVICE: &str = "To upgrade from such a release, unmount the volume everywhere, \
                                  stop its servers, install the new version, and start them";
