//! Limits apply exactly at their documented values, and rules do not apply beyond their scope.

use crate::cluster::*;
use crate::quiesce::*;
use longboat_raft::*;
use std::sync::Arc;

fn request_vote(from: u64, to: u64, term: u64, pre: bool) -> Message {
    message(from, to, term, Body::RequestVote { pre, transfer: true, last: LogPos::ZERO })
}

/// If a refusal restarted the timer, repeated requests from a candidate with a short log would keep electable replicas
/// from campaigning.
#[test]
fn a_voter_that_refuses_a_short_log_keeps_its_own_election_timeout() {
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    c.isolate(1);
    // Move to a later term that has no leader.
    c.give(request_vote(3, 2, 7, false));
    let before = c.core(2).deadline();
    c.now = c.now.plus_nanos(ELECTION / 2);
    c.give(request_vote(3, 2, 7, false));
    assert_eq!(c.core(2).deadline(), before);
}

#[test]
fn non_voter_schedules_one_campaign_and_only_without_a_leader() {
    let mut c = Cluster::elected();
    c.join(4, |_| {});
    c.change_through(1, ConfigChange::add_learner(id(4), Member::default()));
    c.write(1, &["a"]);
    let never = Time(u64::MAX);
    c.give(request_vote(2, 4, 2, true));
    assert_eq!(c.core(4).deadline(), never, "a learner with a leader must not schedule a campaign");
    c.give(request_vote(2, 4, 7, false));
    let campaign_at = c.core(4).deadline();
    assert_ne!(campaign_at, never, "the candidate may need entries that only the learner has");
    c.now = c.now.plus_nanos(ELECTION / 2);
    c.give(request_vote(2, 4, 7, false));
    assert_eq!(c.core(4).deadline(), campaign_at, "a repeated request postponed the learner's campaign");
}

#[test]
fn removed_witness_schedules_no_campaign() {
    let mut c = crate::witnesses::with_witness(|_| {});
    c.elect(1);
    c.write(1, &["a"]);
    c.change_through(1, ConfigChange::remove(id(3)));
    assert!(!c.core(3).is_voter());
    let before = c.core(3).deadline();
    c.give(request_vote(2, 3, 7, false));
    assert_eq!(c.core(3).deadline(), before);
}

#[test]
fn unsolicited_removal_notices_are_bounded() {
    const NOTICES_MAX: u64 = 64;
    let mut c = Cluster::with(&[1], |config| (config.see_off_removed, config.step_down_on_removal) = (true, true));
    c.elect(1);
    let change = |kind: fn(ReplicaId) -> ConfigChange, ids: std::ops::RangeInclusive<u64>| {
        let changes = ids.flat_map(|n| kind(id(n)).changes).collect();
        ConfigChange { changes, ..kind(id(2)) }
    };
    let last = NOTICES_MAX + 8;
    c.change_through(1, change(|r| ConfigChange::add_learner(r, Member::default()), 2..=last));
    // The removed replicas do not exist in this cluster, so none responds.
    let mut notified = std::collections::BTreeSet::new();
    for removed in [2..=NOTICES_MAX - 2, NOTICES_MAX - 1..=last] {
        c.change(1, change(ConfigChange::remove, removed)).unwrap();
        for _ in 0..4 {
            c.end_round(1);
            notified.extend(c.net.drain(..).filter(|m| matches!(m.body, Body::Removed { .. })).map(|m| m.to.0));
            c.now = c.now.plus_nanos(HEARTBEAT);
            c.advance(1);
        }
    }
    assert_eq!(notified, (2..=NOTICES_MAX + 1).collect());
}

/// Notices are sent after 0, 1, 2, 4 and so on up to 64 heartbeats. A new term does not restart the sequence.
#[test]
fn unresponsive_removed_replica_is_notified_eight_times() {
    let mut c = Cluster::with(&[1], |config| (config.see_off_removed, config.step_down_on_removal) = (true, true));
    c.elect(1);
    c.change_through(1, ConfigChange::add_learner(id(2), Member::default()));
    c.change(1, ConfigChange::remove(id(2))).unwrap();
    let notices_within = |c: &mut Cluster, heartbeats: u64| {
        let mut notified = 0;
        for _ in 0..heartbeats {
            c.end_round(1);
            notified += c.net.drain(..).filter(|m| matches!(m.body, Body::Removed { .. })).count();
            c.now = c.now.plus_nanos(HEARTBEAT);
            c.advance(1);
        }
        notified
    };
    let before = notices_within(&mut c, 20);
    let later = c.core(1).term().0 + 1;
    c.give(message(2, 1, later, heartbeat_response(0)));
    assert_eq!(c.core(1).role(), Role::Follower);
    let now = c.now;
    c.core(1).campaign(now);
    let after = notices_within(&mut c, 100);
    assert_eq!((c.core(1).role(), before, after), (Role::Leader, 6, 2));
}

#[test]
fn only_another_member_can_be_marked_as_stopped() {
    let mut c = quiesced_group(&[1, 2, 3]);
    let now = c.now;
    for replica in [id(1), id(9)] {
        c.core(1).replica_gone(now, replica);
        assert!(!c.core(1).is_gone(replica) && c.core(1).is_quiesced(), "{replica}");
    }
    c.core(1).replica_gone(now, id(2));
    assert!(c.core(1).is_gone(id(2)) && !c.core(1).is_quiesced());
}

#[test]
fn group_whose_preferred_leader_can_never_lead_quiesces() {
    // Replica 3 is a witness, although it votes, and 9 is not a member.
    for preferred in [3, 9] {
        let mut c = crate::witnesses::with_witness(|config| {
            (config.preferred, config.quiesce_after_nanos) = (Some(id(preferred)), IDLE);
            (config.pre_vote, config.check_quorum) = (true, true);
        });
        c.elect(1);
        c.write(1, &["a"]);
        c.pass(3 * IDLE);
        assert_eq!(quiesced(&mut c), [1, 2, 3], "with {preferred} preferred");
    }
}

#[test]
fn group_stays_awake_until_its_preferred_replica_leads() {
    let mut c = Cluster::with(&[1, 2, 3], |config| {
        (config.preferred, config.quiesce_after_nanos) = (Some(id(3)), IDLE);
        (config.pre_vote, config.check_quorum) = (true, true);
    });
    // Dropping TimeoutNow makes every transfer to the preferred replica fail.
    c.lost = |m| m.body == Body::TimeoutNow;
    c.elect(1);
    c.write(1, &["a"]);
    // Between two attempts, the group is idle long enough to quiesce.
    for _ in 0..60 {
        c.pass(ELECTION / 2);
        assert_eq!(quiesced(&mut c), [], "quiesced before the preferred replica became leader");
    }
}

#[test]
fn quiesced_replica_quiesces_again_after_a_restart_without_a_write() {
    let mut c = quiesced_group(&[1, 2, 3]);
    c.restart(2);
    c.node(2).slow_disk = true;
    // The restarted replica times out, and its pre-vote wakes the leader.
    c.pass(5 * ELECTION);
    assert_eq!(quiesced(&mut c), [1, 2, 3]);
    assert!(c.node(2).batches.is_empty(), "rewrote a commit index that was already durable");
}

#[test]
fn unsolicited_quiesce_response_is_counted_and_dropped() {
    let mut c = quiesced_group(&[1, 2, 3]);
    let term = c.core(2).term().0;
    for n in 1..=2 {
        let before = c.core(n).dropped();
        c.give(message(3, n, term, Body::QuiesceResponse { round: 77, agreed: true }));
        c.give(message(3, n, term, Body::QuiesceResponse { round: 77, agreed: false }));
        assert_eq!((c.core(n).dropped() - before, c.core(n).is_quiesced()), (2, true), "{n}");
    }
}

/// The limit applies at a leader without a quorum and at a follower. Further reads are told to retry.
#[test]
fn open_reads_are_counted_and_bounded() {
    const READS_MAX: u64 = 64 * 1024;
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    let now = c.now;
    for n in [1, 2] {
        for context in 1..=READS_MAX + 3 {
            c.core(n).read_index(now, context);
        }
        assert_eq!(c.core(n).open_reads() as u64, READS_MAX, "at {n}");
        c.end_round(n);
        c.net.clear();
        let refused: Vec<u64> = c.node(n).reads.drain(..).map(|r| (r.context, r.index).0).collect();
        assert_eq!(refused, [READS_MAX + 1, READS_MAX + 2, READS_MAX + 3], "at {n}");
    }
}

#[test]
fn idle_core_reports_no_output() {
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    for n in 1..=3 {
        assert!(!c.core(n).has_output(), "{n}");
    }
    c.propose(1, &["b"]).unwrap();
    assert!(c.core(1).has_output());
}

/// The faster follower's response commits everything, and the leader broadcasts the commit index. Only then does the
/// slower follower respond.
#[test]
fn acknowledgement_without_effect_produces_no_output() {
    let mut c = Cluster::elected();
    c.submit(1, &["a"]);
    for (n, commits) in [(2, true), (3, false)] {
        c.step(1, message(n, 1, 1, Body::AppendAccepted { matched: Index(2) }));
        assert_eq!(c.core(1).has_output(), commits, "{n}");
        c.end_round(1);
    }
}

/// A follower cannot commit past the entries that it has, so a higher commit index would be useless.
#[test]
fn commit_index_is_not_sent_past_a_members_entries() {
    let mut c = Cluster::elected_among(&[1, 2, 3, 4, 5], |config| config.round_bytes_max = 1);
    c.propose(1, &["a"]).unwrap();
    let round = |c: &mut Cluster| {
        let (now, mut out) = (c.now, Output::default());
        c.core(1).take_output(now, &mut out);
        out.token.into_iter().for_each(|token| c.core(1).persisted(token).unwrap());
        out.early
    };
    // The byte limit allows one member per round.
    let sent: Vec<u64> = [round(&mut c), round(&mut c)].iter().flatten().map(|m| m.to.0).collect();
    assert_eq!(sent.len(), 2);
    for n in &sent {
        c.step(1, message(*n, 1, 1, Body::AppendAccepted { matched: Index(2) }));
    }
    assert_eq!(c.core(1).commit(), Index(2));
    let notified = round(&mut c).into_iter().filter(|m| matches!(m.body, Body::Commit { .. })).map(|m| m.to.0);
    assert!(notified.eq([2, 3, 4, 5].into_iter().filter(|n| sent.contains(n))));
}

/// Groups on one host share one copy of equal settings.
#[test]
fn only_equal_values_are_shared() {
    let mut c = Cluster::with(&[1, 2, 3], |_| {});
    let other =
        Cluster::with(&[1, 2, 3, 4], |config| config.heartbeat_interval_nanos += 1).nodes.remove(&1).unwrap().core;
    let (of_2, config_of_2) = (c.core(2).shared_membership().clone(), c.core(2).shared_config().clone());
    let core = c.core(1);
    core.share(other.shared_membership(), other.shared_config());
    assert_ne!((core.shared_membership(), core.shared_config()), (other.shared_membership(), other.shared_config()));
    assert_eq!((core.membership(), core.shared_config()), (&*of_2, &config_of_2));
    core.share(&of_2, &config_of_2);
    assert!(Arc::ptr_eq(core.shared_membership(), &of_2) && Arc::ptr_eq(core.shared_config(), &config_of_2));
}

/// A heartbeat response shows that the member is alive, not that it got the appends, so the appends remain in flight.
#[test]
fn a_full_window_stays_full_while_only_heartbeats_are_answered() {
    let mut c = Cluster::elected_with(|config| config.inflight_appends_max = 2);
    c.lost = |m| m.to == ReplicaId(3) && matches!(m.body, Body::Append { .. });
    for text in ["a", "b", "c", "d", "e"] {
        c.write(1, &[text]);
        c.pass(HEARTBEAT);
        assert!(c.core(1).progress(id(3)).unwrap().inflight() <= 2, "after {text}");
    }
    c.lost = |_| false;
    c.pass(3 * HEARTBEAT);
    assert_eq!(c.node(3).payloads().len(), 5);
}

#[test]
fn removed_leader_transfers_only_to_a_voter() {
    let mut c = Cluster::elected_with(|config| (config.see_off_removed, config.step_down_on_removal) = (true, true));
    c.join(4, |_| {});
    c.change_through(1, ConfigChange::add_learner(id(4), Member::default()));
    c.write(1, &["a"]);
    c.change(1, ConfigChange::remove(id(1))).unwrap();
    let mut notified = Vec::new();
    c.end_round(1);
    // Deliver the learner's messages first, so that it is the first to have the whole log.
    let learners = |m: &Message| m.from == id(4) || m.to == id(4);
    while !c.net.is_empty() {
        let at = c.net.iter().position(learners).unwrap_or(0);
        let m = c.net.remove(at).unwrap();
        notified.extend((m.body == Body::TimeoutNow).then_some(m.to));
        c.give(m);
    }
    assert!(notified == [id(2)] || notified == [id(3)], "{notified:?}");
}

/// Membership changes refuse a majority of witnesses, but a stored membership may predate that check.
#[test]
fn leader_with_a_stalled_disk_stays_if_witnesses_are_a_majority() {
    let mut c = Cluster::new(&[]);
    let mut membership = voters(&[1, 2, 3]);
    membership.witnesses.extend([id(2), id(3)]);
    for n in [1, 2, 3] {
        let config = CoreConfig { check_quorum: true, disk_timeout_nanos: 2 * ELECTION, ..config(n) };
        c.add(config, Disk { membership: membership.clone(), ..Disk::default() });
    }
    c.elect(1);
    c.node(1).slow_disk = true;
    c.propose(1, &["a"]).unwrap();
    c.settle();
    c.pass(6 * ELECTION);
    assert_eq!(c.leaders(), [1]);
}

#[test]
fn voters_take_turns_for_any_spread_value() {
    for spread in [0, 1, 2, u64::MAX - 1, u64::MAX] {
        let mut c = Cluster::with(&[1, 2, 3], |config| (config.pre_vote, config.check_quorum) = (true, true));
        let mut deadlines = Vec::new();
        for n in 1..=3 {
            c.core(n).start_early(spread);
            deadlines.push((c.core(n).deadline(), n));
        }
        deadlines.sort_unstable();
        let turns: Vec<u64> = deadlines.iter().map(|d| (d.1 - 1 + spread % 3) % 3).collect();
        assert_eq!(turns, [0, 1, 2], "spread {spread}");
    }
}

/// Turns are half an election timeout apart, with jitter of up to half that interval. The fourth replica and all later
/// replicas share one turn.
#[test]
fn early_campaigns_are_staggered_and_jittered() {
    let apart = ELECTION / 2;
    let ids = [1, 2, 3, 4, 5, 6];
    let mut waits = std::collections::BTreeSet::new();
    for spread in [0, 4, u64::MAX - 3] {
        let mut c = Cluster::with(&ids, |config| (config.pre_vote, config.check_quorum) = (true, true));
        for n in ids {
            c.core(n).start_early(spread);
            let wait = c.core(n).deadline().nanos_since(c.now);
            let turn = ((u128::from(n - 1) + u128::from(spread)) % 6).min(3) as u64;
            assert!((turn * apart..turn * apart + apart / 2).contains(&wait), "{n} at turn {turn} waits {wait}");
            waits.insert(wait % apart);
        }
    }
    assert_eq!(waits.len(), ids.len(), "{waits:?}");
}

#[test]
fn no_early_campaign_can_disrupt_a_leader() {
    for (pre_vote, check_quorum) in [(true, false), (false, true), (false, false)] {
        let mut c = Cluster::with(&[1, 2, 3], |c| (c.pre_vote, c.check_quorum) = (pre_vote, check_quorum));
        let before = c.core(1).deadline();
        c.core(1).start_early(0);
        assert_eq!(c.core(1).deadline(), before, "{pre_vote} {check_quorum}");
    }
}
