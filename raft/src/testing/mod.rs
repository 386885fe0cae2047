//! Hooks for the simulator and other checkers. They compile to nothing unless their Cargo feature is enabled.

pub mod plant;
pub(crate) mod plants;
pub mod sometimes;
