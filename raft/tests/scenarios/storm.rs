//! Random schedules with witnesses, promotions, replacements, leader transfers, preferred replicas, overloaded hosts,
//! replicas that are deleted on their removal notice, and replicas that lose data.
//!
//! A failure prints its seed. Set `LONGBOAT_SEED=n` to replay it, or `LONGBOAT_SEEDS=n` to run the first n seeds.

use crate::cluster::*;
use crate::random::{Invariants, each_seed};
use longboat_raft::*;

/// What a run injects in addition to the common faults: membership changes or data loss.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Faults {
    Changes,
    Losses,
}

struct Storm {
    c: Cluster,
    rng: Rng,
    faults: Faults,
    next_id: u64,
    invariants: Invariants,
}

impl Storm {
    fn new(seed: u64, faults: Faults) -> Self {
        let mut rng = Rng::new(seed);
        let flags = rng.below(8);
        let members: Vec<u64> = (1..=*rng.pick(&[3, 3, 5])).collect();
        let preferred = (rng.below(2) == 0).then(|| id(*rng.pick(&members)));
        let mut c = Cluster::with(&members, |config| {
            config.seed = seed ^ config.replica.0;
            (config.pre_vote, config.check_quorum) = (flags & 1 != 0, flags & 2 != 0);
            (config.step_down_on_removal, config.see_off_removed) = (true, true);
            config.preferred = preferred;
            config.inflight_appends_max = 4;
            config.append_bytes_max = 200;
            (config.peer_round_bytes_max, config.round_bytes_max) = (300, 700);
            config.log_cache_bytes_max = 400;
        });
        c.auto_snapshots = true;
        Self { c, rng, faults, next_id: 100, invariants: Invariants::default() }
    }

    fn joining(&mut self, witness: bool) -> ReplicaId {
        let joins = self.next_id;
        self.next_id += 1;
        let first = self.c.configs.values().next().expect("the cluster has a replica").clone();
        self.c.add(CoreConfig { replica: id(joins), seed: joins, witness, ..first }, Disk::default());
        id(joins)
    }

    fn change(&mut self) {
        let Some(leader) = self.c.leaders().first().copied() else {
            return;
        };
        let members: Vec<ReplicaId> = self.c.core(leader).membership().replicas().collect();
        let can_grow = members.len() < 6;
        let one = *self.rng.pick(&members);
        let change = match self.rng.below(8) {
            0 | 1 if members.len() > 2 => ConfigChange::remove(one),
            2 if can_grow => ConfigChange::add_witness(self.joining(true), Member::default()),
            3 | 4 if can_grow => {
                let mut add = ConfigChange::add_learner(self.joining(false), Member::default());
                add.changes[0].promotion = Promotion::WhenCaughtUp;
                add
            }
            5 | 6 if can_grow => ConfigChange::replace(one, self.joining(false), Member::default()),
            7 if can_grow => {
                let mut both = ConfigChange::add_voter(self.joining(false), Member::default());
                both.changes.extend(ConfigChange::remove(one).changes);
                both
            }
            // If the member is a witness, it must remain one.
            _ => ConfigChange::add_voter(one, Member::default()),
        };
        drop(self.c.change(leader, change));
        self.c.end_round(leader);
    }

    /// Restarts a replica without a readable snapshot, or without the tail of its log.
    fn lose(&mut self, n: u64) {
        if self.c.nodes.values().any(|node| node.disk.guard != Guard::None) {
            return;
        }
        let needs_snapshot = self.rng.below(2) == 0;
        let disk = &mut self.c.node(n).disk;
        if needs_snapshot {
            disk.guard = Guard::NeedsSnapshot { through: Index::ZERO };
        } else {
            disk.guard = Guard::LostLog { through: disk.last().index };
            disk.runs.pop();
        }
        self.c.restart_slow(n);
    }

    fn step(&mut self) {
        let ids: Vec<u64> = self.c.nodes.keys().copied().collect();
        let (n, other) = (*self.rng.pick(&ids), id(*self.rng.pick(&ids)));
        let now = self.c.now;
        match self.rng.below(100) {
            0..60 if !self.c.net.is_empty() => self.deliver(),
            60..72 => {
                self.c.now = now.plus_nanos(HEARTBEAT / 2);
                let now = self.c.now;
                self.c.core(n).advance(now);
            }
            72..84 => _ = self.c.complete(n),
            84..90 => _ = self.c.propose(n, &[&format!("{}", self.rng.next())]),
            90 => self.c.node(n).slow_disk = self.rng.below(2) == 0,
            91 => self.c.restart_slow(n),
            92 => self.c.compact(n),
            93 => _ = self.c.core(n).transfer_leader(now, other),
            94 => {
                let ok = self.rng.below(2) == 0;
                self.c.core(n).snapshot_finished(other, ok);
            }
            95 if self.faults == Faults::Changes => self.change(),
            95 if self.rng.below(4) == 0 => self.lose(n),
            96 => {
                let full = self.rng.below(2) == 0;
                self.c.core(n).set_overloaded(now, full);
            }
            97 => {
                self.c.core(n).forget_leader();
                self.c.core(n).campaign(now);
            }
            98 => self.c.core(n).trim(),
            _ => self.c.serve_fetches(n),
        }
        if self.c.nodes.contains_key(&n) {
            self.c.end_round(n);
        }
        self.delete_removed();
        self.invariants.check(&mut self.c);
    }

    fn deliver(&mut self) {
        // Deliver mostly in order, and occasionally drop or duplicate a message.
        let len = self.c.net.len() as u64;
        let at = if self.rng.below(4) == 0 { self.rng.below(len) as usize } else { 0 };
        let m = self.c.net.remove(at).expect("in range");
        match self.rng.below(20) {
            0 => {}
            1 => {
                self.c.net.push_back(m.clone());
                self.c.give(m);
            }
            _ => self.c.give(m),
        }
    }

    /// Deletes every replica that has received its removal notice.
    fn delete_removed(&mut self) {
        let notified = |node: &Node| node.events.iter().any(|e| matches!(e, Event::Removed { .. }));
        self.c.nodes.retain(|_, node| !notified(node));
    }

    fn after(&mut self) {
        for n in self.c.nodes.keys().copied().collect::<Vec<_>>() {
            self.c.node(n).slow_disk = false;
            let now = self.c.now;
            self.c.core(n).set_overloaded(now, false);
            self.c.complete_all(n);
        }
        let mut done = 0;
        // Keep writing, because a replica that lost data recovers only from a snapshot that covers the loss.
        for _ in 0..3000 {
            self.c.pass(ELECTION / 2);
            self.delete_removed();
            for n in self.c.nodes.keys().copied().collect::<Vec<_>>() {
                for other in self.c.nodes.keys().copied().collect::<Vec<_>>() {
                    if let Some(ProgressState::Snapshot { .. }) =
                        self.c.core(n).progress(id(other)).map(Progress::state)
                    {
                        self.c.core(n).snapshot_finished(id(other), false);
                    }
                }
                self.c.serve_fetches(n);
            }
            self.invariants.check(&mut self.c);
            done += usize::from(self.writes());
            let recovered = self.c.nodes.values().all(|node| node.core.guard() == Guard::None);
            if done >= 40 && recovered && self.has_converged() {
                return;
            }
        }
        let state = |n: &Node| {
            let core = &n.core;
            let at = (core.role(), core.term(), core.last(), core.commit(), core.handed());
            format!("{}: {at:?} {:?} {:?}", core.replica(), core.guard(), core.membership())
        };
        let states: Vec<String> = self.c.nodes.values().map(state).collect();
        panic!("the group did not converge after the faults ended, {done} writes:\n{}", states.join("\n"));
    }

    fn leader(&self) -> Option<u64> {
        let leads = self.c.nodes.values().filter(|n| n.core.role() == Role::Leader);
        leads.max_by_key(|n| n.core.term()).map(|n| n.core.replica().0)
    }

    /// Proposes a write at the leader, and returns whether it was applied.
    fn writes(&mut self) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        let before = self.c.node(leader).applied.len();
        let taken = self.c.propose(leader, &["after the storm"]).is_ok();
        self.c.settle();
        if !self.c.nodes.contains_key(&leader) {
            return false;
        }
        self.c.serve_fetches(leader);
        self.c.settle();
        taken && self.c.nodes.get(&leader).is_some_and(|n| n.applied.len() > before)
    }

    /// Whether all removals, promotions and transfers to the preferred replica have completed.
    fn has_converged(&mut self) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        let membership = self.c.core(leader).membership().clone();
        // A removed replica that knows no current voter cannot request its removal notice.
        let knows = |r: &ReplicaId| {
            let known = self.c.nodes.get(&r.0).map(|n| n.core.membership());
            known.is_some_and(|known| known.all_voters().any(|v| membership.is_voter(v)))
        };
        let notified = !membership.removed.iter().any(knows);
        let promoted = membership.promotions.is_empty() && !membership.is_joint();
        let preferred = self.c.configs[&leader].preferred;
        let able = preferred.filter(|p| membership.voters.contains(p) && !membership.is_witness(*p));
        let preferred = able.is_none_or(|p| p == id(leader));
        notified && promoted && preferred
    }
}

fn run_seed(seed: u64, faults: Faults) {
    let mut storm = Storm::new(seed, faults);
    for _ in 0..3000 {
        storm.step();
    }
    storm.after();
}

#[test]
fn invariants_hold_while_members_of_all_kinds_are_added_and_removed() {
    each_seed("storm", |seed| run_seed(seed, Faults::Changes));
}

#[test]
fn invariants_hold_while_replicas_lose_part_of_their_data() {
    each_seed("storm", |seed| run_seed(seed, Faults::Losses));
}
