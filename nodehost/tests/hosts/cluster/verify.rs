//! Comparing the replicas of all groups.

use longboat::*;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use testkit::*;

fn verify(host: &NodeHost, options: VerifyOptions) -> VerifyReport {
    host.cluster().verify(options).wait().unwrap()
}

#[test]
fn only_groups_whose_replicas_were_all_compared_count_as_equal() {
    let mut hosts = Hosts::in_memory(4, |_| {});
    for id in 1..=3 {
        let machine = |group| if (group, id) == (7, 2) { Sum::with_wrong_hash() } else { Sum::default() };
        let spec = |group| (ReplicaStart::bootstrap(members(3)), group_config(group, id), machine(group));
        hosts[id].start_replicas((1..=20).map(spec)).unwrap();
    }
    start_alone(&hosts[1], 21, Sum::default());
    let report = until("a full comparison", || {
        Some(verify(&hosts[4], VerifyOptions::default())).filter(|report| (report.equal, report.single) == (19, 1))
    });
    let [differing] = &report.groups[..] else { panic!("{report:?}") };
    assert!(!report.verified && differing.group == GroupId(7));
    assert_eq!((differing.outcome, &differing.differing[..]), (VerifyOutcome::Differs, &[HostId(2)][..]));
    assert!(differing.repairable);
    let first = || VerifyOptions::default().groups([GroupId(1)]);
    wait_for("a verified group", || verify(&hosts[4], first()).verified);

    let cancelled = hosts[4].cluster().verify_with_progress(VerifyOptions::default(), |_| ControlFlow::Break(()));
    assert_eq!(cancelled.wait().unwrap().groups.last().unwrap().cause, "cancelled");
    for invalid in [first().groups([GroupId(99)]), first().timeout(Duration::ZERO)] {
        assert!(matches!(hosts[4].cluster().verify(invalid).wait(), Err(ClusterError::Invalid(_))));
    }

    hosts.abort(3);
    wait_for("the missing replica", || {
        let report = verify(&hosts[4], first());
        assert!(!report.verified && report.groups[0].outcome == VerifyOutcome::Incomplete, "{report:?}");
        report.groups[0].cause == "host 3 does not answer"
    });
    hosts.abort(2);
    assert_has(&verify(&hosts[4], first()).groups[0].cause, "the group does not serve");
}

#[test]
fn a_voter_that_differs_is_not_repairable_if_the_quorum_needs_it() {
    let hosts = Hosts::in_memory(3, |s| {
        let is_wrong = s.id == 2;
        let build = move |_, _| Ok(if is_wrong { Sum::with_wrong_hash() } else { Sum::default() });
        s.factories.push(Factory::new("sum", build).config(|group| group_config(group.0, 0)));
    });
    hosts.finalized();
    let alone = NewGroup::new(GroupId(1), "sum", [HostId(2)]).and_non_voting(HostId(1)).and_non_voting(HostId(3));
    hosts[1].cluster().create_group(alone, TIMEOUT).wait().unwrap();
    hosts.create(GroupId(2), "sum", &[1, 2]).unwrap();
    let report = until("both differences", || {
        let report = verify(&hosts[1], VerifyOptions::default());
        let differs = report.groups.iter().filter(|group| group.outcome == VerifyOutcome::Differs).count() == 2;
        (differs && report.groups[0].differing == [HostId(2)]).then_some(report)
    });
    assert!(report.groups.iter().all(|group| !group.repairable), "{report:?}");
}

/// Hashes as slowly as a large state would, and differently on each host.
struct Large {
    group: u64,
    host: u64,
    hashed_groups: Arc<Mutex<BTreeSet<u64>>>,
}

impl StateMachine for Large {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, _: u64) -> Result<(), MachineError> {
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        self.hashed_groups.lock().unwrap().insert(self.group);
        std::thread::sleep(Duration::from_millis(300));
        Some(self.host)
    }
}

#[test]
fn large_groups_are_compared_one_at_a_time_even_if_they_differ() {
    let (hosts, hashed_groups) = (Hosts::in_memory(2, |_| {}), Arc::<Mutex<BTreeSet<u64>>>::default());
    for host in 1..=2 {
        let machine = |group| Large { group, host, hashed_groups: Arc::clone(&hashed_groups) };
        let spec = |group| (ReplicaStart::bootstrap(members(2)), group_config(group, host), machine(group));
        hosts[host].start_replicas((1..=4).map(spec)).unwrap();
    }
    let differs = |group: &&UnverifiedGroup| group.outcome == VerifyOutcome::Differs;
    wait_for("all differences", || {
        verify(&hosts[1], VerifyOptions::default()).groups.iter().filter(differs).count() == 4
    });

    hashed_groups.lock().unwrap().clear();
    let (sender, counts) = mpsc::channel();
    let count = move |progress: VerifyProgress| {
        sender.send((progress.done, hashed_groups.lock().unwrap().len() as u64)).unwrap();
        ControlFlow::Continue(())
    };
    let _ = hosts[1].cluster().verify_with_progress(VerifyOptions::default(), count).wait().unwrap();
    let counts = Vec::from_iter(counts.try_iter());
    assert!(counts.len() == 4 && counts.iter().all(|(done, hashed)| hashed <= done), "{counts:?}");
}
