//! A replica whose host was down catches up from the log instead of a snapshot, as long as the log is smaller than the
//! range's data.

use crate::support::*;
use longboat::{GroupId, HostId, Index, ReplicaId};
use longboat_ranges::{Kv, Ranges};
use testkit::{Hosts, TIMEOUT, until, wait_for};

const LOG_BYTES: u64 = 128 << 10;
const ROWS: usize = 400;
const ROW_BYTES: usize = 10_000;

/// A range of 4 MB on three hosts, of which the third has just crashed.
fn start_without_third(absent_leads: bool) -> (Hosts, Ranges<Kv>, GroupId) {
    let mut hosts = start(3, |_| store().log_bytes(LOG_BYTES).split_bytes(16 << 20));
    let kv = create::<Kv>(&hosts, "kv", 3);
    fill(&kv, 0..ROWS, ROW_BYTES);
    let group = range_of(&kv, "").group;
    // Each host measures its own replica.
    for host in hosts.iter().map(crate::support::kv) {
        wait_for("a measurement", || range_of(&host, "").bytes > Some((ROWS * ROW_BYTES / 2) as u64));
    }
    transfer(&hosts, group, if absent_leads { 3 } else { 1 });
    verify(&hosts, &kv);
    hosts.abort(3);
    (hosts, kv, group)
}

fn transfer(hosts: &Hosts, group: GroupId, to: u64) {
    wait_for("the transfer", || {
        let replica = hosts[hosts.leader(group)].replica(group).unwrap();
        drop(replica.transfer_leader(ReplicaId(to), TIMEOUT).map(|transfer| transfer.wait()));
        hosts.leader(group) == to
    });
}

/// The first entry in the leader's log.
fn first_entry(hosts: &Hosts, group: GroupId) -> Index {
    until("the log", || hosts[hosts.leader(group)].replica(group).ok()?.log_info(TIMEOUT).ok()?.wait().ok()).first
}

/// Returns the snapshots that host 3 installs until it has caught up.
fn installs_after_return(hosts: &mut Hosts, kv: &Ranges<Kv>) -> f64 {
    hosts.open(3);
    verify(hosts, kv);
    metric(&hosts[3], r#"snapshots_total{operation="install"}"#).unwrap()
}

#[test]
fn a_short_absence_needs_no_snapshot_from_any_leader_and_the_log_shrinks_afterwards() {
    for absent_leads in [false, true] {
        let (mut hosts, kv, group) = start_without_third(absent_leads);
        wait_for("the suspicion", || hosts.iter().all(|host| host.health_of(HostId(3)).is_unfit()));
        fill(&kv, 0..ROWS / 5, ROW_BYTES);
        transfer(&hosts, group, 3 - hosts.leader(group));
        let first = first_entry(&hosts, group);
        assert_eq!(installs_after_return(&mut hosts, &kv), 0.0);
        wait_for("the compaction", || first_entry(&hosts, group) > first);
    }
}

#[test]
fn the_log_is_not_kept_once_it_is_larger_than_the_range() {
    let (mut hosts, kv, group) = start_without_third(false);
    let last = hosts[1].replica(group).unwrap().log_info(TIMEOUT).unwrap().wait().unwrap().last;
    (0..3).for_each(|_| drop(fill(&kv, 0..ROWS, ROW_BYTES)));
    wait_for("the compaction", || first_entry(&hosts, group).0 > last.0 + ROWS as u64 / 2);
    assert!(installs_after_return(&mut hosts, &kv) >= 1.0);
}
