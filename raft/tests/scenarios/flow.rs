//! Flow control: probing, bounded pipelining, lost messages, and entries evicted from the log cache.

use crate::cluster::*;
use bytes::BytesMut;
use longboat_raft::*;

fn appends(m: &Message) -> bool {
    matches!(m.body, Body::Append { .. })
}

fn state(c: &mut Cluster, n: u64) -> ProgressState {
    let leader = c.leaders()[0];
    c.core(leader).progress(id(n)).unwrap().state()
}

#[test]
fn a_new_leader_probes_with_one_append_at_a_time() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.isolate(3);
    c.elect(1);
    c.heal();
    c.net.clear();
    for text in ["a", "b"] {
        c.submit(1, &[text]);
    }
    assert_eq!(state(&mut c, 3), ProgressState::Probe);
    assert_eq!(
        c.count_in_flight(|m| appends(m) && m.to == id(3)),
        0,
        "sent a second probe before the first was answered"
    );
    assert_eq!(c.count_in_flight(|m| appends(m) && m.to == id(2)), 2);
}

#[test]
fn no_more_than_the_bound_of_appends_is_in_flight() {
    let mut c = Cluster::elected_with(|config| config.inflight_appends_max = 3);
    for i in 0..10 {
        c.submit(1, &[&format!("{i}")]);
    }
    assert_eq!(c.count_in_flight(|m| appends(m) && m.to == id(2)), 3);
    c.settle();
    assert_eq!(c.node(2).payloads().len(), 10);
}

#[test]
fn no_more_than_the_bound_of_bytes_is_in_flight() {
    let mut c = Cluster::elected_with(|config| config.inflight_bytes_max = 2500);
    let text = "x".repeat(1000);
    for _ in 0..10 {
        c.submit(1, &[&text]);
    }
    // Sending stops once the limit is reached, so the last append may exceed it.
    assert_eq!(c.count_in_flight(|m| appends(m) && m.to == id(2)), 3);
    c.settle();
    assert_eq!(c.node(2).payloads().len(), 10);
}

#[test]
fn an_append_is_no_larger_than_its_bound() {
    let mut c = Cluster::elected_among(&[1, 2], |config| config.append_bytes_max = 1000);
    c.isolate(2);
    let text = "x".repeat(300);
    for _ in 0..8 {
        c.write(1, &[&text, &text, &text, &text]);
    }
    c.heal();
    c.pass(HEARTBEAT);
    let mut largest = 0;
    c.submit(1, &["last"]);
    while let Some(m) = c.net.pop_front() {
        if let Body::Append { runs, .. } = &m.body {
            largest = largest.max(runs.iter().map(Run::encoded_len).sum());
        }
        c.give(m);
    }
    c.pass(2 * HEARTBEAT);
    assert_eq!(c.node(2).payloads().len(), 33);
    assert!(largest <= 1000, "{largest} bytes in one append");
}

#[test]
fn single_entry_may_exceed_the_append_limit() {
    let mut c = Cluster::elected_among(&[1, 2], |config| config.append_bytes_max = 100);
    c.write(1, &[&"x".repeat(5000), "y", &"z".repeat(5000)]);
    assert_eq!(c.node(2).payloads().len(), 3);
}

#[test]
fn lost_appends_are_noticed_by_the_next_heartbeat() {
    let mut c = Cluster::elected();
    c.cut.insert((1, 3));
    for text in ["a", "b", "c"] {
        c.write(1, &[text]);
    }
    c.heal();
    assert_eq!(c.core(3).last(), pos(1, 1));
    c.pass(HEARTBEAT);
    assert_eq!(c.node(3).payloads(), ["a", "b", "c"]);
    assert_eq!(state(&mut c, 3), ProgressState::Replicate);
}

/// Only timer heartbeats are far enough apart to conclude that an unanswered probe was lost.
#[test]
fn read_confirmation_does_not_repeat_a_probe() {
    let mut c = Cluster::elected();
    c.core(1).report_unreachable(id(3));
    let probes = |c: &Cluster| c.count_in_flight(|m| appends(m) && m.to == id(3));
    c.submit(1, &["a"]);
    assert_eq!(probes(&c), 1);
    c.read(1, 7);
    c.end_round(1);
    c.give(message(3, 1, 1, heartbeat_response(1)));
    assert_eq!((c.node(1).reads.len(), probes(&c)), (1, 1), "repeated a probe that is still in flight");
}

#[test]
fn replication_resumes_as_soon_as_a_member_reports_capacity() {
    let mut c = Cluster::elected();
    c.give(message(3, 1, 1, Body::AppendPaused { matched: Index(1) }));
    c.submit(1, &["a"]);
    for (overloaded, sent) in [(true, 0), (false, 1)] {
        // No timer heartbeat is outstanding, so this is a response to a read round.
        c.give(message(3, 1, 1, Body::HeartbeatResponse { read_round: 0, overloaded, delegated: false }));
        assert_eq!(c.count_in_flight(|m| appends(m) && m.to == id(3)), sent);
    }
}

#[test]
fn a_full_window_whose_appends_were_all_lost_opens_again() {
    let mut c = Cluster::elected_with(|config| config.inflight_appends_max = 2);
    c.cut.insert((1, 3));
    c.write_each(1, 6);
    assert!(c.core(1).progress(id(3)).unwrap().is_paused());
    c.heal();
    c.pass(2 * HEARTBEAT);
    assert_eq!(c.node(3).payloads().len(), 6);
}

#[test]
fn lost_commit_index_is_repeated_by_the_next_heartbeat() {
    let mut c = Cluster::elected();
    c.submit(1, &["a"]);
    while let Some(m) = c.net.pop_front() {
        if !matches!(m.body, Body::Commit { .. }) {
            c.give(m);
        }
    }
    assert_eq!((c.core(1).commit(), c.core(2).commit()), (Index(2), Index(1)));
    c.pass(HEARTBEAT);
    assert_eq!(c.core(2).commit(), Index(2));
}

#[test]
fn an_unreachable_member_is_probed() {
    let mut c = Cluster::elected();
    c.core(1).report_unreachable(id(3));
    assert_eq!(state(&mut c, 3), ProgressState::Probe);
    c.pass(HEARTBEAT);
    assert_eq!(state(&mut c, 3), ProgressState::Replicate);
}

#[test]
fn a_stale_rejection_moves_nothing_back() {
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    c.give(message(2, 1, 1, Body::AppendRejected { rejected: Index(1), hint: LogPos::ZERO }));
    assert_eq!(state(&mut c, 2), ProgressState::Replicate);
    assert!(c.net.is_empty());
}

#[test]
fn slow_member_does_not_delay_the_others() {
    let mut c = Cluster::elected_with(|config| config.inflight_appends_max = 4);
    c.isolate(3);
    c.write_each(1, 100);
    assert_eq!((c.node(1).payloads().len(), c.node(2).payloads().len()), (100, 100));
}

/// A leader with ten entries, all evicted from memory, and a member that has only the first entry.
pub fn evicted() -> Cluster {
    let mut c = Cluster::elected_with(|config| config.log_cache_bytes_max = 0);
    c.isolate(3);
    c.write_each(1, 9);
    c.core(1).trim();
    assert_eq!(c.core(1).cached_bytes(), 0);
    c.heal();
    c
}

/// Like [`evicted`], once the leader has asked for the entries.
fn fetching() -> (Cluster, Fetch) {
    let mut c = evicted();
    c.pass(HEARTBEAT);
    let fetch = c.node(1).fetches.pop().expect("a log fetch");
    (c, fetch)
}

#[test]
fn evicted_entries_are_fetched_for_a_member_that_needs_them() {
    let (mut c, fetch) = fetching();
    assert_eq!((fetch.lo, fetch.hi), (Index(2), Index(10)));
    assert!(c.core(1).progress(id(3)).unwrap().is_paused(), "replication must pause during the fetch");
    c.pass(3 * HEARTBEAT);
    assert!(c.node(1).fetches.is_empty(), "the entries were fetched twice");
    let found: Vec<Run> = c.node(1).disk.runs.iter().filter(|r| r.first() >= fetch.lo).cloned().collect();
    c.core(1).fetched(fetch.ticket, Ok(found));
    c.settle();
    assert_eq!(c.node(3).payloads().len(), 9);
}

#[test]
fn each_of_two_members_receives_its_own_fetched_entries() {
    let mut c = Cluster::elected_among(&[1, 2, 3, 4, 5], |config| config.log_cache_bytes_max = 0);
    for away in [4, 5] {
        c.isolate(away);
        c.write(1, &["a"]);
        c.write(1, &["b"]);
    }
    c.core(1).trim();
    c.heal();
    c.pass(HEARTBEAT);
    let fetches = std::mem::take(&mut c.node(1).fetches);
    assert_eq!(fetches.iter().map(|f| f.lo).collect::<Vec<_>>(), [Index(2), Index(4)]);
    // Complete the second fetch first.
    for fetch in fetches.iter().rev() {
        let found: Vec<Run> = c.node(1).disk.runs.iter().filter(|r| r.first() >= fetch.lo).cloned().collect();
        c.core(1).fetched(fetch.ticket, Ok(found));
        c.settle();
    }
    assert_eq!((c.node(4).payloads().len(), c.node(5).payloads().len()), (4, 4));
    assert!(c.node(1).fetches.is_empty(), "the entries were fetched twice");
}

#[test]
fn no_snapshot_is_sent_that_ends_before_a_corrupt_entry() {
    let (mut c, fetch) = fetching();
    c.core(1).fetched(fetch.ticket, Err(FetchError::Damaged));
    c.settle();
    assert_eq!((&c.node(1).snapshots_wanted[..], fetch.lo), (&[id(3)][..], Index(2)));
    assert_eq!(c.core(1).snapshot_floor(id(3)), Index(2));
}

#[test]
fn entries_compacted_during_a_fetch_need_a_snapshot() {
    let (mut c, fetch) = fetching();
    c.core(1).compact(Index(5));
    c.core(1).fetched(fetch.ticket, Err(FetchError::Gone));
    c.settle();
    assert_eq!(c.node(1).snapshots_wanted, [id(3)]);
}

#[test]
fn result_of_an_unknown_fetch_is_ignored() {
    let (mut c, fetch) = fetching();
    let found = c.node(1).disk.runs.clone();
    let before = c.core(1).clone();
    c.core(1).fetched(fetch.ticket + 7, Ok(found));
    assert_eq!(*c.core(1), before);
}

#[test]
fn fetched_entries_of_another_log_are_not_sent() {
    let (mut c, fetch) = fetching();
    c.core(1).fetched(fetch.ticket, Ok(vec![run(9, 2, &["not", "ours"])]));
    c.net.clear();
    c.end_round(1);
    assert_eq!(c.count_in_flight(|m| matches!(&m.body, Body::Append { runs, .. } if !runs.is_empty())), 0);
}

#[test]
fn only_durable_and_applied_entries_are_evicted() {
    let mut c = Cluster::elected_with(|config| config.log_cache_bytes_max = 0);
    c.node(1).slow_disk = true;
    c.write(1, &["a"]);
    c.core(1).trim();
    assert!(c.core(1).tail_from(Index(2)).is_some());
    assert!(c.core(1).tail_from(Index(1)).is_none());
}

#[test]
fn restart_without_cached_entries_fetches_those_to_apply() {
    let mut c = Cluster::new(&[]);
    let runs = [run(1, 1, &["a", "b"]), run(1, 3, &["c"])];
    let hard_state = HardState { term: Term(1), vote: ReplicaId::ZERO, commit: Index(3) };
    let disk = Disk { hard_state, runs: runs.to_vec(), membership: voters(&[1]), ..Disk::default() };
    c.add(config(1), disk.clone());
    let restored = Restored { runs: Vec::new(), ..disk.restored() };
    c.node(1).core = Core::new(config(1), restored, c.now).unwrap();
    c.campaign(1);
    assert_eq!(c.core(1).role(), Role::Follower, "campaigned before fetching its committed entries");
    let fetch = c.node(1).fetches.pop().expect("a log fetch");
    assert_eq!((fetch.lo, fetch.hi), (Index(1), Index(3)));
    c.core(1).fetched(fetch.ticket, Ok(vec![runs[0].clone()]));
    c.settle();
    assert_eq!(c.node(1).payloads(), ["a", "b"]);
    let fetch = c.node(1).fetches.pop().expect("a fetch of the remaining entry");
    assert_eq!(fetch.lo, Index(3));
    c.core(1).fetched(fetch.ticket, Ok(vec![runs[1].clone()]));
    c.settle();
    assert_eq!(c.node(1).payloads(), ["a", "b", "c"]);
    c.elect(1);
}

#[test]
fn heartbeats_are_skipped_while_a_member_acknowledges_appends() {
    let mut c = Cluster::elected();
    let heartbeats =
        |c: &Cluster, to| c.count_in_flight(|m| matches!(m.body, Body::Heartbeat { .. }) && m.to == id(to));
    // Write more often than the heartbeat interval. Replica 2 acknowledges the writes, and replica 3 is cut off.
    for _ in 0..4 {
        c.isolate(3);
        c.write(1, &["a"]);
        c.heal();
        c.run_timers_after(1, HEARTBEAT / 2);
    }
    assert_eq!(heartbeats(&c, 2), 0, "a member that acknowledges appends needs no heartbeat");
    assert!(heartbeats(&c, 3) > 0, "a member that acknowledges nothing needs heartbeats");
    c.settle();
    c.run_timers_after(1, 2 * HEARTBEAT);
    assert_eq!(heartbeats(&c, 2), 1, "heartbeats must resume when the writes stop");
}

#[test]
fn entries_count_as_in_flight_until_the_member_responds() {
    let mut c = Cluster::elected();
    c.isolate(2);
    c.write(1, &["a"]);
    c.write(1, &["b"]);
    let inflight = |c: &mut Cluster, n| c.core(1).progress(id(n)).expect("a member").inflight();
    assert_eq!((inflight(&mut c, 2), inflight(&mut c, 3)), (2, 0));
    c.heal();
    c.pass(3 * HEARTBEAT);
    assert_eq!(inflight(&mut c, 2), 0);
}

/// The number of runs in a message is limited, however small they are.
#[test]
fn a_member_that_lacks_many_runs_is_sent_them_in_several_appends() {
    let mut c = Cluster::elected_with(|config| config.append_runs_max = 3);
    c.isolate(3);
    (0..10).for_each(|_| c.write(1, &["a"]));
    c.lost = |message| {
        if let Body::Append { runs, .. } = &message.body {
            assert!(runs.len() <= 3, "{} runs in one append", runs.len());
        }
        false
    };
    c.heal();
    c.pass(3 * HEARTBEAT);
    assert_eq!(c.node(3).payloads().len(), 10);
}

#[test]
fn applied_entries_stay_in_memory_only_at_a_leader_whose_follower_lacks_them() {
    let mut c = Cluster::elected();
    let held = |c: &mut Cluster| {
        [1, 2, 3].map(|n| {
            c.core(n).trim();
            c.core(n).cached_bytes() > 0
        })
    };
    c.isolate(3);
    c.write(1, &["a", "b"]);
    assert_eq!(held(&mut c), [true, false, false]);
    c.heal();
    c.pass(2 * HEARTBEAT);
    assert_eq!(held(&mut c), [false; 3]);
}

/// Without the copy, the run would keep the whole receive buffer alive.
#[test]
fn forwarded_run_is_copied_out_of_its_receive_buffer() {
    let mut buffer = BytesMut::new();
    commands(&["x".repeat(200).as_str()]).seal(Term::ZERO, Index::ZERO, Origin::default()).encode(&mut buffer);
    let buffer = buffer.freeze();
    let came = Run::decode(&mut buffer.clone()).unwrap();
    let adopted = came.rebase(Term(3), Index(9));
    let is_there = |run: &Run| buffer.as_ptr_range().contains(&run.payload().as_ptr());
    assert!(is_there(&came) && !is_there(&adopted));
    assert_eq!(adopted.payload(), came.payload());
}

/// The replica starts with no entries in memory, and its state machine is slow.
#[test]
fn next_fetch_waits_until_the_fetched_entries_are_applied() {
    let restored = Restored {
        hard_state: HardState { term: Term(1), vote: id(2), commit: Index(4) },
        membership: voters(&[1, 2, 3]).into(),
        start: LogPos::ZERO,
        last: pos(1, 4),
        terms: vec![pos(1, 1)],
        runs: Vec::new(),
        applied: Index::ZERO,
        machine: Index::ZERO,
        guard: Guard::None,
    };
    let mut core = Core::new(config(1), restored, Time::ZERO).unwrap();
    let mut out = Output::default();
    for index in 1..=4 {
        core.take_output(Time::ZERO, &mut out);
        let fetch = out.fetches.pop().expect("a log fetch");
        assert_eq!(fetch.lo, Index(index));
        core.fetched(fetch.ticket, Ok(vec![run(1, index, &["x"])]));
        core.take_output(Time::ZERO, &mut out);
        assert_eq!(out.committed.pop().map(|run| run.last()), Some(Index(index)));
        assert!(out.fetches.is_empty(), "fetched more before the last entries were applied");
        assert!(index == 4 || core.reads_on_when_applied() == Some(Index(index)));
        core.applied(Index(index));
    }
}

#[test]
fn a_follower_that_spills_acknowledges_entries_and_reads_them_back() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.elect(1);
    let handed = c.core(2).handed();
    c.core(2).applied(handed);
    c.core(2).set_spilling(true);
    c.write(1, &["a", "b"]);
    c.core(2).trim();
    let last = c.core(1).last().index;
    assert_eq!((c.core(1).progress(id(2)).unwrap().matched(), c.core(2).cached_bytes()), (last, 0));
    assert!(c.node(2).payloads().is_empty());
    c.serve_fetches(2);
    c.settle();
    assert_eq!(c.node(2).payloads(), ["a", "b"]);
}

/// The leader has failed, and only replica 2 has the committed entries that `write` adds. Replica 2 is spilling, so
/// those entries are only on its disk.
fn spilled(write: impl FnOnce(&mut Cluster)) -> Cluster {
    let mut c = Cluster::elected();
    let handed = c.core(2).handed();
    c.core(2).applied(handed);
    c.core(2).set_spilling(true);
    c.isolate(3);
    write(&mut c);
    c.core(2).trim();
    assert!(c.core(2).cached_bytes() == 0 && c.core(2).handed() < c.core(2).commit());
    c.heal();
    c.isolate(1);
    c
}

#[test]
fn a_voter_that_spills_is_elected_for_its_log_and_hands_over() {
    let mut c = spilled(|c| c.write(1, &["a", "b"]));
    // The disk read for replica 2's state machine never completes.
    c.node(2).fetches.clear();
    c.campaign(2);
    assert_eq!(c.core(2).role(), Role::Leader);
    let timeout = config(2).election_timeout_nanos;
    for _ in 0..50 {
        c.pass(timeout / 10);
        c.serve_fetches(2);
        c.settle();
    }
    assert_eq!((c.leaders().last(), c.node(2).payloads().len()), (Some(&3), 0));
    assert_eq!(c.node(3).payloads(), ["a", "b"]);
}

#[test]
fn a_voter_does_not_campaign_before_a_spilled_change_is_in_effect() {
    let mut c = spilled(|c| {
        c.write_change(1, ConfigChange::add_learner(id(4), Default::default()));
        c.write(1, &["a"]);
    });
    c.start_campaign(2);
    assert_eq!(c.core(2).role(), Role::Follower);
}

#[test]
fn a_voter_does_not_campaign_before_it_has_read_the_entries_that_it_started_without() {
    let mut c = Cluster::elected();
    c.write(1, &["a", "b"]);
    let restored = Restored { runs: Vec::new(), ..c.node(2).disk.restored() };
    let mut core = Core::new(config(2), restored, Time::ZERO).unwrap();
    core.campaign(Time::ZERO);
    assert!(core.handed() < core.commit() && core.role() == Role::Follower);
}

/// A re-elected leader can get responses to appends from its earlier term. Those responses carry the new term and index
/// zero.
#[test]
fn response_to_an_earlier_terms_append_does_not_end_a_probe() {
    let mut c = Cluster::elected();
    c.write(1, &["a", "b"]);
    c.elect(2);
    c.isolate(3);
    c.elect(1);
    c.net.clear();
    let term = c.core(1).term().0;
    let next = c.core(1).progress(id(3)).unwrap().next();
    c.give(message(3, 1, term, Body::AppendAccepted { matched: Index::ZERO }));
    let progress = c.core(1).progress(id(3)).unwrap();
    assert_eq!(
        (progress.state(), progress.next()),
        (ProgressState::Probe, next),
        "the stale response rewound the member's progress"
    );
}

/// The third voter is down, so without this member's acknowledgements nothing would commit during the transfer.
#[test]
fn a_member_that_lost_its_state_gets_entries_while_it_is_sent_a_snapshot() {
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    c.isolate(3);
    let asks = message(2, 1, 1, Body::SnapshotNeeded { at_least: Index::ZERO });
    c.give(asks.clone());
    c.write(1, &["b"]);
    c.give(asks.clone());
    assert_eq!(c.node(1).snapshots_wanted, [id(2)], "requested a second snapshot while the first is being prepared");
    c.core(1).snapshot_sending(id(2), pos(1, 2));
    c.write(1, &["c"]);
    c.give(asks.clone());
    c.write(1, &["d"]);
    assert_eq!(c.node(1).snapshots_wanted, [id(2)], "requested a second snapshot while the first is being sent");
    assert_eq!((c.node(1).payloads().len(), state(&mut c, 2)), (4, ProgressState::Replicate));
    c.core(1).snapshot_finished(id(2), false);
    c.give(asks);
    assert_eq!(c.node(1).snapshots_wanted, [id(2), id(2)], "a failed snapshot must be requested again");
}

/// The entries are fetched again once there is a state machine to apply them.
#[test]
fn member_without_a_state_machine_caches_no_entries() {
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    let now = c.now;
    c.core(2).lose_machine(now);
    c.write(1, &["b", "c"]);
    c.pass(HEARTBEAT);
    c.core(2).trim_to(0);
    assert_eq!((c.core(2).cached_bytes(), c.core(2).needed_bytes()), (0, 0));
}

#[test]
fn overloaded_member_gets_no_entries_until_it_recovers() {
    let mut c = Cluster::elected();
    let now = c.now;
    c.core(3).set_overloaded(now, true);
    c.write(1, &["a"]);
    assert_eq!((c.core(3).last().index, c.node(1).payloads().len()), (Index(1), 1));
    assert!(c.core(1).progress(id(3)).unwrap().is_paused());
    c.pass(3 * HEARTBEAT);
    c.submit(1, &["b"]);
    assert_eq!(c.count_in_flight(|m| m.to == id(3) && matches!(m.body, Body::Append { .. })), 0);
    c.settle();
    // An overloaded member still responds to heartbeats, which is how it reports its recovery.
    let now = c.now;
    c.core(3).set_overloaded(now, false);
    c.pass(2 * HEARTBEAT);
    assert_eq!(c.node(3).payloads(), ["a", "b"]);
}

#[test]
fn overloaded_leader_accepts_changes_but_no_proposals() {
    let mut c = Cluster::elected();
    let now = c.now;
    c.core(1).set_overloaded(now, true);
    assert_eq!(c.propose(1, &["x"]).expect_err("refused").reason, RefusedWhy::Busy);
    c.change_through(1, ConfigChange::remove(id(3)));
    assert_eq!(c.core(1).membership().voters.len(), 2);
}

#[test]
fn round_sends_within_its_bounds_and_starves_no_member() {
    let mut c = Cluster::with(&[1, 2, 3], |config| {
        config.append_bytes_max = 500;
        (config.peer_round_bytes_max, config.round_bytes_max) = (1000, 1500);
    });
    c.elect(1);
    let text = "x".repeat(400);
    for _ in 0..10 {
        c.propose(1, &[&text]).unwrap();
    }
    let (mut out, now) = (Output::default(), c.now);
    let bytes = |out: &Output, to: u64| -> usize {
        let runs = out.early.iter().filter(|m| m.to == id(to)).filter_map(|m| match &m.body {
            Body::Append { runs, .. } => Some(runs),
            _ => None,
        });
        runs.flatten().map(Run::encoded_len).sum()
    };
    c.core(1).take_output(now, &mut out);
    let (second, third) = (bytes(&out, 2), bytes(&out, 3));
    assert!(second > 0 && second <= 1500 && third > 0 && second + third <= 2000, "{second} and {third}");
    assert!(c.core(1).has_more_to_send());
    c.net.extend(out.early);
    c.node(1).batches.push_back(Batch { persist: out.persist, token: out.token.unwrap(), held: out.held });
    c.complete_all(1);
    c.settle();
    assert_eq!((c.node(2).payloads().len(), c.node(3).payloads().len()), (10, 10));
}

#[test]
fn bound_on_unapplied_entries_is_configurable() {
    let mut c = Cluster::elected_with(|config| (config.unapplied_bytes_max, config.log_cache_bytes_max) = (1000, 0));
    c.isolate(1);
    let text = "x".repeat(600);
    c.propose(1, &[&text]).unwrap();
    c.propose(1, &[&text]).unwrap();
    assert_eq!(c.propose(1, &[&text]).expect_err("refused").reason, RefusedWhy::Busy);
}
