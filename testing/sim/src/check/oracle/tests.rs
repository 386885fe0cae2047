//! Each checker must reject an invalid history and accept a similar valid one.

use super::*;
use longboat_logdb::{Bootstrap, Record, SnapshotRecord};
use longboat_raft::{
    Body, Core, CoreConfig, GroupEpoch, HardState, Member, Message, Origin, Output, Restored, Role, RunBuilder,
    SnapshotMeta, StoreId, Time,
};
use std::sync::Arc;

const GROUP: GroupId = GroupId(1);

fn pos(term: u64, index: u64) -> LogPos {
    LogPos::new(Term(term), Index(index))
}

fn members_of(ids: impl Iterator<Item = u64>) -> Membership {
    Membership::from_voters(ids.map(|id| (ReplicaId(id), Member { host: HostId(id), store: StoreId::ZERO })))
}

fn bootstrap(id: u64) -> Bootstrap {
    let (replica, epoch, membership) = (ReplicaId(id), GroupEpoch(1), members_of(1..=3));
    Bootstrap { replica, epoch, membership, ..Bootstrap::default() }
}

/// An update of the term and vote.
fn hard(term: u64, vote: u64) -> Update {
    let hard_state = HardState { term: Term(term), vote: ReplicaId(vote), commit: Index::ZERO };
    Update { group: GROUP, hard_state, ..Update::default() }
}

fn records(term: u64, record: Record) -> Update {
    Update { record: Some(Box::new(record)), ..hard(term, 0) }
}

/// An update that replaces the log with a leader's snapshot.
fn installs(term: u64, pos: LogPos) -> Update {
    let meta = SnapshotMeta { pos, membership: members_of(1..=3) };
    records(term, Record::Snapshot(SnapshotRecord { meta, bytes: 1, resets_log: true }))
}

fn run(term: u64, first: u64, serials: &[u64]) -> Run {
    let mut chunk = RunBuilder::new();
    serials.iter().for_each(|serial| chunk.push(EntryKind::Command, *serial, &serial.to_le_bytes()));
    chunk.seal(Term(term), Index(first), Origin::default())
}

fn appends(term: u64, first: u64, serials: &[u64]) -> Update {
    Update { runs: [run(term, first, serials)].into_iter().collect(), ..hard(term, 0) }
}

fn overwrites(term: u64, first: u64, serials: &[u64]) -> Update {
    Update { cut_tail: Some(Index(first)), ..appends(term, first, serials) }
}

/// A replica's initial state, with `entries` entries of term 1.
fn with_log(term: u64, entries: u64, commit: u64) -> Restored {
    let is_empty = entries == 0;
    Restored {
        hard_state: HardState { term: Term(term), vote: ReplicaId::ZERO, commit: Index(commit) },
        membership: Arc::new(members_of(1..=3)),
        last: if is_empty { LogPos::ZERO } else { pos(1, entries) },
        terms: if is_empty { Vec::new() } else { vec![pos(1, 1)] },
        applied: Index(commit),
        ..Restored::default()
    }
}

fn follower(id: u64, restored: Restored) -> Core {
    let config = CoreConfig { replica: ReplicaId(id), pre_vote: false, ..CoreConfig::default() };
    Core::new(config, restored, Time::ZERO).expect("it hangs together")
}

/// A replica elected leader of the next term.
fn leader(id: u64, restored: Restored) -> Core {
    let (mut core, mut out) = (follower(id, restored), Output::default());
    core.campaign(Time::ZERO);
    core.take_output(Time::ZERO, &mut out);
    core.persisted(out.token.expect("it votes for itself")).expect("nothing is contradictory");
    let (from, term) = (ReplicaId(id % 3 + 1), core.term());
    let body = Body::VoteResponse { pre: false, granted: true };
    core.step(Time::ZERO, Message { from, to: ReplicaId(id), term, body }).expect("nothing is contradictory");
    assert_eq!(core.role(), Role::Leader);
    core
}

/// An oracle for one group, bootstrapped on three hosts.
struct Fixture {
    oracle: Oracle,
    /// The last batch of each host's store.
    seqs: BTreeMap<u64, Seq>,
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self { oracle: Oracle::default(), seqs: BTreeMap::new() };
        fixture.oracle.group(GROUP, members_of(1..=3));
        (1..=3).for_each(|id| fixture.writes(id, records(0, Record::Bootstrap(bootstrap(id)))));
        fixture
    }

    /// Submits an update to a host's store without syncing it.
    fn submits(&mut self, host: u64, update: Update) {
        let seq = self.seqs.entry(host).or_default();
        seq.0 += 1;
        self.oracle.submitted(HostId(host), *seq, &[update]);
    }

    fn syncs(&self, host: u64) {
        self.oracle.durable(HostId(host), self.seqs[&host]);
    }

    fn writes(&mut self, host: u64, update: Update) {
        self.submits(host, update);
        self.syncs(host);
    }

    /// Sends a message from replica `from`, on the host with the same number.
    fn sends(&self, from: u64, to: u64, term: u64, body: Body) {
        let message = Message { from: ReplicaId(from), to: ReplicaId(to), term: Term(term), body };
        self.oracle.with(GROUP, |g| g.sent(HostId(from), &message));
    }

    /// Sends a heartbeat in which the leader of `term` announces `commit`.
    fn hears_of_commit(&self, term: u64, commit: u64) {
        self.sends(3, 1, term, Body::Heartbeat { commit: Index(commit), read_round: 0, delegate: false });
    }

    fn observes(&self, core: &Core, applied: u64) {
        let host = HostId(core.replica().0);
        self.oracle.with_replica(GROUP, host, |g| g.observe(host, core, Index(applied)));
    }

    fn proposes(&self, serials: &[u64]) {
        serials.iter().for_each(|serial| assert_eq!(self.oracle.write_begins(GROUP, *serial, None), 0));
    }

    fn applies(&self, host: u64, term: u64, first: u64, serials: &[u64]) {
        self.oracle.applying(HostId(host), GROUP, &run(term, first, serials));
    }

    /// Commits the group's first entries and applies them on host 1.
    fn has_list(&mut self, serials: &[u64]) {
        self.proposes(serials);
        (1..=2).for_each(|host| self.writes(host, appends(1, 1, serials)));
        self.applies(1, 1, 1, serials);
    }
}

fn first_violation(history: impl FnOnce(&mut Fixture)) -> Option<String> {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.oracle.violation(), None, "nothing has happened");
    history(&mut fixture);
    fixture.oracle.violation()
}

#[track_caller]
fn is_violated(what: &str, history: impl FnOnce(&mut Fixture)) {
    let found = first_violation(history);
    assert!(found.as_ref().is_some_and(|found| found.contains(what)), "not {what:?}, but {found:?}");
}

#[track_caller]
fn is_fine(history: impl FnOnce(&mut Fixture)) {
    assert_eq!(first_violation(history), None);
}

#[test]
fn a_term_has_one_leader() {
    is_fine(|t| (0..2).for_each(|_| t.observes(&leader(1, with_log(1, 0, 0)), 0)));
    is_fine(|t| (1..=2).for_each(|id| t.observes(&leader(id, with_log(id, 0, 0)), 0)));
    is_violated("two leaders in term 2", |t| (1..=2).for_each(|id| t.observes(&leader(id, with_log(1, 0, 0)), 0)));
}

#[test]
fn leader_has_all_committed_entries_and_commits_only_in_its_own_term() {
    let second = |entries| {
        move |t: &mut Fixture| {
            t.hears_of_commit(1, 1);
            t.observes(&leader(1, with_log(1, 1, 1)), 1);
            t.observes(&leader(2, with_log(2, entries, 0)), 0);
        }
    };
    is_fine(second(1));
    is_violated("leader completeness", second(0));
    is_violated("by counting", |t| t.observes(&leader(1, with_log(1, 1, 1)), 1));
}

#[test]
fn no_replica_commits_or_applies_an_entry_before_a_leader() {
    is_fine(|t| {
        t.hears_of_commit(1, 1);
        t.observes(&follower(1, with_log(1, 1, 1)), 1);
    });
    is_violated("has commit index 1, but", |t| t.observes(&follower(1, with_log(1, 1, 1)), 1));
    is_violated("has applied 1", |t| t.observes(&follower(1, with_log(1, 1, 0)), 1));
}

#[test]
fn logs_with_an_equal_position_match_through_it() {
    let two = |serial, term| {
        move |t: &mut Fixture| {
            t.writes(1, appends(1, 1, &[7, 8]));
            t.writes(2, appends(term, 1, &[serial, 8]));
        }
    };
    is_fine(two(7, 1));
    is_fine(two(9, 2));
    is_violated("log matching", two(9, 1));
}

#[test]
fn log_has_no_gap_and_compacts_only_entries_that_it_has() {
    let then = |update: Update| {
        move |t: &mut Fixture| {
            t.writes(1, appends(1, 1, &[7, 8]));
            t.writes(1, update);
        }
    };
    is_fine(then(appends(1, 3, &[9])));
    is_violated("appends 4 after 1/2", then(appends(1, 4, &[9])));
    is_fine(then(Update { compact_to: Some(pos(1, 2)), ..hard(1, 0) }));
    is_violated("compacts to 1/3", then(Update { compact_to: Some(pos(1, 3)), ..hard(1, 0) }));
    is_violated("compacts to 2/2", then(Update { compact_to: Some(pos(2, 2)), ..hard(2, 0) }));
}

#[test]
fn installed_snapshot_covers_only_committed_entries() {
    is_fine(|t| {
        t.has_list(&[7, 8]);
        t.writes(3, installs(1, pos(1, 2)));
    });
    is_violated("installs a snapshot at 1/3", |t| {
        t.has_list(&[7, 8]);
        t.writes(3, installs(1, pos(1, 3)));
    });
}

#[test]
fn applied_entry_is_durable_locally_and_on_a_majority() {
    let written_on = |hosts: &'static [u64]| {
        move |t: &mut Fixture| {
            t.proposes(&[7]);
            t.submits(1, appends(1, 1, &[7]));
            t.submits(2, appends(1, 1, &[7]));
            t.submits(3, appends(1, 1, &[7]));
            hosts.iter().for_each(|host| t.syncs(*host));
            t.applies(1, 1, 1, &[7]);
        }
    };
    is_fine(written_on(&[1, 3]));
    is_violated("durable at {1} only", written_on(&[1]));
    is_violated("which is not durable there", written_on(&[2, 3]));
}

#[test]
fn all_apply_the_same_entries_in_their_order() {
    is_fine(|t| {
        t.has_list(&[7, 8]);
        t.applies(2, 1, 1, &[7]);
        t.oracle.applied(HostId(2), GROUP, Index(1), None);
        t.applies(2, 1, 2, &[8]);
    });
    is_violated(" after 2", |t| {
        t.has_list(&[7, 8]);
        t.oracle.applied(HostId(2), GROUP, Index(2), None);
        t.applies(2, 1, 2, &[8]);
    });
    is_violated("an entry of term 1 was applied", |t| {
        t.has_list(&[7]);
        t.writes(3, appends(2, 1, &[8]));
        t.applies(3, 2, 1, &[8]);
    });
    is_violated("so far 0 were applied", |t| {
        t.writes(1, appends(1, 1, &[7, 8]));
        t.applies(1, 1, 2, &[8]);
    });
}

#[test]
fn state_is_equal_at_an_equal_index() {
    let states = |second| {
        move |t: &mut Fixture| {
            t.has_list(&[7]);
            t.oracle.applied(HostId(1), GROUP, Index(1), Some(5));
            t.oracle.applied(HostId(2), GROUP, Index(1), Some(second));
        }
    };
    is_fine(states(5));
    is_violated("host 2 has a different state", states(6));
    let compared = |hash| {
        move |t: &mut Fixture| {
            states(5)(t);
            let hashes = [(ReplicaId(1), 5), (ReplicaId(2), hash)].into();
            t.oracle.compared(GROUP, &ConsistencyReport { index: Index(1), hashes, not_compared: BTreeMap::new() });
        }
    };
    is_fine(compared(5));
    is_violated("replicas differ", compared(6));
}

#[test]
fn votes_and_terms_are_durable_before_they_are_sent() {
    let campaign = || Body::RequestVote { pre: false, transfer: false, last: LogPos::ZERO };
    let vote = |granted| Body::VoteResponse { pre: false, granted };
    let rejection = || Body::AppendRejected { rejected: Index(1), hint: LogPos::ZERO };
    // Replica 1 has voted for `voted` in term 2, and sends `body` to replica 2.
    let after = |voted: u64, body: Body| {
        move |t: &mut Fixture| {
            t.writes(1, hard(2, voted));
            t.sends(1, 2, 2, body);
        }
    };
    let before = |voted: u64, body: Body| {
        move |t: &mut Fixture| {
            t.submits(1, hard(2, voted));
            t.sends(1, 2, 2, body);
        }
    };
    is_fine(after(1, campaign()));
    is_violated("sent a vote request", before(1, campaign()));
    is_fine(after(2, vote(true)));
    is_violated("sent a vote ", before(2, vote(true)));
    is_violated("sent a vote ", after(3, vote(true)));
    is_fine(after(3, vote(false)));
    is_violated("sent a rejection", before(3, vote(false)));
    is_fine(after(0, rejection()));
    is_violated("sent a rejection", before(0, rejection()));
    is_fine(before(0, Body::VoteResponse { pre: true, granted: true }));
}

#[test]
fn acknowledged_entries_are_durable() {
    let acks = || [Body::AppendAccepted { matched: Index(2) }, Body::AppendPaused { matched: Index(2) }];
    for ack in acks() {
        is_fine(|t| {
            t.writes(1, appends(1, 1, &[7, 8]));
            t.sends(1, 2, 1, ack);
        });
    }
    for ack in acks() {
        is_violated("sent an acknowledgement", |t| {
            t.writes(1, appends(1, 1, &[7]));
            t.submits(1, appends(1, 2, &[8]));
            t.sends(1, 2, 1, ack);
        });
    }
}

/// The durable log reaches the acknowledged index, but a pending write replaces its tail.
#[test]
fn overwritten_entry_does_not_acknowledge_its_replacement() {
    let pending = |update: Update, term, matched| {
        move |t: &mut Fixture| {
            t.writes(1, appends(1, 1, &[7, 8]));
            t.writes(1, hard(2, 0));
            t.submits(1, update);
            t.sends(1, 2, term, Body::AppendAccepted { matched: Index(matched) });
        }
    };
    is_violated("rests on 2/2", pending(overwrites(2, 2, &[9]), 2, 2));
    is_violated("rests on 2/2", pending(installs(2, pos(2, 2)), 2, 2));
    is_fine(pending(overwrites(2, 2, &[9]), 2, 1));
    // An acknowledgement to the previous leader, and one whose entry a later leader has since overwritten.
    is_fine(pending(overwrites(2, 2, &[9]), 1, 2));
    is_fine(pending(overwrites(3, 2, &[9]), 2, 2));
    // The same entry is written again.
    is_fine(pending(Update { hard_state: hard(2, 0).hard_state, ..overwrites(1, 2, &[8]) }, 2, 2));
}

/// The state of host 1's store after two entries.
fn stored_state() -> GroupState {
    let hard_state = HardState { term: Term(1), ..HardState::default() };
    let (last, terms) = (pos(1, 2), vec![pos(1, 1)]);
    GroupState { group: GROUP, bootstrap: bootstrap(1), hard_state, last, terms, ..GroupState::default() }
}

#[test]
fn store_recovers_its_durable_data() {
    let finds = |found: Option<GroupState>| {
        move |t: &mut Fixture| {
            t.writes(1, appends(1, 1, &[7, 8]));
            t.submits(1, appends(1, 3, &[9]));
            t.oracle.recovered_store(HostId(1), found.as_slice());
        }
    };
    is_fine(finds(Some(stored_state())));
    is_fine(finds(Some(GroupState { last: pos(1, 3), ..stored_state() })));
    let lost = "durable state lost";
    is_violated(lost, finds(None));
    is_violated(lost, finds(Some(GroupState { last: pos(1, 1), ..stored_state() })));
    is_violated(lost, finds(Some(GroupState { hard_state: HardState::default(), ..stored_state() })));
    let former = Bootstrap { epoch: GroupEpoch::ZERO, ..bootstrap(1) };
    is_violated(lost, finds(Some(GroupState { bootstrap: former, ..stored_state() })));
    let others = Bootstrap { membership: members_of(1..=2), ..bootstrap(1) };
    is_violated(lost, finds(Some(GroupState { bootstrap: others, ..stored_state() })));
}

#[test]
fn only_proposed_writes_are_applied_and_only_once() {
    is_fine(|t| t.has_list(&[7, 8]));
    is_violated("write 7 is applied twice", |t| t.has_list(&[7, 7]));
    is_violated("nobody proposed it", |t| {
        (1..=2).for_each(|host| t.writes(host, appends(1, 1, &[7])));
        t.applies(1, 1, 1, &[7]);
    });
    is_violated("it was for term 3 alone", |t| {
        t.oracle.write_begins(GROUP, 7, Some(Term(3)));
        t.has_list(&[7]);
    });
}

#[test]
fn a_write_that_was_refused_is_never_applied() {
    is_fine(|t| {
        t.proposes(&[9]);
        t.oracle.write_refused(GROUP, 9, &RequestError::Dropped);
        t.has_list(&[7]);
    });
    is_violated("write 7 is applied, and its client was told", |t| {
        t.proposes(&[7]);
        (1..=2).for_each(|host| t.writes(host, appends(1, 1, &[7])));
        t.oracle.write_refused(GROUP, 7, &RequestError::Dropped);
        t.applies(1, 1, 1, &[7]);
    });
    is_violated("write 7 was applied, and its client is told", |t| {
        t.has_list(&[7]);
        t.oracle.write_refused(GROUP, 7, &RequestError::Dropped);
    });
}

#[test]
fn write_is_acknowledged_at_its_index_and_after_earlier_observations() {
    let done = |serial, position| {
        move |t: &mut Fixture| {
            t.has_list(&[7, 8]);
            t.oracle.write_done(GROUP, serial, position, 0);
        }
    };
    is_fine(done(8, 2));
    is_violated("write 8 was acknowledged at position 1", done(8, 1));
    is_violated("write 8 was acknowledged at position 3", done(8, 3));
    is_violated("write 7 took position 1; 2 were seen", |t| {
        done(8, 2)(t);
        t.oracle.write_done(GROUP, 7, 1, t.oracle.read_begins(GROUP));
    });
}

#[test]
fn read_sees_all_earlier_observations_and_only_committed_writes() {
    let reads = |count| {
        move |t: &mut Fixture| {
            t.has_list(&[7, 8]);
            t.oracle.write_done(GROUP, 7, 1, 0);
            t.oracle.read_done(GROUP, count, t.oracle.read_begins(GROUP));
        }
    };
    is_fine(reads(1));
    is_fine(reads(2));
    is_violated("a read saw 0 writes; 1 were seen", reads(0));
    is_violated("a read saw 3 writes, 2 are committed", reads(3));
    is_violated("a read saw 1 writes; 2 were seen", |t| {
        reads(2)(t);
        t.oracle.read_done(GROUP, 1, t.oracle.read_begins(GROUP));
    });
}

#[test]
fn membership_matches_the_log_in_every_incarnation() {
    let knows = |ids: std::ops::RangeInclusive<u64>| {
        let membership = Arc::new(members_of(ids));
        follower(1, Restored { membership, ..with_log(1, 0, 0) })
    };
    is_fine(|t| t.observes(&knows(1..=3), 0));
    is_violated("wrong membership", |t| t.observes(&knows(1..=2), 0));
    let begun = GroupState { group: GROUP, bootstrap: bootstrap(1), ..GroupState::default() };
    type Begins<'a> = &'a dyn Fn(&Oracle);
    let incarnations: [(&str, Begins<'_>); 3] = [
        ("started", &|oracle| oracle.started(HostId(1), GROUP)),
        ("recovered", &|oracle| oracle.recovered_store(HostId(1), std::slice::from_ref(&begun))),
        ("forgot", &|oracle| oracle.forgot(HostId(1))),
    ];
    for (name, begins) in incarnations {
        let then = |ids| {
            first_violation(|t| {
                t.observes(&knows(1..=3), 0);
                begins(&t.oracle);
                t.observes(&knows(ids), 0);
            })
        };
        assert_eq!(then(1..=3), None, "{name}");
        assert!(then(1..=2).is_some_and(|what| what.contains("wrong membership")), "{name}");
    }
}

#[test]
fn membership_change_results_match_the_log() {
    let (one, nine) = ([ReplicaId(1)], [ReplicaId(9)]);
    is_fine(|t| t.oracle.change_done(GROUP, &members_of(1..=3), &one, &[]));
    is_violated("adds [9]", |t| t.oracle.change_done(GROUP, &members_of(1..=3), &nine, &[]));
    is_violated("removes [1]", |t| t.oracle.change_done(GROUP, &members_of(1..=3), &[], &one));
    is_fine(|t| t.oracle.addition_refused(GROUP, nine[0], &RequestError::Dropped));
    is_violated("replica 1 was added", |t| t.oracle.addition_refused(GROUP, one[0], &RequestError::Dropped));
}

#[test]
fn successful_transfer_leaves_the_target_leading() {
    let told = |id| {
        move |t: &mut Fixture| {
            t.observes(&leader(1, with_log(1, 0, 0)), 0);
            t.oracle.transferred(GROUP, ReplicaId(id), Term(2));
        }
    };
    is_fine(told(1));
    is_violated("a client is told that 2 leads term 2", told(2));
}
