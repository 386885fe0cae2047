//! Two voters and a witness.

use longboat::*;
use testkit::*;

const GROUP: GroupId = GroupId(7);

fn start() -> ReplicaStart {
    bootstrap(1..=2).and_witness(ReplicaId(3), HostId(3))
}

/// Hosts 1 and 2 have voters, host 3 the witness.
fn with_witness(snapshot_entries: u64) -> (Groups, Replica) {
    let cluster = Groups::start(0, snapshot_entries);
    for i in 1..=2 {
        cluster.host(i).start_replica(start(), cluster.config(i, GROUP.0), List::default).expect("starts");
    }
    let witness = cluster.host(3).start_witness(start(), cluster.config(3, GROUP.0)).expect("starts");
    (cluster, witness)
}

#[test]
fn writes_go_on_when_one_of_two_voters_dies() {
    let (mut cluster, witness) = with_witness(0);
    (0..20).for_each(|v| assert!(cluster.put(v % 2 + 1, GROUP.0, v) > 0));
    let leader = until("a leader", || witness.leader()).replica.0;
    cluster.abort(3 - leader);
    assert_eq!(cluster.put(leader, GROUP.0, 20), 21);
    // Now the leader goes down. The witness votes for the other full member, which has every entry.
    let (mut cluster, witness) = with_witness(0);
    (0..20).for_each(|v| assert!(cluster.put(v % 2 + 1, GROUP.0, v) > 0));
    let leader = until("a leader", || witness.leader()).replica.0;
    let other = 3 - leader;
    // The other full member may lag. Before the leader dies, that member must have every entry that was committed with
    // the witness's help.
    let applied = cluster.host(leader).replica(GROUP).unwrap().info().applied;
    cluster.host(other).replica(GROUP).unwrap().wait_applied(applied, TIMEOUT).unwrap().wait().expect("applied");
    cluster.abort(leader);
    wait_for("another leader", || cluster.host(other).replica(GROUP).unwrap().is_leader());
    assert_eq!(cluster.put(other, GROUP.0, 20), 21);
}

#[test]
fn a_witness_never_leads_and_answers_nothing() {
    let (cluster, witness) = with_witness(0);
    cluster.put(1, GROUP.0, 1);
    for at in 1..=3 {
        let asked = cluster.host(at).replica(GROUP).unwrap();
        let error = asked.transfer_leader(ReplicaId(3), TIMEOUT).unwrap().wait().expect_err("refused");
        assert_eq!(error, RequestError::TransferFailed(TransferError::Witness(ReplicaId(3))));
    }
    assert!(matches!(cluster.host(3).group::<List>(GROUP), Err(RequestError::MachineMismatch { .. })));
    let error = witness.request_snapshot(SnapshotOptions::default(), TIMEOUT).map(drop).expect_err("refused");
    assert_eq!(error, RequestError::SnapshotRefused(SnapshotRefusal::Witness));
    let error = cluster.host(3).start_replica(start(), cluster.config(3, GROUP.0 + 1), List::default).map(drop);
    let error = error.expect_err("a witness is started as one");
    assert!(matches!(error, StartError::KindMismatch { kind: ReplicaKind::Witness, .. }), "{error}");
}

#[test]
fn witness_is_not_compared_and_refuses_requests() {
    let (cluster, witness) = with_witness(0);
    cluster.put(1, GROUP.0, 1);
    assert!(matches!(witness.verify(TIMEOUT), Err(RequestError::LookupFailed(_))));
    for at in 1..=2 {
        let asked = cluster.host(at).replica(GROUP).unwrap();
        let report = until("a report", || asked.verify(TIMEOUT).unwrap().wait().ok());
        assert!(report.is_equal() && report.hashes.len() == 2, "{report:?}");
        assert_eq!(report.not_compared, [(ReplicaId(3), NotCompared::Witness)].into());
    }
}

#[test]
fn witness_stores_no_commands_and_compacts_its_log() {
    let (mut cluster, witness) = with_witness(20);
    (0..200).for_each(|v| assert!(cluster.put(1, GROUP.0, v) > 0));
    wait_for("a short log at the witness", || witness.info().first_index.0 > 100);
    let info = witness.info();
    assert!(!cluster.dir(3).join("snapshots").join(GROUP.0.to_string()).exists(), "{info:?}");
    // The witness keeps its role across a restart.
    drop(witness);
    cluster.close(3);
    cluster.open(3);
    let witness = cluster.host(3).start_witness(ReplicaStart::Restart, cluster.config(3, GROUP.0)).expect("starts");
    assert!(witness.info().first_index >= info.first_index);
    cluster.close(2);
    assert_eq!(cluster.put(1, GROUP.0, 200), 201);
    wait_for("the witness to follow", || witness.info().applied.0 >= 200);
}

#[test]
fn a_witness_that_joins_late_gets_the_place_and_no_state() {
    let mut cluster = Groups::start(1, 20);
    cluster.put_all(1, 1, 0..100);
    let new = cluster.add_host();
    let added = cluster.group(1, 1).add_witness(ReplicaId(4), HostId(4), TIMEOUT).unwrap().wait().expect("added");
    assert_eq!(added.membership.kind(ReplicaId(4)), Some(ReplicaKind::Witness));
    let config = GroupConfig { replica: ReplicaId(4), ..cluster.config(new, 1) };
    let witness = cluster.host(new).start_witness(ReplicaStart::Join, config).expect("joins");
    wait_for("the witness to catch up", || witness.info().applied.0 > 100);
    assert!(!cluster.dir(new).join("snapshots").exists());
    // Three of the four members are a quorum, so the witness is needed while one voter is down.
    let leader = cluster.leader(1);
    let down = nth_after(leader, 1);
    cluster.abort(down);
    assert_eq!(cluster.put(leader, 1, 100), 101);
}
