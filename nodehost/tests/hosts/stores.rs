//! A host returns after losing its directory: its old replicas are fenced and replaced.

use crate::cluster::{Cluster, PATIENCE, until};
use longboat::*;
use std::path::Path;
use std::time::Duration;

/// A copy of a directory that nobody uses.
fn copy(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).expect("listed") {
        let (path, kind) = entry.map(|e| (e.path(), e.file_type().expect("known"))).expect("listed");
        let there = to.join(path.file_name().expect("named"));
        if kind.is_dir() {
            std::fs::create_dir(&there).expect("made");
            copy(&path, &there);
        } else {
            std::fs::copy(&path, &there).expect("copied");
        }
    }
}

/// Waits until host `at` knows the store that host `of` has. Only then may it be asked for new members there: they would be recorded with
/// the store before.
fn await_store(cluster: &Cluster, at: usize, of: usize) {
    let (host, store) = (HostId(of as u64 + 1), cluster.host(of).info().store);
    until("the new store to be known", || (cluster.host(at).peer_store(host) == Some(store)).then_some(()));
}

/// A directory that is put back from an earlier copy is found out by whoever met the host since, and served from no more; new
/// replicas take over.
#[test]
fn a_host_whose_directory_is_an_older_copy_serves_no_more() {
    let mut cluster = Cluster::start(1, 0);
    (0..20).for_each(|v| assert!(cluster.put(0, 1, v) > 0));
    cluster.close(1);
    let older = tempfile::TempDir::new().unwrap();
    copy(cluster.dirs[1].path(), older.path());
    cluster.open(1);
    // Host 3 misses what hosts 1 and 2 commit; then host 2 is put back to before that.
    cluster.close(2);
    (20..40).for_each(|v| assert!(cluster.put(0, 1, v) > 0));
    cluster.close(1);
    cluster.dirs[1] = older;
    cluster.open(1);
    // It marks the directory: the first byte after what every such file begins with.
    let file = cluster.dirs[1].path().join("openings");
    until("host 2 to find out", || std::fs::read(&file).is_ok_and(|bytes| bytes[12] == 1).then_some(()));
    assert!(
        crate::status::await_problem(cluster.host(1), GroupId(1), Problem::HostFailed).cause.contains("older copy")
    );
    let _ = cluster.hosts[1].take().unwrap().close(Duration::from_secs(5));
    let error = NodeHost::open(cluster.host_config(1)).expect_err("it is not opened again");
    assert!(error.to_string().contains("older copy"), "{error}");
    cluster.open(2);
    let read = until("a read", || cluster.group(0, 1).read((), PATIENCE).ok()?.wait().ok());
    assert_eq!(read[..40], (0..40).collect::<Vec<_>>(), "what was acknowledged is there");
    // The directory goes, and with it the replica's id.
    let lost = cluster.host(0).peer_store(HostId(2)).expect("they have met");
    cluster.dirs[1] = tempfile::TempDir::new().unwrap();
    cluster.open_empty(1);
    assert_ne!(cluster.host(1).info().store, lost);
    await_store(&cluster, 0, 1);
    let joined = cluster.join(1, 1, 4).expect("joins");
    let done = cluster.group(0, 1).replace_replica(ReplicaId(2), ReplicaId(4), HostId(2), PATIENCE);
    done.expect("taken").wait().expect("replaced");
    let there = until("a read at the new replica", || joined.read((), Duration::from_secs(2)).ok()?.wait().ok());
    assert_eq!(there[..40], (0..40).collect::<Vec<_>>());
}

/// As a voter it would cost this group its quorum for good.
#[test]
fn a_fenced_member_cannot_be_promoted() {
    use crate::placement::{change, outcome, sole_member};
    let mut cluster = Cluster::start(0, 0);
    let (group, learner) = (sole_member(&cluster), ReplicaId(7));
    await_store(&cluster, 0, 1);
    change(&group, ConfigChange::new().add_non_voting(learner, HostId(2))).unwrap();
    cluster.close(1);
    cluster.dirs[1] = tempfile::TempDir::new().unwrap();
    cluster.open_empty(1);
    await_store(&cluster, 0, 1);
    assert_eq!(outcome(|| group.promote(learner, PATIENCE)), Err(ChangeError::Fenced(learner)));
    change(&group, ConfigChange::new().remove(learner)).unwrap();
}

#[test]
fn wiped_host_cannot_vote_and_returns_under_new_replica_ids() {
    let mut cluster = Cluster::start(1, 0);
    (0..20).for_each(|v| assert!(cluster.put(0, 1, v) > 0));
    // Host 3 misses what hosts 1 and 2 commit; then host 2 forgets it, while nobody leads.
    cluster.close(2);
    (20..40).for_each(|v| assert!(cluster.put(0, 1, v) > 0));
    cluster.close(1);
    cluster.close(0);
    cluster.dirs[1] = tempfile::TempDir::new().unwrap();
    cluster.open(0);
    cluster.open(1);
    // It would vote for anybody, and acknowledge anything. Nobody listens.
    until("word of the wiped host", || (cluster.host(0).info().dropped_fenced > 0).then_some(()));
    let error = cluster.group(0, 1).propose(99, Duration::from_secs(1)).unwrap().wait().expect_err("no quorum");
    assert!(matches!(error, RequestError::Timeout { .. } | RequestError::Dropped), "{error}");
    cluster.open(2);
    let read = until("a read", || cluster.group(0, 1).read((), PATIENCE).ok()?.wait().ok());
    assert_eq!(read[..40], (0..40).collect::<Vec<_>>(), "what was acknowledged is there");
    await_store(&cluster, 0, 1);
    // The wiped host's replica makes way for one under an id of its own.
    cluster.host(1).stop_replica(GroupId(1)).expect("it runs");
    until("it to stop", || cluster.host(1).stopped_groups().contains(&GroupId(1)).then_some(()));
    cluster.host(1).remove_data(GroupId(1)).expect("taken").wait().expect("removed");
    let joined = cluster.join(1, 1, 4).expect("joins");
    let done = cluster.group(0, 1).replace_replica(ReplicaId(2), ReplicaId(4), HostId(2), PATIENCE);
    done.expect("taken").wait().expect("replaced");
    let there = until("a read at the new replica", || joined.read((), Duration::from_secs(2)).ok()?.wait().ok());
    assert_eq!(there[..40], (0..40).collect::<Vec<_>>());
    // It counts: with host 3 down again, writes need it.
    cluster.close(2);
    assert!(cluster.put(0, 1, 100) > 40);
}

/// Nobody tells it that a store was replaced: it never saw the one that was lost.
#[test]
fn replacement_can_be_requested_at_a_host_that_never_met_the_lost_store() {
    let mut cluster = Cluster::start(1, 0);
    assert!(cluster.put(0, 1, 1) > 0);
    cluster.close(1);
    assert!(cluster.put(0, 1, 2) > 0);
    let new = cluster.add_host();
    cluster.join(new, 1, 4).expect("joins");
    let added = cluster.group(0, 1).add_voter(ReplicaId(4), HostId(4), PATIENCE);
    added.expect("taken").wait().expect("in effect");
    assert_eq!(cluster.host(new).peer_store(HostId(2)), None);
    cluster.dirs[1] = tempfile::TempDir::new().unwrap();
    cluster.open_empty(1);
    await_store(&cluster, new, 1);
    let joined = cluster.join(1, 1, 5).expect("joins");
    let done = cluster.group(new, 1).replace_replica(ReplicaId(2), ReplicaId(5), HostId(2), PATIENCE);
    done.expect("taken").wait().expect("replaced");
    let there = until("a read at the new replica", || joined.read((), Duration::from_secs(2)).ok()?.wait().ok());
    assert_eq!(there[..2], [1, 2]);
}
