//! A host returns after losing its directory: its old replicas are fenced and replaced.

use longboat::*;
use std::time::Duration;
use testkit::*;

/// Waits until host `at` knows the store that host `of` has. Only then may host `at` add members on host `of`. An
/// earlier request would record them with the previous store ID.
fn await_store(cluster: &Groups, at: u64, of: u64) {
    let (host, store) = (HostId(of), cluster.host(of).info().store);
    wait_for("the new store to be known", || cluster.host(at).peer_store(host) == Some(store));
}

/// A directory that is restored from an earlier copy is detected by any peer that has met the host since the copy. The
/// host then stops serving, and new replicas take over.
#[test]
fn a_host_whose_directory_is_an_older_copy_serves_no_more() {
    let mut cluster = Groups::start(1, 0);
    cluster.put_all(1, 1, 0..20);
    cluster.close(2);
    let older = temp_dir();
    copy_dir(cluster.dir(2), older.path());
    cluster.open(2);
    // Host 3 misses what hosts 1 and 2 commit; then host 2 is restored from a copy that predates the commit.
    cluster.close(3);
    cluster.put_all(1, 1, 20..40);
    cluster.close(2);
    cluster.wipe(2);
    copy_dir(older.path(), cluster.dir(2));
    cluster.hosts.open(2);
    let started = cluster.start_replica(2, 1).map(drop);
    // Host 2 marks its directory as an older copy. The mark is the first byte after the file's header.
    let file = cluster.dir(2).join("openings");
    wait_for("host 2 to find out", || std::fs::read(&file).is_ok_and(|bytes| bytes[12] == 1));
    // Host 2 may find out before the replica starts.
    let cause = match started {
        Ok(()) => crate::status::await_problem(cluster.host(2), GroupId(1), Problem::HostFailed).cause,
        Err(error) => error.to_string(),
    };
    assert!(cause.contains("older copy"), "{cause}");
    let _ = cluster.take(2).close(Duration::from_secs(5));
    let error = NodeHost::open(cluster.hosts.config(2)).expect_err("it is not opened again");
    assert!(error.to_string().contains("older copy"), "{error}");
    cluster.open(3);
    let read = read(&cluster.group(1, 1));
    assert_eq!(read[..40], (0..40).collect::<Vec<_>>(), "what was acknowledged is there");
    // The directory is deleted, so the replica's ID cannot be used again.
    let lost = cluster.host(1).peer_store(HostId(2)).expect("they have met");
    cluster.wipe(2);
    cluster.hosts.open(2);
    assert_ne!(cluster.host(2).info().store, lost);
    await_store(&cluster, 1, 2);
    let joined = cluster.join(2, 1, 4).expect("joins");
    let done = cluster.group(1, 1).replace_replica(ReplicaId(2), ReplicaId(4), HostId(2), TIMEOUT);
    done.expect("taken").wait().expect("replaced");
    let there = testkit::read(&joined);
    assert_eq!(there[..40], (0..40).collect::<Vec<_>>());
}

/// As a voter, the fenced member would cost this group its quorum for good.
#[test]
fn a_fenced_member_cannot_be_promoted() {
    use crate::placement::{change, outcome, sole_member};
    let mut cluster = Groups::start(0, 0);
    let (group, learner) = (sole_member(&cluster), ReplicaId(7));
    await_store(&cluster, 1, 2);
    change(&group, ConfigChange::new().add_non_voting(learner, HostId(2))).unwrap();
    cluster.close(2);
    cluster.wipe(2);
    cluster.hosts.open(2);
    await_store(&cluster, 1, 2);
    assert_eq!(outcome(|| group.promote(learner, TIMEOUT)), Err(ChangeError::Fenced(learner)));
    change(&group, ConfigChange::new().remove(learner)).unwrap();
}

#[test]
fn wiped_host_cannot_vote_and_returns_under_new_replica_ids() {
    let mut cluster = Groups::start(1, 0);
    cluster.put_all(1, 1, 0..20);
    // Host 3 misses what hosts 1 and 2 commit; then host 2 loses those entries with its data directory, while the group
    // has no leader.
    cluster.close(3);
    cluster.put_all(1, 1, 20..40);
    cluster.close(2);
    cluster.close(1);
    cluster.wipe(2);
    cluster.open(1);
    cluster.open(2);
    // The wiped replica would vote for any candidate and acknowledge any entry, so its peers drop its messages.
    wait_for("word of the wiped host", || cluster.host(1).info().dropped_fenced > 0);
    let error = cluster.group(1, 1).propose(99, Duration::from_secs(1)).unwrap().wait().expect_err("no quorum");
    assert!(matches!(error, RequestError::Timeout { .. } | RequestError::Dropped), "{error}");
    cluster.open(3);
    let read = read(&cluster.group(1, 1));
    assert_eq!(read[..40], (0..40).collect::<Vec<_>>(), "what was acknowledged is there");
    await_store(&cluster, 1, 2);
    // The wiped host's replica is replaced by a replica with a new ID.
    cluster.host(2).stop_replica(GroupId(1)).expect("it runs");
    wait_for("it to stop", || cluster.host(2).stopped_groups().contains(&GroupId(1)));
    cluster.host(2).remove_data(GroupId(1)).expect("taken").wait().expect("removed");
    let joined = cluster.join(2, 1, 4).expect("joins");
    let done = cluster.group(1, 1).replace_replica(ReplicaId(2), ReplicaId(4), HostId(2), TIMEOUT);
    done.expect("taken").wait().expect("replaced");
    let there = testkit::read(&joined);
    assert_eq!(there[..40], (0..40).collect::<Vec<_>>());
    // The new replica counts towards the quorum: with host 3 down again, writes need it.
    cluster.close(3);
    assert!(cluster.put(1, 1, 100) > 40);
}

/// The requesting host never saw the lost store, so nothing tells it that the store was replaced.
#[test]
fn replacement_can_be_requested_at_a_host_that_never_met_the_lost_store() {
    let mut cluster = Groups::start(1, 0);
    assert!(cluster.put(1, 1, 1) > 0);
    cluster.close(2);
    assert!(cluster.put(1, 1, 2) > 0);
    let new = cluster.add_host();
    cluster.join(new, 1, 4).expect("joins");
    let added = cluster.group(1, 1).add_voter(ReplicaId(4), HostId(4), TIMEOUT);
    added.expect("taken").wait().expect("in effect");
    assert_eq!(cluster.host(new).peer_store(HostId(2)), None);
    cluster.wipe(2);
    cluster.hosts.open(2);
    await_store(&cluster, new, 2);
    let joined = cluster.join(2, 1, 5).expect("joins");
    let done = cluster.group(new, 1).replace_replica(ReplicaId(2), ReplicaId(5), HostId(2), TIMEOUT);
    done.expect("taken").wait().expect("replaced");
    let there = read(&joined);
    assert_eq!(there[..2], [1, 2]);
}
