//! Journal corruption: the affected replica is quarantined and replaced while other groups continue.

use longboat::*;
use std::time::Duration;
use testkit::*;

#[test]
fn group_with_journal_corruption_is_quarantined_and_replaced_while_others_continue() {
    let mut cluster = Groups::start(3, 0);
    for value in 0..20 {
        (1..=3).for_each(|group| assert!(cluster.put(1, group, value) > 0));
    }
    // Host 3 has all entries before it closes.
    let has_all = |group| cluster.group(3, group).read((), TIMEOUT).ok()?.wait().ok().filter(|list| list.len() == 20);
    (1..=3).for_each(|group| drop(until("the log", || has_all(group))));
    cluster.close(3);
    damage_journal(&cluster.dir(3).join("journal"), 2);
    // The quarantine is durable from the host's first restart on.
    for _ in 0..2 {
        let events = Events::default();
        cluster.open_with(3, |host| (host.listeners, host.is_introduced) = (events.listeners(), false));
        let host = &cluster[3];
        let quarantined = host.info().quarantined;
        assert_eq!(quarantined.len(), 1, "{quarantined:?}");
        assert_eq!((quarantined[0].group, quarantined[0].replica), (GroupId(2), Some(ReplicaId(3))));
        assert!(crate::status::await_problem(host, GroupId(2), Problem::Quarantined).cause.contains("corrupt"));
        let corrupt = |event| match event {
            HostEvent::Replica { group, replica, what: ReplicaEvent::Corrupt { .. } } => Some((group, replica)),
            _ => None,
        };
        assert_eq!(until("the event", || events.all().into_iter().find_map(corrupt)), (GroupId(2), ReplicaId(3)));
        cluster.close(3);
    }
    cluster.hosts.open(3);
    let template = GroupConfig { group: GroupId::ZERO, replica: ReplicaId::ZERO, ..cluster.config(3, 1) };
    let resumed = cluster.host(3).resume_all(&template, |_, _| List::default());
    assert_eq!(resumed.groups.iter().map(|g| g.id().0).collect::<Vec<_>>(), [1, 3]);
    assert!(matches!(resumed.failed[..], [(GroupId(2), StartError::Corrupt { .. })]), "{resumed:?}");
    wait_for("the others to catch up", || cluster.host(3).wait_caught_up(Duration::ZERO) == Err(vec![GroupId(2)]));
    assert!(!cluster.host(3).is_caught_up());
    let again = cluster.join(3, 2, 4).expect_err("what is quarantined has to go first");
    assert!(matches!(again, StartError::Corrupt { .. }), "{again}");
    // The group continues without the quarantined replica, and then with a replacement.
    assert!(cluster.put(1, 2, 20) > 20);
    cluster.host(3).remove_data(GroupId(2)).expect("taken").wait().expect("removed");
    assert!(cluster.host(3).info().quarantined.is_empty());
    let again = cluster.join(3, 2, 3).expect_err("that id never comes back");
    assert!(matches!(again, StartError::Removed { .. }), "{again}");
    let joined = cluster.join(3, 2, 4).expect("joins");
    until("the replacement", || {
        cluster.group(1, 2).replace_replica(ReplicaId(3), ReplicaId(4), HostId(3), TIMEOUT).ok()?.wait().ok()
    });
    let there = until("a read at the new replica", || joined.read((), Duration::from_secs(2)).ok()?.wait().ok());
    assert_eq!(there[..21], (0..21).collect::<Vec<_>>());
    for group in [1, 3] {
        until("a read of the others", || cluster.group(3, group).read((), TIMEOUT).ok()?.wait().ok());
    }
}
