//! The state with which a new replica begins, and its first records.

use crate::config::FIRST_EPOCH;
use crate::error::StartError;
use crate::host::start::{Start, StartSpec, Starter};
use longboat_logdb::{Bootstrap, GroupState, ReadError, SnapshotRecord};
use longboat_raft::{
    EntryKind, Fingerprint, GroupId, HardState, History, HostId, Index, LogPos, Membership, Origin, ReplicaId, Run,
    RunBuilder, Term, stable_hash,
};

/// The position of a group's first command. The command is not committed yet, but every replica that can lead has it.
/// The fingerprint covers the command, and a member that joins instead starts from a snapshot.
const FIRST_COMMAND: LogPos = LogPos::new(Term(1), Index(1));

/// The fingerprint of a group that begins with these members, and with this command if any.
pub fn first_fingerprint(members: &Membership, command: Option<&[u8]>) -> Fingerprint {
    Fingerprint::of(members, command.map(|command| stable_hash(command.iter().copied().map(u64::from))))
}

/// The first entry of a group that begins with `command`.
pub(super) fn first_run(command: &[u8], is_witness: bool) -> Run {
    let mut chunk = RunBuilder::new();
    chunk.push(EntryKind::Command, 0, command);
    let run = chunk.seal(FIRST_COMMAND.term, FIRST_COMMAND.index, Origin { replica: ReplicaId::ZERO, start: 0 });
    if is_witness { run.strip() } else { run }
}

impl Starter {
    /// The payload of a group's first entry, unless it is compacted. Blocks.
    ///
    /// # Errors
    /// If the entry is not durable yet, or cannot be read.
    pub fn first_command(&self, group: GroupId) -> Result<Option<Vec<u8>>, ReadError> {
        match self.reader.entries(group, FIRST_COMMAND.index, FIRST_COMMAND.index, usize::MAX) {
            Ok(runs) => Ok(runs.iter().flat_map(Run::entries).next().map(|entry| entry.payload.to_vec())),
            Err(ReadError::Compacted(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl StartSpec {
    /// The epoch, fingerprint and members of the group that this start would create by hand on `host`, if the replica
    /// is not stored yet.
    ///
    /// # Errors
    /// If those members are invalid, or do not include the replica.
    pub fn beginning(&self, host: HostId) -> Result<Option<(History, &Membership)>, StartError> {
        let (fingerprint, members) = match &self.start {
            Start::Bootstrap(members) => (first_fingerprint(members, None), &**members),
            Start::Snapshot(record, fingerprint) => (*fingerprint, &record.meta.membership),
            _ => return Ok(None),
        };
        check_first_members(members, self.config.group, self.config.replica, host)?;
        Ok(Some((History::new(FIRST_EPOCH, fingerprint), members)))
    }
}

fn check_first_members(
    membership: &Membership,
    group: GroupId,
    replica: ReplicaId,
    host: HostId,
) -> Result<(), StartError> {
    let here = membership.host_of(replica) == Some(host);
    if !here || !(membership.voters.contains(&replica) || membership.learners.contains(&replica)) {
        return Err(StartError::NotAMember { group, replica, host });
    }
    if membership.hosts.iter().any(|(id, member)| id.is_zero() || member.host.is_zero()) {
        return Err(StartError::Config("a member's replica ID and host ID must not be zero".to_owned()));
    }
    membership.check_distinct_hosts().map_err(StartError::Config)?;
    if !membership.is_consistent() || membership.voters.is_subset(&membership.witnesses) {
        let text = "each member must be either voting or non-voting, and at least one voter must not be a witness";
        return Err(StartError::Config(text.to_owned()));
    }
    Ok(())
}

/// The state of a new replica.
pub(super) fn initial_state(
    start: Start,
    group: GroupId,
    replica: ReplicaId,
    host: HostId,
) -> Result<GroupState, StartError> {
    let command = if let Start::Create(_, command) = &start { Some(command.clone()) } else { None };
    let membership = match start {
        Start::Bootstrap(membership) | Start::Create(membership, _) => {
            check_first_members(&membership, group, replica, host)?;
            (*membership).clone()
        }
        Start::Join => Membership::default(),
        Start::Snapshot(record, fingerprint) | Start::InPlace(record, fingerprint) => {
            return Ok(state_of(*record, History::new(FIRST_EPOCH, fingerprint), group, replica));
        }
        Start::Restart => return Err(StartError::NotFound(group)),
    };
    let fingerprint = if membership.hosts.is_empty() {
        Fingerprint::UNKNOWN
    } else {
        first_fingerprint(&membership, command.as_deref())
    };
    let bootstrap = Bootstrap { replica, epoch: FIRST_EPOCH, fingerprint, membership, ..Bootstrap::default() };
    let mut state = GroupState { group, bootstrap, ..GroupState::default() };
    if command.is_some() {
        (state.hard_state.term, state.last, state.terms) = (FIRST_COMMAND.term, FIRST_COMMAND, vec![FIRST_COMMAND]);
    }
    Ok(state)
}

/// The state of a replica that starts from a snapshot. The members are recorded only in the snapshot, so an interrupted
/// start leaves a replica that knows no members and just waits to join.
pub(super) fn state_of(record: SnapshotRecord, history: History, group: GroupId, replica: ReplicaId) -> GroupState {
    let (pos, epoch, fingerprint) = (record.meta.pos, history.epoch(), history.fingerprint());
    GroupState {
        group,
        bootstrap: Bootstrap { replica, epoch, fingerprint, ..Bootstrap::default() },
        hard_state: HardState { term: pos.term, commit: pos.index, ..HardState::default() },
        snapshot: Some(record),
        start: pos,
        last: pos,
        ..GroupState::default()
    }
}
