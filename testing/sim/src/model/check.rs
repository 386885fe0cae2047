//! The invariants, checked in every state.
//!
//! Once per distinct state of a replica:
//! - Votes and acknowledgements are durable before they are sent (checked in `node`).
//! - Its membership matches its log or snapshot, with at most one change not known to be committed.
//! - Only voters lead.
//!
//! Across all replicas, after each action:
//! - Each term has at most one leader, and logs match.
//! - There is one committed history. It grows only at a leader, is durable on a majority, is never lost from a disk,
//!   and is in the log of every later leader. No replica that lacks part of it could be elected.
//! - A read index is at least the commit index at the time of the request (checked in `act`).
//! - Once a leader has stopped its heartbeats, each follower that has no timer has the same log and commit index as the
//!   leader.
//! - A command reported as lost is never committed.
//! - No later leader may commit while a replica has a lease (checked in `leases`).

use super::act::{Committed, Model, View};
use super::hash::Hash128;
use super::node::{Mark, Node, Said};
use super::state::State;
use longboat_raft::{Core, Index, LogPos, Membership, ReplicaId, Role};
use std::collections::BTreeSet;

/// Whether the replicas of `mask` are majorities of both halves of a configuration.
fn is_quorum(view: View, mask: u8) -> bool {
    let majority = |half: u8| half == 0 || (mask & half).count_ones() * 2 > half.count_ones();
    view.incoming != 0 && majority(view.incoming) && majority(view.outgoing)
}

impl Model {
    /// Checks the invariants of a single replica.
    pub(crate) fn check_alone(&self, node: &Node, said: &mut Said) {
        let (core, id) = (&node.core, node.id());
        let handed = core.handed().0 as usize;
        if handed > node.history.len() || core.commit().0 as usize > node.history.len() {
            return said.wrong(|| format!("replica {id} commits {} past its log", core.commit()));
        }
        if core.is_quiesced() && node.disk.hard.commit < core.commit() {
            let saved = node.disk.hard.commit;
            said.wrong(|| {
                format!("replica {id} quiesces with commit index {}, but {saved} on its disk", core.commit())
            });
        }
        if core.is_delegated() && (core.role() != Role::Follower || core.leader().is_none()) {
            said.wrong(|| format!("replica {id} is delegated without a leader"));
        }
        if node.history.iter().any(|m| m.config) {
            self.check_membership(node, handed, said);
        }
        if core.role() == Role::Leader && !core.is_voter() && !core.helps_out() && self.config.step_down {
            said.wrong(|| format!("replica {id} leads in term {} but is not a voter", core.term()));
        }
        if core.role() == Role::Leader && core.membership().witnesses.contains(&id) {
            said.wrong(|| format!("witness {id} leads in term {}", core.term()));
        }
    }

    fn check_membership(&self, node: &Node, handed: usize, said: &mut Said) {
        let (core, id) = (&node.core, node.id());
        let unknown = node.history[core.commit().0 as usize..].iter().filter(|m| m.config).count();
        if unknown > 1 {
            said.wrong(|| {
                format!("replica {id} has {unknown} membership changes after its commit index {}", core.commit())
            });
        }
        let campaigns = matches!(core.role(), Role::Candidate | Role::PreCandidate);
        if campaigns && node.history[handed..core.commit().0 as usize].iter().any(|m| m.config) {
            said.wrong(|| format!("replica {id} campaigns with a committed membership change not in effect"));
        }
        if core.membership().voters.is_empty() {
            return;
        }
        let mut members = self.config.membership();
        for (at, mark) in node.history[..handed].iter().enumerate().filter(|(_, m)| m.config) {
            let Some(change) = self.rules.changes.get(&mark.what) else { continue };
            let next = members.after(change, Index(at as u64 + 1));
            if !quorums_intersect(&members, &next) {
                said.wrong(|| {
                    format!("majorities of {members:?} and of the next membership {next:?} need not intersect")
                });
            }
            members = next;
        }
        if *core.membership() != members {
            let what = core.membership();
            said.wrong(|| format!("replica {id} has {what:?} in effect; its log through {handed} says {members:?}"));
        }
        let gone: BTreeSet<ReplicaId> = members.removed.iter().copied().filter(|r| members.contains(*r)).collect();
        if !gone.is_empty() {
            said.wrong(|| format!("{gone:?} were removed and are members again"));
        }
    }

    /// Checks the invariants across replicas, after an action at position `at` led from `before` to `now`.
    pub(crate) fn check(&mut self, before: &State, now: &mut State, at: u8) -> Result<(), String> {
        let slot = usize::from(at);
        if before.nodes[slot] == now.nodes[slot] {
            return Ok(());
        }
        self.check_leader(now, at)?;
        self.check_logs(before, now, at)?;
        self.check_committed(before, now, at)?;
        self.check_kept(before, now, at)?;
        self.check_leaders_logs(now)?;
        self.check_electable(now)?;
        self.check_lost(now)?;
        self.check_leases(now)?;
        self.check_recovery(before, now, at)?;
        self.check_not_stranded(now)?;
        self.check_delegation(now)?;
        self.check_quiescence(now)
    }

    fn check_leader(&self, now: &mut State, at: u8) -> Result<(), String> {
        let core = &self.node(now, at).core;
        if core.role() != Role::Leader {
            return Ok(());
        }
        let term = core.term();
        let leader = &mut now.leaders[term.0 as usize - 1];
        match *leader {
            0 => *leader = at + 1,
            other if other != at + 1 => {
                return Err(format!("replicas {other} and {} both lead in term {term}", at + 1));
            }
            _ => {}
        }
        Ok(())
    }

    /// Log matching: logs with an entry of equal index and term are equal through that entry.
    fn check_logs(&self, before: &State, now: &State, at: u8) -> Result<(), String> {
        let here = &self.node(now, at).history;
        if self.node(before, at).history == *here {
            return Ok(());
        }
        for other in (0..now.nodes.len() as u8).filter(|o| *o != at) {
            let there = &self.node(now, other).history;
            let common = here.len().min(there.len());
            let agree = (0..common).rev().find(|&i| here[i].term == there[i].term);
            if agree.is_some_and(|i| here[..=i] != there[..=i]) {
                let (a, b) = (at + 1, other + 1);
                return Err(format!(
                    "the logs of replicas {a} and {b} do not match: {} and {}",
                    show(here),
                    show(there)
                ));
            }
        }
        Ok(())
    }

    /// All replicas agree on the committed entries. Only a leader commits new ones, and only once a quorum has them on
    /// disk.
    fn check_committed(&mut self, before: &State, now: &mut State, at: u8) -> Result<(), String> {
        let node = self.node(now, at);
        let commit = node.core.commit().0 as usize;
        let known = self.committed.at(now.committed);
        let common = commit.min(known.len());
        if node.history[..common].iter().ne(known[..common].iter().map(|(mark, _)| mark)) {
            return Err(format!(
                "replica {} commits {}, others {}",
                at + 1,
                show(&node.history[..common]),
                show_committed(known)
            ));
        }
        if commit <= known.len() {
            return Ok(());
        }
        let was = self.node(before, at);
        // A leader that is no longer a voter may commit and step down in the same action.
        let led =
            node.core.role() == Role::Leader || was.core.role() == Role::Leader || was.core.role() == Role::Candidate;
        if !led {
            return Err(format!("replica {} knows {commit} to be committed before any leader does", at + 1));
        }
        let views = [before.nodes[usize::from(at)], now.nodes[usize::from(at)]].map(|n| self.views[n as usize]);
        let mark = node.history[commit - 1];
        let has = |n: &u8| self.node(now, *n).disk.history.get(commit - 1) == Some(&mark);
        let mask = (0..now.nodes.len() as u8).filter(has).fold(0u8, |mask, n| mask | 1 << n);
        if !views.iter().any(|view| is_quorum(*view, mask)) {
            return Err(format!("replica {} commits {commit}; only the disks of {mask:#b} have it", at + 1));
        }
        let term = node.core.term();
        let mut longer: Committed = known.clone();
        longer.extend(node.history[known.len()..commit].iter().map(|mark| (*mark, term)));
        now.committed = self.committed.put(Hash128::of(&longer), longer).0;
        Ok(())
    }

    /// A disk never loses a committed entry.
    fn check_kept(&self, before: &State, now: &State, at: u8) -> Result<(), String> {
        let known = self.committed.at(now.committed);
        let had = |state: &State| {
            let disk = &self.node(state, at).disk.history;
            disk.iter().zip(known).take_while(|(a, (b, _))| *a == b).count()
        };
        let (was, is) = (had(before), had(now));
        if is < was {
            return Err(format!("the disk of replica {} had {was} committed entries and has {is}", at + 1));
        }
        Ok(())
    }

    /// Leader completeness: a leader has every entry committed in or before its term (Raft paper, section 5.4).
    fn check_leaders_logs(&self, now: &State) -> Result<(), String> {
        let known = self.committed.at(now.committed);
        for (at, &id) in now.nodes.iter().enumerate() {
            if !self.views[id as usize].leads {
                continue;
            }
            let node = self.nodes.at(id);
            let due = known.partition_point(|(_, term)| *term <= node.core.term());
            if node.history.len() < due || node.history[..due].iter().ne(known[..due].iter().map(|(mark, _)| mark)) {
                let (log, term) = (show(&node.history), node.core.term());
                return Err(format!(
                    "replica {} leads in term {term} with {log}; {} is committed",
                    at + 1,
                    show_committed(known)
                ));
            }
        }
        Ok(())
    }

    /// A replica that lacks a committed entry cannot win an election under its current membership, even if the others
    /// crash and lose unsynced entries. This is the safety property of membership changes, and it fails before a wrong
    /// leader is actually elected.
    fn check_electable(&self, now: &State) -> Result<(), String> {
        let known = self.committed.at(now.committed);
        let Some((mark, _)) = known.last() else { return Ok(()) };
        for (at, &id) in now.nodes.iter().enumerate() {
            let (view, node) = (self.views[id as usize], self.nodes.at(id));
            if !view.would_campaign || node.history.get(known.len() - 1) == Some(mark) {
                continue;
            }
            let last = node.core.last();
            let grants = |n: &u8| {
                let voter = self.node(now, *n);
                usize::from(*n) == at || (!voter.gone && voter.core.last().min(disk_last(voter)) <= last)
            };
            let mask = (0..now.nodes.len() as u8).filter(grants).fold(0u8, |mask, n| mask | 1 << n);
            if is_quorum(view, mask) {
                return Err(format!(
                    "replica {} could be elected by {mask:#b} with {}; {} is committed",
                    at + 1,
                    show(&node.history),
                    show_committed(known)
                ));
            }
        }
        Ok(())
    }
}

impl Model {
    /// A command that was reported as lost is never committed.
    fn check_lost(&self, now: &State) -> Result<(), String> {
        if !self.config.forward {
            return Ok(());
        }
        let known = self.committed.at(now.committed);
        for node in now.nodes.iter().map(|id| self.nodes.at(*id)) {
            if let Some(at) = known.iter().position(|(mark, _)| node.forwarded.is_lost(mark)) {
                let (id, index) = (node.id(), at + 1);
                return Err(format!("replica {id} reports a command as lost, but it is committed at {index}"));
            }
        }
        Ok(())
    }

    /// A resting leader sends no messages, and host heartbeats cannot reveal that one of its delegated followers is
    /// behind. Each such follower must therefore be up to date, or have a timer running.
    fn check_delegation(&self, now: &State) -> Result<(), String> {
        let cores = || now.nodes.iter().map(|id| &self.nodes.at(*id).core);
        for leader in cores().filter(|core| core.is_resting()) {
            let (id, term) = (leader.replica(), leader.term());
            let follows = |core: &&Core| core.is_delegated() && (core.term(), core.leader()) == (term, Some(id));
            for follower in cores().filter(follows).filter(|core| !leader.is_absent(core.replica())) {
                let has_timer = follower.deadline().0 < u64::MAX;
                if follower.last() != leader.last() || (follower.commit() != leader.commit() && !has_timer) {
                    return Err(format!(
                        "leader {id} rests in term {term}, but replica {} is behind",
                        follower.replica()
                    ));
                }
            }
        }
        Ok(())
    }

    /// A quiesced leader and its quiesced followers have the same log and commit index, except for followers marked as
    /// lagging. Quiesced replicas that differ in term or leader are not checked, since their hosts detect that
    /// mismatch.
    fn check_quiescence(&self, now: &State) -> Result<(), String> {
        if !self.config.silent {
            return Ok(());
        }
        let silent = || now.nodes.iter().map(|id| self.nodes.at(*id)).filter(|n| n.core.is_quiesced());
        for leader in silent().filter(|n| n.core.role() == Role::Leader) {
            let term = leader.core.term();
            let follows = |n: &&Node| n.core.term() == term && n.core.leader() == Some(leader.id());
            for follower in silent().filter(follows).filter(|n| !leader.core.lagging().contains(&n.id())) {
                if (follower.core.last(), follower.core.commit()) != (leader.core.last(), leader.core.commit()) {
                    let (a, b) = (leader.id(), follower.id());
                    return Err(format!("leader {a} and replica {b} are quiesced in term {term} but differ"));
                }
            }
        }
        Ok(())
    }

    /// Once a removed replica has been told to stop, the remaining ones can still elect a leader. A former voter counts
    /// as a candidate, because it campaigns if another replica asks it to.
    fn check_not_stranded(&self, now: &State) -> Result<(), String> {
        let views = || now.nodes.iter().map(|id| (self.views[*id as usize], self.nodes.at(*id)));
        // Skip states with batches in flight, on which a remaining replica may be waiting.
        if !views().any(|(view, _)| view.gone) || views().any(|(_, node)| !node.flying.is_empty()) {
            return Ok(());
        }
        let able = |(view, node): &(View, &Node)| {
            let helper = !node.core.is_voter() && !node.core.membership().is_witness(node.id());
            !view.gone && (view.leads || view.would_campaign || helper)
        };
        let could_win = views().filter(able).any(|(view, node)| {
            let grants =
                |(_, (view, voter)): &(usize, (View, &Node))| !view.gone && voter.core.last() <= node.core.last();
            let mask = views().enumerate().filter(grants).fold(0u8, |mask, (at, _)| mask | 1 << at);
            is_quorum(view, mask)
        });
        if could_win {
            Ok(())
        } else {
            Err("the remaining replicas cannot elect a leader without those notified of their removal".to_owned())
        }
    }
}

fn disk_last(node: &Node) -> LogPos {
    let history = &node.disk.history;
    history.last().map_or(LogPos::ZERO, |mark| LogPos::new(mark.term, Index(history.len() as u64)))
}

/// Whether every quorum of `a` intersects every quorum of `b`.
fn quorums_intersect(a: &Membership, b: &Membership) -> bool {
    let all: Vec<ReplicaId> = a.all_voters().chain(b.all_voters()).collect::<BTreeSet<_>>().into_iter().collect();
    let wins = |m: &Membership, mask: u32| {
        let majority = |half: &BTreeSet<ReplicaId>| {
            let in_half = all.iter().enumerate().filter(|(at, id)| mask & (1 << at) != 0 && half.contains(id)).count();
            half.is_empty() || in_half * 2 > half.len()
        };
        majority(&m.voters) && majority(&m.outgoing)
    };
    // Two quorums are disjoint exactly if the complement of a quorum of `a` is a quorum of `b`.
    let everybody = (1u32 << all.len()) - 1;
    (0..=everybody).all(|mask| !(wins(a, mask) && wins(b, everybody & !mask)))
}

/// Formats a log as the terms of its entries. `!` marks a membership change.
pub(crate) fn show(history: &[Mark]) -> String {
    let entries: Vec<String> =
        history.iter().map(|m| format!("{}{}", m.term, if m.config { "!" } else { "" })).collect();
    format!("[{}]", entries.join(" "))
}

fn show_committed(known: &Committed) -> String {
    show(&known.iter().map(|(mark, _)| *mark).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::Member;

    fn of(voters: &[u64], outgoing: &[u64]) -> Membership {
        let mut m = Membership::from_voters(voters.iter().map(|r| (ReplicaId(*r), Member::default())));
        m.outgoing = outgoing.iter().map(|r| ReplicaId(*r)).collect();
        m
    }

    #[test]
    fn quorums_intersect_across_one_voter_change_but_not_two() {
        assert!(quorums_intersect(&of(&[1, 2, 3], &[]), &of(&[1, 2, 3, 4], &[])));
        assert!(!quorums_intersect(&of(&[1, 2, 3], &[]), &of(&[1, 2, 3, 4, 5], &[])));
        assert!(!quorums_intersect(&of(&[1, 2], &[]), &of(&[2, 3, 4], &[])));
    }

    #[test]
    fn joint_quorums_intersect_those_of_both_halves() {
        let joint = of(&[3, 4, 5], &[1, 2, 3]);
        assert!(quorums_intersect(&joint, &of(&[1, 2, 3], &[])) && quorums_intersect(&joint, &of(&[3, 4, 5], &[])));
        assert!(!quorums_intersect(&of(&[1, 2, 3], &[]), &of(&[3, 4, 5], &[])));
    }

    #[test]
    fn a_quorum_needs_majorities_of_both_halves() {
        let view = View { incoming: 0b11100, outgoing: 0b00111, ..View::default() };
        assert!(is_quorum(view, 0b01111) && !is_quorum(view, 0b11100) && !is_quorum(view, 0b00111));
        assert!(!is_quorum(View::default(), 0b1));
    }
}
