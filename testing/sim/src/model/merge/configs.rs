//! The configurations of the merge models, and the rules that each shows to be needed.

use super::clients::Clients;
use super::groups::Action::{self, Apply, Check, Confirm, Delete, Lag, Lose, Obey, Plan, Recover, Split};
use super::groups::{Groups, Setting, Tail};
use super::range::Step::{Abort, Commit, FinishAbort, FinishCommit, Freeze, Reserve, Retire, Thaw};
use super::storage::Storage;
use super::{Rule, Rules};
use crate::model::search::{Outcome, exhaust};

/// A configuration of one of the models.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The configuration's name on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    subject: Subject,
}

/// The model that a configuration checks.
#[derive(Clone, Copy, Debug)]
enum Subject {
    Groups(Setting),
    Clients,
    Storage,
}

impl Config {
    /// Visits every reachable state, or stops at the first violation. `without` switches one rule off.
    pub fn check(&self, without: Option<Rule>) -> Outcome {
        let rules = Rules { without };
        match self.subject {
            Subject::Groups(setting) => exhaust(&Groups::new(setting, rules)),
            Subject::Clients => exhaust(&Clients::new(rules)),
            Subject::Storage => exhaust(&Storage::new(rules)),
        }
    }
}

/// Two ranges, and one attempt to merge them.
const PAIR: Setting = Setting {
    starts: &[0, 1],
    merges: 1,
    splits: 0,
    recoveries: 0,
    fillers: 0,
    has_timeouts: false,
    has_silent_hosts: false,
    has_admission: false,
    has_backup: false,
    history: &[],
};
/// Three ranges, and two merge attempts.
const ROW: Setting = Setting { starts: &[0, 1, 2], merges: 2, ..PAIR };
/// Two ranges, two merge attempts and a split.
const RESPLIT: Setting = Setting { merges: 2, splits: 1, ..PAIR };
/// Two ranges, one merge attempt, one split, and three losses, recoveries or online restores.
const RESTORE: Setting = Setting { splits: 1, recoveries: 3, has_admission: true, ..PAIR };

/// The middle range has aborted a merge, but the replica that will survive the recovery has not seen the abort.
const LOST_ABORT: &[Action] =
    &[Plan(1), Apply(0, Reserve), Apply(0, Freeze), Lag(1), Apply(0, Abort), Apply(0, Thaw), Apply(0, FinishAbort)];
/// The target's replica that will survive the recovery has not seen the decision to commit or abort.
const LOST_DECISION: &[Action] = &[Plan(0), Apply(0, Reserve), Apply(0, Freeze), Lag(0)];
/// The source's replica that will survive the recovery has not seen Freeze.
const LOST_FREEZE: &[Action] = &[Plan(0), Apply(0, Reserve), Lag(1), Apply(0, Freeze)];
/// The source has been recovered once, and has passed its ownership check.
const RECOVERED: &[Action] = &[Lag(1), Recover(1, Tail::Empty), Check(1), Obey(1)];
/// A recovery has made the middle range forget a merge, and that merge's Freeze has arrived afterwards.
const FORGOTTEN: &[Action] =
    &[Plan(1), Apply(0, Reserve), Lag(1), Recover(1, Tail::Empty), Check(1), Obey(1), Apply(0, Freeze)];
/// One range is left, whose tenure a recovery and a merge have raised.
const HIGH_TENURE: &[Action] = &[
    Lag(1),
    Recover(1, Tail::Empty),
    Check(1),
    Obey(1),
    Plan(0),
    Apply(0, Reserve),
    Apply(0, Freeze),
    Apply(0, Commit),
    Apply(0, Retire),
    Apply(0, FinishCommit),
    Confirm(1),
    Obey(1),
    Delete(1),
];
/// The child is lost but is in a backup, and the parent's replica that will survive the recovery has missed their
/// split.
const LOST_CHILD: &[Action] = &[Lag(0), Split(0, 1), Lag(1), Lose(1)];
/// The source's replica that will survive the recovery has missed a whole merge.
const MISSED_MERGE: &[Action] =
    &[Lag(1), Plan(0), Apply(0, Reserve), Apply(0, Freeze), Apply(0, Commit), Apply(0, Retire), Apply(0, FinishCommit)];
/// The target's replica that will survive the recovery has missed a whole merge, and a split at the old boundary.
const MISSED_RESPLIT: &[Action] = &[
    Lag(0),
    Plan(0),
    Apply(0, Reserve),
    Apply(0, Freeze),
    Apply(0, Commit),
    Apply(0, Retire),
    Apply(0, FinishCommit),
    Split(0, 1),
];
/// Like `MISSED_RESPLIT`, followed by a second merge.
const MISSED_REMERGE: &[Action] = &[
    Lag(0),
    Plan(0),
    Apply(0, Reserve),
    Apply(0, Freeze),
    Apply(0, Commit),
    Apply(0, Retire),
    Apply(0, FinishCommit),
    Split(0, 1),
    Plan(0),
    Apply(1, Reserve),
    Apply(1, Freeze),
    Apply(1, Commit),
    Apply(1, Retire),
    Recover(0, Tail::Empty),
];
const COMMITTED: &[Action] = &[Plan(0), Apply(0, Reserve), Apply(0, Freeze), Apply(0, Commit)];

/// Every configuration.
pub fn all() -> Vec<Config> {
    let groups = |name, about, setting| Config { name, about, subject: Subject::Groups(setting) };
    vec![
        groups(
            "merge-neighbours",
            "three neighbours merge and split at once",
            Setting { splits: 1, has_timeouts: true, ..ROW },
        ),
        groups("merge-old-boundary", "two merges and two splits", Setting { splits: 2, has_timeouts: true, ..RESPLIT }),
        groups("merge-recovery", "a merge, a split and a recovery", Setting { splits: 1, recoveries: 1, ..PAIR }),
        groups("merge-recover-both", "a merge and two recoveries", Setting { recoveries: 2, ..PAIR }),
        groups(
            "merge-recover-split",
            "a merge, a split and two recoveries",
            Setting { splits: 1, recoveries: 2, ..PAIR },
        ),
        groups("merge-recover-thrice", "a merge and three recoveries", Setting { recoveries: 3, ..PAIR }),
        groups(
            "merge-recover-again",
            "the same, after an earlier recovery",
            Setting { recoveries: 4, history: RECOVERED, ..PAIR },
        ),
        groups("merge-recover-retry", "two attempts and two recoveries", Setting { merges: 2, recoveries: 2, ..PAIR }),
        groups("merge-recover-resplit", "two merges, a split and a recovery", Setting { recoveries: 1, ..RESPLIT }),
        groups("merge-recover-row", "three neighbours and a recovery", Setting { recoveries: 1, ..ROW }),
        groups(
            "merge-lost-decision",
            "two merges, a split and two recoveries, of which one loses a decision",
            Setting { recoveries: 2, history: LOST_DECISION, ..RESPLIT },
        ),
        groups(
            "merge-lost-freeze",
            "the same, but one loses a freeze",
            Setting { recoveries: 2, history: LOST_FREEZE, ..RESPLIT },
        ),
        groups(
            "merge-lost-resplit",
            "three losses or recoveries, of which one loses a merge and a split",
            Setting { splits: 1, recoveries: 3, history: MISSED_RESPLIT, ..PAIR },
        ),
        groups(
            "merge-lost-remerge",
            "the same, but it loses a second merge too",
            Setting { recoveries: 3, history: MISSED_REMERGE, ..RESPLIT },
        ),
        groups(
            "merge-lost-abort",
            "three neighbours and two recoveries, after an abort",
            Setting { recoveries: 2, history: LOST_ABORT, ..ROW },
        ),
        groups(
            "merge-forgotten",
            "three neighbours, of which a target forgets its merge and may merge away",
            Setting { recoveries: 2, history: FORGOTTEN, ..ROW },
        ),
        groups(
            "merge-silent-hosts",
            "a merge, a split and a recovery, while hosts list no ranges",
            Setting { splits: 1, recoveries: 1, has_silent_hosts: true, ..PAIR },
        ),
        groups(
            "merge-restore",
            "a merge, and three losses, recoveries or online restores",
            Setting { splits: 0, ..RESTORE },
        ),
        groups(
            "merge-restore-target",
            "a split, and online restores after a survivor has missed a merge",
            Setting { history: MISSED_MERGE, ..RESTORE },
        ),
        groups(
            "merge-restore-merged",
            "a split, a merge, and two losses, recoveries or online restores",
            Setting { starts: &[0], recoveries: 2, ..RESTORE },
        ),
        groups(
            "merge-restore-child",
            "a lost child is restored, and its parent is recovered from before their split",
            Setting { starts: &[0], merges: 0, splits: 2, history: LOST_CHILD, ..RESTORE },
        ),
        groups(
            "merge-fill",
            "a merge, two losses or recoveries, and two empty ranges",
            Setting { recoveries: 2, fillers: 2, ..PAIR },
        ),
        groups(
            "merge-fill-row",
            "three neighbours, a loss and an empty range",
            Setting { recoveries: 1, fillers: 1, ..ROW },
        ),
        groups(
            "merge-fill-split",
            "a merge, a split, two losses or recoveries, and an empty range",
            Setting { splits: 1, recoveries: 2, fillers: 1, ..PAIR },
        ),
        groups(
            "merge-fill-ancestor",
            "an empty range meets a stale ancestor with a high tenure",
            Setting { recoveries: 4, fillers: 1, history: HIGH_TENURE, ..RESTORE },
        ),
        groups(
            "merge-backup",
            "a backup without its lock, two merges and a split",
            Setting { has_backup: true, ..RESPLIT },
        ),
        groups(
            "merge-backup-row",
            "such a backup of three neighbours",
            Setting { has_backup: true, has_timeouts: true, ..ROW },
        ),
        groups(
            "merge-late-backup",
            "such a backup begins after a commit",
            Setting { has_backup: true, history: COMMITTED, ..RESPLIT },
        ),
        Config {
            name: "merge-clients",
            about: "retries, lease reads and a watch cross a merge",
            subject: Subject::Clients,
        },
        Config {
            name: "merge-storage",
            about: "one host's replicas lag, move and get snapshots",
            subject: Subject::Storage,
        },
    ]
}

/// The configuration with this name.
pub fn named(name: &str) -> Option<Config> {
    all().into_iter().find(|config| config.name == name)
}

/// Every rule, with a configuration that fails without it.
pub const RULES: [(Rule, &str); 64] = [
    (Rule::ReserveChecksGeneration, "merge-neighbours"),
    (Rule::FreezeChecksGeneration, "merge-neighbours"),
    (Rule::CommitChecksId, "merge-neighbours"),
    (Rule::FirstDecisionWins, "merge-neighbours"),
    (Rule::ThawChecksId, "merge-neighbours"),
    (Rule::ThawFencesFreeze, "merge-neighbours"),
    (Rule::OnlyIdleRangeSplits, "merge-neighbours"),
    (Rule::NoThawOnTimeout, "merge-neighbours"),
    (Rule::ConsistentView, "merge-old-boundary"),
    (Rule::FrozenRangeChecks, "merge-recovery"),
    (Rule::NewEpochChecks, "merge-recovery"),
    (Rule::NewEpochEndsMerge, "merge-recovery"),
    (Rule::ReplayedChildChecks, "merge-recovery"),
    (Rule::WaitForReservation, "merge-recovery"),
    (Rule::WaitForFrozen, "merge-recovery"),
    (Rule::RetiredRangeRevives, "merge-recovery"),
    (Rule::RevivalNeedsRollback, "merge-recovery"),
    (Rule::SealBeforeDeletion, "merge-recovery"),
    (Rule::SourceOfLostTargetRetires, "merge-recovery"),
    (Rule::CommandsCheckEpoch, "merge-recover-both"),
    (Rule::VerdictChecksVersion, "merge-recover-both"),
    (Rule::WaitForLoser, "merge-recover-both"),
    (Rule::ThawRaisesTenure, "merge-recover-both"),
    (Rule::SealOnlyIfServed, "merge-recover-both"),
    (Rule::DeletionChecksEpoch, "merge-recover-both"),
    (Rule::WaitForRetiredNeighbour, "merge-recovery"),
    (Rule::LoserIsSuperseded, "merge-lost-remerge"),
    (Rule::RevivalChecksGeneration, "merge-recover-split"),
    (Rule::RevivalNeedsCheck, "merge-lost-resplit"),
    (Rule::WaitForFrozenNeighbour, "merge-recovery"),
    (Rule::SplitKeepsTenure, "merge-recover-split"),
    (Rule::ResumeRaisesTenure, "merge-recover-again"),
    (Rule::RevivedRangeChecks, "merge-recover-row"),
    (Rule::FinishNamesDecision, "merge-lost-abort"),
    (Rule::AnnexHasOwnTenure, "merge-lost-abort"),
    (Rule::WaitForRevival, "merge-recover-resplit"),
    (Rule::SucceededTargetIsNotLost, "merge-forgotten"),
    (Rule::SuccessorNeedNotServe, "merge-forgotten"),
    (Rule::RecoveryListsRanges, "merge-silent-hosts"),
    (Rule::ViewHasLastChild, "merge-silent-hosts"),
    (Rule::RestoreRefusesMergedOwner, "merge-restore-target"),
    (Rule::RestoreRefusesOlderOwner, "merge-restore-merged"),
    (Rule::RestoreRefusesOtherExport, "merge-restore"),
    (Rule::FillerChecks, "merge-fill"),
    (Rule::ResumeAboveView, "merge-fill-ancestor"),
    (Rule::RestoreNeedsGap, "merge-fill-ancestor"),
    (Rule::BackupChecksCover, "merge-late-backup"),
    (Rule::BackupHasOnlyIdleRanges, "merge-late-backup"),
    (Rule::FrozenRefusesWrites, "merge-clients"),
    (Rule::FrozenRefusesReads, "merge-clients"),
    (Rule::FrozenRefusesDescribe, "merge-clients"),
    (Rule::LeaseReadWaitsForCommit, "merge-clients"),
    (Rule::ReadRowsWhenFrozen, "merge-clients"),
    (Rule::RetryAtSource, "merge-clients"),
    (Rule::SessionKeepsRefusal, "merge-clients"),
    (Rule::RetiredKeepsSessions, "merge-clients"),
    (Rule::DeletedMeansUnknown, "merge-clients"),
    (Rule::CheckCursorsWhenFrozen, "merge-clients"),
    (Rule::CursorIsAcknowledged, "merge-clients"),
    (Rule::CursorIsOnTarget, "merge-clients"),
    (Rule::StreamsOmitSteps, "merge-clients"),
    (Rule::WatchFiltersBySpan, "merge-clients"),
    (Rule::CommitCarriesRows, "merge-storage"),
    (Rule::CommitUsesNewPrefix, "merge-storage"),
];
