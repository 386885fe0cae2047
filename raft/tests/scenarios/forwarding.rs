//! Forwarded proposals that are lost or delayed while the leader stays the same.

use crate::cluster::*;
use longboat_raft::*;
use std::collections::{BTreeMap, VecDeque};

const START: u64 = 7;

fn forwards(commands: u64, changes: u64) -> Forwards {
    Forwards { start: START, commands, changes }
}

/// A run with these sequence numbers, forwarded by replica 3 to replica 1 in `term`.
fn forward(term: u64, numbers: std::ops::Range<u64>, start: u64) -> Message {
    let mut chunk = RunBuilder::new();
    numbers.for_each(|n| chunk.push(EntryKind::Command, n, format!("c{n}").as_bytes()));
    let run = chunk.seal(Term(term), Index(0), Origin { replica: id(3), start });
    message(3, 1, 0, Body::Forward(run))
}

fn change(number: u64) -> Message {
    let mut chunk = RunBuilder::new();
    let learner = ConfigChange::add_learner(id(4), Member::default());
    chunk.push(EntryKind::Config, number, &learner.encode());
    let run = chunk.seal(Term(1), Index(0), Origin { replica: id(3), start: START });
    message(3, 1, 0, Body::Forward(run))
}

/// Replica 3 asks the leader to close its forwarded proposals.
fn ask(c: &mut Cluster, forwards: Forwards) {
    let now = c.now;
    assert!(c.core(3).close_forwards(now, forwards));
    c.settle();
}

#[test]
fn lost_forward_is_reported_closed_and_never_appended_later() {
    let mut c = Cluster::elected();
    c.submit(3, &["a", "b"]);
    let late = c.net.pop_back().unwrap();
    assert!(c.net.is_empty(), "only the forwarded run must be in flight");
    ask(&mut c, forwards(2, 0));
    let end = c.core(1).last().index;
    assert_eq!(c.node(3).closed, [ClosedForwards { term: Term(1), forwards: forwards(2, 0), end }]);
    assert_eq!(c.core(3).handed(), end);
    // The delayed run finally arrives.
    c.give(late);
    c.settle();
    assert_eq!(c.core(1).last().index, end);
    assert!(c.node(3).payloads().is_empty());
    assert_eq!(c.node(3).refused, [], "a fenced run may duplicate a logged one, so it must not be rejected");
    c.give(forward(1, 2..3, START));
    c.settle();
    assert_eq!(c.node(3).payloads(), ["c2"], "a run above the fence must be accepted");
}

#[test]
fn appended_forward_precedes_the_reported_end() {
    let mut c = Cluster::elected();
    // Appends are dropped, so the leader cannot commit the entry yet.
    c.submit(3, &["a"]);
    c.lost = |m| matches!(m.body, Body::Append { .. });
    c.settle();
    let (last, commit) = (c.core(1).last().index, c.core(1).commit());
    assert!(commit < last);
    ask(&mut c, forwards(1, 0));
    assert_eq!(c.node(3).closed[0].end, last);
    assert!(c.core(3).handed() < last, "the origin must not have reached the reported end yet");
    c.lost = |_| false;
    c.pass(3 * HEARTBEAT);
    assert_eq!(c.node(3).payloads(), ["a"]);
}

#[test]
fn leader_ignores_a_close_request_for_another_term() {
    let mut c = Cluster::elected();
    c.elect(2);
    c.elect(1);
    assert_eq!(c.core(1).term(), Term(3));
    for term in [0, 1, 2, 4] {
        c.give(message(3, 1, 0, Body::CloseForwards { term: Term(term), forwards: forwards(9, 9) }));
        c.settle();
        assert_eq!(c.node(3).closed, []);
    }
    c.give(forward(3, 0..1, START));
    c.settle();
    assert_eq!(c.node(3).payloads(), ["c0"], "a request for another term raised the fence");
}

#[test]
fn commands_and_changes_are_closed_separately() {
    let mut c = Cluster::elected();
    ask(&mut c, forwards(5, 0));
    c.give(forward(1, 3..5, START));
    c.give(change(1 << 63 | 2));
    c.settle();
    assert!(c.node(3).payloads().is_empty());
    assert!(c.core(1).membership().contains(id(4)), "closing commands also fenced a config change");
    ask(&mut c, forwards(0, 1 << 63 | 4));
    let last = c.core(1).last().index;
    c.give(change(1 << 63 | 3));
    c.give(forward(1, 4..5, START));
    assert_eq!(c.core(1).last().index, last, "a later request lowered the fence for commands");
    c.give(forward(1, 5..6, START));
    c.settle();
    assert_eq!(c.node(3).payloads(), ["c5"]);
}

#[test]
fn run_that_straddles_the_fence_is_closed_whole() {
    let mut c = Cluster::elected();
    ask(&mut c, forwards(5, 0));
    c.give(forward(1, 4..7, START));
    c.settle();
    assert!(c.node(3).payloads().is_empty());
}

#[test]
fn fence_does_not_apply_to_another_incarnation() {
    let mut c = Cluster::elected();
    ask(&mut c, forwards(5, 0));
    c.give(forward(1, 1..2, START + 1));
    c.settle();
    assert_eq!(c.node(3).payloads(), ["c1"]);
    c.give(forward(1, 1..2, START));
    c.settle();
    assert_eq!(c.node(3).payloads(), ["c1"], "the earlier incarnation must stay fenced");
}

#[test]
fn reelected_leader_rejects_forwards_of_its_earlier_term() {
    let mut c = Cluster::elected();
    ask(&mut c, forwards(5, 0));
    c.elect(2);
    c.elect(1);
    c.give(forward(1, 1..2, START));
    c.settle();
    assert_eq!(c.node(3).refused[0].reason, RefusedReason::NotLeader);
    c.give(forward(3, 4..5, START));
    c.settle();
    assert_eq!(c.node(3).payloads(), ["c4"]);
}

#[test]
fn restarted_leader_rejects_forwards_of_its_term() {
    let mut c = Cluster::elected();
    ask(&mut c, forwards(5, 0));
    c.restart(1);
    c.give(forward(1, 1..2, START));
    c.settle();
    assert!(c.node(3).payloads().is_empty());
    assert_eq!(c.node(3).refused[0].reason, RefusedReason::NotLeader);
}

#[test]
fn leader_or_leaderless_replica_sends_no_query() {
    let mut c = Cluster::new(&[1, 2, 3]);
    let now = c.now;
    assert!(!c.core(3).close_forwards(now, forwards(1, 0)));
    c.elect(1);
    assert!(!c.core(1).close_forwards(now, forwards(1, 0)));
}

#[test]
fn non_members_cannot_close_forwards_and_fences_are_bounded() {
    let mut c = Cluster::elected();
    let close = |from, start| {
        message(
            from,
            1,
            0,
            Body::CloseForwards { term: Term(1), forwards: Forwards { start, commands: 1, changes: 0 } },
        )
    };
    c.give(close(9, START));
    assert!(c.net.is_empty());
    for start in 0..400 {
        c.give(close(3, start));
    }
    let answers = c.net.iter().filter(|m| matches!(m.body, Body::ForwardsClosed { .. })).count();
    assert_eq!(answers, 256);
    c.settle();
    c.give(forward(1, 0..1, 399));
    c.settle();
    assert_eq!(c.node(3).payloads(), ["c0"], "an unanswered request raised a fence");
}

/// Tracks replica 3's pending and lost proposals. Both maps lead from the sequence number to the term of the proposal.
#[derive(Default)]
struct Origin3 {
    next: u64,
    open: BTreeMap<u64, u64>,
    lost: BTreeMap<u64, u64>,
    seen: usize,
    answered: usize,
}

impl Origin3 {
    fn update(&mut self, c: &mut Cluster) -> usize {
        let node = c.node(3);
        for text in node.payloads().split_off(self.seen) {
            self.seen += 1;
            let number: u64 = text[1..].parse().unwrap();
            assert!(
                self.open.remove(&number).is_some(),
                "{number} was applied but is not pending; lost: {:?}",
                self.lost
            );
        }
        let handed = node.core.handed();
        let before = self.lost.len();
        for closed in node.closed.iter().filter(|c| c.end <= handed) {
            let gone: Vec<u64> = self.open.range(..closed.forwards.commands).map(|(n, _)| *n).collect();
            let gone = gone.into_iter().filter(|n| self.open[n] == closed.term.0);
            for number in gone.collect::<Vec<_>>() {
                let term = self.open.remove(&number).unwrap();
                self.lost.insert(number, term);
            }
        }
        self.answered = node.closed.len();
        self.lost.len() - before
    }
}

/// Runs a random schedule of forwards, losses, delays, close requests and elections. Returns the numbers of proposals
/// reported lost and applied.
fn run_seed(seed: u64) -> (usize, usize) {
    let mut rng = Rng::new(seed);
    let mut roll = |sides| rng.below(sides);
    let mut c = Cluster::elected();
    let (mut o, mut late, mut found) = (Origin3::default(), VecDeque::new(), 0);
    for _ in 0..150 {
        match roll(12) {
            0..4 => {
                let (now, count) = (c.now, 1 + roll(2));
                let mut chunk = RunBuilder::new();
                (o.next..o.next + count).for_each(|n| chunk.push(EntryKind::Command, n, format!("c{n}").as_bytes()));
                let origin = Origin { replica: id(3), start: START };
                let options = ProposeOptions::default();
                if c.core(3).propose(now, chunk, origin, options).is_ok() {
                    let term = c.core(3).term().0;
                    o.open.extend((o.next..o.next + count).map(|n| (n, term)));
                    o.next += count;
                }
                c.end_round(3);
            }
            4 | 5 => {
                let (now, commands) = (c.now, o.next - roll(o.next.min(3) + 1));
                c.core(3).close_forwards(now, forwards(commands, 0));
                c.end_round(3);
            }
            6 if roll(4) == 0 => {
                let to = 1 + roll(2);
                c.start_campaign(to);
            }
            7 => {
                let at = roll(c.net.len() as u64 + 1) as usize;
                late.extend(c.net.remove(at).filter(|m| matches!(m.body, Body::Forward(_))));
            }
            8 => {
                if let Some(message) = late.pop_front() {
                    c.give(message);
                }
            }
            9 => c.pass(HEARTBEAT),
            _ => {
                let at = roll(c.net.len() as u64 + 1) as usize;
                if let Some(message) = c.net.remove(at) {
                    c.give(message);
                }
            }
        }
        found += o.update(&mut c);
    }
    c.settle();
    late.into_iter().for_each(|message| c.give(message));
    c.settle();
    c.pass(10 * HEARTBEAT);
    found += o.update(&mut c);
    (found, o.seen)
}

#[test]
fn proposal_reported_lost_is_never_applied() {
    let (mut lost, mut applied) = (0, 0);
    for seed in 1..=300 {
        let (l, a) = run_seed(seed);
        (lost, applied) = (lost + l, applied + a);
    }
    assert!(lost > 300 && applied > 3000, "too little coverage: {lost} lost, {applied} applied");
}
