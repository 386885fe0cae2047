//! What the tests of recoveries share.

use longboat::{ClusterError, NodeHost, RecoverOptions, RecoveryReport};
use testkit::until;

/// Runs a recovery. A host that has just responded is refused for some seconds, so this function retries until that
/// time has passed.
#[track_caller]
pub(crate) fn run_recovery(host: &NodeHost, options: RecoverOptions) -> Result<RecoveryReport, ClusterError> {
    until("the lost hosts to fall silent", || match host.cluster().recover(options.clone()).wait() {
        Err(ClusterError::LostHostAnswers(_)) => None,
        outcome => Some(outcome),
    })
}
