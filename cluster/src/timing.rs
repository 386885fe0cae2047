//! The waits that the cluster layer's operations share, and those that tests shorten.
//!
//! Invariant: safety depends on none of these waits. A wait after which a busy host counts as down is a constant,
//! because a test on a loaded machine needs it as much as production does.

use std::time::Duration;

/// How long a host has to answer a small call.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a host that is not known to be down may take to connect, or to start.
pub(crate) const CONNECT_GRACE: Duration = Duration::from_secs(3);

/// The intervals of a host's background tasks, and how long they wait before they take over unfinished work.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// The interval of the tasks that cost a few small calls.
    pub(crate) tick: Duration,
    /// The shortest interval of the tasks that examine all groups of a cluster that needs no work.
    pub(crate) survey_interval: Duration,
    /// The first delay before a host searches for the group of a replica without a leader. Later delays double.
    pub(crate) search_delay: Duration,
    /// The age at which the catalog's leader first takes over an unfinished operation. Later delays double.
    pub(crate) takeover_delay: Duration,
    /// How long the catalog's leader keeps a lock that is not renewed.
    pub(crate) lock_lease: Duration,
    pub(crate) lock_renewal_interval: Duration,
    /// The shortest time without progress after which a running replica counts as stuck. A shorter time could mistake a
    /// busy host for a stuck replica.
    pub(crate) progress_timeout: Duration,
    /// How long a backup keeps retrying the hosts that do not answer and may have a group that no other host has
    /// reported.
    pub(crate) inventory_retry: Duration,
}

impl Timing {
    /// The timing of every host outside Longboat's own tests.
    pub const DEFAULT: Self = Self {
        tick: Duration::from_secs(1),
        survey_interval: Duration::from_secs(5),
        search_delay: Duration::from_secs(2),
        takeover_delay: Duration::from_secs(3),
        lock_lease: Duration::from_secs(15),
        lock_renewal_interval: Duration::from_secs(2),
        progress_timeout: Duration::from_secs(15),
        inventory_retry: Duration::from_secs(10),
    };

    /// For tests with a few groups on one machine.
    pub const SHORT: Self = Self {
        tick: Duration::from_millis(400),
        survey_interval: Duration::from_secs(2),
        search_delay: Duration::from_secs(1),
        takeover_delay: Duration::from_secs(2),
        lock_lease: Duration::from_secs(8),
        lock_renewal_interval: Duration::from_secs(1),
        progress_timeout: Duration::from_secs(8),
        inventory_retry: Duration::from_secs(4),
    };
}
