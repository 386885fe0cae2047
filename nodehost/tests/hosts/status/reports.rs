//! The contents and the cost of status reports, and the bounds on log lines.

use super::*;
use std::time::{Duration, Instant};

#[test]
fn leader_reports_each_follower_and_followers_report_none() {
    let [a, b, c] = three_hosts();
    let group = a.host.group::<List>(GROUP).unwrap();
    (0..5).for_each(|value| write(&group, value));
    let status = until("level followers", || group.status().unwrap().wait().ok().filter(|s| is_settled(s, 2)));
    assert_eq!((status.role, status.leader, status.lag), (ReplicaRole::Leader, Some(a.replica()), 0));
    assert!(
        status.commit > Index(5) && status.commit == status.last_index && status.diagnoses.is_empty(),
        "{status:?}"
    );
    let followers: Vec<_> = status.followers.iter().map(|f| (f.replica, f.host, f.kind, f.match_index)).collect();
    assert_eq!(followers, [&b, &c].map(|n| (n.replica(), n.id, ReplicaKind::Voter, status.last_index)));
    let other = b.await_status("the leader", |s| s.leader == Some(a.replica()) && s.applied >= status.commit);
    assert_eq!((other.role, other.followers.len(), other.problem), (ReplicaRole::Follower, 0, None));

    c.close();
    (0..3).for_each(|value| write(&group, value));
    let status = a.await_status("lag", |s| s.under_replicated && s.followers[0].lag == 0);
    assert!(status.lag >= 3 && status.lag == status.followers[1].lag, "{status:?}");
    wait_for("the same summary", || a.host.group_summaries() == [a.status().summary]);
}

#[test]
fn status_wakes_no_quiesced_group_and_host_heartbeats_count_as_contact() {
    let nodes = three_hosts();
    // An overloaded machine may suspect a host, which wakes the group. So retry: if the status request itself woke the
    // group, every attempt would fail.
    until("two seconds of quiescence", || {
        let since = Instant::now();
        while since.elapsed() < Duration::from_secs(2) {
            for node in &nodes {
                let rows = node.host.group_summaries();
                (node.status().quiesced && rows[0].quiesced && node.host.info().quiesced == 1).then_some(())?;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let followers = nodes.iter().flat_map(|node| node.status().followers);
        let is_recent = |f: &FollowerStatus| f.last_contact.is_some_and(|ago| ago < Duration::from_secs(1));
        (followers.filter(is_recent).count() == 2).then_some(())
    });
}

#[test]
fn roles_of_members_and_stopped_replicas_are_reported() {
    let [a, b, c] = [(); 3].map(|()| Node::new());
    connect(&[&a, &b, &c]);
    let group = a.start(bootstrap(&[&a]));
    write(&group, 1);
    b.start(ReplicaStart::Join);
    c.host.start_witness(ReplicaStart::Join, c.config()).unwrap();
    assert_eq!(b.status().role, ReplicaRole::Joining);
    group.add_non_voting(b.replica(), b.id, TIMEOUT).unwrap().wait().unwrap();
    group.add_witness(c.replica(), c.id, TIMEOUT).unwrap().wait().unwrap();
    b.await_status("a non-voting member", |s| s.role == ReplicaRole::NonVoting);
    c.await_status("a witness", |s| s.role == ReplicaRole::Witness);
    let status = a.await_status("level followers", |s| is_settled(s, 2));
    assert_eq!([0, 1].map(|at| status.followers[at].kind), [ReplicaKind::NonVoting, ReplicaKind::Witness]);

    a.host.stop_replica(GROUP).unwrap();
    until("the stop", || a.host.replica(GROUP).err());
    for status in [group.status().unwrap().wait().unwrap(), a.status()] {
        assert_eq!((status.role, status.problem, status.leaderless), (ReplicaRole::Stopped, None, false));
    }
    assert_eq!(a.host.group_summaries(), [a.status().summary]);
    a.host.remove_data(GROUP).unwrap().wait().unwrap();
    assert_eq!(a.host.group_summaries(), []);
    assert_eq!(a.host.group_status(GROUP).err(), Some(RequestError::GroupNotFound(GROUP)));
}

#[test]
fn status_serializes_with_plain_numbers_and_stable_names() {
    let node = Node::new();
    let group = node.start(bootstrap(&[&node]));
    write(&group, 1);
    group.add_non_voting(ReplicaId(7), HostId(8), TIMEOUT).unwrap().wait().unwrap();
    let status = node.await_status("the change", |s| s.applied == s.last_index);
    let (id, last, diagnosis) = (node.id.0, status.last_index.0, &status.diagnoses[0]);
    let expected = serde_json::json!({
        "group": 1, "replica": id, "role": "leader", "leader": id, "term": status.term.0, "commit": last,
        "applied": last, "quiesced": status.quiesced, "lag": last, "leaderless": false, "under_replicated": false,
        "problem": "no_address", "first_index": 1, "last_index": last, "snapshot_index": 0,
        "followers": [{
            "replica": 7, "host": 8, "kind": "non_voting", "state": "no_address", "match_index": 0, "lag": last,
            "last_contact_ms": null,
        }],
        "diagnoses": [
            { "problem": "no_address", "member": 7, "host": 8, "cause": diagnosis.cause, "remedy": diagnosis.remedy },
        ],
    });
    assert_eq!(serde_json::to_value(&status).unwrap(), expected);
}

/// The lines that a limit of `per_interval` allows since `began`.
fn allowed(began: Instant, per_interval: usize) -> usize {
    per_interval * (1 + began.elapsed().as_secs() as usize / 30)
}

#[test]
fn thousands_of_groups_get_a_row_each_and_share_one_log_line() {
    const GROUPS: u64 = 5000;
    let began = Instant::now();
    let node = Node::with(|config| (config.threads, config.step_workers) = (Threads::Separate, 2));
    let config = |g| GroupConfig { group: GroupId(g), election_timeout_ms: 1000, ..node.config() };
    node.host.start_replicas((1..=GROUPS).map(|g| (ReplicaStart::Join, config(g), List::default()))).unwrap();
    node.await_warning(Problem::NotJoined);
    let is_done = |rows: &Vec<GroupSummary>| rows.iter().all(|row| row.problem == Some(Problem::NotJoined));
    let rows = until("all rows", || Some(node.host.group_summaries()).filter(is_done));
    assert!(rows.iter().map(|row| row.group.0).eq(1..=GROUPS) && rows.iter().all(|row| row.leaderless));

    (1..=GROUPS).for_each(|g| node.host.stop_replica(GroupId(g)).unwrap());
    until("the end of the problem", || node.lines("no replica has this problem any more").pop());
    let lines = node.lines(Problem::NotJoined.description());
    assert!(lines.len() <= allowed(began, 1), "{lines:?}");
}

#[test]
fn failures_of_many_state_machines_are_logged_within_a_limit_and_counted() {
    let (began, node) = (Instant::now(), Node::new());
    let spec = |g| {
        let machine = List::failing_at(13);
        (bootstrap(&[&node]), GroupConfig { group: GroupId(g), ..node.config() }, machine)
    };
    let groups = node.host.start_replicas((1..=100).map(spec)).unwrap();
    groups.iter().for_each(|group| write(group, 1));
    let failing: Vec<_> = groups.iter().map(|group| group.propose(13, TIMEOUT).unwrap()).collect();
    assert!(failing.into_iter().all(|write| matches!(write.wait(), Err(RequestError::MachineFailed { .. }))));
    let errors = node.lines("state machine failed; stopping its replica").len();
    assert!((10..=allowed(began, 10)).contains(&errors), "{errors}");
    until("the count", || node.lines("problem=\"machine_failed\" groups=100 ").pop());
    let rows = node.host.group_summaries();
    assert!(rows.len() == 100 && rows.iter().all(|row| row.problem == Some(Problem::MachineFailed)), "{rows:?}");
}

#[test]
fn manual_lists_every_problem_role_and_state() {
    let page = include_str!("../../../../docs/reference/findings.md");
    let names = Problem::ALL.iter().map(|p| p.name()).chain(ReplicaRole::ALL.iter().map(|r| r.name()));
    for name in names.chain(FollowerState::ALL.iter().map(|s| s.name())) {
        assert!(page.contains(&format!("`{name}`")), "{name}");
    }
}
