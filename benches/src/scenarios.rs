//! The benchmarks behind the subcommands of `longboat-bench`.

pub mod all;
pub mod busy_neighbour;
pub mod clients;
pub mod contrast;
pub mod crashes;
pub mod external;
pub mod failover;
pub mod founding;
pub mod gray;
pub mod handover;
pub mod idle;
pub mod interfaces;
pub mod interference;
pub mod journal;
pub mod links;
pub mod placement;
pub mod range_store;
pub mod ranges;
pub mod restart;
pub mod snapshot;
pub mod soak;
pub mod split;
pub mod throughput;
pub mod transactions;
pub mod ycsb;
