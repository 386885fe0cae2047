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
    #[doc = include_str!("guide/transactions.md")]
    struct Transactions;
    #[doc = include_str!("reference/metrics.md")]
    struct Metrics;
    #[doc = include_str!("guide/client.md")]
    struct Client;
    #[doc = include_str!("guide/front-ends.md")]
    struct FrontEnds;
    #[doc = include_str!("guide/state-machines.md")]
    struct StateMachines;
    #[doc = include_str!("guide/testing-your-machine.md")]
    struct TestingYourMachine;
    #[doc = include_str!("guide/change-streams.md")]
    struct ChangeStreams;
    #[doc = include_str!("guide/snapshots.md")]
    struct Snapshots;
    #[doc = include_str!("guide/sharding.md")]
    struct Sharding;
    #[doc = include_str!("guide/hash-shards.md")]
    struct HashShards;
    #[doc = include_str!("operate/security.md")]
    struct Security;
}
