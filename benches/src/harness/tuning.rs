//! The command-line flags that change settings of hosts and groups.

use crate::harness::cluster::ClusterConfig;
use longboat::Threads;
use std::path::PathBuf;

/// Settings that differ from the engine's defaults.
#[derive(Clone, Debug, clap::Args)]
pub struct Tuning {
    /// Step workers of a host [default: the engine's]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub step_workers: usize,
    /// Apply workers of a host [default: the engine's]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub apply_workers: usize,
    /// How workers are assigned to threads.
    #[arg(long, value_enum, default_value_t = Layout::Auto)]
    pub threads: Layout,
    /// Applied entries between snapshots of a group; 0 disables snapshots.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub snapshot_entries: u64,
    /// Smallest election timeout of a group, in milliseconds [default: the engine's]
    #[arg(long, value_name = "MS", default_value_t = 0, hide_default_value = true)]
    pub election_ms: u64,
    /// Time between a leader's heartbeats, in milliseconds [default: the engine's]
    #[arg(long, value_name = "MS", default_value_t = 0, hide_default_value = true)]
    pub heartbeat_ms: u64,
    /// The longest backlog of a replica, in milliseconds; 0 disables admission control [default: the engine's]
    #[arg(long, value_name = "MS")]
    pub backlog_ms: Option<u64>,
    /// Use mutual TLS, with the files of `longboat cert init --dir DIR --hosts 1,2,3 --deployment-id 1`.
    /// Every host needs a certificate, also the one that --remote adds.
    #[arg(long, value_name = "DIR")]
    pub tls_dir: Option<PathBuf>,
    /// Do not record request metrics, to measure their cost.
    #[arg(long)]
    pub no_request_metrics: bool,
}

/// How a host's workers share threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Layout {
    /// Chosen by the engine from the number of cores.
    Auto,
    /// One thread per worker, and one for the sockets.
    Separate,
    /// One thread for all workers, and one for the log writer.
    Compact,
}

impl Tuning {
    /// A cluster of `groups` under `dir` with these settings.
    pub fn cluster_config(&self, dir: PathBuf, groups: usize) -> ClusterConfig {
        ClusterConfig {
            dir,
            groups,
            step_workers: self.step_workers,
            apply_workers: self.apply_workers,
            threads: match self.threads {
                Layout::Auto => Threads::Auto,
                Layout::Separate => Threads::Separate,
                Layout::Compact => Threads::Compact,
            },
            snapshot_entries: self.snapshot_entries,
            election_timeout_ms: self.election_ms,
            heartbeat_interval_ms: self.heartbeat_ms,
            backlog_ms: self.backlog_ms,
            tls_dir: self.tls_dir.clone(),
            no_request_metrics: self.no_request_metrics,
            ..ClusterConfig::default()
        }
    }
}
