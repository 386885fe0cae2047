//! Compiles the Rust samples in the manual as doctests. List every page that has one.
#![forbid(unsafe_code)]

#[cfg(test)]
mod checks;

#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../README.md")]
    struct Readme;
    #[doc = include_str!("tutorial.md")]
    struct Tutorial;
    #[doc = include_str!("discovery.md")]
    struct Discovery;
    #[doc = include_str!("metrics.md")]
    struct Metrics;
    #[doc = include_str!("client.md")]
    struct Client;
    #[doc = include_str!("codecs.md")]
    struct Codecs;
    #[doc = include_str!("own-transport.md")]
    struct OwnTransport;
    #[doc = include_str!("testing-your-machine.md")]
    struct TestingYourMachine;
    #[doc = include_str!("sessions.md")]
    struct Sessions;
    #[doc = include_str!("change-streams.md")]
    struct ChangeStreams;
    #[doc = include_str!("snapshots.md")]
    struct Snapshots;
    #[doc = include_str!("placement.md")]
    struct Placement;
    #[doc = include_str!("rebalancing.md")]
    struct Rebalancing;
    #[doc = include_str!("restarts.md")]
    struct Restarts;
    #[doc = include_str!("backup.md")]
    struct Backup;
    #[doc = include_str!("security.md")]
    struct Security;
    #[doc = include_str!("troubleshooting.md")]
    struct Troubleshooting;
    #[doc = include_str!("splits.md")]
    struct Splits;
    #[doc = include_str!("state-machines.md")]
    struct StateMachines;
    #[doc = include_str!("own-storage.md")]
    struct OwnStorage;
}
