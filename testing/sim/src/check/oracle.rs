//! Observes every event of a run and checks the safety invariants:
//!
//! - Election safety, log matching over durable entries, and leader completeness.
//! - A leader commits by counting replicas only in its own term.
//! - Committed and applied entries are durable on a quorum and locally.
//! - Replicas have equal state at equal indexes.
//! - No message leaves a host before the state that it depends on is durable.
//! - Stores recover all durable data.
//! - No acknowledged write is lost, no write is applied twice, and no refused write is applied.
//! - A write retried in a session has one result.
//! - Each group's history is linearizable.
//!
//! Only the first violation is kept, since later ones follow from it.

mod leaders;
mod promises;
#[cfg(test)]
mod tests;

use crate::check::membership::{self, History};
use crate::check::shadow::{Change, Fold, Mark, Shadow};
use crate::check::timelines::Timelines;
use crate::check::traffic::Traffic;
use crate::faults::machine::Planned;
use crate::hash::{Hash64, chain, entry_hash};
use crate::machines::in_memory::serial_of;
use crate::workload::client;
use crate::workload::sessions::Table;
use bytes::Bytes;
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::replica::Replica;
use longboat_engine::{ConsistencyReport, GroupShared};
use longboat_logdb::{GroupState, Seq, Update};
use longboat_raft::{EntryKind, GroupId, HardState, HostId, Index, LogPos, Membership, ReplicaId, Run, Term};
use longboat_rsm::{RequestError, packed};
use longboat_transport::wire;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The outcome of a write, as known to its client.
#[derive(Clone, Debug, PartialEq, Eq)]
enum WriteOutcome {
    Open,
    Refused(RequestError),
}

/// A committed entry.
#[derive(Clone, Copy, Debug)]
struct Committed {
    term: Term,
    entry: u64,
    chain: u64,
    /// The state hash after this entry, once a replica has reported one at this index.
    state: Option<u64>,
    /// The serial number of its command, if that reached the state machine.
    serial: Option<u64>,
}

#[derive(Debug, Default)]
struct Group {
    /// The membership history.
    history: History,
    /// The hosts whose replica is a witness.
    witnesses: BTreeSet<HostId>,
    /// The final logs of replicas whose data was removed or lost.
    graves: Vec<Fold>,
    /// Writes that may be applied only in the given term.
    terms: HashMap<u64, Term>,
    /// All entries that were ever applied, from index 1.
    committed: Vec<Committed>,
    /// The serial numbers that the committed entries append, in order.
    list: Vec<u64>,
    listed: HashSet<u64>,
    writes: HashMap<u64, WriteOutcome>,
    /// The client sessions, derived from the log.
    sessions: Table,
    /// The longest list that a completed operation has seen.
    floor: u64,
    leaders: BTreeMap<Term, ReplicaId>,
    /// The hosts that were leader when last observed, with their term.
    leading: BTreeMap<HostId, Term>,
    /// The highest commit position of each term's leader.
    commits: BTreeMap<Term, LogPos>,
    /// The highest commit index that each term's leader has sent or stored. This accounts for commits by a leader that
    /// stops before the oracle next inspects its core.
    told: BTreeMap<Term, Index>,
    /// The hash of the log through each durable entry that any host ever had.
    chains: HashMap<(Index, Term), u64>,
    shadows: BTreeMap<HostId, Shadow>,
    /// The applied index of each host's state machine, if known.
    applied: BTreeMap<HostId, Index>,
    /// The shadows of copied directories, as of the copy.
    copies: BTreeMap<HostId, Shadow>,
    /// The group's history forks on purpose, so the oracle skips it and leaves the checks to its scenario.
    exempt: bool,
    /// The group splits. Its entries and memberships are not tracked here, because a child group's log starts at the
    /// split's index, not at index 1.
    splits: bool,
}

#[derive(Debug, Default)]
struct State {
    groups: BTreeMap<GroupId, Group>,
    /// Whether groups may appear that were never registered with the oracle. They are checked like groups that split.
    is_open: bool,
    violation: Option<String>,
    hash: Hash64,
}

/// The checkers of one simulation.
#[derive(Debug, Default)]
pub struct Oracle {
    state: Mutex<State>,
    /// Whether a violation was found. Read without the lock after each step.
    violated: AtomicBool,
    /// The highest number of archived segments on any host.
    archived: AtomicU64,
    /// The planned state machine failures.
    pub planned: Planned,
    pub(crate) traffic: Mutex<Traffic>,
    pub(crate) timelines: Timelines,
}

impl Group {
    /// The replicas that hold this entry durably, or did until their data was removed.
    fn holders(&self, pos: LogPos) -> BTreeSet<ReplicaId> {
        let folds = self.shadows.values().map(|s| &s.durable).chain(&self.graves);
        folds.filter(|f| f.exists && f.holds(pos)).map(|f| f.replica).collect()
    }

    /// Replaces a host's shadow after data loss. The lost log still counts towards past quorums.
    fn forget(&mut self, host: HostId, now: Shadow) {
        let before = self.shadows.insert(host, now).unwrap_or_default();
        if before.durable.exists {
            self.graves.push(before.durable);
        }
        self.begins_anew(host);
    }

    /// Records a restart of the host's replica, which invalidates earlier observations of it.
    fn begins_anew(&mut self, host: HostId) {
        self.applied.remove(&host);
        self.leading.remove(&host);
        self.history.begins_anew(host);
    }

    fn committed_at(&self, index: Index) -> Option<&Committed> {
        self.committed.get((index.0 as usize).checked_sub(1)?)
    }

    /// The hash of the committed log through `pos`.
    fn chain_at(&self, pos: LogPos) -> Option<u64> {
        if pos.index.is_zero() {
            return Some(0);
        }
        self.committed_at(pos.index).filter(|c| c.term == pos.term).map(|c| c.chain)
    }

    /// The hash of the log covered by a snapshot at `pos` on `host`. A witness can receive a snapshot at a committed
    /// position that no replica has applied yet. Its log has different hashes and is never compared.
    fn base_at(&self, host: HostId, pos: LogPos) -> Option<u64> {
        if self.splits {
            return Some(0);
        }
        let for_witness = || {
            let known = self.commits.values().any(|commit| commit.index >= pos.index);
            (self.witnesses.contains(&host) && known && !self.holders(pos).is_empty()).then_some(0)
        };
        self.chain_at(pos).or_else(for_witness)
    }

    fn match_log(&mut self, host: HostId, written: &[(Index, Mark)]) -> Result<(), String> {
        // A witness has no payloads, so its hashes differ. A previous epoch may have other entries in the same terms.
        if self.witnesses.contains(&host) || self.splits {
            return Ok(());
        }
        for (index, mark) in written {
            let known = *self.chains.entry((*index, mark.term)).or_insert(mark.chain);
            if known != mark.chain {
                return Err(format!("log matching: host {host} has a different log through {}/{index}", mark.term));
            }
        }
        Ok(())
    }

    fn made_durable(&mut self, host: HostId, seq: Seq) -> Result<(), String> {
        loop {
            let shadow = self.shadows.entry(host).or_default();
            let Some(change) = shadow.next_durable(seq) else { return Ok(()) };
            let mut fold = std::mem::take(&mut shadow.durable);
            if change.removes() {
                self.graves.push(fold.clone());
            }
            let before = (fold.member(), fold.hard);
            let written = fold.apply(&change, |pos| self.base_at(host, pos)).map_err(|e| format!("host {host} {e}"))?;
            if self.splits && fold.exists && fold.member() == before.0 && forgets_vote(before.1, fold.hard) {
                return Err(format!("host {host} replaces {:?} by {:?}", before.1, fold.hard));
            }
            self.shadows.entry(host).or_default().durable = fold;
            self.match_log(host, &written)?;
        }
    }

    fn recovered(&mut self, host: HostId, state: Option<&GroupState>) -> Result<(), String> {
        self.begins_anew(host);
        let mut shadow = std::mem::take(self.shadows.entry(host).or_default());
        if shadow.durable.exists && state.is_none_or(|s| s.removed) {
            self.graves.push(shadow.durable.clone());
        }
        let recovered = shadow.recovered(state, |pos| self.base_at(host, pos));
        self.shadows.insert(host, shadow);
        let written = recovered.map_err(|e| format!("durable state lost: host {host} {e}"))?;
        self.match_log(host, &written)
    }

    fn applying(&mut self, host: HostId, run: &Run) -> Result<(), String> {
        let origin = run.origin();
        if let Some(applied) = self.applied.get(&host)
            && run.first() != applied.next()
        {
            return Err(format!("host {host} applies {run:?} after {applied}"));
        }
        for entry in run.entries() {
            let pos = LogPos::new(entry.term, entry.index);
            let durable = self.shadows.get(&host).is_some_and(|s| s.durable.holds(pos));
            if !durable {
                return Err(format!("host {host} applies {pos:?}, which is not durable there"));
            }
            let hash = entry_hash(&entry, origin);
            match self.committed_at(entry.index) {
                Some(known) if (known.term, known.entry) == (entry.term, hash) => continue,
                Some(known) => {
                    return Err(format!(
                        "host {host} applies {pos:?}, but an entry of term {} was applied at that index",
                        known.term
                    ));
                }
                None => {}
            }
            if entry.index.0 != self.committed.len() as u64 + 1 {
                return Err(format!("host {host} applies {pos:?}; so far {} were applied", self.committed.len()));
            }
            let holders = self.holders(pos);
            if !self.history.in_effect(entry.index).any(|m| membership::is_quorum(m, &holders)) {
                let of = self.history.last();
                return Err(format!("{pos:?} is applied on host {host} and durable at {holders:?} only, of {of:?}"));
            }
            let before = self.committed.last().map_or(0, |c| c.chain);
            let chain = chain(before, entry.term.0, hash);
            self.committed.push(Committed { term: entry.term, entry: hash, chain, state: None, serial: None });
            match entry.kind {
                EntryKind::Command if self.sessions.applies(entry.index, entry.session) => {
                    let unpacked = packed::unpack(&entry).map_err(|e| e.to_string())?;
                    let serial = serial_of(unpacked.as_deref().unwrap_or(entry.payload))
                        .ok_or("a command without a serial number")?;
                    self.committed.last_mut().expect("just added").serial = Some(serial);
                    self.listed(serial, entry.term)?;
                }
                EntryKind::Config => self.history.applied(entry.index, entry.payload)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn listed(&mut self, serial: u64, term: Term) -> Result<(), String> {
        if let Some(only) = self.terms.get(&serial)
            && *only != term
        {
            return Err(format!("write {serial} is applied in term {term}, it was for term {only} alone"));
        }
        match self.writes.get(&serial) {
            None => return Err(format!("write {serial} is applied, and nobody proposed it")),
            Some(WriteOutcome::Refused(error)) => {
                return Err(format!(
                    "write {serial} is applied, and its client was told that it never will be: {error}"
                ));
            }
            Some(WriteOutcome::Open) => {}
        }
        self.list.push(serial);
        if self.listed.insert(serial) { Ok(()) } else { Err(format!("write {serial} is applied twice")) }
    }

    fn state_at(&mut self, host: HostId, index: Index, state: u64) -> Result<(), String> {
        let Some(at) = (index.0 as usize).checked_sub(1) else { return Ok(()) };
        let known = *self.committed[at].state.get_or_insert(state);
        if known == state {
            Ok(())
        } else {
            Err(format!("host {host} has a different state from other replicas at index {index}"))
        }
    }
}

impl State {
    /// Returns the group's model, and creates it if needed. A catalog's ID is random, so it cannot be registered in
    /// advance. Its entries are not tracked, as for a group that splits.
    fn group(&mut self, group: GroupId) -> &mut Group {
        self.groups.entry(group).or_insert_with(|| Group {
            splits: self.is_open || longboat_engine::config::CATALOG_GROUPS.contains(&group.0),
            ..Group::default()
        })
    }
}

fn forgets_vote(before: HardState, after: HardState) -> bool {
    after.term < before.term || (after.term == before.term && before.vote.0 != 0 && after.vote != before.vote)
}

impl Oracle {
    /// Runs `check`, unless `host` has started without its own data volume.
    fn with_replica(&self, group: GroupId, host: HostId, check: impl FnOnce(&mut Group) -> Result<(), String>) {
        if !self.timelines.is_outsider(host) {
            self.with(group, check);
        }
    }

    fn with(&self, group: GroupId, check: impl FnOnce(&mut Group) -> Result<(), String>) {
        let mut state = self.state.lock();
        let model = state.group(group);
        if !model.exempt
            && let Err(what) = check(model)
        {
            self.found(&mut state, format!("group {group}: {what}"));
        }
    }

    /// Turns off the oracle's checks of a group whose history forks on purpose. The group's scenario checks it instead.
    pub(crate) fn exempt(&self, group: GroupId) {
        self.state.lock().groups.entry(group).or_default().exempt = true;
    }

    /// Announces a group that splits, whose log begins after `start`.
    pub(crate) fn splitting_group(&self, group: GroupId, start: Index) {
        self.with(group, |g| {
            g.splits = true;
            g.tells(Term(0), start);
            Ok(())
        });
    }

    /// Allows groups that are never registered with the oracle, and whose logs may start at any index.
    pub(crate) fn expect_any_groups(&self) {
        self.state.lock().is_open = true;
    }

    fn found(&self, state: &mut State, what: String) {
        state.violation.get_or_insert(what);
        self.violated.store(true, Ordering::Relaxed);
    }

    /// Registers a group with its initial members.
    pub fn group(&self, group: GroupId, first: Membership) {
        self.with(group, |g| {
            g.history = History::new(first);
            Ok(())
        });
    }

    /// The index and serial number of the first command after `after` that reached the state machine.
    pub(crate) fn next_command(&self, group: GroupId, after: Index) -> Option<(Index, u64)> {
        let state = self.state.lock();
        let later = state.groups.get(&group)?.committed.get(after.0 as usize..)?;
        (after.0 + 1..).zip(later).find_map(|(index, entry)| Some((Index(index), entry.serial?)))
    }

    /// Reports a violation.
    pub fn violate(&self, what: String) {
        self.found(&mut self.state.lock(), what);
    }

    /// Records the number of archived segments in a host's store.
    pub fn archived(&self, segments: u64) {
        self.archived.fetch_max(segments, Ordering::Relaxed);
    }

    /// The highest number of archived segments on any host.
    pub fn archived_max(&self) -> u64 {
        self.archived.load(Ordering::Relaxed)
    }

    /// The first violation, if there was one.
    pub fn violation(&self) -> Option<String> {
        self.state.lock().violation.clone()
    }

    /// Frees the models of all groups.
    pub fn discard(&self) {
        self.state.lock().groups.clear();
    }

    /// Whether there was a violation.
    pub fn is_violated(&self) -> bool {
        self.violated.load(Ordering::Relaxed)
    }

    /// Adds words to the run's hash of inputs and outputs.
    pub fn note(&self, words: &[u64]) {
        let mut state = self.state.lock();
        for word in words {
            state.hash.word(*word);
        }
    }

    /// Adds bytes to the run's hash of inputs and outputs.
    pub fn note_bytes(&self, bytes: &[u8]) {
        self.state.lock().hash.bytes(bytes);
    }

    /// The hash of the run's inputs and outputs so far.
    pub fn hash(&self) -> u64 {
        self.state.lock().hash.value()
    }

    /// Checks the messages in a frame that `host` sends.
    pub fn sent(&self, host: HostId, frame: Bytes) {
        for incoming in wire::messages(frame) {
            match incoming {
                Ok(incoming) => {
                    self.traffic.lock().sent(incoming.group);
                    self.with(incoming.group, |g| g.sent(host, &incoming.message));
                }
                Err(error) => self.violate(format!("host {host} sent a malformed frame: {error}")),
            }
        }
    }

    /// Records a batch accepted by the store of `host`.
    pub fn submitted(&self, host: HostId, seq: Seq, batch: &[Update]) {
        for update in batch {
            self.traffic.lock().progressed(update.group);
            let change = Change::of(seq, update);
            let mut state = self.state.lock();
            let (hard, runs) = (update.hard_state, &update.runs);
            state
                .hash
                .word(host.0)
                .word(seq.0)
                .word(update.group.0)
                .word(hard.term.0)
                .word(hard.vote.0)
                .word(hard.commit.0);
            state.hash.word(runs.first().map_or(0, |r| r.first().0)).word(runs.last().map_or(0, |r| r.last().0));
            let group = state.group(update.group);
            if group.exempt {
                continue;
            }
            if group.leading.get(&host) == Some(&hard.term) {
                // Note the commit index now: if the leader stops in this round, its core is never inspected again, but
                // it restarts with this commit index.
                group.tells(hard.term, hard.commit);
            }
            group.shadows.entry(host).or_default().submitted(change);
        }
    }

    /// Records that the store of `host` reported its batches through `seq` durable.
    pub fn durable(&self, host: HostId, seq: Seq) {
        self.note(&[host.0, seq.0]);
        let mut state = self.state.lock();
        let mut groups = state.groups.iter_mut();
        let wrong = groups.find_map(|(group, g)| Some(format!("group {group}: {}", g.made_durable(host, seq).err()?)));
        if let Some(what) = wrong {
            self.found(&mut state, what);
        }
    }

    /// Checks the groups that `host` recovered when it reopened its store.
    pub fn recovered_store(&self, host: HostId, found: &[GroupState]) {
        let groups: Vec<GroupId> = self.state.lock().groups.keys().copied().collect();
        for group in groups {
            let state = found.iter().find(|s| s.group == group);
            self.with(group, |g| g.recovered(host, state));
        }
    }

    /// Records that a host's directory was copied for a later rollback.
    pub fn copy(&self, host: HostId) {
        for group in self.state.lock().groups.values_mut() {
            group.copies.insert(host, group.shadows.get(&host).cloned().unwrap_or_default());
        }
    }

    /// Records that a host's directory was rolled back to its copy.
    pub fn put_back(&self, host: HostId) {
        for group in self.state.lock().groups.values_mut() {
            let copy = group.copies.remove(&host).unwrap_or_default();
            group.forget(host, copy);
        }
    }

    /// Records that a host quarantined a corrupt replica and no longer uses any of its data.
    pub fn quarantined(&self, host: HostId, group: GroupId) {
        if let Some(group) = self.state.lock().groups.get_mut(&group) {
            group.forget(host, Shadow::default());
        }
    }

    /// Records the loss of a host's directory.
    pub fn forgot(&self, host: HostId) {
        for group in self.state.lock().groups.values_mut() {
            group.forget(host, Shadow::default());
        }
    }

    /// Records that a replica on `host` starts with an empty state machine.
    pub fn started(&self, host: HostId, group: GroupId) {
        self.with(group, |g| {
            g.begins_anew(host);
            Ok(())
        });
    }

    /// Checks a run that the state machine of `group` on `host` is about to apply.
    pub fn applying(&self, host: HostId, group: GroupId, run: &Run) {
        self.with_replica(group, host, |g| g.applying(host, run));
    }

    /// Checks the state of `group` on `host` after it has applied through `index`.
    pub fn applied(&self, host: HostId, group: GroupId, index: Index, state: Option<u64>) {
        let hash = state.unwrap_or_default();
        self.note(&[host.0, group.0, index.0, hash]);
        self.with_replica(group, host, |g| {
            g.applied.insert(host, index);
            if g.committed.len() < index.0 as usize { Ok(()) } else { g.state_at(host, index, hash) }
        });
    }

    /// Records that the state machine of `group` on `host` skipped entries through `index` as already applied.
    pub fn passed(&self, host: HostId, group: GroupId, index: Index) {
        self.note(&[host.0, group.0, index.0]);
        self.with(group, |g| {
            g.applied.insert(host, index);
            Ok(())
        });
    }

    /// Records that the state machine of `group` on `host` recovered from a snapshot.
    pub fn recovered(&self, host: HostId, group: GroupId, state: Option<u64>) {
        self.note(&[host.0, group.0, state.unwrap_or_default()]);
        self.with(group, |g| {
            g.applied.remove(&host);
            Ok(())
        });
    }

    /// Discards what is known about every group. Used when a new cluster is founded from a backup, in a run whose
    /// groups are all checked like groups that split.
    pub(crate) fn begin_anew(&self) {
        self.state.lock().groups.values_mut().for_each(|group| *group = Group { splits: true, ..Group::default() });
    }

    /// Checks a replica after its worker's round.
    pub fn observe(&self, host: HostId, replica: &Replica) {
        let (applied, is_open) = (replica.shared.published.applied(), self.state.lock().is_open);
        self.with_replica(replica.config.group, host, |g| {
            if is_open && g.splits {
                g.tells(Term(0), replica.core.start().index);
            }
            // A recovery starts a new epoch, whose terms and indexes may conflict with the old ones. From then on the
            // workload checks the group instead of the oracle.
            g.exempt = g.splits && replica.shared.epoch() > FIRST_EPOCH;
            if g.exempt { Ok(()) } else { g.observe(host, &replica.core, applied) }
        });
    }

    /// Records a proposed write. Returns the longest list observed so far, which the write must come after.
    pub fn write_begins(&self, group: GroupId, serial: u64, only_in: Option<Term>) -> u64 {
        let mut floor = 0;
        self.with(group, |g| {
            g.writes.insert(serial, WriteOutcome::Open);
            g.terms.extend(only_in.map(|term| (serial, term)));
            floor = g.floor;
            Ok(())
        });
        floor
    }

    /// Checks a write that was acknowledged at `position` in the list.
    pub fn write_done(&self, group: GroupId, serial: u64, position: u64, floor: u64) {
        self.note(&[group.0, serial, position]);
        self.with(group, |g| {
            let at = (position as usize).checked_sub(1).and_then(|at| g.list.get(at));
            if at != Some(&serial) {
                return Err(format!("write {serial} was acknowledged at position {position}, where {at:?} is"));
            }
            if position <= floor {
                return Err(format!("write {serial} took position {position}; {floor} were seen before it began"));
            }
            g.floor = g.floor.max(position);
            Ok(())
        });
    }

    /// Checks a write whose error guarantees that it is never applied.
    pub fn write_refused(&self, group: GroupId, serial: u64, error: &RequestError) {
        self.note(&[group.0, serial]);
        self.with(group, |g| {
            g.writes.insert(serial, WriteOutcome::Refused(error.clone()));
            if !g.listed.contains(&serial) {
                return Ok(());
            }
            Err(format!("write {serial} was applied, and its client is told that it never will be: {error}"))
        });
    }

    /// Returns the shortest list length that a read starting now may observe.
    pub fn read_begins(&self, group: GroupId) -> u64 {
        self.state.lock().groups.get(&group).map_or(0, |g| g.floor)
    }

    /// Checks a linearizable read that saw a list of length `count`.
    pub fn read_done(&self, group: GroupId, count: u64, floor: u64) {
        self.note(&[group.0, count]);
        self.with(group, |g| {
            if count < floor {
                return Err(format!("a read saw {count} writes; {floor} were seen before it began"));
            }
            if count > g.list.len() as u64 {
                return Err(format!("a read saw {count} writes, {} are committed", g.list.len()));
            }
            g.floor = g.floor.max(count);
            Ok(())
        });
    }

    /// Checks a replica that has allowed a local read at `index`.
    pub fn read_here(&self, shared: &GroupShared, index: Index, floor: u64) {
        let applied = client::applied_here(shared);
        if applied < index && shared.refusal().is_none() {
            self.violate(format!(
                "group {}: a read at index {index} was allowed with only {applied} applied",
                shared.group
            ));
        }
        if let Some(count) = client::length_here(shared) {
            self.read_done(shared.group, count, floor);
        }
    }

    /// The index of the last entry that was applied anywhere.
    pub fn last_applied(&self, group: GroupId) -> Index {
        Index(self.state.lock().groups.get(&group).map_or(0, |g| g.committed.len() as u64))
    }

    /// Compares an idle replica's state with that of other replicas at the same index.
    pub fn at_rest(&self, host: HostId, group: GroupId, index: Index, state: Option<u64>) {
        self.with(group, |g| g.state_at(host, index, state.unwrap_or_default()));
    }

    /// Checks the hashes in a consistency report.
    pub fn compared(&self, group: GroupId, verdict: &ConsistencyReport) {
        self.with(group, |g| {
            let at = (verdict.index.0 as usize).checked_sub(1);
            let known = at.and_then(|at| g.committed.get(at)).and_then(|entry| entry.state);
            match verdict.hashes.values().all(|hash| Some(*hash) == known) {
                true => Ok(()),
                false => Err(format!("replicas differ, where the state is {known:?}: {verdict:?}")),
            }
        });
    }

    // ---- membership and leadership ----

    /// Records that `host` runs a replica of the group from its next start on.
    pub fn placed(&self, host: HostId, group: GroupId, witness: bool) {
        self.with(group, |g| {
            if witness {
                g.witnesses.insert(host)
            } else {
                g.witnesses.remove(&host)
            };
            Ok(())
        });
    }

    /// The leader of each term that had one, oldest first.
    pub(crate) fn leaders(&self, group: GroupId) -> Vec<ReplicaId> {
        self.state.lock().groups[&group].leaders.values().copied().collect()
    }

    /// The newest membership applied by any state machine.
    pub fn members(&self, group: GroupId) -> Membership {
        self.state.lock().groups[&group].history.last().clone()
    }

    /// Whether the replica was ever a member.
    pub fn ever_had(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.state.lock().groups[&group].history.ever_had(replica)
    }

    /// Checks a membership change that was reported successful.
    pub fn change_done(&self, group: GroupId, members: &Membership, adds: &[ReplicaId], removes: &[ReplicaId]) {
        self.note(&[group.0, members.change_id.0]);
        self.with(group, |g| g.history.done(members, adds, removes));
    }

    /// Checks a replica addition whose error guarantees that it never takes effect.
    pub fn addition_refused(&self, group: GroupId, replica: ReplicaId, error: &RequestError) {
        self.note(&[group.0, replica.0]);
        self.with(group, |g| g.history.refused(replica, &error.to_string()));
    }

    /// The addition of this replica is about to be requested, and must never take effect.
    pub(crate) fn forbid_member(&self, group: GroupId, replica: ReplicaId, why: &str) {
        self.with(group, |g| g.history.refused(replica, why));
    }

    /// Checks a leader transfer that was reported successful.
    pub fn transferred(&self, group: GroupId, leader: ReplicaId, term: Term) {
        self.note(&[group.0, leader.0, term.0]);
        self.with(group, |g| match g.leaders.get(&term) {
            Some(known) if *known == leader => Ok(()),
            known => Err(format!("a client is told that {leader} leads term {term}; expected {known:?}")),
        });
    }
}
