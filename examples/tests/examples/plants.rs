//! Checks that the power failure test detects a missing sync.

#![allow(clippy::unwrap_used, unreachable_pub)]

mod power;

use longboat::plant;

#[test]
fn storage_that_is_not_synced_is_found() {
    plant::set(Some("storage-not-synced"));
    let outcome = std::panic::catch_unwind(power::power_loss_neither_loses_nor_repeats_commands);
    plant::set(None);
    assert!(outcome.is_err(), "the power failure test missed storage-not-synced");
}
