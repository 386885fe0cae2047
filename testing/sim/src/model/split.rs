//! An exhaustive check of the split protocol, on three abstract models.
//!
//! `replicas` models how the replicas of the parent hand a part of their state to the replicas of the child. `sessions`
//! models clients whose requests cross the split, and `in_place` a parent and a child that share a store. Every
//! [`Rule`] of the protocol can be switched off, and the search must then find a counterexample: that shows both that
//! the rule is needed and that the model detects when the rule is missing.
//!
//! These models contain no production code and use only `std`. The simulator's split runs check the implementation.

mod in_place;
mod replicas;
mod sessions;

pub use super::search::{Counterexample, Outcome};

use super::search;
use replicas::{Replicas, Setting, Storage};
use sessions::Sessions;

/// A rule of the split protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The parent drops the moved state only when the local child is durable at the split index or later.
    WaitForDurableChild,
    /// An I/O error while the child is created stops the parent before the drop.
    StopOnError,
    /// A local replica with the child's ID and another origin stops the parent before the drop.
    CheckOrigin,
    /// An on-disk state machine stores the split index in the same write as the drop.
    AtomicDrop,
    /// A child replica that already exists without state is offered the child's initial snapshot.
    OfferToEmptyChild,
    /// Offering the initial snapshot to a child replica preserves its term and vote.
    KeepVote,
    /// Offering the initial snapshot to a child replica that already has state preserves its log.
    KeepLog,
    /// Replaying the split does not create a child replica that has a tombstone.
    ReplayChecksTombstone,
    /// A host creates a child replica only if the split entry names its store ID.
    ReplayChecksStore,
    /// After an accepted split, the parent stays in a *hold*, which restricts its snapshots and membership changes,
    /// until the child has committed past the split index.
    WaitForChildCommit,
    /// During the hold, the parent saves no snapshot that covers the split index.
    HoldSaves,
    /// During the hold, the parent streams no state that covers the split index.
    HoldStreams,
    /// During the hold, the parent proposes no membership change.
    HoldMembership,
    /// Replaying the split renews the hold, even if the stored state is past it.
    RebuildHold,
    /// A replica that is ready to propose the entry that ends the split may send snapshots before that entry commits.
    ReleaseWithoutQuorum,
    /// A witness has no hold: it sends no snapshots, and may never see an end entry.
    WitnessesDoNotHold,
    /// A replica whose stored state is past the split concludes from a missing child that the split was refused, but
    /// only if it would have created that child.
    InferOnlyIfSeeding,
    /// A tombstone with the child's ID ends the hold only if it has the child's origin, and is not from an unrelated
    /// group.
    CheckTombstoneOrigin,
    /// The removal of the local child ends the hold.
    ReleaseOnRemoval,
    /// Child replicas invite missing members even while the child has no leader.
    InviteWithoutLeader,
    /// An invitation does not override a tombstone.
    InviteChecksTombstone,
    /// An invitation is only for the store that the membership records.
    InviteChecksStore,
    /// The parent keeps all its client sessions, and their results for moved keys.
    KeepSessions,
    /// A command is retried at the parent until the parent answers.
    RetryAtParent,
    /// A client session is used only in the group that registered it.
    SessionsDoNotFollow,
    /// The state machine checks ownership when it applies a command.
    CheckOwnerInApply,
    /// The state machine checks ownership in lookups.
    CheckOwnerInLookup,
    /// A split in place creates the child's state only if the host neither has nor had the child.
    CreateOnlyAbsentChild,
    /// The child's state from a split in place is durable before the child's first record.
    SyncBeforeChildRecord,
    /// If the last command in the storage is a split, replaying it after a restart records the child in the journal.
    ReplayRecordsChild,
    /// A child does not recover while its parent still has the keys.
    DeferOverlappingSnapshot,
    /// A child acknowledges a snapshot while the recovery from that snapshot is deferred.
    AcknowledgeBeforeRecovery,
    /// A parent does not recover from a snapshot that has the keys of a local child.
    RefuseObsoleteSnapshot,
    /// A recovery deletes the keys of the state that it replaces.
    ClearOldRange,
    /// A removed replica deletes only the range that is stored for it.
    DeleteOwnRange,
}

/// Every rule, with a configuration that fails without it.
pub const RULES: [(Rule, &str); 35] = [
    (Rule::WaitForDurableChild, "split-on-disk"),
    (Rule::StopOnError, "split-on-disk"),
    (Rule::CheckOrigin, "split-used-id"),
    (Rule::AtomicDrop, "split-on-disk"),
    (Rule::OfferToEmptyChild, "split-in-memory"),
    (Rule::KeepVote, "split-in-memory"),
    (Rule::KeepLog, "split-in-memory"),
    (Rule::ReplayChecksTombstone, "split-child-moves"),
    (Rule::ReplayChecksStore, "split-wiped-host"),
    (Rule::WaitForChildCommit, "split-in-memory"),
    (Rule::HoldSaves, "split-in-memory"),
    (Rule::HoldStreams, "split-on-disk"),
    (Rule::HoldMembership, "split-later-member"),
    (Rule::RebuildHold, "split-on-disk"),
    (Rule::ReleaseWithoutQuorum, "split-lagging"),
    (Rule::WitnessesDoNotHold, "split-witness"),
    (Rule::InferOnlyIfSeeding, "split-other-store"),
    (Rule::CheckTombstoneOrigin, "split-old-tombstone"),
    (Rule::ReleaseOnRemoval, "split-child-moves"),
    (Rule::InviteWithoutLeader, "split-lagging"),
    (Rule::InviteChecksTombstone, "split-child-moves"),
    (Rule::InviteChecksStore, "split-wiped-host"),
    (Rule::KeepSessions, "split-sessions"),
    (Rule::RetryAtParent, "split-sessions"),
    (Rule::SessionsDoNotFollow, "split-sessions"),
    (Rule::CheckOwnerInApply, "split-sessions"),
    (Rule::CheckOwnerInLookup, "split-sessions"),
    (Rule::CreateOnlyAbsentChild, "split-in-place"),
    (Rule::SyncBeforeChildRecord, "split-in-place"),
    (Rule::ReplayRecordsChild, "split-in-place"),
    (Rule::DeferOverlappingSnapshot, "split-in-place"),
    (Rule::AcknowledgeBeforeRecovery, "split-in-place"),
    (Rule::RefuseObsoleteSnapshot, "split-in-place"),
    (Rule::ClearOldRange, "split-in-place"),
    (Rule::DeleteOwnRange, "split-in-place"),
];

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
    Replicas(Storage, Setting),
    Sessions,
    InPlace,
}

/// Every configuration.
pub fn all() -> Vec<Config> {
    use {Setting::*, Storage::*};
    let config = |name, about, subject| Config { name, about, subject };
    vec![
        config("split-in-memory", "an in-memory parent splits", Subject::Replicas(InMemory, Plain)),
        config("split-on-disk", "an on-disk parent splits", Subject::Replicas(OnDisk, Plain)),
        config(
            "split-lagging",
            "one replica of an on-disk parent needs a snapshot",
            Subject::Replicas(OnDisk, Lagging),
        ),
        config("split-witness", "one member is a witness", Subject::Replicas(OnDisk, Witness)),
        config(
            "split-child-moves",
            "the child moves away and its replicas are deleted",
            Subject::Replicas(InMemory, ChildMoves),
        ),
        config(
            "split-later-member",
            "a member that is added later replays the split",
            Subject::Replicas(InMemory, LaterMember),
        ),
        config(
            "split-wiped-host",
            "a wiped host rejoins the parent and replays the split",
            Subject::Replicas(InMemory, WipedHost),
        ),
        config("split-used-id", "the child's ID belongs to another group", Subject::Replicas(OnDisk, UsedId)),
        config(
            "split-old-tombstone",
            "one host has deleted another group with that ID",
            Subject::Replicas(OnDisk, OldTombstone),
        ),
        config(
            "split-other-store",
            "one member does not have the store that is named",
            Subject::Replicas(OnDisk, OtherStore),
        ),
        config("split-refused", "the state machine refuses the split", Subject::Replicas(OnDisk, Refused)),
        config("split-sessions", "retries and reads cross a split", Subject::Sessions),
        config("split-in-place", "parent and child share a store, and get snapshots in any order", Subject::InPlace),
    ]
}

/// The configuration with this name.
pub fn named(name: &str) -> Option<Config> {
    all().into_iter().find(|config| config.name == name)
}

impl Config {
    /// Visits every reachable state in which the child has held at most `elections` elections, or stops at the first
    /// violation. `without` switches one rule off.
    pub fn check(&self, elections: u8, without: Option<Rule>) -> Outcome {
        let rules = Rules { without };
        match self.subject {
            Subject::InPlace => search::exhaust(&in_place::InPlace(rules)),
            Subject::Replicas(storage, setting) => search::exhaust(&Replicas::new(storage, setting, elections, rules)),
            Subject::Sessions => search::exhaust(&Sessions::new(rules)),
        }
    }
}

type Rules = search::Rules<Rule>;
