//! Members on unknown hosts, and two members on one host.

use longboat::*;
use testkit::*;

/// Repeats a request while an election or an earlier change is in its way.
pub(crate) fn outcome(ask: impl Fn() -> Result<Pending<Changed>, RequestError>) -> Result<Changed, ChangeError> {
    until("an outcome", || match ask().unwrap().wait() {
        Ok(changed) => Some(Ok(changed)),
        Err(RequestError::ConfigRefused(why)) => (why != ChangeError::InFlight).then_some(Err(why)),
        Err(error) if !error.may_have_applied() => None,
        Err(error) => panic!("{error}"),
    })
}

pub(crate) fn change(at: &Replica, change: ConfigChange) -> Result<Changed, ChangeError> {
    outcome(|| at.change_membership(change.clone(), TIMEOUT))
}

/// Starts group 1 with the first host as its only member.
pub(crate) fn sole_member(cluster: &Groups) -> Group<List> {
    cluster.start_as(1, 1, bootstrap([1])).unwrap()
}

/// Transfers leadership. An attempt lasts one election timeout, so a slow disk can make it fail; it is then repeated.
pub(crate) fn transfer(at: &Replica, target: ReplicaId) -> Transferred {
    use TransferError::{Busy, LostLeadership, TimedOut, TooFarBehind, Unhealthy};
    until("a transfer", || match at.transfer_leader(target, TIMEOUT).unwrap().wait() {
        Err(RequestError::TransferFailed(TimedOut | TooFarBehind { .. } | Unhealthy(_) | LostLeadership | Busy(_))) => {
            None
        }
        result => Some(result.expect("transferred")),
    })
}

fn assert_additions_refused(at: &Replica, host: HostId, why: ChangeError) {
    use ConfigChange as C;
    for add in [C::add_voter, C::add_witness, C::add_and_promote] {
        assert_eq!(change(at, add(C::new(), NEW, host)), Err(why));
    }
    if matches!(why, ChangeError::HostOccupied { .. }) {
        assert_eq!(change(at, C::new().add_non_voting(NEW, host)), Err(why));
    }
    assert_eq!(outcome(|| at.replace_replica(ReplicaId(1), NEW, host, TIMEOUT)), Err(why));
}

const NEW: ReplicaId = ReplicaId(7);

fn unknown(host: u64) -> ChangeError {
    ChangeError::UnknownHost { replica: NEW, host: HostId(host) }
}

fn occupied(replica: u64, host: u64) -> ChangeError {
    ChangeError::HostOccupied { replica: ReplicaId(replica), host: HostId(host) }
}

#[test]
fn member_on_an_unknown_host_is_refused() {
    let cluster = Groups::start(0, 0);
    let group = sole_member(&cluster);
    for host in [9, 0] {
        assert_additions_refused(&group, HostId(host), unknown(host));
    }
    cluster.host(1).remove_peer(HostId(3));
    change(&group, ConfigChange::new().add_non_voting(NEW, HostId(3))).expect("its address may be set later");
    assert_eq!(outcome(|| group.promote(NEW, TIMEOUT)), Err(unknown(3)));
    change(&group, ConfigChange::new().remove(NEW)).unwrap();

    change(&group, ConfigChange::new().add_voter(ReplicaId(2), HostId(2))).expect("known, though not started");
    cluster.join(2, 1, 2).unwrap();
    assert_eq!(cluster.put(1, 1, 5), 1);
}

#[test]
fn member_is_visible_as_soon_as_its_addition_resolves() {
    let cluster = Groups::start(0, 0);
    let group = sole_member(&cluster);
    for id in (2..30).map(ReplicaId) {
        for step in [ConfigChange::new().add_non_voting(id, HostId(2)), ConfigChange::new().remove(id)] {
            assert_eq!(change(&group, step).unwrap().membership, group.membership());
        }
    }
}

#[test]
fn forwarded_member_on_a_host_unknown_to_the_leader_is_refused() {
    let cluster = Groups::start(0, 0);
    change(&sole_member(&cluster), ConfigChange::new().add_non_voting(ReplicaId(2), HostId(2))).unwrap();
    let follower = cluster.join(2, 1, 2).unwrap();
    cluster.host(1).remove_peer(HostId(3));
    assert_additions_refused(&follower, HostId(3), unknown(3));
}

#[test]
fn second_member_on_a_host_is_refused_at_every_replica() {
    let mut cluster = Groups::start(1, 0);
    cluster.add_host();
    for group in (1..=3).map(|i| cluster.group(i, 1)) {
        assert_additions_refused(&group, HostId(2), occupied(2, 2));
        let both = ConfigChange::new().add_voter(ReplicaId(4), HostId(4)).add_voter(ReplicaId(5), HostId(4));
        assert_eq!(change(&group, both), Err(occupied(5, 4)));
        assert_eq!(change(&group, ConfigChange::new().add_non_voting(ReplicaId(3), HostId(2))), Err(occupied(2, 2)));
    }
    cluster.close(3);
    let swap = ConfigChange::new().add_voter(NEW, HostId(3)).remove(ReplicaId(3));
    change(&cluster.group(cluster.leader(1), 1), swap).expect("the other two are a quorum");
}

#[test]
fn swap_on_one_host_is_refused_if_the_quorum_needs_the_old_member() {
    let cluster = Groups::start(0, 0);
    let group = sole_member(&cluster);
    assert_additions_refused(&group, HostId(1), occupied(1, 1));
    assert_eq!(change(&group, ConfigChange::new().add_voter(NEW, HostId(1)).remove(ReplicaId(1))), Err(occupied(1, 1)));
    assert_eq!(cluster.put(1, 1, 5), 1);
}

#[test]
fn member_is_added_beside_a_fenced_one_on_a_wiped_host() {
    let mut cluster = Groups::start(1, 0);
    let all_know_the_store = |cluster: &Groups| {
        let store = Some(cluster.host(3).info().store);
        wait_for("a handshake", || (1..=2).all(|i| cluster.host(i).peer_store(HostId(3)) == store));
    };
    cluster.put(3, 1, 5);
    all_know_the_store(&cluster);
    cluster.close(3);
    cluster.wipe(3);
    cluster.hosts.open(3);
    all_know_the_store(&cluster);
    change(&cluster.group(1, 1), ConfigChange::new().add_and_promote(NEW, HostId(3))).unwrap();
    cluster.join(3, 1, NEW.0).unwrap();
    assert_eq!(cluster.read(3, 1), [5]);
}

#[test]
fn initial_members_that_share_a_host_are_refused() {
    let cluster = Groups::start(0, 0);
    let (group, exports) = (sole_member(&cluster), temp_dir());
    cluster.put(1, 1, 5);
    let dir = export(&group, &exports);
    for add in [InitialMembers::and_voter, InitialMembers::and_witness, InitialMembers::and_non_voting] {
        let members = add(voters(1..=2), NEW, HostId(2));
        let start = |start| cluster.host(1).start_replica(start, cluster.config(1, 2), List::default).unwrap_err();
        let errors = [
            start(ReplicaStart::Bootstrap(members.clone())).to_string(),
            start(ReplicaStart::from_snapshot(&dir, members)).to_string(),
        ];
        assert!(errors.iter().all(|error| error.contains("replicas 2 and 7 are both on host 2")), "{errors:?}");
        assert!(!cluster.host(1).has_replica(GroupId(2)));
    }
}
