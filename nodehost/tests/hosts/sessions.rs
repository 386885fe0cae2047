//! Client sessions: a command that is sent again is applied once.

use longboat::*;
use std::time::Duration;
use testkit::*;

fn register(cluster: &Groups, i: u64) -> ClientSession {
    until("a session", || match cluster.group(i, 1).register_session(TIMEOUT).unwrap().wait() {
        Ok(session) => Some(session),
        Err(e) if !e.may_have_applied() => None,
        Err(e) => panic!("registering: {e}"),
    })
}

/// Repeats the proposal at host `i` until an attempt is answered.
fn send(cluster: &Groups, i: u64, session: &ClientSession, series: Series, value: u64) -> u64 {
    until("an answer", || {
        cluster.group(i, 1).propose_in(session, series, value, Duration::from_secs(2)).ok()?.wait().ok()
    })
}

fn refused(cluster: &Groups, i: u64, session: &ClientSession, series: Series) -> RequestError {
    cluster.group(i, 1).propose_in(session, series, 666, TIMEOUT).unwrap().wait().expect_err("refused")
}

#[test]
fn a_command_that_is_sent_again_is_applied_once_and_answered_alike() {
    let cluster = Groups::start(1, 0);
    let mut session = register(&cluster, 1);
    let series: Vec<Series> = (0..10).map(|_| session.begin().unwrap()).collect();
    for (n, series) in series.iter().enumerate() {
        // Retry at the leader's host and at each follower's host, with other commands in between.
        let answers: Vec<u64> = (1..=3).map(|i| send(&cluster, i, &session, *series, n as u64)).collect();
        assert_eq!(answers, [2 * n as u64 + 1; 3]);
        cluster.put(n as u64 % 3 + 1, 1, 100);
    }
    let expected: Vec<u64> = (0..10).flat_map(|n| [n, 100]).collect();
    (1..=3).for_each(|i| assert_eq!(cluster.read(i, 1), expected));
    // Several commands of a session may be in flight at once, with other commands between them.
    let open: Vec<Series> = (0..30).map(|_| session.begin().unwrap()).collect();
    let group = cluster.group(2, 1);
    let both = open.iter().flat_map(|s| [(*s, 1), (*s, 2)]);
    let pending: Vec<_> = both.map(|(s, v)| group.propose_in(&session, s, v, TIMEOUT).unwrap()).collect();
    let answers: Vec<_> = pending.into_iter().map(|p| p.wait().expect("applied, or answered")).collect();
    assert!(answers.chunks(2).all(|two| two[0] == two[1]), "{answers:?}");
    assert_eq!(cluster.read(1, 1)[20..], [1; 30]);
    // The group discards the results that the client has acknowledged.
    series.iter().chain(&open).for_each(|s| session.end(*s));
    let next = session.begin().unwrap();
    send(&cluster, 1, &session, next, 7);
    assert_eq!(refused(&cluster, 3, &session, series[3]), RequestError::SessionAnswered);
}

#[test]
fn a_session_outlives_leaders_snapshots_and_restarts() {
    let mut cluster = Groups::start(1, 0);
    let mut session = register(&cluster, 2);
    let series = session.begin().unwrap();
    let answer = send(&cluster, 2, &session, series, 5);
    for i in 1..=3 {
        let to = ReplicaId(i);
        cluster.leader(1);
        until("a transfer", || cluster.group(1, 1).transfer_leader(to, TIMEOUT).ok()?.wait().ok());
        assert_eq!(send(&cluster, nth_after(i, 1), &session, series, 5), answer);
        snapshot(&cluster.group(i, 1));
        cluster.abort(i);
        cluster.open(i);
        assert!(cluster.group(i, 1).info().snapshot_index.0 > 0);
        assert_eq!(send(&cluster, i, &session, series, 5), answer);
    }
    assert_eq!(cluster.read(1, 1), [5]);
}

#[test]
fn an_installed_snapshot_brings_the_sessions_with_it() {
    let mut cluster = Groups::start(1, 50);
    let mut session = register(&cluster, 1);
    let (first, second) = (session.begin().unwrap(), session.begin().unwrap());
    let down = nth_after(cluster.leader(1), 1);
    let up = nth_after(down, 1);
    cluster.close(down);
    let answers = [send(&cluster, up, &session, first, 1), send(&cluster, up, &session, second, 2)];
    for _ in 0..30 {
        put_batch(&cluster.group(up, 1), vec![9; 20]);
    }
    wait_for("a truncated log", || cluster.group(cluster.leader(1), 1).info().first_index.0 > 100);
    cluster.open(down);
    // The replica that received the snapshot answers these retries from the session table in that snapshot.
    assert_eq!(send(&cluster, down, &session, first, 1), answers[0]);
    assert_eq!(send(&cluster, down, &session, second, 2), answers[1]);
    assert!(cluster.group(down, 1).info().snapshots_installed >= 1);
    assert_eq!(cluster.read(down, 1).iter().filter(|v| **v != 9).count(), 2);
}

#[test]
fn sessions_that_were_evicted_or_closed_are_refused_and_nothing_is_applied() {
    let mut cluster = Groups::start(0, 0);
    cluster.template.sessions_max = 2;
    let cluster = cluster.with_groups(1);
    let mut first = register(&cluster, 1);
    let mut second = register(&cluster, 2);
    let (a, b) = (first.begin().unwrap(), second.begin().unwrap());
    send(&cluster, 1, &second, b, 2);
    send(&cluster, 1, &first, a, 1);
    // The second session is the least recently used.
    let mut third = register(&cluster, 3);
    assert_eq!(refused(&cluster, 1, &second, b), RequestError::SessionExpired);
    assert_eq!(send(&cluster, 3, &first, a, 1), 2, "the first is still there");
    let c = third.begin().unwrap();
    send(&cluster, 2, &third, c, 3);
    let close = |id| cluster.group(2, 1).close_session(id, TIMEOUT).unwrap().wait().expect("closed");
    assert!(close(third.id()));
    assert!(!close(third.id()), "it is gone");
    assert_eq!(refused(&cluster, 3, &third, c), RequestError::SessionExpired);
    assert_eq!(cluster.read(1, 1), [2, 1, 3]);
}

#[test]
fn a_machine_without_sessions_refuses_them_and_takes_commands_of_no_session() {
    let cluster = Groups::start(1, 0);
    let group = start_alone(&cluster[1], 2, Sink);
    assert_eq!(group.register_session(TIMEOUT).expect_err("refused"), RequestError::SessionsUnsupported);
    let stranger = register(&cluster, 1);
    let mut none = ClientSession::noop();
    assert_eq!(group.close_session(stranger.id(), TIMEOUT).expect_err("refused"), RequestError::SessionsUnsupported);
    let series = none.begin().unwrap();
    until("an answer", || group.propose_in(&none, series, vec![1], TIMEOUT).unwrap().wait().ok());
    let mut client = RetryingClient::<Sink>::new([cluster.host(1).clone()], GroupId(2));
    let gave_up = client.execute(&vec![1], TIMEOUT).expect_err("no sessions");
    assert_eq!((gave_up.may_have_applied, gave_up.last), (false, RequestError::SessionsUnsupported));
    let mut client = RetryingClient::<Sink>::without_session([cluster.host(1).clone()], GroupId(2));
    assert_eq!(client.execute(&vec![1], TIMEOUT).map(drop), Ok(()));
}

#[test]
fn a_retrying_client_applies_each_command_once_while_hosts_come_and_go() {
    let mut cluster = Groups::start(1, 40);
    cluster.leader(1);
    let hosts: Vec<NodeHost> = (1..=3).map(|i| cluster.host(i).clone()).collect();
    // Each thread tries a different host first. The threads use only the hosts that stay up, while host 3 restarts.
    let threads: Vec<_> = (0..2u64)
        .map(|t| {
            let mut hosts = hosts[..2].to_vec();
            hosts.rotate_left(t as usize);
            std::thread::spawn(move || {
                let mut client =
                    RetryingClient::<List>::new(hosts, GroupId(1)).attempt_timeout(Duration::from_millis(300));
                for n in 0..150 {
                    client.execute(&(t * 1000 + n), TIMEOUT).expect("a majority is there");
                }
                client.close(TIMEOUT).expect("closes");
            })
        })
        .collect();
    drop(hosts);
    for _ in 0..3 {
        let _ = cluster.group(1, 1).transfer_leader(ReplicaId(3), TIMEOUT).map(|p| p.wait());
        cluster.abort(3);
        cluster.open(3);
    }
    threads.into_iter().for_each(|t| t.join().unwrap());
    let mut values = cluster.read(3, 1);
    values.sort_unstable();
    let expected: Vec<u64> = (0..150).chain(1000..1150).collect();
    assert_eq!(values, expected);
}

#[test]
fn a_retrying_client_whose_session_was_evicted_takes_another_one() {
    let mut cluster = Groups::start(0, 0);
    cluster.template.sessions_max = 1;
    let cluster = cluster.with_groups(1);
    let mut client = RetryingClient::<List>::new([cluster.host(1).clone()], GroupId(1));
    assert_eq!(client.execute(&1, TIMEOUT), Ok(1));
    let first = client.session().expect("it has one").id();
    register(&cluster, 2);
    assert_eq!(client.execute(&2, TIMEOUT), Ok(2));
    assert_ne!(client.session().expect("it has one").id(), first);
    assert_eq!(cluster.read(1, 1), [1, 2]);
}
