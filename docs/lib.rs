//! Compiles the Rust samples in the manual as doctests. List every page that has one.
#![forbid(unsafe_code)]

#[cfg(test)]
mod checks;

#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../README.md")]
    struct Readme;
    #[doc = include_str!("guide/tutorial.md")]
    struct Tutorial;
    #[doc = include_str!("guide/ranges.md")]
    struct Ranges;
    #[doc = include_str!("reference/metrics.md")]
    struct Metrics;
    #[doc = include_str!("guide/client.md")]
    struct Client;
    #[doc = include_str!("reference/codecs.md")]
    struct Codecs;
    #[doc = include_str!("reference/own-transport.md")]
    struct OwnTransport;
    #[doc = include_str!("guide/testing-your-machine.md")]
    struct TestingYourMachine;
    #[doc = include_str!("guide/change-streams.md")]
    struct ChangeStreams;
    #[doc = include_str!("guide/snapshots.md")]
    struct Snapshots;
    #[doc = include_str!("guide/placement.md")]
    struct Placement;
    #[doc = include_str!("guide/catalog.md")]
    struct Catalog;
    #[doc = include_str!("reference/rebalancing.md")]
    struct Rebalancing;
    #[doc = include_str!("reference/backup.md")]
    struct Backup;
    #[doc = include_str!("operate/security.md")]
    struct Security;
    #[doc = include_str!("guide/splits.md")]
    struct Splits;
    #[doc = include_str!("reference/own-storage.md")]
    struct OwnStorage;
}
