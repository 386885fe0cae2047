//! The configurations of the transaction model, and the rules that each shows to be needed.

use super::client::Program;
use super::client::Read::{Get, Require, Scan};
use super::cluster::{Cluster, Faults, Setting};
use super::keys::Keys;
use super::{Rule, Rules};
use crate::model::search::{Outcome, exhaust};

/// A configuration of the model.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The configuration's name on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    setting: Setting,
}

impl Config {
    /// Visits every reachable state, or stops at the first violation. `without` switches one rule off.
    pub fn check(&self, without: Option<Rule>) -> Outcome {
        exhaust(&Cluster::new(self.setting, Rules { without }))
    }
}

const A: Keys = Keys::of(0);
const B: Keys = Keys::of(1);
const C: Keys = Keys::of(2);
const AB: Keys = A.and(B);
const AC: Keys = A.and(C);
const BC: Keys = B.and(C);
const ABC: Keys = Keys::ALL;

const NOTHING: Program = Program { reads: &[], puts: Keys::NONE, deletes: Keys::NONE, expires: false };
const TRANSFER: Program = Program { reads: &[Get(AB)], puts: AB, ..NOTHING };
const AUDIT: Program = Program { reads: &[Get(A), Get(B)], ..NOTHING };
/// Two writers that insert A and delete it again. Each also writes C, so a reader of C knows whether A exists.
const INSERT: Program = Program { puts: AC, ..NOTHING };
const REMOVE: Program = Program { puts: C, deletes: A, ..NOTHING };
const LIST: Program = Program { reads: &[Scan(ABC)], ..NOTHING };
/// Each of these two programs reads a key that the other program writes.
const SKEW: [Program; 2] =
    [Program { reads: &[Get(B)], puts: AC, ..NOTHING }, Program { reads: &[Get(C)], puts: B, ..NOTHING }];
const EXPIRE: Program = Program { reads: &[Get(A)], deletes: A, expires: true, ..NOTHING };
const RENEW: Program = Program { reads: &[Require(A)], puts: A, ..NOTHING };

const CALM: Faults = Faults { crashes: 0, timeouts: 0, splits: 0, merges: 0, restarts: 0 };
/// A range for each key, and no faults.
const APART: Setting =
    Setting { starts: ABC, present: ABC, programs: &[], resolvers: 0, faults: CALM, has_recovery: false };
const PHANTOM: Setting = Setting { starts: AC, present: BC, programs: &[LIST, INSERT, REMOVE], ..APART };

const CONFIGS: [Config; 14] = [
    Config {
        name: "txn-outcomes",
        about: "a write of three ranges, with two timeouts, a crash and a resolver",
        setting: Setting {
            programs: &[Program { puts: ABC, ..NOTHING }],
            resolvers: 1,
            faults: Faults { crashes: 1, timeouts: 2, ..CALM },
            ..APART
        },
    },
    Config {
        name: "txn-audit",
        about: "a transfer and a reader of both keys, with a crash and a resolver",
        setting: Setting { programs: &[TRANSFER, AUDIT], resolvers: 1, faults: Faults { crashes: 1, ..CALM }, ..APART },
    },
    Config {
        name: "txn-skew",
        about: "two transactions that each read a key that the other writes",
        setting: Setting { programs: &SKEW, ..APART },
    },
    Config {
        name: "txn-phantom",
        about: "a scan of two ranges while a key is inserted and deleted again, with a restart",
        setting: Setting { faults: Faults { restarts: 1, ..CALM }, ..PHANTOM },
    },
    Config {
        name: "txn-reshape",
        about: "a transfer and an increment, with a split and a merge",
        setting: Setting {
            starts: AB,
            programs: &[TRANSFER, Program { reads: &[Get(B)], puts: B, ..NOTHING }],
            faults: Faults { splits: 1, merges: 1, ..CALM },
            ..APART
        },
    },
    Config {
        name: "txn-recovery",
        about: "a transfer and a write, with a resolver and a recovery that loses writes",
        setting: Setting {
            programs: &[TRANSFER, Program { puts: A, ..NOTHING }],
            resolvers: 1,
            has_recovery: true,
            ..APART
        },
    },
    Config {
        name: "txn-lease",
        about: "a lease expires, against its renewal and against a renewal that also writes another range",
        setting: Setting { programs: &[EXPIRE, RENEW, Program { puts: AB, ..RENEW }], ..APART },
    },
    Config {
        name: "txn-fencing",
        about: "a lease is renewed, expires and is acquired again, while its holder writes another range",
        setting: Setting {
            programs: &[
                EXPIRE,
                RENEW,
                Program { reads: &[Require(A), Get(B)], puts: B, ..NOTHING },
                Program { reads: &[Get(AB)], puts: A, ..NOTHING },
            ],
            ..APART
        },
    },
    Config {
        name: "txn-transfers",
        about: "two transfers, with a timeout, a crash and two resolvers",
        setting: Setting {
            programs: &[TRANSFER, TRANSFER],
            resolvers: 2,
            faults: Faults { crashes: 1, timeouts: 1, ..CALM },
            ..APART
        },
    },
    Config {
        name: "txn-skew-audit",
        about: "the transactions of txn-skew and a reader of all keys, with a timeout and a resolver",
        setting: Setting {
            programs: &[SKEW[0], SKEW[1], Program { reads: &[Get(ABC)], ..NOTHING }],
            resolvers: 1,
            faults: Faults { timeouts: 1, ..CALM },
            ..APART
        },
    },
    Config {
        name: "txn-phantom-reshape",
        about: "the transactions of txn-phantom, with a split, a merge and a restart",
        setting: Setting { faults: Faults { splits: 1, merges: 1, restarts: 1, ..CALM }, ..PHANTOM },
    },
    Config {
        name: "txn-phantom-write",
        about: "a write that depends on a missing key and a scan, while the key is inserted and deleted again",
        setting: Setting {
            starts: ABC,
            programs: &[Program { reads: &[Get(A), Scan(BC)], puts: B, ..NOTHING }, INSERT, REMOVE],
            resolvers: 1,
            ..PHANTOM
        },
    },
    Config {
        name: "txn-reshape-faults",
        about: "a write of all keys and a scan, with a split, a merge, a timeout, a crash and a resolver",
        setting: Setting {
            starts: AC,
            programs: &[Program { reads: &[Get(B)], puts: AC, deletes: B, ..NOTHING }, LIST],
            resolvers: 1,
            faults: Faults { crashes: 1, timeouts: 1, splits: 1, merges: 1, ..CALM },
            ..APART
        },
    },
    Config {
        name: "txn-recovery-audit",
        about: "the transactions of txn-recovery and a reader of both keys, with a timeout",
        setting: Setting {
            programs: &[TRANSFER, Program { puts: A, ..NOTHING }, AUDIT],
            resolvers: 1,
            faults: Faults { timeouts: 1, ..CALM },
            has_recovery: true,
            ..APART
        },
    },
];

/// All configurations.
pub fn all() -> Vec<Config> {
    CONFIGS.to_vec()
}

/// The configuration with this name.
pub fn named(name: &str) -> Option<Config> {
    CONFIGS.into_iter().find(|config| config.name == name)
}

/// Every rule, with a configuration that fails without it.
pub const RULES: [(Rule, &str); 14] = [
    (Rule::ReadTestsEarlierReads, "txn-audit"),
    (Rule::LockFailsStamp, "txn-skew"),
    (Rule::DeletionRaisesMark, "txn-phantom"),
    (Rule::MarkStartsAtPosition, "txn-phantom"),
    (Rule::RepeatTestsNewestRead, "txn-phantom"),
    (Rule::PrimaryIsLockedFirst, "txn-outcomes"),
    (Rule::CheckFollowsAllLocks, "txn-skew"),
    (Rule::PurgeFollowsFinish, "txn-outcomes"),
    (Rule::GoneIsUnknown, "txn-outcomes"),
    (Rule::StampNeedsTenure, "txn-recovery"),
    (Rule::DecideNeedsTenure, "txn-recovery"),
    (Rule::MergeRaisesTenure, "txn-reshape"),
    (Rule::ExpireNeedsVersion, "txn-lease"),
    (Rule::ExpireSkipsLockedKey, "txn-lease"),
];
