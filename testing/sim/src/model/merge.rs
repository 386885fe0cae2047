//! The protocol that merges two neighbouring ranges, and its exhaustive check. `longboat-ranges` implements it.
//!
//! `groups` models a key space with merges, splits, recoveries, backups and lost ranges. It uses `range` for the
//! commands, `verdict` for the ownership check and `admission` for online restores. `clients` models retries, lease
//! reads and a watch, and `storage` one host's lagging replicas. As in [`split`](super::split), every [`Rule`] can be
//! switched off, and the search must then find a counterexample. These models contain no production code and use only
//! `std`.
//!
//! The *target* T absorbs its right neighbour, the *source* S. At most one group serves a key, and it has every
//! acknowledged write that no recovery has destroyed.
//!
//! # State
//!
//! A range keeps all of the following state in its replicated descriptor. A range's first key never changes.
//!
//! - The *version* is the incarnation of the group (its identity, with the epoch) and the generation. Every change of
//!   the descriptor raises the generation, including that of a fixed boundary.
//! - The *tenure* is a number that decides which copy of a key is newer after a recovery. It rises when keys come back
//!   into service or change groups in a merge. The child of a split inherits it. The generation cannot rank the copies,
//!   because a replayed split raises the generation too.
//! - The *annex* records the first key and the tenure of the keys that a Commit has added to the range. To *join* the
//!   annex, the range adopts the higher of its own tenure and the annex's for all its keys, and forgets the annex.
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
//! A range that does not serve refuses writes, reads, scans and `Describe`. A frozen or checking range tells the client
//! to retry, and the other non-serving ranges answer that they do not own the key. Retired and sealed ranges are
//! ignored in routing, and in deciding whether the ranges cover the key space.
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
//! A range's leader chooses its next step from the range's replicated state. So a new leader resumes where the old one
//! stopped, and two concurrent drivers do no harm. All of a driver's reads are linearizable.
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
//! In a new epoch, a range that is not retired or sealed enters `Checking` before it serves anything. It forgets its
//! part in a merge, but keeps its annex. Every child that is split off while the recovery replays the log enters
//! `Checking` too.
//!
//! The *check* decides which keys a range may serve. It needs a *view*: the descriptors of the whole key space as of
//! one moment, which may be long before its verdict is applied. To get one, read every group that the catalog or a host
//! lists, and the last child of each, until two passes give equal results. One view can be used for any number of
//! checks. Only a group that is sealed, deleted or gone (no surviving replica has its state) may be left out. Hosts may
//! be unreachable during a check, so a recovery first records the survivors' ranges in the catalog.
//!
//! A range *loses* a key to another that serves it, or that is `Checking` with a higher tenure for it. The later first
//! key breaks a tie, and then the higher group ID, so a range outranks its ancestors. A retired range *can revive* if
//! it does not lose its first key, no frozen range has that key, and it *follows an older range* or outranks a checking
//! range at the first key that they share. A retired range follows an older range if it is not superseded, and a
//! checking range with no higher generation ends at its first key. Either condition shows that another group has just
//! reverted to a state from before the range retired. The range does not revive if the owner of its keys is merely
//! gone, since a backup may have newer rows.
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
//! A range thus announces its claim to its keys before it looks for rival claims, and serves only once the rivals have
//! withdrawn theirs. A retired range revives only during a check, and that decision is final: losing another group
//! later does not revive it. Keys stay without a range only if a group is gone or has reverted to an earlier state, and
//! no retired range can revive. That *gap* needs an operator.
//!
//! # Gaps
//!
//! An online restore admits an export whose span begins in a gap and overlaps no other gap. The restore skips an export
//! whose keys all have owners. It fails instead if such an owner or its ancestor has begun a new epoch, and any of
//! three conditions holds. First, the owner's generation is not higher than the export's. Second, the owner had already
//! been merged away when the backup was taken. Third, the owner is another range of the backup, although the exported
//! range is lost and not merged.
//!
//! `fill_gaps` waits until no range is `Checking`. It sends Revive to the retired ranges that begin in the first gap.
//! If there are none, it creates an empty range from there to the last key, which is `Checking` with tenure 0.
//!
//! # Backups
//!
//! A backup omits retired and sealed ranges. It is complete only if all other exports are `Serving`, and cover the key
//! space exactly once. The driver takes the catalog's lock before it sends Reserve, and also to delete a range. This
//! lets backups succeed, and lets an operator's deletion notice the merge. No invariant of this model depends on that
//! lock.
//!
//! # Clients
//!
//! - A command without an answer is retried only at S. S's session records a refusal like any result, and the client
//!   then uses a new sequence number. If S is deleted first, the outcome is unknown.
//! - A lease read waits for the commit index that its leader has published, and checks the state in the lookup.
//! - After Freeze, the driver checks that each unexpired cursor of S has acknowledged everything, and exists on T. An
//!   extra check before Reserve is only an optimization, which avoids freezing S for a merge that would abort.
//! - A watch confirms each cursor that it creates with `Describe`. It skips commands outside its span, because a merge
//!   may have extended a watched range beyond that span. The stream of a merged range ends without an error.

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
    /// Reserve and Freeze are conditional on the epoch too, because generation numbers can be reused after a recovery.
    CommandsCheckEpoch,
    /// Commit is conditional on the merge's ID.
    CommitChecksId,
    /// Commit does nothing after Abort.
    FirstDecisionWins,
    /// Thaw is conditional on the merge's ID.
    ThawChecksId,
    /// A Thaw that reaches the source before Freeze raises the source's generation, so that the late Freeze has no
    /// effect.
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
    /// A frozen range whose target is missing begins a check, instead of retiring, if another range has taken the
    /// target's place.
    SucceededTargetIsNotLost,
    /// The range that has taken the target's place may be frozen or checking.
    SuccessorNeedNotServe,
    /// A range runs the ownership check at the start of each new epoch.
    NewEpochChecks,
    /// A target forgets its reservation in a new epoch.
    NewEpochEndsMerge,
    /// A child that is split off while a recovery replays the log also runs the ownership check.
    ReplayedChildChecks,
    /// A check uses the descriptors of one moment.
    ConsistentView,
    /// A recovery records the survivors' ranges in the catalog before any of them runs its ownership check.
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
    /// Thaw raises the source's tenure above the tenure that the aborted merge's Commit would have given its keys.
    ThawRaisesTenure,
    /// Resume raises the range's tenure, as Thaw does.
    ResumeRaisesTenure,
    /// Resume sets a tenure above every tenure in the check's view, because a range that fills a gap cannot know the
    /// tenure of the lost range.
    ResumeAboveView,
    /// A range that fills a gap runs the ownership check before it serves.
    FillerChecks,
    /// Commit leaves the tenure of the target's own keys as it is.
    AnnexHasOwnTenure,
    /// A retired range revives if its target has lost the Commit.
    RetiredRangeRevives,
    /// A retired range does not revive if its target is merely gone.
    RevivalNeedsRollback,
    /// A retired range does not revive if its target has split the keys off again, and that child is gone.
    RevivalChecksGeneration,
    /// A revived range runs the ownership check before it serves.
    RevivedRangeChecks,
    /// A range is sealed only if others serve all its keys.
    SealOnlyIfServed,
    /// Only a sealed range is deleted.
    SealBeforeDeletion,
    /// The deletion is conditional on the epoch of the Seal.
    DeletionChecksEpoch,
    /// An online restore admits a range only if its span begins in a gap and overlaps no other gap.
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
    /// The driver checks the change stream cursors only once the source is frozen.
    CheckCursorsWhenFrozen,
    /// The merge commits only if the source's cursors have acknowledged every change, not just read it.
    CursorIsAcknowledged,
    /// The merge commits only if each of the source's cursors also exists on the target.
    CursorIsOnTarget,
    /// Change streams omit Commit.
    StreamsOmitSteps,
    /// A watch skips commands outside its span.
    WatchFiltersBySpan,
    /// The Commit command carries a copy of the source's rows.
    CommitCarriesRows,
    /// Commit writes the merged rows under a new local key prefix.
    CommitUsesNewPrefix,
}

type Rules = super::search::Rules<Rule>;
