//! Builds arbitrary messages from fuzzer input, mostly with numbers close to the receiver's. Also used by host tests.

use longboat_raft::*;
use std::collections::BTreeSet;

/// Fuzzer input, read as a sequence of choices. Exhausted input yields zeros.
pub struct Input<'a>(pub &'a [u8]);

impl Input<'_> {
    pub fn byte(&mut self) -> u8 {
        let (first, rest) = self.0.split_first().unwrap_or((&0, &[]));
        self.0 = rest;
        *first
    }

    pub fn flag(&mut self) -> bool {
        self.byte() & 1 == 1
    }

    /// A number below `sides`.
    pub fn roll(&mut self, sides: u64) -> u64 {
        let wide = if sides > 256 { u64::from(self.byte()) << 8 } else { 0 };
        (wide | u64::from(self.byte())) % sides
    }

    pub fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.roll(of.len() as u64) as usize]
    }

    /// Usually a number near `base`; sometimes a small, huge or arbitrary number.
    pub fn near(&mut self, base: u64) -> u64 {
        match self.byte() {
            b @ 0..=159 => base.saturating_add(u64::from(b % 10)).saturating_sub(5),
            b @ 160..=247 => u64::from(b - 160) / 4,
            248..=251 => u64::MAX - u64::from(self.byte()),
            _ => (0..8).fold(0, |n, _| n << 8 | u64::from(self.byte())),
        }
    }
}

pub fn any_run(b: &mut Input<'_>, term: u64, first: u64) -> Run {
    let mut chunk = RunBuilder::new();
    let count = 1 + b.roll(3);
    for i in 0..count {
        match b.byte() % 12 {
            0 => chunk.push(EntryKind::Config, i, &any_change(b).encode()),
            1 => chunk.push(EntryKind::Config, i, &[b.byte(), b.byte(), b.byte()]),
            2 => chunk.push(EntryKind::Empty, i, b""),
            3 if count == 1 => chunk.push(EntryKind::Check, i, b""),
            n => chunk.push(EntryKind::Command, i, &vec![n; 3 * usize::from(n)]),
        }
    }
    let run = chunk.seal(Term(term), Index(first), Origin::default());
    if b.byte() < 50 { run.strip() } else { run }
}

pub fn any_forwards(b: &mut Input<'_>) -> Forwards {
    Forwards { start: b.roll(2), commands: b.near(0), changes: b.near(0) }
}

pub fn any_change(b: &mut Input<'_>) -> ConfigChange {
    let transition = b.pick(&[Transition::Auto, Transition::JointImplicit, Transition::JointExplicit]);
    let (add, other) = (ChangeKind::AddVoter, [ChangeKind::Remove, ChangeKind::Update]);
    let kinds = [add, ChangeKind::AddLearner, ChangeKind::AddWitness, other[0], other[1]];
    let changes = (0..b.roll(4))
        .map(|_| {
            let replaced = ReplicaId(b.roll(6));
            let promotion = b.pick(&[Promotion::Never, Promotion::WhenCaughtUp, Promotion::Replacing(replaced)]);
            Change { kind: b.pick(&kinds), replica: ReplicaId(b.roll(6)), member: Member::default(), promotion }
        })
        .collect();
    ConfigChange { transition, changes, after: b.flag().then(|| Index(b.near(0))) }
}

pub fn any_membership(b: &mut Input<'_>) -> Membership {
    let mut ids = |mask: u8| -> BTreeSet<ReplicaId> {
        let chosen = mask & b.byte();
        (0..6u64).filter(|n| chosen & 1 << n != 0).map(ReplicaId).collect()
    };
    Membership {
        voters: ids(0xff),
        outgoing: ids(0x0f),
        learners: ids(0x30),
        learners_next: ids(0x08),
        witnesses: ids(0x0c),
        promotions: ids(0x30).into_iter().map(|n: ReplicaId| (n, Some(ReplicaId(1)))).collect(),
        removed: ids(0x20),
        auto_leave: b.flag(),
        change_id: Index(b.near(0)),
        ..Membership::default()
    }
}

/// An arbitrary message to `core`, with terms and indexes near the core's values.
pub fn any_message(b: &mut Input<'_>, core: &Core) -> Message {
    let (term, last, commit) = (core.term().0, core.last(), core.commit().0);
    let index = |b: &mut Input<'_>| {
        let base = if b.flag() { last.index.0 } else { commit };
        Index(b.near(base))
    };
    let place = |b: &mut Input<'_>| {
        let index = index(b);
        let term = core.term_at(index).filter(|_| b.byte() > 40).unwrap_or_else(|| Term(b.near(last.term.0)));
        LogPos::new(term, index)
    };
    let mut term = if b.byte() < 160 { term } else { b.near(term) };
    let body = match b.roll(22) {
        0..4 => {
            let prev = place(b);
            let mut next = prev.index.0.saturating_add(1) % (1 << 62);
            let mut runs: smallvec::SmallVec<Run, 1> = smallvec::SmallVec::new();
            for _ in 0..b.roll(3) {
                let of = if b.byte() < 200 { term } else { b.near(prev.term.0) };
                let at = if b.byte() < 230 { next } else { b.near(next) };
                let run = any_run(b, of, at % (1 << 62));
                next = run.last().0 + 1;
                runs.push(run);
            }
            Body::Append { prev, commit: index(b), runs }
        }
        4 => Body::AppendAccepted { matched: index(b) },
        5 => Body::AppendRejected { rejected: index(b), hint: place(b) },
        6 => Body::Heartbeat { commit: index(b), read_round: b.near(1), delegate: false },
        7 => Body::HeartbeatResponse { read_round: b.near(1), overloaded: b.flag(), delegated: false },
        8 => Body::Commit { commit: index(b) },
        9 => Body::RequestVote { pre: b.flag(), transfer: b.flag(), last: place(b) },
        10 => Body::VoteResponse { pre: b.flag(), granted: b.flag() },
        11 => Body::Snapshot(Box::new(SnapshotMeta { pos: place(b), membership: any_membership(b) })),
        12 => Body::ReadIndex { context: b.near(1) },
        13 => Body::ReadIndexResponse { context: b.near(1), index: b.flag().then(|| index(b)) },
        16 => Body::AppendPaused { matched: index(b) },
        17 => Body::WitnessSnapshot(Box::new(SnapshotMeta { pos: place(b), membership: any_membership(b) })),
        18 => Body::SnapshotNeeded { at_least: index(b) },
        19 => Body::Quiesce { round: b.near(1), last: place(b), commit: index(b) },
        20 => Body::QuiesceResponse { round: b.near(1), agreed: b.flag() },
        21 => Body::Removed { change: index(b) },
        14 if b.flag() => Body::Forward(any_run(b, term, 0)),
        14 if b.flag() => Body::CloseForwards { term: Term(term), forwards: any_forwards(b) },
        14 if b.flag() => Body::ForwardsClosed { term: Term(term), forwards: any_forwards(b), end: index(b) },
        14 => Body::ForwardRefused { first_sequence: b.near(0), count: 1, reason: RefusedReason::Busy },
        _ if b.byte() < 20 => Body::Check { index: index(b) },
        _ if b.byte() < 20 => Body::CheckAnswer { index: index(b), answer: CheckAnswer::Skipped },
        _ => Body::TimeoutNow,
    };
    let claims_none = matches!(
        body,
        Body::ReadIndex { .. }
            | Body::ReadIndexResponse { .. }
            | Body::Forward(_)
            | Body::ForwardRefused { .. }
            | Body::CloseForwards { .. }
            | Body::ForwardsClosed { .. }
    );
    if claims_none && b.byte() < 240 {
        term = 0;
    }
    let to = if b.byte() < 250 { core.replica().0 } else { b.roll(4) };
    Message { from: ReplicaId(b.roll(6)), to: ReplicaId(to), term: Term(term), body }
}
