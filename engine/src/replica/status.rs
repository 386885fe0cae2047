//! A running replica's status and diagnoses.
//!
//! [`Replica::examine`] finds the problems, and builds no text. Causes are worded only for a full status or a log line.
//!
//! Invariant: every method takes `&self`, so a report cannot wake the replica.

use crate::group::log::LogHold;
use crate::group::triggers::ENTRY_WEIGHT_BYTES;
use crate::replica::Replica;
use crate::replica::context::StepContext;
use crate::state::peers::Peer;
use crate::state::peers::links::Link;
use crate::state::registry::deferrals;
use crate::state::stalls::StalledMachine;
use crate::status::problem::{Diagnosis, Problem};
use crate::status::{FollowerState, FollowerStatus, GroupSummary, ReplicaRole, ReplicaStatus};
use longboat_raft::{GroupId, Guard, HostId, Index, Progress, ProgressState, ReplicaId, Role, Term, Time, quorum};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How many more applied entries than its snapshot settings account for a log may contain before it is reported as not
/// compacted.
const EXCESS_ENTRIES_MAX: u64 = 100_000;
/// The bytes that a replica may append after its default snapshot was due, before its log is reported as not compacted.
const OVERDUE_BYTES_MAX: u64 = 256 << 20;

/// The host's knowledge of its peers and stalls, looked up once for a batch of reports.
pub(crate) struct HostView<'a> {
    cx: &'a StepContext,
    /// Sorted by host.
    peers: SmallVec<(HostId, PeerView), 8>,
    stalls: Vec<StalledMachine>,
    deferrals: BTreeMap<GroupId, String>,
}

struct PeerView {
    peer: Option<Arc<Peer>>,
    link: Link,
    has_address: bool,
    is_suspected: bool,
}

impl<'a> HostView<'a> {
    pub(crate) fn new(cx: &'a StepContext) -> Self {
        let mut stalls = cx.io.host.stalls.list();
        stalls.extend(cx.io.host.snapshot_stalls.list());
        Self { cx, peers: SmallVec::new(), stalls, deferrals: cx.io.host.splits.deferrals.list() }
    }

    fn peer(&mut self, id: HostId) -> &PeerView {
        let at = self.peers.binary_search_by_key(&id, |(host, _)| *host).unwrap_or_else(|at| {
            let host = &self.cx.io.host;
            let view = PeerView {
                peer: host.peers.known(id),
                link: host.links.get(id),
                has_address: id == host.config.host || self.cx.io.transport.knows(id),
                is_suspected: host.peers.is_suspected(id),
            };
            self.peers.insert(at, (id, view));
            at
        });
        &self.peers[at].1
    }

    fn stall(&self, replica: &Replica) -> Option<&StalledMachine> {
        self.stalls.iter().find(|stall| (stall.group, stall.replica) == (replica.config.group, replica.config.replica))
    }
}

/// A member that is unavailable, as far as this replica can tell.
#[derive(Clone, Copy)]
struct Outage {
    member: ReplicaId,
    host: HostId,
    state: FollowerState,
}

/// What an examination has found.
#[derive(Default)]
pub(crate) struct Findings {
    /// One bit per [`Problem`].
    problems: u32,
    outages: SmallVec<Outage, 4>,
}

impl Findings {
    /// The problems, most serious first.
    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> + use<> {
        let (bits, end) = (self.problems, (u32::BITS - self.problems.leading_zeros()) as usize);
        Problem::ALL[..end].iter().copied().filter(move |problem| bits & (1 << *problem as u32) != 0)
    }

    fn add(&mut self, problem: Problem, is_found: bool) {
        self.problems |= u32::from(is_found) << problem as u32;
    }

    fn outage(&self, member: ReplicaId) -> Option<FollowerState> {
        self.outages.iter().find(|outage| outage.member == member).map(|outage| outage.state)
    }
}

/// Finding problems.
impl Replica {
    pub(crate) fn examine(&self, view: &mut HostView<'_>) -> Findings {
        let (core, members, mut found) = (&self.core, self.core.membership(), Findings::default());
        for (&member, place) in members.hosts.iter().filter(|(id, _)| **id != self.config.replica) {
            if let Some(state) = self.outage_of(member, place.host, view.peer(place.host)) {
                let outage = Outage { member, host: place.host, state };
                self.problem_of(outage).into_iter().for_each(|problem| found.add(problem, true));
                found.outages.push(outage);
            }
        }
        // A follower's leader may reach voters that the follower does not.
        let lacks_quorum = !self.follows_a_leader()
            && !found.outages.is_empty()
            && quorum::is_blocked(members, |voter| found.outage(voter).is_some());
        let is_leaderless = core.leader().is_none() && !lacks_quorum;
        found.add(Problem::NoQuorum, lacks_quorum);
        found.add(if self.is_blank() { Problem::NotJoined } else { Problem::NoLeader }, is_leaderless);
        found.add(
            Problem::MachineStalled,
            view.stall(self).is_some() || view.deferrals.contains_key(&self.config.group),
        );
        found.add(Problem::StateLost, core.guard() != Guard::None || self.shared.machine.is_lost());
        found.add(Problem::DiskFull, self.shared.host.budgets.disk().refuses_commands().is_some());
        found.add(Problem::SingleCopy, core.single_copy_after().is_some());
        found.add(Problem::LogNotCompacted, self.is_log_overgrown());
        found
    }

    fn follows_a_leader(&self) -> bool {
        self.core.leader().is_some_and(|leader| leader != self.config.replica)
    }

    /// Why the member is unavailable, if it is.
    fn outage_of(&self, member: ReplicaId, host: HostId, view: &PeerView) -> Option<FollowerState> {
        let (core, leads) = (&self.core, self.core.role() == Role::Leader);
        if !view.has_address {
            return Some(FollowerState::NoAddress);
        }
        // A member that restarts talks only to its leader, so the other replicas must check that its stop notice is
        // still valid.
        let is_gone = core.is_gone(member) && (leads || view.peer.as_ref().is_some_and(|p| self.misses(member, p)));
        if self.follows_a_leader() || !(is_gone || view.is_suspected || core.awaits_answer_of(member)) {
            return None;
        }
        if self.shared.host.stores.fenced(self.config.group, self.history.epoch(), core.membership()).contains(&member)
        {
            return Some(FollowerState::Fenced);
        }
        // A host without replicas sends no heartbeats, and is suspected although it is up.
        let is_up = match view.is_suspected {
            true => view.link.is_idle() || (is_gone && view.link.is_connected()),
            false => view.link.failure().is_none(),
        };
        let is_unheard = core.last_contact(member).is_none();
        // A host also reports a replica as stopped if the host never had that replica.
        let is_new =
            core.awaits_added(member) || (leads && is_unheard && core.membership().promotions.contains_key(&member));
        Some(if !is_up || self.has_other_origin(member, host) {
            FollowerState::Unreachable
        } else if (is_gone || view.is_suspected) && !is_new {
            FollowerState::Stopped
        } else if is_unheard {
            FollowerState::NotStarted
        } else {
            FollowerState::Unreachable
        })
    }

    fn problem_of(&self, outage: Outage) -> Option<Problem> {
        match outage.state {
            FollowerState::NoAddress => Some(Problem::NoAddress),
            FollowerState::Fenced => Some(Problem::MemberFenced),
            FollowerState::Stopped => Some(Problem::MemberStopped),
            FollowerState::Unreachable => Some(Problem::MemberUnreachable),
            // A candidate only knows that a vote is outstanding.
            FollowerState::NotStarted => (self.core.role() == Role::Leader).then_some(Problem::MemberNotStarted),
            FollowerState::Replicating | FollowerState::Probing | FollowerState::Snapshot => None,
        }
    }

    fn applied(&self) -> Index {
        Index(self.shared.published.applied.load(Ordering::Acquire))
    }

    fn is_log_overgrown(&self) -> bool {
        self.snapshots.has_failed_by_default() || self.is_log_overdue_by(EXCESS_ENTRIES_MAX, OVERDUE_BYTES_MAX)
    }

    /// Whether the log is halfway to being reported as not compacted.
    pub(super) fn is_log_half_overgrown(&self) -> bool {
        self.is_log_overdue_by(EXCESS_ENTRIES_MAX / 2, OVERDUE_BYTES_MAX / 2)
    }

    /// Whether the log exceeds what its snapshots should leave, by either amount.
    fn is_log_overdue_by(&self, entries: u64, bytes: u64) -> bool {
        let held = self.applied().0.saturating_sub(self.core.start().index.0);
        let excess = held.saturating_sub(self.config.compaction_overhead);
        // Allow one snapshot interval's worth of entries for each kept snapshot, and one more for a save in progress.
        let intervals = u64::from(self.config.snapshots_kept) + 1;
        let exceeds = |every: u64| excess.saturating_sub(every.saturating_mul(intervals)) >= entries;
        if self.shared.snapshot_entries() > 0 {
            return exceeds(self.shared.snapshot_entries());
        }
        let unsaved = self.snapshots.unsaved_bytes(self.sending.log_bytes());
        // The limit takes a lock, so it is read only for a log that could exceed it.
        let due_at = || self.shared.unsaved_bytes_max();
        (excess >= entries && exceeds(due_at() / ENTRY_WEIGHT_BYTES))
            || (unsaved >= bytes && unsaved - bytes >= due_at())
    }
}

/// Reports.
impl Replica {
    pub(crate) fn summary(&self, found: &Findings) -> GroupSummary {
        let (core, members) = (&self.core, self.core.membership());
        let is_missing = |(id, progress): (ReplicaId, &Progress)| {
            let is_sent_snapshot = matches!(progress.state(), ProgressState::Snapshot { .. });
            (is_sent_snapshot || found.outage(id).is_some()) && members.is_voter(id)
        };
        GroupSummary {
            group: self.config.group,
            replica: self.config.replica,
            role: match core.role() {
                Role::Leader => ReplicaRole::Leader,
                Role::PreCandidate | Role::Candidate => ReplicaRole::Candidate,
                Role::Follower => ReplicaRole::following_as(members.kind(self.config.replica)),
            },
            leader: core.leader(),
            term: core.term(),
            commit: core.commit(),
            applied: self.applied(),
            quiesced: core.is_quiesced(),
            lag: self.followers().map(|(_, progress)| self.lag_of(progress)).max().unwrap_or(0),
            leaderless: core.leader().is_none(),
            under_replicated: self.followers().any(is_missing),
            problem: found.problems().next(),
        }
    }

    pub(crate) fn status(&self, now: Time, view: &mut HostView<'_>) -> ReplicaStatus {
        let (core, found) = (&self.core, self.examine(view));
        let follower = |(id, progress)| self.follower_status(now, id, progress, found.outage(id), view);
        let followers = self.followers().filter_map(follower).collect();
        let diagnoses = found.problems().flat_map(|problem| self.diagnose(now, problem, &found, view)).collect();
        let (start, last, snapshot) = (core.start().index, core.last().index, self.snapshots.recorded());
        ReplicaStatus { followers, diagnoses, ..ReplicaStatus::new(self.summary(&found), start, last, snapshot) }
    }

    /// The other members of a leader, in ID order.
    fn followers(&self) -> impl Iterator<Item = (ReplicaId, &Progress)> {
        let others = self.core.membership().hosts.keys().filter(|id| **id != self.config.replica);
        others
            .map_while(|&id| (self.core.role() == Role::Leader).then(|| Some((id, self.core.progress(id)?))))
            .flatten()
    }

    /// A leader's term, and the end of the shortest log among the voters with state, if that log lacks entries.
    pub(crate) fn slowest_voter(&self) -> Option<(Term, Index)> {
        let members = self.core.membership();
        let voters = self.followers().filter(|(id, _)| members.is_voter(*id) && !members.is_witness(*id));
        let shortest = voters.map(|(_, progress)| progress.matched()).min()?;
        (shortest < self.core.last().index).then(|| (self.core.term(), shortest))
    }

    fn lag_of(&self, progress: &Progress) -> u64 {
        self.core.last().index.0.saturating_sub(progress.matched().0)
    }

    fn follower_status(
        &self,
        now: Time,
        replica: ReplicaId,
        progress: &Progress,
        outage: Option<FollowerState>,
        view: &mut HostView<'_>,
    ) -> Option<FollowerStatus> {
        let (host, kind) = (self.host_of(replica)?, self.core.membership().kind(replica)?);
        let peer = view.peer(host);
        let host_stands_for_it = match outage {
            None => progress.is_delegated() || self.core.is_quiesced(),
            // The member's delegation may have ended since its host's last heartbeat.
            Some(FollowerState::Unreachable | FollowerState::NoAddress) => {
                peer.is_suspected && !self.core.is_gone(replica)
            }
            Some(_) => false,
        };
        let heartbeat = peer.link.last_heartbeat().filter(|_| host_stands_for_it).unwrap_or(Time::ZERO);
        let heard = self.core.last_contact(replica).map(|at| at.max(heartbeat));
        let state = outage.unwrap_or(match progress.state() {
            ProgressState::Probe => FollowerState::Probing,
            ProgressState::Replicate => FollowerState::Replicating,
            ProgressState::Snapshot { .. } => FollowerState::Snapshot,
        });
        let last_contact = heard.map(|at| Duration::from_nanos(now.nanos_since(at)));
        let (match_index, lag) = (progress.matched(), self.lag_of(progress));
        Some(FollowerStatus { replica, host, kind, state, match_index, lag, last_contact })
    }
}

/// Wording the causes.
impl Replica {
    /// The diagnoses of a problem that was found: one for each member that it concerns, or else a single diagnosis.
    fn diagnose(&self, now: Time, problem: Problem, found: &Findings, view: &mut HostView<'_>) -> Vec<Diagnosis> {
        let (core, members) = (&self.core, self.core.membership());
        let cause = match problem {
            Problem::NoQuorum => {
                let missing = found.outages.iter().filter(|outage| members.is_voter(outage.member));
                let remedy = self.remedy(problem, missing.clone());
                let missing: Vec<String> = missing.map(|outage| self.describe(*outage, view)).collect();
                let voters = members.all_voters().count();
                let cause = format!("{} of {voters} voters are unavailable: {}", missing.len(), missing.join("; "));
                return vec![Diagnosis { remedy, ..Diagnosis::new(problem, cause) }];
            }
            Problem::NotJoined => "it was started to join, and no leader has contacted it".to_owned(),
            Problem::NoLeader if core.role() != Role::Follower => format!("it is campaigning in term {}", core.term()),
            Problem::NoLeader => format!("it has not heard from a leader in term {}", core.term()),
            Problem::MachineStalled => {
                if let Some(reason) = view.deferrals.get(&self.config.group).filter(|_| view.stall(self).is_none()) {
                    let cause = format!("it has no state yet, because its recovery is deferred: {reason}");
                    return vec![Diagnosis { remedy: deferrals::REMEDY, ..Diagnosis::new(problem, cause) }];
                }
                let (since, in_snapshot) = view.stall(self).map_or((now, false), |s| (s.since, s.in_snapshot));
                let call = if in_snapshot { "a snapshot save or recovery" } else { "an apply or lookup" };
                format!("{call} has not returned for {} ms", now.nanos_since(since) / 1_000_000)
            }
            Problem::StateLost => {
                "its snapshot or first command is obsolete, or a snapshot or committed entry is corrupt or missing"
                    .to_owned()
            }
            Problem::DiskFull => {
                let refusal = self.shared.host.budgets.disk().refuses_commands();
                refusal.map_or_else(|| "free space was below the reserve".to_owned(), |error| error.to_string())
            }
            Problem::SingleCopy => {
                let stored = core.single_copy_after().unwrap_or_default();
                format!(
                    "index {} is committed, but no other voter is known to store more than index {stored}",
                    core.commit()
                )
            }
            Problem::LogNotCompacted => return vec![self.diagnose_log()],
            _ => {
                let outages = found.outages.iter().filter(|outage| self.problem_of(**outage) == Some(problem));
                let diagnosis = |outage: &Outage| Diagnosis {
                    member: Some(outage.member),
                    host: Some(outage.host),
                    remedy: self.remedy(problem, [outage]),
                    ..Diagnosis::new(problem, self.describe(*outage, view))
                };
                return outages.map(diagnosis).collect();
            }
        };
        vec![Diagnosis::new(problem, cause)]
    }

    /// Chooses the remedy for an outage. The usual remedies treat the member's host as lost, which is wrong for a host
    /// that responds.
    fn remedy<'a>(&self, problem: Problem, outages: impl IntoIterator<Item = &'a Outage>) -> &'static str {
        let fault = outages.into_iter().find_map(|outage| self.shared.host.link_fault(outage.host));
        fault.map_or(problem.remedy(), |fault| fault.remedy())
    }

    fn describe(&self, Outage { member, host, state }: Outage, view: &mut HostView<'_>) -> String {
        let (peer, leads) = (view.peer(host), self.core.role() == Role::Leader);
        let fault = self.shared.host.link_fault(host).map(|fault| format!("is unreachable (that host {fault})"));
        let what = match (state, peer.link.failure()) {
            (FollowerState::NoAddress, _) => "cannot be contacted, because no address is known for that host".into(),
            (FollowerState::Fenced, _) => "is ignored, because that host has lost its data directory".into(),
            (FollowerState::Stopped, _) => "is not running, although that host is reachable".into(),
            (FollowerState::NotStarted, _) if leads => {
                "has never answered this leader, although that host is reachable".into()
            }
            (FollowerState::NotStarted, _) => "has not answered a vote request and may not be started".into(),
            _ if self.has_other_origin(member, host) => "was created from other members or another export".into(),
            (_, Some(error)) => fault.unwrap_or_else(|| format!("is unreachable (cannot connect: {error})")),
            _ if peer.is_suspected && peer.link.is_connected() => {
                "is unreachable (that host sends nothing: it is cut off, stalled or runs no replicas)".into()
            }
            _ if peer.is_suspected => "is unreachable (nothing arrives from that host)".into(),
            _ => "has not responded for an election timeout, although that host is reachable".to_owned(),
        };
        format!("replica {member} on host {host} {what}")
    }

    fn diagnose_log(&self) -> Diagnosis {
        let (start, last, snapshot) =
            (self.core.start().index.0, self.core.last().index.0, self.snapshots.recorded().0);
        let lacks_snapshot = last.saturating_sub(snapshot) >= snapshot.saturating_sub(start);
        let (why, remedy) = match self.held_by() {
            _ if self.snapshots.has_failed_by_default() => (
                "its last default snapshot has failed, or the state machine has saved no state".into(),
                "read the error of `snapshot save failed` in the host's log; have `save` write the whole state, and at \
                 least one byte that `recover` reads",
            ),
            _ if lacks_snapshot && !self.cold.unsynced.is_empty() => (
                format!("the snapshots after index {snapshot} wait for the state machine to complete a `SyncRequest`"),
                "check the disk of the state machine, and that it flushes and completes its requests",
            ),
            _ if lacks_snapshot => (
                format!("no snapshot has been saved after index {snapshot}"),
                "look for failed or stalled saves in the log, and check the disk space and snapshot_saves_max",
            ),
            LogHold::Pinned { index } => {
                (format!("a reader has pinned it from index {index}"), "release the pin, or let its lease expire")
            }
            LogHold::OlderSnapshot { index } => (
                format!("the older snapshot at index {index} is kept and needs them"),
                "lower snapshots_kept, or take snapshots more often",
            ),
            LogHold::Install { index } => (
                format!("a follower is catching up from the snapshot at index {index}"),
                "wait for the follower, and check its link and the snapshot rate limits",
            ),
            LogHold::Follower { index } => (
                format!("a follower needs the entries after index {index}"),
                "start the follower's host, or wait until it has caught up",
            ),
            _ if !self.config.auto_compaction => (
                "disable_auto_compaction is set".into(),
                "run `longboat compact GROUP`, or clear disable_auto_compaction",
            ),
            _ => ("the last snapshot request kept them".to_owned(), "run `longboat compact GROUP`"),
        };
        let cause = format!("the log holds {} entries, because {why}", last.saturating_sub(start));
        Diagnosis { remedy, ..Diagnosis::new(Problem::LogNotCompacted, cause) }
    }
}
