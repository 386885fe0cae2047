//! Limits the warnings about failed handshakes, which a refused host repeats for as long as it runs.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The minimum interval between two warnings with the same cause.
const INTERVAL: Duration = Duration::from_secs(30);
/// The most causes that are logged per interval. Their text may come from anyone who can connect.
const CAUSES_MAX: usize = 256;

/// The causes that were logged recently, and when.
#[derive(Debug, Default)]
pub(super) struct Warnings(Mutex<BTreeMap<String, Instant>>);

impl Warnings {
    /// Whether to log a warning with this cause now.
    pub(super) fn is_due(&self, now: Instant, cause: String) -> bool {
        let mut logged = self.0.lock();
        logged.retain(|_, at| now < *at + INTERVAL);
        logged.len() < CAUSES_MAX && !logged.contains_key(&cause) && logged.insert(cause, now).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_logged_once_per_interval() {
        let (warnings, start) = (Warnings::default(), Instant::now());
        let is_due = |seconds, cause: &str| warnings.is_due(start + Duration::from_secs(seconds), cause.to_owned());
        assert_eq!([is_due(0, "a"), is_due(1, "b"), is_due(29, "a"), is_due(30, "a")], [true, true, false, true]);
        assert_eq!((0..1000).filter(|n| is_due(100, &n.to_string())).count(), CAUSES_MAX);
    }
}
