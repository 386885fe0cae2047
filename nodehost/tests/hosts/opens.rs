//! Each way to restart a host's replicas opens their on-disk state machines in parallel.

use longboat::*;
use testkit::*;

const GROUPS: u64 = 40;
const AT_ONCE: usize = 16;

/// Runs `restart` while every `open` blocks, until `AT_ONCE` of them have begun. Then checks the state of each group.
fn opens_in_parallel(restart: impl FnOnce(&mut Hosts)) {
    let mut hosts = Hosts::start(1, |_| {});
    let spec = |group| (bootstrap([1]), group_config(group, 1), hosts.machine::<Filed<Sum>>(1, GroupId(group)));
    for group in hosts[1].start_replicas((1..=GROUPS).map(spec)).unwrap() {
        put(&group, group.id().0);
    }
    hosts.close(1);
    let probe = hosts.probe(1).clone();
    probe.hang(Call::Open);
    let begun = std::thread::scope(|scope| {
        let counter = scope.spawn(|| {
            // The restart must be released even if this wait fails.
            _ = std::panic::catch_unwind(|| probe.wait_for(Call::Open, GROUPS as usize + AT_ONCE));
            let begun = probe.count(Call::Open) - GROUPS as usize;
            probe.release();
            begun
        });
        restart(&mut hosts);
        counter.join().unwrap()
    });
    assert_eq!(begun, AT_ONCE);
    (1..=GROUPS).for_each(|group| assert_eq!(hosts.read::<Filed<Sum>>(1, GroupId(group)), group));
}

#[test]
fn resume_all_opens_in_parallel() {
    opens_in_parallel(|hosts| {
        hosts.open(1);
        let resumed = hosts[1].resume_all(&group_config(0, 0), |group, _| hosts.machine::<Filed<Sum>>(1, group));
        assert!(resumed.groups.iter().map(|group| group.id().0).eq(1..=GROUPS));
    });
}

#[test]
fn start_replicas_opens_in_parallel() {
    opens_in_parallel(|hosts| {
        hosts.open(1);
        let spec = |group| (bootstrap([1]), group_config(group, 1), hosts.machine::<Filed<Sum>>(1, GroupId(group)));
        let started = hosts[1].start_replicas((1..=GROUPS).map(spec)).unwrap();
        assert!(started.iter().map(|group| group.id().0).eq(1..=GROUPS));
    });
}

#[test]
fn a_host_opens_the_replicas_of_a_factory_in_parallel() {
    opens_in_parallel(|hosts| {
        hosts.open_with(1, |host| host.factory_with::<Filed<Sum>>("sum", |it| it.adopts(|group| group.0 <= GROUPS)));
    });
}
