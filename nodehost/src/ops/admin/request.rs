//! The requests of the admin socket and their limits. The fuzz target includes this file, so it imports nothing from
//! this crate.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The size limit of a request, including its newline: room for several paths.
pub(crate) const REQUEST_BYTES_MAX: usize = 64 << 10;

/// How long a command may wait for the cluster, in milliseconds: at most an hour.
pub(crate) type Timeout = Within<1, 3_600_000>;

/// How long a move, a restore or a recovery may take, in milliseconds: at most a week.
pub(crate) type ExportTimeout = Within<1, 604_800_000>;

/// A validated request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Request {
    // Variants without fields have empty braces, because serde would otherwise ignore their unknown fields instead of
    // rejecting them.
    Status {},
    Ping {},
    Groups {
        #[serde(default)]
        unhealthy: bool,
    },
    Group {
        group: u64,
        timeout_ms: Timeout,
    },
    Top {
        interval_ms: Within<100, 60_000>,
        rows: Within<1, 1000>,
    },
    Drain {
        timeout_ms: Timeout,
    },
    Undrain {},
    Transfer {
        group: u64,
        to: Target,
        timeout_ms: Timeout,
    },
    Compact {
        group: u64,
        timeout_ms: Timeout,
    },
    StopReplica {
        group: u64,
        timeout_ms: Timeout,
    },
    RemoveData {
        group: u64,
        timeout_ms: Timeout,
    },
    FinalizeUpgrade {},
    Cluster {
        name: String,
        #[serde(default, skip_serializing)]
        args: Unparsed,
    },
    ReloadTls {},
    Rebalance {
        #[serde(default)]
        options: Moves,
    },
    Decommission {
        host: u64,
        #[serde(default)]
        options: Moves,
    },
    UndoDecommission {
        host: u64,
    },
    Repair {
        host: u64,
        #[serde(default)]
        options: Moves,
    },
}

/// The options of the requests that move replicas. The executor of the rebalancing plan checks that the values are in
/// range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Moves {
    pub(crate) dry_run: bool,
    pub(crate) replicas: Option<usize>,
    pub(crate) min_zones: Option<usize>,
    pub(crate) no_balance: bool,
    pub(crate) concurrency: Option<usize>,
    pub(crate) per_host: Option<usize>,
    pub(crate) rate: Option<u32>,
    pub(crate) stall_timeout_ms: Option<ExportTimeout>,
    pub(crate) accept_data_loss: bool,
}

/// The arguments of a `cluster` request, which its handler parses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Unparsed;

impl<'de> Deserialize<'de> for Unparsed {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        serde::de::IgnoredAny::deserialize(deserializer).map(|_| Self)
    }
}

/// The target of a leader transfer, identified by its replica ID or by its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Target {
    Replica(u64),
    Host(u64),
}

impl Request {
    pub(crate) fn parse(line: &[u8]) -> Result<Self, String> {
        serde_json::from_slice(line).map_err(|error| format!("invalid request: {error}"))
    }

    /// Whether the request changes nothing. Hosts log all other requests.
    pub(crate) fn is_read_only(&self) -> bool {
        match self {
            Self::Status {} | Self::Ping {} | Self::Groups { .. } | Self::Group { .. } | Self::Top { .. } => true,
            Self::Cluster { name, .. } => matches!(name.as_str(), "groups" | "health" | "hosts" | "ranges" | "watches"),
            _ => false,
        }
    }
}

/// A number in an inclusive range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u64")]
pub(crate) struct Within<const MIN: u64, const MAX: u64>(u64);

impl<const MIN: u64, const MAX: u64> Within<MIN, MAX> {
    pub(crate) fn count(self) -> usize {
        self.0 as usize
    }

    pub(crate) fn millis(self) -> Duration {
        Duration::from_millis(self.0)
    }
}

impl<const MIN: u64, const MAX: u64> TryFrom<u64> for Within<MIN, MAX> {
    type Error = String;

    fn try_from(number: u64) -> Result<Self, String> {
        if (MIN..=MAX).contains(&number) {
            Ok(Self(number))
        } else {
            Err(format!("{number} must be from {MIN} to {MAX}"))
        }
    }
}
