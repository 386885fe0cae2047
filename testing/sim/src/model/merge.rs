//! The protocol that merges two neighbouring ranges, and its exhaustive check. `longboat-ranges` implements it.
//!
//! `groups` models a key space with merges, splits, recoveries, backups and lost ranges, on the commands of `range`,
//! the check of `verdict` and the online restore of `admission`. `clients` models retries, lease reads and a watch, and
//! `storage` one host's lagging replicas. As in [`split`](super::split), every [`Rule`] can be switched off, and the
//! search must then find a counterexample. These models contain no production code and use only `std`.
//!
//! The *target* T absorbs its right neighbour, the *source* S. At most one group serves a key, and it has every
//! acknowledged write that no recovery has destroyed.
//!
//! # State
//!
//! All of this is in the replicated descriptor. A range's first key never changes.
//!
//! - The *version* is the incarnation of the group (its identity, with the epoch) and the generation. Every change of
//!   the descriptor raises the generation, including that of a fixed boundary.
//! - The *tenure* ranks copies of a key after a recovery. It rises when keys come back into service or change groups in
//!   a merge. A split copies it. The generation cannot do this job, because a replayed split raises it too.
//! - The *annex* is the first key and the tenure of what a Commit has added. To *join* it, the range takes the higher
//!   of the two tenures for all its keys, and forgets the annex.
//!
//! | State | Serves | Meaning |
//! | --- | --- | --- |
//! | `Serving` | yes | Idle. Only in this state may a range split, fix its boundary, or enter a merge. |
//! | `Reserved` | yes | T has the merge's unique ID, and S's group, version and span. |
//! | `Committed`, `Aborted` | yes | T has decided, and keeps that record. |
//! | `Frozen` | no | S has the merge's ID. |
//! | `Checking` | no | Another range may have its keys. |
//! | `Retired` | no | Another range has taken its keys. It keeps its rows and sessions. |
//! | `Superseded` | no | It is retired, and a check has found that another range has later rows of its first key. |
//! | `Sealed` | no | It will never serve again, and may be deleted. |
//!
//! A range that does not serve refuses writes, reads, scans and `Describe`. A frozen or checking one says to retry, and
//! the others that they are not the owner. Routing and the cover of a key space ignore retired and sealed ranges.
//!
//! # Commands
//!
//! A command whose condition fails changes nothing. Any of them may be delayed or repeated. Change streams omit them,
//! except Revive, which a watch reports like a new epoch.
//!
//! | Command | At | Condition | Effect |
//! | --- | --- | --- | --- |
//! | Reserve | T | `Serving`, at the version that the driver read | `Reserved` |
//! | Freeze | S | `Serving`, at the reserved version | `Frozen` |
//! | Commit, with S's rows, tenure and generation | T | `Reserved` for this ID | `Committed`. The span and rows include S's, the generation exceeds both, and the annex has S's tenure + 1. Above the size limit, it acts as Abort. |
//! | Abort | T | `Reserved` for this ID | `Aborted` |
//! | Retire | S | `Frozen` for this ID | `Retired`, with the generation that Commit gave T |
//! | Thaw | S | `Frozen` for this ID | `Serving`, tenure + 2 |
//! | | | `Serving`, at the reserved version | Only the generation rises, which stops a late Freeze. |
//! | Finish, with the decision | T | that decision, for this ID | `Serving`. Joins the annex. |
//! | Doubt | S | the version that was checked | `Checking` |
//! | Retire, as a verdict | S | the same | As Retire above |
//! | Resume, with the view's highest tenure | any | the same | `Serving`. Joins the annex. Takes the highest of that tenure, its own and a floor, + 2. The floor rises with the date, which the model omits. |
//! | Yield, at the first key | any | the same | `Superseded` |
//! | Yield, at a later key | any | the same | Drops the span, rows and annex from that key on. Still `Checking`. |
//! | Revive | any | the same | `Checking` |
//! | Seal | any | the same | `Sealed` |
//!
//! Commit writes T's rows and S's under a new local prefix, in one switch. It never reads the local replica of S.
//!
//! # The driver
//!
//! A leader acts on its own range's state, so a successor resumes and two drivers do no harm. All its reads are
//! linearizable.
//!
//! | State | The leader |
//! | --- | --- |
//! | `Serving` | May read its right neighbour, and send Reserve if that is `Serving`, adjacent, small and not fixed. |
//! | `Reserved` | Sends Freeze. Reads S's rows, in a lookup that requires `Frozen` for this ID. Then checks the cursors, and sends Commit. Sends Abort if any of this fails or takes too long. |
//! | `Committed`, `Aborted` | Sends Retire or Thaw until S has applied it, with or without effect, or is known to be deleted or gone. Then sends Finish. |
//! | `Frozen` | Sends Doubt if T has forgotten the merge, and makes the check if T is missing. It never thaws by itself. |
//! | `Checking` | Repeats the check, and sends its verdict. |
//! | `Retired`, `Superseded` | Waits for as long as clients retry. Sends Seal once it has seen each of its keys in service, not necessarily at one moment. Makes the check otherwise. |
//! | `Sealed` | Deletes the group, conditional on the incarnation in which it read that state. |
//!
//! # Recovery and restore
//!
//! In a new epoch, a range that is not retired or sealed is `Checking` before it serves anything. It forgets its part
//! in a merge, but keeps its annex. So is every child that the recovery's replay splits off.
//!
//! The *check* needs the descriptors of the key space at one moment, which may be long before its verdict is applied.
//! Read every group that the catalog or a host lists, and the last child of each, until two passes are equal. One such
//! view serves any number of checks. Only a group that is sealed, deleted or gone (no surviving replica has its state)
//! may be left out. Hosts may be unreachable, so a recovery has the catalog list the survivors' ranges first.
//!
//! A range *loses* a key to another that serves it, or that is `Checking` with a higher tenure for it. The later first
//! key breaks a tie, and then the higher group ID, so a range outranks its ancestors. A retired range *can revive* if
//! it does not lose its first key, no frozen range has that key, and it *follows an older range* or outranks a checking
//! range at the first key that they share. The former means that it is not superseded, and that a checking range ends
//! at its first key and has no higher generation. Either shows that a group has just gone back to a state from before
//! it retired. If the owner of its keys is merely gone, a backup may have newer rows.
//!
//! | A range that is | Finds, in this order | Verdict |
//! | --- | --- | --- |
//! | `Checking` | One of its keys is reserved, or in a frozen range. | wait |
//! | | The first key that it loses goes only to checking ranges that may give it up: each loses an earlier key or waits for a merge, or some range can revive. | wait |
//! | | It loses a key. | Yield, at the first such key |
//! | | It overlaps a range that is `Checking` or can revive. | wait |
//! | | A range that begins at its end is frozen, or follows an older range. | wait |
//! | | none of these | Resume |
//! | `Frozen` | T is in the view. | wait |
//! | | T has a *successor*: a range with the key before S that serves, or that is not retired and has a higher generation than T's decision would have. | Doubt |
//! | | neither, so T may have committed and served newer rows | Retire |
//! | `Retired`, `Superseded` | It can revive. | Revive |
//! | | It follows an older range. | Yield, at its first key |
//! | | neither | wait |
//!
//! So a range announces its claim before it looks for others, and serves only once they have withdrawn theirs. A
//! retired range revives only during a check, which settles the matter: a later loss brings nothing back. Keys stay
//! without a range only if a group is gone or has reverted to an earlier state, and no retired range can revive. That
//! *gap* needs an operator.
//!
//! # Gaps
//!
//! An online restore admits an export that begins in a gap and meets no other export. The restore skips an export whose
//! keys all have owners. It refuses instead if such an owner or its ancestor has begun a new epoch, and any of three
//! conditions holds. First, the owner has no higher generation. Second, it had merged by the time of the backup. Third,
//! it is another range of the backup, although the exported range is lost and not merged.
//!
//! `fill_gaps` waits until no range is `Checking`. It sends Revive to the retired ranges that begin in the first gap.
//! If there are none, it creates an empty range from there to the last key, which is `Checking` with tenure 0.
//!
//! # Backups
//!
//! A backup omits retired and sealed ranges. It is complete only if all other exports are `Serving`, and cover the key
//! space exactly once. The driver holds the catalog's lock from before Reserve, and for a deletion, so that backups
//! succeed and an operator's deletion sees the merge. No invariant here depends on it.
//!
//! # Clients
//!
//! - A command without an answer is retried only at S. S's session records a refusal like any result, and the client
//!   then uses a new sequence number. If S is deleted first, the outcome is unknown.
//! - A lease read waits for the commit index that its leader has published, and checks the state in the lookup.
//! - After Freeze, the driver checks that each unexpired cursor of S has acknowledged everything, and exists on T.
//!   Checking before Reserve too only saves a pause.
//! - A watch confirms each cursor that it creates with `Describe`. It skips commands outside its span, whose ends a
//!   merge may have removed meanwhile. The stream of a merged range ends without an error.

mod admission;
mod clients;
mod configs;
mod groups;
mod range;
mod storage;
mod verdict;

pub use configs::{Config, RULES, all, named};

/// A rule of the merge protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Reserve is conditional on the target's generation.
    ReserveChecksGeneration,
    /// Freeze is conditional on the source's generation.
    FreezeChecksGeneration,
    /// Reserve and Freeze are conditional on the epoch too, because a recovery repeats generations.
    CommandsCheckEpoch,
    /// Commit is conditional on the merge's ID.
    CommitChecksId,
    /// Commit does nothing after Abort.
    FirstDecisionWins,
    /// Thaw is conditional on the merge's ID.
    ThawChecksId,
    /// Thaw raises the generation of a source that Freeze has not reached.
    ThawFencesFreeze,
    /// Finish is conditional on the decision.
    FinishNamesDecision,
    /// Only an idle range splits.
    OnlyIdleRangeSplits,
    /// A frozen range does not serve after a timeout.
    NoThawOnTimeout,
    /// A frozen range begins a check after a timeout, instead of serving.
    FrozenRangeChecks,
    /// A frozen range whose target is lost retires: the target may have served newer rows.
    SourceOfLostTargetRetires,
    /// A frozen range checks, instead of retiring, if another range has taken the place of its target.
    SucceededTargetIsNotLost,
    /// The range that has taken the target's place may be frozen or checking.
    SuccessorNeedNotServe,
    /// A range checks in each new epoch.
    NewEpochChecks,
    /// A target forgets its reservation in a new epoch.
    NewEpochEndsMerge,
    /// The child of a split that a recovery replays checks too.
    ReplayedChildChecks,
    /// A check uses the descriptors of one moment.
    ConsistentView,
    /// A recovery has the catalog list the survivors' ranges before any of them checks.
    RecoveryListsRanges,
    /// A check reads the last child of each range, which the catalog may not list yet.
    ViewHasLastChild,
    /// A verdict is conditional on the version that was checked.
    VerdictChecksVersion,
    /// A check waits while its keys are reserved: a Commit may be on its way.
    WaitForReservation,
    /// A check waits while its keys are in a frozen range: a Thaw may be on its way.
    WaitForFrozen,
    /// The winner of a check waits until the loser has yielded.
    WaitForLoser,
    /// A check waits for a retired range that can revive.
    WaitForRevival,
    /// A range that has reverted to an earlier state waits until its retired right neighbour has revived, or is
    /// superseded.
    WaitForRetiredNeighbour,
    /// A reverted range waits for a frozen right neighbour too, because a Retire may be on its way.
    WaitForFrozenNeighbour,
    /// A retired range does not revive for a left neighbour that has passed its check.
    RevivalNeedsCheck,
    /// A range that yields all its keys in a check is superseded too.
    LoserIsSuperseded,
    /// A split does not raise the tenure.
    SplitKeepsTenure,
    /// Thaw raises the tenure above that of a Commit that lost.
    ThawRaisesTenure,
    /// Resume raises the tenure too, as Thaw does.
    ResumeRaisesTenure,
    /// Resume exceeds every tenure in the view: a range that fills a gap cannot know the tenure of the lost range.
    ResumeAboveView,
    /// A range that fills a gap checks before it serves.
    FillerChecks,
    /// Commit leaves the tenure of the target's own keys as it is.
    AnnexHasOwnTenure,
    /// A retired range revives if its target has lost the Commit.
    RetiredRangeRevives,
    /// A retired range does not revive if its target is merely gone.
    RevivalNeedsRollback,
    /// A retired range does not revive if its target has split the keys off again, and that child is gone.
    RevivalChecksGeneration,
    /// A revived range checks before it serves.
    RevivedRangeChecks,
    /// A range is sealed only if others serve all its keys.
    SealOnlyIfServed,
    /// Only a sealed range is deleted.
    SealBeforeDeletion,
    /// The deletion is conditional on the epoch of the Seal.
    DeletionChecksEpoch,
    /// An online restore admits a range only if it begins in a gap, and meets no other.
    RestoreNeedsGap,
    /// An online restore is refused if an owner of the export's keys has begun a new epoch, and has no higher
    /// generation.
    RestoreRefusesOlderOwner,
    /// An online restore is refused if an owner of the export's keys, or an ancestor of that owner, has begun a new
    /// epoch and had merged by the time of the backup.
    RestoreRefusesMergedOwner,
    /// An online restore is refused if the range is lost, and an owner of the export's keys is or descends from another
    /// export, with a new epoch since the backup.
    RestoreRefusesOtherExport,
    /// The exports of a complete backup cover the key space exactly once.
    BackupChecksCover,
    /// No export of a complete backup is in a merge or a check.
    BackupHasOnlyIdleRanges,
    /// A frozen range refuses writes.
    FrozenRefusesWrites,
    /// A frozen range refuses reads.
    FrozenRefusesReads,
    /// A frozen range does not confirm a new cursor.
    FrozenRefusesDescribe,
    /// A lease read waits until its leader has applied what is committed.
    LeaseReadWaitsForCommit,
    /// The driver reads the rows only while the source is frozen.
    ReadRowsWhenFrozen,
    /// A command is retried at the source until the source answers.
    RetryAtSource,
    /// A session records the refusal of a frozen range.
    SessionKeepsRefusal,
    /// A retired range keeps its sessions.
    RetiredKeepsSessions,
    /// A command without an answer is not resent when its group is deleted.
    DeletedMeansUnknown,
    /// The driver checks the cursors while the source is frozen.
    CheckCursorsWhenFrozen,
    /// The source's cursors have acknowledged every change, not just read it.
    CursorIsAcknowledged,
    /// The source's cursors exist on the target.
    CursorIsOnTarget,
    /// Change streams omit Commit.
    StreamsOmitSteps,
    /// A watch skips commands outside its span.
    WatchFiltersBySpan,
    /// Commit has the source's rows.
    CommitCarriesRows,
    /// Commit writes under a new prefix.
    CommitUsesNewPrefix,
}

type Rules = super::search::Rules<Rule>;
