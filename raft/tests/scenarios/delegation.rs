//! Delegated failure detection and paced elections: when heartbeats stop, and what restarts them.

use crate::cluster::*;
use longboat_raft::*;

const NEVER: Time = Time(u64::MAX);
const IDLE: u64 = 50 * ELECTION;

fn tune(config: &mut CoreConfig) {
    (config.delegates, config.pre_vote, config.check_quorum) = (true, true, true);
    config.quiesce_after_nanos = IDLE;
}

/// Three voters. Leader 1 has delegated failure detection and sends no heartbeats.
fn resting_group() -> Cluster {
    let mut c = Cluster::elected_with(tune);
    c.write(1, &["a"]);
    assert!(c.core(1).is_resting() && c.core(2).is_delegated() && c.core(3).is_delegated());
    c
}

fn is_heartbeat(message: &Message) -> bool {
    matches!(message.body, Body::Heartbeat { .. } | Body::HeartbeatResponse { .. })
}

/// Advances time without delivering anything, and returns the messages sent meanwhile.
fn sent_during(c: &mut Cluster, nanos: u64) -> Vec<Message> {
    for _ in 0..nanos / HEARTBEAT {
        c.now = c.now.plus_nanos(HEARTBEAT);
        for n in 1..=3 {
            c.run_timers(n);
        }
    }
    c.net.drain(..).collect()
}

fn suspect(c: &mut Cluster, at: u64, whom: u64, suspected: bool) {
    let now = c.now;
    c.core(at).set_suspected(now, id(whom), suspected);
    c.end_round(at);
}

#[test]
fn writes_need_no_heartbeats_before_or_after() {
    let mut c = resting_group();
    c.lost = |message| {
        assert!(!is_heartbeat(message), "{message:?}");
        false
    };
    for _ in 0..5 {
        assert_eq!(sent_during(&mut c, 5 * ELECTION), []);
        c.write(1, &["b"]);
    }
    assert_eq!((c.core(2).deadline(), c.leaders(), c.node(3).payloads().len()), (NEVER, vec![1], 6));
}

#[test]
fn a_quiesced_group_is_written_without_heartbeats_and_read_without_waking() {
    let mut c = resting_group();
    c.pass(IDLE + 3 * HEARTBEAT);
    for n in [1, 2] {
        c.read(n, n);
        c.end_round(n);
        c.settle();
        assert_eq!(c.node(n).reads, [ReadReady { context: n, index: Some(Index(2)) }]);
        assert!((1..=3).all(|n| c.core(n).is_quiesced()));
    }
    c.propose(1, &["b"]).unwrap();
    assert_eq!(c.count_in_flight(is_heartbeat), 0);
    c.settle();
    assert!(c.core(1).is_resting() && c.node(3).payloads() == ["a", "b"]);
}

#[test]
fn a_read_leaves_a_group_quiesced_whose_leader_missed_a_revocation() {
    let mut c = Cluster::elected_among(&[1, 2, 3, 4, 5], |config| {
        tune(config);
        config.quiesce_after_nanos = 2 * HEARTBEAT;
    });
    c.write(1, &["a"]);
    c.lost = is_heartbeat;
    let now = c.now;
    c.core(5).wake(now);
    c.end_round(5);
    c.pass(5 * HEARTBEAT);
    assert!((1..=5).all(|n| c.core(n).is_quiesced()) && !c.core(5).is_delegated());
    c.lost = |_| false;
    c.read(5, 7);
    c.end_round(5);
    c.pass(5 * HEARTBEAT);
    assert_eq!(c.node(5).reads, [ReadReady { context: 7, index: Some(Index(2)) }]);
    assert!((1..=5).all(|n| c.core(n).is_quiesced()));
}

#[test]
fn a_lost_append_acknowledgement_or_commit_index_is_repaired() {
    let losses: [fn(&Message) -> bool; 3] = [
        |m| m.to == id(3) && matches!(m.body, Body::Append { .. }),
        |m| m.from == id(3),
        |m| m.to == id(3) && matches!(m.body, Body::Commit { .. }),
    ];
    for lost in losses {
        let mut c = resting_group();
        c.lost = lost;
        c.write(1, &["b"]);
        c.lost = |_| false;
        c.pass(4 * HEARTBEAT);
        assert_eq!(c.node(3).payloads(), ["a", "b"]);
        assert!(c.core(1).is_resting() && c.core(3).deadline() == NEVER);
    }
}

#[test]
fn a_leader_rests_without_a_suspected_member_and_updates_it_on_its_return() {
    let mut c = resting_group();
    c.isolate(3);
    suspect(&mut c, 1, 3, true);
    c.write(1, &["b"]);
    assert_eq!(sent_during(&mut c, 5 * ELECTION), []);
    c.heal();
    suspect(&mut c, 1, 3, false);
    c.pass(3 * HEARTBEAT);
    assert_eq!(c.node(3).payloads(), ["a", "b"]);
}

#[test]
fn a_leader_that_suspects_its_quorum_steps_down_and_releases_its_followers() {
    for idle in [0, 2 * IDLE] {
        let mut c = resting_group();
        c.pass(idle);
        suspect(&mut c, 1, 2, true);
        suspect(&mut c, 1, 3, true);
        // The leader can still send, but receives nothing.
        c.lost = |message| message.to == id(1);
        c.pass(6 * ELECTION);
        assert!(matches!(c.leaders()[..], [2 | 3]), "{:?}", c.leaders());
    }
}

#[test]
fn followers_elect_another_leader_only_once_they_suspect_theirs() {
    let mut c = resting_group();
    c.isolate(1);
    c.pass(5 * ELECTION);
    assert_eq!(c.core(2).leader(), Some(id(1)));
    suspect(&mut c, 2, 1, true);
    suspect(&mut c, 3, 1, true);
    c.pass(2 * ELECTION);
    assert!(matches!(c.core(2).leader(), Some(ReplicaId(2 | 3))));
}

#[test]
fn a_follower_that_does_not_accept_keeps_getting_heartbeats() {
    let mut c = Cluster::with(&[1, 2, 3], |config| {
        tune(config);
        config.delegates = config.replica != id(3);
    });
    c.elect(1);
    c.pass(5 * ELECTION);
    let to: Vec<_> = sent_during(&mut c, HEARTBEAT).iter().map(|message| message.to).collect();
    assert_eq!((to, c.leaders()), (vec![id(3)], vec![1]));
}

#[test]
fn only_a_member_that_refuses_delegation_makes_heartbeats_urgent() {
    let mut c = Cluster::with(&[1, 2, 3], |config| {
        tune(config);
        config.delegates = config.replica != id(3);
    });
    c.isolate(3);
    c.elect(1);
    assert!(c.core(1).timers_may_wait() && c.core(1).awaits_first_answers());
    c.heal();
    c.pass(HEARTBEAT);
    assert!(!c.core(1).timers_may_wait() && !c.core(1).awaits_first_answers());
}

#[test]
fn hosts_confirm_a_read_only_for_a_leader_and_with_a_quorum() {
    let mut c = resting_group();
    assert_eq!(c.core(1).confirmed_read_index(|member| member == id(3)), Some(Index(2)));
    assert_eq!(c.core(1).confirmed_read_index(|member| member == id(4)), None);
    assert_eq!(c.core(2).confirmed_read_index(|_| true), None);
}

#[test]
fn a_backlog_postpones_the_election_timeout() {
    let mut c = Cluster::elected();
    let now = c.now.plus_nanos(3 * ELECTION);
    c.core(2).advance_behind(now, 5 * ELECTION / 2);
    assert_eq!(c.core(2).leader(), Some(id(1)));
    c.core(2).advance_behind(now, ELECTION);
    assert_eq!(c.core(2).role(), Role::Candidate);
}

#[test]
fn paced_campaigns_wait_for_a_permit_and_do_not_split_the_vote() {
    let mut c = Cluster::with(&[1, 2, 3], |config| (config.pre_vote, config.paced_elections) = (true, true));
    c.isolate(1);
    assert_eq!(sent_during(&mut c, 3 * ELECTION), []);
    for n in [2, 3] {
        assert!(c.core(n).wants_campaign() && c.core(n).deadline() == NEVER);
        let now = c.now;
        c.core(n).permit_campaign(now);
        c.end_round(n);
    }
    c.settle();
    assert_eq!((c.leaders(), c.core(3).term()), (vec![2], Term(1)));
}
