//! One host on which a parent and its child share a store, while the other hosts split in place.
//!
//! The parent owns the *wide* range before the split, and the *narrow* range after the split. The child owns the
//! *upper* keys that make the difference. This host's parent may reach the split by its log or by a snapshot, or may be
//! new here. This host's child may get a snapshot at any time, and either replica may be removed. The third host is
//! dead, so the split settles only once this host's child has acknowledged it. The parent's leader sends no later
//! snapshot until then.

use super::{Rule, Rules};
use crate::model::search::Model;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Keys {
    None,
    Wide,
    Narrow,
}

/// Whose values the upper keys have.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Upper {
    Absent,
    Parent,
    AtSplit,
    /// The child's, with later commands.
    Advanced,
}

/// The shared store. Its writes are atomic, and become durable in the order in which they were made.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Store {
    parent: Keys,
    has_child: bool,
    upper: Upper,
    /// The parent's last command is the split.
    is_at_split: bool,
}

/// The state of the child's replica, as the journal records it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Child {
    Absent,
    /// The child has a leader's snapshot, and has yet to recover from it.
    Received,
    Running,
    Removed,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct State {
    store: Store,
    durable: Store,
    child: Child,
    /// The parent's log has the split, or will get it.
    has_log: bool,
    /// The snapshot that the parent has yet to recover from.
    received: Keys,
    /// The parent has split in place, and has yet to record the child.
    is_seeding: bool,
    is_removed: bool,
    is_settled: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    /// The leader compacts the split before this host has it.
    FallBehind,
    /// The parent's replica is replaced by an empty one.
    Rejoin,
    RemoveParent,
    RemoveChild,
    Crash,
    PowerLoss,
    Receive(Keys),
    Split,
    RecordChild,
    RecoverParent,
    ReceiveChild,
    RecoverChild,
    WriteChild,
    Sync,
}

use Action as A;

const ACTIONS: [Action; 15] = [
    A::FallBehind,
    A::Rejoin,
    A::RemoveParent,
    A::RemoveChild,
    A::Crash,
    A::PowerLoss,
    A::Receive(Keys::Wide),
    A::Receive(Keys::Narrow),
    A::Split,
    A::RecordChild,
    A::RecoverParent,
    A::ReceiveChild,
    A::RecoverChild,
    A::WriteChild,
    A::Sync,
];
/// The actions before this index in `ACTIONS` need never happen. The liveness check assumes that the rest eventually
/// do.
const FIRST_FAIR: usize = 7;

pub(super) struct InPlace(pub(super) Rules);

impl InPlace {
    fn split(&self, s: &mut State) {
        let creates = s.child == Child::Absent || !self.0.has(Rule::CreateOnlyAbsentChild);
        let upper = if creates { Upper::AtSplit } else { Upper::Absent };
        s.store = Store { parent: Keys::Narrow, has_child: creates, upper, is_at_split: true };
        s.is_seeding = creates;
    }

    fn recover_parent(&self, s: &mut State) {
        let keys = std::mem::replace(&mut s.received, Keys::None);
        if keys == Keys::Wide && s.store.has_child && self.0.has(Rule::RefuseObsoleteSnapshot) {
            s.has_log = false;
            return;
        }
        if keys == Keys::Wide {
            s.store.upper = Upper::Parent;
        } else if s.store.parent == Keys::Wide && self.0.has(Rule::ClearOldRange) {
            s.store.upper = Upper::Absent;
        }
        (s.store.parent, s.store.is_at_split, s.has_log) = (keys, false, true);
        s.durable = s.store;
    }

    fn delete_parent(&self, s: &mut State) {
        if s.store.parent == Keys::Wide || !self.0.has(Rule::DeleteOwnRange) {
            s.store.upper = Upper::Absent;
        }
        (s.store.parent, s.store.is_at_split, s.received, s.has_log) = (Keys::None, false, Keys::None, false);
        s.durable = s.store;
    }
}

impl Model for InPlace {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        let store = Store { parent: Keys::Wide, has_child: false, upper: Upper::Parent, is_at_split: false };
        let (is_seeding, is_removed, is_settled) = Default::default();
        State {
            store,
            durable: store,
            child: Child::Absent,
            has_log: true,
            received: Keys::None,
            is_seeding,
            is_removed,
            is_settled,
        }
    }

    fn actions(&self) -> &[Action] {
        &ACTIONS
    }

    fn step(&self, s: &mut State, action: Action) -> Result<(), &'static str> {
        let has = |rule| self.0.has(rule);
        let is_idle = !s.is_removed && !s.is_seeding && s.received == Keys::None;
        match action {
            A::FallBehind if is_idle && s.store.parent == Keys::Wide => s.has_log = false,
            A::Rejoin | A::RemoveParent if !s.is_removed && !s.is_seeding => {
                self.delete_parent(s);
                s.is_removed = action == A::RemoveParent;
            }
            A::RemoveChild if matches!(s.child, Child::Received | Child::Running) && s.is_settled => {
                if std::mem::take(&mut s.store.has_child) {
                    s.store.upper = Upper::Absent;
                }
                (s.child, s.durable) = (Child::Removed, s.store);
            }
            A::Crash | A::PowerLoss => {
                if action == A::PowerLoss {
                    s.store = s.durable;
                }
                s.is_seeding = s.store.is_at_split && s.child == Child::Absent && has(Rule::ReplayRecordsChild);
            }
            A::Receive(keys) if is_idle && !s.has_log && (keys == Keys::Wide || s.is_settled) => s.received = keys,
            A::Split if is_idle && s.has_log && s.store.parent == Keys::Wide => self.split(s),
            A::RecordChild if s.is_seeding && (s.durable == s.store || !has(Rule::SyncBeforeChildRecord)) => {
                (s.is_seeding, s.is_settled) = (false, true);
                if s.child == Child::Absent {
                    s.child = Child::Running;
                }
            }
            A::RecoverParent if s.received != Keys::None => self.recover_parent(s),
            // A parent that has split in place need not wait for an invitation, which may never come.
            A::ReceiveChild if s.child == Child::Absent && (s.is_seeding || !s.store.has_child) => {
                s.child = Child::Received;
                s.is_settled |= has(Rule::AcknowledgeBeforeRecovery);
            }
            A::RecoverChild
                if s.child == Child::Received
                    && (s.store.parent != Keys::Wide || !has(Rule::DeferOverlappingSnapshot)) =>
            {
                (s.store.has_child, s.store.upper) = (true, Upper::Advanced);
                (s.child, s.is_settled, s.durable) = (Child::Running, true, s.store);
            }
            A::WriteChild if s.child == Child::Running => s.store.upper = Upper::Advanced,
            A::Sync => s.durable = s.store,
            _ => {}
        }
        Ok(())
    }

    fn check(&self, s: &State) -> Result<(), &'static str> {
        let Store { parent, has_child, upper, .. } = s.store;
        let is_stuck = ACTIONS[FIRST_FAIR..].iter().all(|action| {
            let mut next = *s;
            self.step(&mut next, *action).is_ok() && next == *s
        });
        let is_done = matches!(s.child, Child::Running | Child::Removed) && (s.is_removed || parent == Keys::Narrow);
        match upper {
            _ if parent == Keys::Wide && has_child => Err("parent and child both own the upper keys"),
            _ if s.child == Child::Running && !has_child => Err("a running child has no state"),
            _ if s.child == Child::Removed && has_child => Err("a removed child has state"),
            Upper::Absent | Upper::Parent if has_child => Err("the child has lost its values"),
            Upper::Parent | Upper::AtSplit | Upper::Advanced if !has_child && parent != Keys::Wide => {
                Err("keys have no owner")
            }
            _ if is_stuck && !is_done => Err("the split never completes on this host"),
            _ => Ok(()),
        }
    }
}
