//! The version and the feature level of this build.

/// The feature level of this build. A host stores the formats of a level only after the cluster has finalized that
/// level.
pub const FEATURE_LEVEL: u32 = longboat_transport::FEATURE_LEVEL;

/// The version and the feature level of this build, as `--version` prints them.
pub const BUILD_VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (feature level 5)");
