//! An exhaustive check of the transaction protocol, as `longboat-txn` implements it. `docs/internals/transactions.md`
//! describes the protocol.
//!
//! `store` has the ranges with their commands and queries, `client` one attempt of a transaction, and `resolver` the
//! readers and sweepers that clear the locks and records that a client has left behind. `cluster` interleaves their
//! steps with the faults. As in [`split`](super::split), every [`Rule`] can be switched off, and the search must then
//! find a counterexample. The model contains no production code and uses only `std`.
//!
//! # Properties
//!
//! - A reported commit has committed, and a reported abort never commits.
//! - Clients and resolvers can always reach a state without locks and records.
//! - In each such state, `history` finds one order of the attempts that respects real time, and explains the rows and
//!   all that each closure has seen, even in an attempt that did not commit. That search knows nothing of the protocol.
//!
//! # Abstractions
//!
//! - A range is one copy of its rows, and a command or a query is one atomic step. A rerun of a transaction is modelled
//!   as another client.
//! - A transaction's ID is the number of its client, since real IDs never repeat.
//! - A resolver may abandon a transaction at any time, and an initial value may expire at any time.
//! - A command that times out is applied at any later time, or never. That includes a lost reply.
//! - A recovery loses the latest one-entry commits and aborts of the first range, and counts as a transaction that
//!   writes the older values. The loss of other steps can leave half a transaction, which is a documented limit.

mod client;
mod cluster;
mod configs;
mod history;
mod keys;
mod resolver;
mod stamp;
mod store;

pub use configs::{Config, RULES, all, named};

/// A rule of the transaction protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A read returns only once the earlier reads have been tested again.
    ReadTestsEarlierReads,
    /// A read's stamp fails validation while another transaction holds a lock on any of its keys.
    LockFailsStamp,
    /// A deletion raises the range's deletion mark. Otherwise a scan would miss that a row was inserted and deleted
    /// again.
    DeletionRaisesMark,
    /// After a restart or a split, the range's deletion mark starts at its current log position.
    MarkStartsAtPosition,
    /// When a validation round is repeated, it also validates the newest read.
    RepeatTestsNewestRead,
    /// The primary key is locked before any key in another range.
    PrimaryIsLockedFirst,
    /// The reads are tested only once all locks are held. Otherwise two transactions can have write skew.
    CheckFollowsAllLocks,
    /// Purge is sent only after every Finish has succeeded.
    PurgeFollowsFinish,
    /// A client that finds neither its lock nor its record reports an unknown outcome: the record may have been purged.
    GoneIsUnknown,
    /// A stamp is valid only in the range tenure in which it was read, so it does not survive a recovery.
    StampNeedsTenure,
    /// Decide succeeds only in the range tenure in which its Prepare ran, because a recovery can bring back a lock that
    /// was abandoned.
    DecideNeedsTenure,
    /// A merge raises the tenure of the keys that change groups.
    MergeRaisesTenure,
    /// Expire deletes only the version whose deadline has passed.
    ExpireNeedsVersion,
    /// Expire leaves a locked key alone.
    ExpireSkipsLockedKey,
}

type Rules = super::search::Rules<Rule>;
