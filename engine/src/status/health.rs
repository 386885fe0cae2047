//! The health of a host: the one value that decides where leaders, replicas and requests go.
//!
//! Invariant: health affects only liveness. An unfit host still counts for quorums.

use crate::status::named_enum;
use serde::{Deserialize, Serialize};
use std::fmt;

/// How well a host can serve.
///
/// The health serializes as `{"state": "degraded", "cause": "slow_disk"}`. A fit host has no cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "Fields", try_from = "Fields")]
#[non_exhaustive]
pub enum HostHealth {
    /// Nothing is known to be wrong.
    #[default]
    Fit,
    /// The host replicates and answers, but should not lead.
    Degraded(HealthCause),
    /// The host cannot be relied on to replicate.
    Unfit(HealthCause),
}

named_enum! {
    /// Why a host is not fit.
    HealthCause {
        /// The host is being drained.
        Draining = "draining",
        /// The host's free disk space is below the reserve. Below half of the reserve, the host is unfit.
        LowDiskSpace = "low_disk_space",
        /// The host's log syncs take much longer than its peers' syncs.
        SlowDisk = "slow_disk",
        /// A log write does not complete. The host stays degraded for a while afterwards.
        DiskStalled = "disk_stalled",
        /// A worker thread makes no progress. The host stays degraded for a while afterwards.
        WorkerStalled = "worker_stalled",
        /// The observing host hears nothing from the host.
        Unreachable = "unreachable",
        /// The host does not keep up with the observing host's leaders.
        Lagging = "lagging",
        /// The host has stopped serving.
        Failed = "failed",
        /// A call in the host's snapshot directory is stalled, or was stalled a moment ago. The host's log may still
        /// work.
        SnapshotsStalled = "snapshots_stalled",
        /// The RocksDB of the host's range store stops or throttles writes, or did so a moment ago. The host's log may
        /// still work.
        StoreStalled = "store_stalled",
    }
}

impl HostHealth {
    /// Whether the host is [fit](Self::Fit).
    pub fn is_fit(self) -> bool {
        self == Self::Fit
    }

    /// Whether the host is [unfit](Self::Unfit).
    pub fn is_unfit(self) -> bool {
        matches!(self, Self::Unfit(_))
    }

    /// The name of the state: `fit`, `degraded` or `unfit`.
    pub const fn state(self) -> &'static str {
        match self {
            Self::Fit => "fit",
            Self::Degraded(_) => "degraded",
            Self::Unfit(_) => "unfit",
        }
    }

    /// Why the host is not fit.
    pub const fn cause(self) -> Option<HealthCause> {
        match self {
            Self::Fit => None,
            Self::Degraded(cause) | Self::Unfit(cause) => Some(cause),
        }
    }

    /// The number that stands for this value on the wire.
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Fit => 0,
            Self::Degraded(cause) => DEGRADED | cause as u8,
            Self::Unfit(cause) => UNFIT | cause as u8,
        }
    }

    pub(crate) fn from_code(code: u8) -> Option<Self> {
        let cause = HealthCause::ALL.get(usize::from(code & !(DEGRADED | UNFIT))).copied();
        match code & (DEGRADED | UNFIT) {
            DEGRADED => cause.map(Self::Degraded),
            UNFIT => cause.map(Self::Unfit),
            _ => (code == 0).then_some(Self::Fit),
        }
    }
}

impl HealthCause {
    /// What an operator can do about this state of health. The text may change between releases.
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::Draining => "restart it, or run `longboat drain --undo` there",
            Self::LowDiskSpace => "add disk space, or delete rows, unused watches or other files there",
            Self::SlowDisk | Self::DiskStalled | Self::SnapshotsStalled => {
                "check its disk; if that does not recover, run `longboat decommission HOST`"
            }
            Self::StoreStalled => "its compactions cannot keep up; lower the write rate, add hosts, or check its disk",
            Self::WorkerStalled => "run `longboat status` there to look for stalled state machines, or restart it",
            Self::Unreachable => "check its process and the network",
            Self::Lagging => "check its network link and its disk",
            Self::Failed => "see its log, and restart it",
        }
    }
}

impl fmt::Display for HostHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cause() {
            Some(cause) => write!(f, "{} ({cause})", self.state()),
            None => f.write_str(self.state()),
        }
    }
}

/// The state's bits in a code. The other bits are the cause's position in [`HealthCause::ALL`].
const DEGRADED: u8 = 0x40;
const UNFIT: u8 = 0x80;

/// The serialized form of [`HostHealth`].
#[derive(Serialize, Deserialize)]
struct Fields {
    state: String,
    cause: Option<HealthCause>,
}

impl From<HostHealth> for Fields {
    fn from(health: HostHealth) -> Self {
        Self { state: health.state().to_owned(), cause: health.cause() }
    }
}

impl TryFrom<Fields> for HostHealth {
    type Error = &'static str;

    fn try_from(Fields { state, cause }: Fields) -> Result<Self, Self::Error> {
        match (state.as_str(), cause) {
            ("fit", None) => Ok(Self::Fit),
            ("degraded", Some(cause)) => Ok(Self::Degraded(cause)),
            ("unfit", Some(cause)) => Ok(Self::Unfit(cause)),
            _ => Err("a host is fit without a cause, or degraded or unfit with one"),
        }
    }
}

/// A slow disk syncs at least this slowly, and this many times slower than its peers. Both thresholds are halved once
/// the disk counts as slow.
const SLOW_SYNC_NANOS: u64 = 100_000_000;
const SLOW_FACTOR: u64 = 4;

/// Whether a disk that syncs in `nanos` looks slow compared with a disk that syncs in `other_nanos`.
pub(crate) fn looks_slow(nanos: u64, other_nanos: u64) -> bool {
    nanos >= SLOW_SYNC_NANOS.max(other_nanos.saturating_mul(SLOW_FACTOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> Vec<HostHealth> {
        (0..=u8::MAX).filter_map(HostHealth::from_code).collect()
    }

    #[test]
    fn every_value_has_one_code() {
        assert_eq!(all().len(), 1 + 2 * HealthCause::ALL.len());
        assert!(all().into_iter().all(|health| HostHealth::from_code(health.code()) == Some(health)));
        assert_eq!(HostHealth::Degraded(HealthCause::SlowDisk).code(), 0x42);
        assert_eq!(HostHealth::Unfit(HealthCause::WorkerStalled).code(), 0x84);
    }
}
