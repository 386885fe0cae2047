//! Membership changes and their effect on a membership (thesis chapter 4).
//!
//! [`apply`] is pure and idempotent: adding an existing member or removing an absent one is not an error. A change of
//! at most one voter is applied directly, because the old and new majorities always overlap. Larger changes go through
//! a joint configuration, which needs a majority of both voter sets. The proposer enforces the other rules: one change
//! at a time, and no reuse of IDs. This module must not depend on the log or the leader.

use super::{DecodeError, Member, Membership, member_of, member_record, pb};
use crate::ids::{HostId, Index, ReplicaId, StoreId};
use prost::Message as _;

/// A membership change. With no steps and automatic transition the change leaves a joint configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigChange {
    /// Whether to go through a joint configuration, and how it is left.
    pub transition: Transition,
    /// The steps, made together.
    pub changes: Vec<Change>,
    /// If set, the change is refused unless the membership's `change_id` has this value.
    pub after: Option<Index>,
}

/// How a change is made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transition {
    /// The change is applied in one step if that is safe. Otherwise it goes through a joint configuration that is left
    /// as soon as it is applied.
    #[default]
    Auto,
    /// Through a joint configuration that is left as soon as it is applied.
    JointImplicit,
    /// Through a joint configuration that stays until somebody proposes to leave it.
    JointExplicit,
}

/// One step of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    /// What happens to the replica.
    pub kind: ChangeKind,
    /// The replica.
    pub replica: ReplicaId,
    /// The replica's host and store. Ignored for a removal.
    pub member: Member,
    /// Whether to promote the replica later. Used only with [`ChangeKind::AddLearner`].
    pub promotion: Promotion,
}

/// Whether to promote a non-voting member. Stored in the membership, so that it survives leader changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Promotion {
    /// The member stays non-voting.
    #[default]
    Never,
    /// The leader makes the member a voter as soon as it has caught up.
    WhenCaughtUp,
    /// Once the member has caught up, the leader promotes it and removes the given voter, in one change.
    Replacing(ReplicaId),
}

impl Promotion {
    /// This promotion in the form that [`Membership::promotions`] stores.
    pub(crate) fn recorded(self) -> Option<Option<ReplicaId>> {
        match self {
            Self::Never => None,
            Self::WhenCaughtUp => Some(None),
            Self::Replacing(old) => Some(Some(old)),
        }
    }
}

/// What a step does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ChangeKind {
    /// Adds a voter, or promotes a non-voting member to voter.
    AddVoter = 1,
    /// Adds a non-voting member, or demotes a voter to a non-voting member.
    AddLearner = 2,
    /// Removes a member.
    Remove = 3,
    /// Changes a member's host or store.
    Update = 4,
    /// Adds a witness. An existing member cannot become a witness, and a witness cannot change its role.
    AddWitness = 5,
}

/// The reason why a membership change was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// An earlier change is not applied yet.
    #[error("another membership change is in progress: retry after it is applied")]
    InFlight,
    /// The configuration is joint.
    #[error("the group is in a joint configuration: leave it before making another change")]
    AlreadyJoint,
    /// The configuration is not joint.
    #[error("cannot leave a joint configuration: the group is not in one")]
    NotJoint,
    /// More than one voter would be added or removed without a joint configuration.
    #[error("changing more than one voter requires a joint configuration")]
    ManyVoters,
    /// No voter other than witnesses would remain.
    #[error("the change would leave no voter that can lead: add a voter first")]
    NoVoters,
    /// Zero is not a valid replica ID.
    #[error("replica ID 0 is reserved: use a non-zero ID")]
    ZeroReplica,
    /// The ID belongs to a removed replica.
    #[error("replica {0} was removed and its ID cannot be reused: use a new ID")]
    Removed(ReplicaId),
    /// The replica has this role already.
    #[error("replica {0} is already a member in this role")]
    Exists(ReplicaId),
    /// No such member.
    #[error("replica {0} is not a member")]
    Unknown(ReplicaId),
    /// The membership's change ID is not the expected ID.
    #[error("membership change ID is {current}, expected {asked}: read the membership again and retry")]
    ChangeId {
        /// The expected change ID.
        asked: Index,
        /// The current change ID.
        current: Index,
    },
    /// The change would convert a member to or from a witness.
    #[error("replica {0} cannot be converted to or from a witness: remove it and add a replica with a new ID")]
    Witness(ReplicaId),
    /// The replica to replace is not a voter, or is its own replacement.
    #[error("replica {0} cannot be replaced: it is not a voter, or is its own replacement")]
    NotAVoter(ReplicaId),
    /// Witnesses alone would be a majority.
    #[error("witnesses would be a majority of the voters: add a full voter first")]
    ManyWitnesses,
    /// The change cannot be decoded, or was batched with other entries.
    #[error("membership change cannot be decoded, or was batched with other entries")]
    Malformed,
    /// The requesting host or the leader's host has no address for the member's host.
    #[error("host {host} of replica {replica} is unknown: check the ID, or call set_peer_address on every host first")]
    UnknownHost {
        /// The replica to add or promote.
        replica: ReplicaId,
        /// The replica's host.
        host: HostId,
    },
    /// Two members would be on one host, which runs at most one replica of a group.
    #[error("host {host} already has replica {replica} of this group: use another host, or remove that replica first")]
    HostOccupied {
        /// The other member on the host.
        replica: ReplicaId,
        /// The host.
        host: HostId,
    },
    /// The replica to promote is fenced (its peers ignore it, because its host lost its store), so it could never vote.
    #[error("replica {0} is fenced, since its host lost its data: remove it and add a replica with a new ID")]
    Fenced(ReplicaId),
}

impl ChangeError {
    /// Encodes the error as a code and two arguments, for sending to a follower.
    pub fn to_parts(self) -> (u8, u64, u64) {
        match self {
            Self::InFlight => (1, 0, 0),
            Self::AlreadyJoint => (2, 0, 0),
            Self::NotJoint => (3, 0, 0),
            Self::ManyVoters => (4, 0, 0),
            Self::NoVoters => (5, 0, 0),
            Self::ZeroReplica => (6, 0, 0),
            Self::Removed(r) => (7, r.0, 0),
            Self::Exists(r) => (8, r.0, 0),
            Self::Unknown(r) => (9, r.0, 0),
            Self::ChangeId { asked, current } => (10, asked.0, current.0),
            Self::Witness(r) => (11, r.0, 0),
            Self::NotAVoter(r) => (12, r.0, 0),
            Self::Malformed => (13, 0, 0),
            Self::ManyWitnesses => (14, 0, 0),
            // The following errors reuse codes from above, and differ in the second argument.
            Self::HostOccupied { replica, host } => (8, replica.0, host.0),
            Self::UnknownHost { replica, host } => (9, replica.0, host.0),
            Self::Fenced(r) => (12, r.0, 1),
        }
    }

    /// The inverse of [`Self::to_parts`]. Returns `None` for an unknown code.
    pub fn from_parts(number: u8, a: u64, b: u64) -> Option<Self> {
        Some(match number {
            1 => Self::InFlight,
            2 => Self::AlreadyJoint,
            3 => Self::NotJoint,
            4 => Self::ManyVoters,
            5 => Self::NoVoters,
            6 => Self::ZeroReplica,
            7 => Self::Removed(ReplicaId(a)),
            8 if b != 0 => Self::HostOccupied { replica: ReplicaId(a), host: HostId(b) },
            8 => Self::Exists(ReplicaId(a)),
            9 if b != 0 => Self::UnknownHost { replica: ReplicaId(a), host: HostId(b) },
            9 => Self::Unknown(ReplicaId(a)),
            10 => Self::ChangeId { asked: Index(a), current: Index(b) },
            11 => Self::Witness(ReplicaId(a)),
            12 if b != 0 => Self::Fenced(ReplicaId(a)),
            12 => Self::NotAVoter(ReplicaId(a)),
            13 => Self::Malformed,
            14 => Self::ManyWitnesses,
            _ => return None,
        })
    }
}

impl ConfigChange {
    /// Adds one voter.
    pub fn add_voter(replica: ReplicaId, member: Member) -> Self {
        Self::one(ChangeKind::AddVoter, replica, member)
    }

    /// Adds one non-voting member.
    pub fn add_learner(replica: ReplicaId, member: Member) -> Self {
        Self::one(ChangeKind::AddLearner, replica, member)
    }

    /// Adds one witness.
    pub fn add_witness(replica: ReplicaId, member: Member) -> Self {
        Self::one(ChangeKind::AddWitness, replica, member)
    }

    /// Adds `new` as a non-voting member that takes the position of the voter `old` once it has caught up.
    pub fn replace(old: ReplicaId, new: ReplicaId, member: Member) -> Self {
        let mut change = Self::add_learner(new, member);
        change.changes[0].promotion = Promotion::Replacing(old);
        change
    }

    /// Removes one member.
    pub fn remove(replica: ReplicaId) -> Self {
        Self::one(ChangeKind::Remove, replica, Member::default())
    }

    /// Leaves a joint configuration.
    pub fn leave_joint() -> Self {
        Self::default()
    }

    fn one(kind: ChangeKind, replica: ReplicaId, member: Member) -> Self {
        let promotion = Promotion::Never;
        Self { changes: vec![Change { kind, replica, member, promotion }], ..Self::default() }
    }

    /// Whether the change leaves a joint configuration.
    pub fn leaves_joint(&self) -> bool {
        self.transition == Transition::Auto && self.changes.is_empty()
    }

    /// `None` unless the change enters a joint configuration. Otherwise, whether that configuration is left
    /// automatically.
    fn enters_joint(&self) -> Option<bool> {
        let joint = self.transition != Transition::Auto || self.changes.len() > 1;
        joint.then_some(self.transition != Transition::JointExplicit)
    }

    /// The change as the payload of a config entry.
    pub fn encode(&self) -> Vec<u8> {
        let changes = self.changes.iter().map(|c| {
            let (promotion, replaces) = match c.promotion {
                Promotion::Never => (0, 0),
                Promotion::WhenCaughtUp => (1, 0),
                Promotion::Replacing(old) => (2, old.0),
            };
            pb::Change { kind: c.kind as u32, member: Some(member_record(c.replica, &c.member)), promotion, replaces }
        });
        let record = pb::ConfigChange {
            transition: self.transition as u32,
            changes: changes.collect(),
            after: self.after.map(|a| a.0),
        };
        record.encode_to_vec()
    }

    /// Decodes the payload of a config entry.
    ///
    /// # Errors
    /// If the payload is not a valid encoding.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let record = pb::ConfigChange::decode(bytes).map_err(|e| DecodeError(e.to_string()))?;
        let transition = match record.transition {
            0 => Transition::Auto,
            1 => Transition::JointImplicit,
            2 => Transition::JointExplicit,
            n => return Err(DecodeError(format!("unknown transition {n}"))),
        };
        let changes = record.changes.iter().map(|c| {
            let kind = match c.kind {
                1 => ChangeKind::AddVoter,
                2 => ChangeKind::AddLearner,
                3 => ChangeKind::Remove,
                4 => ChangeKind::Update,
                5 => ChangeKind::AddWitness,
                n => return Err(DecodeError(format!("unknown change kind {n}"))),
            };
            let member = c.member.as_ref().ok_or_else(|| DecodeError("change without a member".to_owned()))?;
            let (replica, member) = member_of(member)?;
            let promotion = match c.promotion {
                0 => Promotion::Never,
                1 => Promotion::WhenCaughtUp,
                2 => Promotion::Replacing(ReplicaId(c.replaces)),
                n => return Err(DecodeError(format!("unknown promotion {n}"))),
            };
            Ok(Change { kind, replica, member, promotion })
        });
        Ok(Self { transition, changes: changes.collect::<Result<_, _>>()?, after: record.after.map(Index) })
    }
}

/// The membership after `change`. The change's transition decides whether a joint configuration is used.
///
/// # Errors
/// When the configuration does not allow the change.
pub fn apply(membership: &Membership, change: &ConfigChange) -> Result<Membership, ChangeError> {
    if change.leaves_joint() {
        leave_joint(membership)
    } else if let Some(auto_leave) = change.enters_joint() {
        enter_joint(membership, &change.changes, auto_leave)
    } else {
        simple(membership, &change.changes)
    }
}

/// Applies changes without a joint configuration. At most one voter may change.
///
/// # Errors
/// If the configuration is joint, more than one voter changes, or no voter is left.
pub fn simple(membership: &Membership, changes: &[Change]) -> Result<Membership, ChangeError> {
    if membership.is_joint() {
        return Err(ChangeError::AlreadyJoint);
    }
    let mut next = membership.clone();
    make(membership, &mut next, changes)?;
    // Majorities always overlap if the configurations differ by one voter, but not if they differ by two.
    if membership.voters.symmetric_difference(&next.voters).count() > 1 {
        return Err(ChangeError::ManyVoters);
    }
    Ok(next)
}

/// Applies changes by entering a joint configuration. The previous voters become its outgoing half.
///
/// # Errors
/// When the configuration is joint already, or there is no voter before or after the changes.
pub fn enter_joint(membership: &Membership, changes: &[Change], auto_leave: bool) -> Result<Membership, ChangeError> {
    if membership.is_joint() {
        return Err(ChangeError::AlreadyJoint);
    }
    if membership.voters.is_empty() {
        return Err(ChangeError::NoVoters);
    }
    let mut next = membership.clone();
    next.outgoing = membership.voters.clone();
    make(membership, &mut next, changes)?;
    next.auto_leave = auto_leave;
    Ok(next)
}

/// Leaves a joint configuration, so that only its incoming voters remain.
///
/// # Errors
/// When the configuration is not joint.
pub fn leave_joint(membership: &Membership) -> Result<Membership, ChangeError> {
    if !membership.is_joint() {
        return Err(ChangeError::NotJoint);
    }
    let mut next = membership.clone();
    next.outgoing.clear();
    let demoted = std::mem::take(&mut next.learners_next);
    next.learners.extend(demoted);
    next.auto_leave = false;
    prune_former_members(&mut next);
    Ok(next)
}

fn make(before: &Membership, next: &mut Membership, changes: &[Change]) -> Result<(), ChangeError> {
    for change in changes.iter().filter(|c| !c.replica.is_zero()) {
        let id = change.replica;
        // A witness lacks the payloads that any other role needs, and a full replica that became a witness would lose
        // its state machine.
        match change.kind {
            ChangeKind::AddVoter | ChangeKind::AddLearner if next.is_witness(id) => {
                return Err(ChangeError::Witness(id));
            }
            ChangeKind::AddWitness if !next.is_witness(id) && (before.contains(id) || next.contains(id)) => {
                return Err(ChangeError::Witness(id));
            }
            _ => {}
        }
        match change.kind {
            ChangeKind::AddWitness => {
                next.voters.insert(id);
                next.witnesses.insert(id);
                next.hosts.insert(id, change.member);
            }
            ChangeKind::AddVoter => {
                next.learners.remove(&id);
                next.learners_next.remove(&id);
                next.promotions.remove(&id);
                next.voters.insert(id);
                // Keep recorded fields that the change omits: the proposer may not know them.
                let known = next.hosts.get(&id).copied();
                next.hosts.insert(id, completed(change.member, known));
            }
            ChangeKind::AddLearner => {
                remove(next, id);
                // A replica that still votes in the outgoing half becomes a non-voting member only when the joint
                // configuration is left. Otherwise it would have two roles.
                if next.outgoing.contains(&id) {
                    next.learners_next.insert(id);
                } else {
                    next.learners.insert(id);
                }
                if let Some(replaces) = change.promotion.recorded() {
                    next.promotions.insert(id, replaces);
                }
                next.hosts.insert(id, change.member);
            }
            ChangeKind::Remove => remove(next, id),
            ChangeKind::Update if next.contains(id) => {
                next.hosts.insert(id, change.member);
            }
            ChangeKind::Update => {}
        }
    }
    // A witness never leads, so a group whose voters are all witnesses could elect no leader.
    let witnesses = next.voters.iter().filter(|v| next.is_witness(**v)).count();
    if witnesses == next.voters.len() {
        return Err(ChangeError::NoVoters);
    }
    // Every majority needs a full voter. Otherwise witnesses alone could commit entries whose payloads exist only on a
    // leader that fails.
    if witnesses > next.voters.len() / 2 {
        return Err(ChangeError::ManyWitnesses);
    }
    prune_former_members(next);
    Ok(())
}

/// Fills in a member's omitted fields from its existing record. The store is kept only if the host is unchanged.
fn completed(said: Member, known: Option<Member>) -> Member {
    match known {
        Some(known) if said.host.is_zero() || (said.host == known.host && said.store == StoreId::ZERO) => known,
        _ => said,
    }
}

fn remove(next: &mut Membership, id: ReplicaId) {
    next.voters.remove(&id);
    next.learners.remove(&id);
    next.learners_next.remove(&id);
    next.promotions.remove(&id);
}

/// Removes the hosts and witness flags of former members from the membership. An outgoing voter is still a member, so
/// its host stays recorded.
fn prune_former_members(next: &mut Membership) {
    let gone: Vec<ReplicaId> = next.hosts.keys().copied().filter(|id| !next.contains(*id)).collect();
    for id in gone {
        next.hosts.remove(&id);
    }
    let (voters, outgoing) = (&next.voters, &next.outgoing);
    next.witnesses.retain(|w| voters.contains(w) || outgoing.contains(w));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(voters: &[u64]) -> Membership {
        Membership::from_voters(voters.iter().map(|r| (ReplicaId(*r), Member::default())))
    }

    fn ids(list: &[u64]) -> std::collections::BTreeSet<ReplicaId> {
        list.iter().map(|r| ReplicaId(*r)).collect()
    }

    #[test]
    fn encoding_keeps_every_change() {
        let mut change = ConfigChange::add_voter(ReplicaId(4), Member { host: HostId(9), ..Member::default() });
        change.changes.extend(ConfigChange::remove(ReplicaId(1)).changes);
        change.transition = Transition::JointExplicit;
        change.changes.extend(ConfigChange::add_witness(ReplicaId(5), Member::default()).changes);
        change.changes.extend(ConfigChange::replace(ReplicaId(2), ReplicaId(6), Member::default()).changes);
        let mut caught_up = ConfigChange::add_learner(ReplicaId(7), Member::default()).changes[0];
        caught_up.promotion = Promotion::WhenCaughtUp;
        change.changes.push(caught_up);
        change.after = Some(Index(0));
        assert_eq!(ConfigChange::decode(&change.encode()), Ok(change));
        let leave = ConfigChange::leave_joint();
        assert!(leave.encode().is_empty());
        assert_eq!(ConfigChange::decode(&[]), Ok(leave));
        assert!(ConfigChange::decode(&[8, 7]).is_err());
    }

    #[test]
    fn several_voters_at_once_go_through_a_joint_configuration() {
        let mut change = ConfigChange::add_voter(ReplicaId(4), Member::default());
        change.changes.extend(ConfigChange::remove(ReplicaId(1)).changes);
        let joint = apply(&of(&[1, 2, 3]), &change).expect("allowed");
        assert_eq!((&joint.voters, &joint.outgoing), (&ids(&[2, 3, 4]), &ids(&[1, 2, 3])));
        assert!(joint.auto_leave && joint.hosts.contains_key(&ReplicaId(1)));
        assert_eq!(apply(&joint, &change), Err(ChangeError::AlreadyJoint));
        let left = apply(&joint, &ConfigChange::leave_joint()).expect("joint");
        assert_eq!((&left.voters, left.is_joint()), (&ids(&[2, 3, 4]), false));
        assert!(!left.hosts.contains_key(&ReplicaId(1)) && !left.auto_leave);
    }

    #[test]
    fn update_moves_a_member_and_adds_none() {
        let update = |replica| Change {
            kind: ChangeKind::Update,
            replica: ReplicaId(replica),
            member: Member { host: HostId(9), ..Member::default() },
            promotion: Promotion::Never,
        };
        let moved = simple(&of(&[1, 2, 3]), &[update(2)]).expect("allowed");
        assert_eq!((moved.host_of(ReplicaId(2)), moved.voters.len()), (Some(HostId(9)), 3));
        let same = simple(&of(&[1, 2, 3]), &[update(7)]).expect("of no effect");
        assert_eq!(same, of(&[1, 2, 3]));
    }

    #[test]
    fn every_error_travels() {
        let (r, a, b) = (ReplicaId(7), Index(8), Index(9));
        let all = (1..=255).filter_map(|n| ChangeError::from_parts(n, 7, 9));
        let sorted: Vec<ChangeError> = all.collect();
        assert!(sorted.len() == 14 && sorted.contains(&ChangeError::Witness(r)));
        for error in sorted.into_iter().chain([
            ChangeError::ChangeId { asked: a, current: b },
            ChangeError::Exists(r),
            ChangeError::Unknown(r),
        ]) {
            let (number, x, y) = error.to_parts();
            assert_eq!(ChangeError::from_parts(number, x, y), Some(error));
        }
    }

    #[test]
    fn two_voters_do_not_change_directly() {
        let steps: Vec<Change> =
            [3, 4].map(|r| ConfigChange::add_voter(ReplicaId(r), Member::default()).changes[0]).into();
        assert_eq!(simple(&of(&[1, 2]), &steps), Err(ChangeError::ManyVoters));
    }
}
