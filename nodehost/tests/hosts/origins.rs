//! Replicas that were created from different members or different exports never form one group.

use longboat::*;
use std::path::PathBuf;
use tempfile::TempDir;
use testkit::*;

const GROUP: GroupId = GroupId(1);

struct Node {
    id: u64,
    host: NodeHost,
    events: Events,
    dir: TempDir,
}

impl Node {
    fn new(id: u64) -> Self {
        Self::open(id, temp_dir())
    }

    fn open(id: u64, dir: TempDir) -> Self {
        let events = Events::default();
        Self {
            id,
            host: NodeHost::builder(host_config(&dir, id))
                .listeners(events.listeners())
                .waive_catalog()
                .open()
                .unwrap(),
            events,
            dir,
        }
    }

    /// Restarts the host without peers.
    fn reopen(self) -> Self {
        self.host.close(std::time::Duration::from_secs(5)).unwrap();
        Self::open(self.id, self.dir)
    }

    fn start(&self, start: ReplicaStart) -> Group<List> {
        self.start_as(self.id, start).unwrap()
    }

    fn start_as(&self, replica: u64, start: ReplicaStart) -> Result<Group<List>, StartError> {
        let config = GroupConfig { quiesce_after_ms: 600, election_timeout_ms: 300, ..group_config(GROUP.0, replica) };
        self.host.start_replica(start, config, List::default)
    }

    fn count(&self, is: impl Fn(&ReplicaEvent) -> bool) -> usize {
        self.events.of(GROUP.0).iter().filter(|event| is(event)).count()
    }

    fn expect_mismatch_with(&self, other: u64) {
        let is = |event: &ReplicaEvent| matches!(event, ReplicaEvent::OriginMismatch { host, .. } if host.0 == other);
        assert_eq!(until("mismatch event", || Some(self.count(is)).filter(|count| *count > 0)), 1);
    }

    fn expect_rejected(&self, group: &Group<List>) {
        wait_for("rejection", || self.count(|event| *event == ReplicaEvent::OriginRejected) == 1);
        let reads = [group.stale_read(()).err(), group.local_read(Index(0), ()).err(), group.read((), TIMEOUT).err()];
        for error in reads.into_iter().chain([group.propose(0, TIMEOUT).err()]) {
            assert_eq!(error, Some(RequestError::OriginMismatch));
        }
    }
}

fn connect<'a>(nodes: impl IntoIterator<Item = &'a Node>) {
    testkit::connect(nodes.into_iter().map(|node| &node.host));
}

fn read(group: &Group<List>) -> Vec<u64> {
    let mut values = group.read((), TIMEOUT).unwrap().wait().unwrap();
    // `write` may apply a value twice.
    values.dedup();
    values
}

/// Exports a new one-member group that holds `values`.
fn export(values: &[u64]) -> (PathBuf, TempDir) {
    let (node, to) = (Node::new(1), temp_dir());
    let group = node.start(bootstrap([1]));
    values.iter().for_each(|value| write(&group, *value));
    (testkit::export(&group, &to), to)
}

fn from_snapshot(id: u64, values: &[u64], members: InitialMembers) -> (Node, Group<List>) {
    let (node, export) = (Node::new(id), export(values));
    let group = node.start(ReplicaStart::from_snapshot(&export.0, members));
    (node, group)
}

fn only_the_third_stops(odd: &[u64], members: &InitialMembers) {
    let [(one, a), (two, b)] = [1, 2].map(|id| from_snapshot(id, &[1], members.clone()));
    let (three, c) = from_snapshot(3, odd, members.clone());
    connect([&one, &two, &three]);
    write(&a, 9);
    three.expect_rejected(&c);
    // The third replica stops as soon as the voters that may share its origin are too few for a quorum.
    let needed = c.membership().voters.len().div_ceil(2);
    assert_eq!(three.count(|event| matches!(event, ReplicaEvent::OriginMismatch { .. })), needed);
    for (node, group) in [(&one, &a), (&two, &b)] {
        node.expect_mismatch_with(3);
        assert_eq!(read(group), [1, 9]);
    }
    // A quiesced group sends no messages.
    wait_for("quiescence", || one.host.info().quiesced + two.host.info().quiesced == 2);
    let three = three.reopen();
    let c = three.start(ReplicaStart::Restart);
    until("intact data", || c.stale_read(()).ok().filter(|values| values == odd));
    connect([&one, &two, &three]);
    three.expect_rejected(&c);
}

#[test]
fn a_replica_started_from_a_newer_export_stops_and_keeps_its_data() {
    only_the_third_stops(&[1, 2, 3, 4, 5, 6], &voters(1..=3));
}

#[test]
fn a_non_voting_member_with_other_state_at_the_same_index_stops() {
    only_the_third_stops(&[2], &voters(1..=2).and_non_voting(ReplicaId(3), HostId(3)));
}

#[test]
fn stale_reads_wait_until_a_quorum_settles_a_mismatch() {
    let [(one, a), (two, _), (three, c)] = [1, 2, 3].map(|id| from_snapshot(id, &[id / 3], voters(1..=3)));
    connect([&one, &three]);
    for group in [&a, &c] {
        wait_for("refusal", || group.stale_read(()) == Err(RequestError::NoLeader));
    }
    connect([&one, &two, &three]);
    three.expect_rejected(&c);
    assert_eq!((read(&a), a.stale_read(())), (vec![0], Ok(vec![0])));
}

#[test]
fn extending_the_bootstrap_list_is_refused_and_the_new_hosts_serve_nothing() {
    let one = Node::new(1);
    write(&one.start(bootstrap([1])), 7);
    let [one, two, three] = [one.reopen(), Node::new(2), Node::new(3)];
    let error = one.start_as(1, bootstrap(1..=3)).unwrap_err();
    assert!(matches!(error, StartError::MembersMismatch { .. }) && error.to_string().contains("add_voter"), "{error}");
    connect([&one, &two, &three]);
    for (node, group) in [&two, &three].map(|node| (node, node.start(bootstrap(1..=3)))) {
        node.expect_mismatch_with(1);
        node.expect_rejected(&group);
    }

    // Follow the remedy for the mismatch, which adds the second host to the group with `Join`.
    let group = one.start(bootstrap([1]));
    until("removal", || two.host.remove_data(GROUP).ok()?.wait().ok());
    let joined = two.start_as(12, ReplicaStart::Join).unwrap();
    assert_eq!(read(&group), [7]);
    group.add_voter(ReplicaId(12), HostId(2), TIMEOUT).unwrap().wait().unwrap();
    assert_eq!(read(&joined), [7]);

    // The initial and the current members are both accepted.
    let mut nodes = [one, two];
    for start in [bootstrap([1]), bootstrap([1]).and_voter(ReplicaId(12), HostId(2))] {
        nodes = nodes.map(Node::reopen);
        nodes[0].start(start.clone());
        nodes[1].start_as(12, start).unwrap();
    }

    // The joined replica has stored the fingerprint: it has had no peer since its restart.
    connect([&nodes[1], &three]);
    three.start(ReplicaStart::Restart);
    nodes[1].expect_mismatch_with(3);
}

#[test]
fn a_list_that_cannot_be_proved_wrong_causes_an_event_on_every_host() {
    let old = [1, 2, 3].map(Node::new);
    connect(&old);
    write(&old.each_ref().map(|node| node.start(bootstrap(1..=3)))[0], 7);
    let nodes: Vec<_> = old.map(Node::reopen).into_iter().chain([4, 5].map(Node::new)).collect();
    connect(&nodes);
    let groups: Vec<_> = nodes.iter().map(|node| node.start(bootstrap(1..=5))).collect();
    (3..5).for_each(|i| nodes[i].expect_rejected(&groups[i]));
    for (node, group) in nodes.iter().zip(&groups).take(3) {
        wait_for("event", || node.count(|e| matches!(e, ReplicaEvent::BootstrapIgnored { .. })) == 1);
        assert_eq!(read(group), [7]);
    }
}

#[test]
fn a_peer_that_bootstrapped_alone_does_not_stop_a_majority_with_data() {
    for has_data in [false, true] {
        let [one, two, three] = [1, 2, 3].map(Node::new);
        connect([&one, &two]);
        let [a, b] = [&one, &two].map(|node| node.start(bootstrap(1..=3)));
        write(&a, 1);
        let alone = three.start(bootstrap([3]));
        if has_data {
            write(&alone, 5);
        }
        connect([&one, &two, &three]);
        let mismatches = |node: &Node| node.count(|event| matches!(event, ReplicaEvent::OriginMismatch { .. }));
        wait_for("events", || read(&a) == [1] && mismatches(&one) + mismatches(&two) > 0);
        write(&b, 2);
        assert_eq!(read(&a), [1, 2]);
        if has_data { assert_eq!(read(&alone), [5]) } else { three.expect_rejected(&alone) }
    }
}

#[test]
fn a_replica_with_another_origin_is_not_added() {
    let [one, two] = [1, 2].map(Node::new);
    let group = one.start(bootstrap([1]));
    write(&group, 7);
    connect([&one, &two]);
    two.expect_rejected(&two.start(bootstrap(1..=2)));
    one.expect_mismatch_with(2);
    let (replica, host) = (ReplicaId(2), HostId(2));
    let error = group.add_voter(replica, host, TIMEOUT).unwrap().wait().err();
    assert_eq!(error, Some(RequestError::ConfigRefused(ChangeError::HostOccupied { replica, host })));
    write(&group, 8);
    assert_eq!(read(&group), [7, 8]);
}

#[test]
fn an_added_voter_that_was_bootstrapped_joins_under_the_same_id() {
    for restarts_host in [false, true] {
        let [one, mut two] = [1, 2].map(Node::new);
        connect([&one, &two]);
        let group = one.start(bootstrap([1]));
        write(&group, 7);
        group.add_voter(ReplicaId(2), HostId(2), TIMEOUT).unwrap().wait().unwrap();
        two.expect_rejected(&two.start(bootstrap(1..=2)));
        one.expect_mismatch_with(2);

        let joined = if restarts_host {
            // The next election needs the vote of the joining replica.
            wait_for("loss of the leader", || group.leader().is_none());
            two = two.reopen();
            two.start(ReplicaStart::Join);
            two = two.reopen();
            connect([&one, &two]);
            two.start(ReplicaStart::Restart)
        } else {
            until("start", || two.start_as(2, ReplicaStart::Join).ok())
        };
        write(&group, 8);
        assert_eq!(read(&joined), [7, 8]);
        assert_eq!(one.count(|event| *event == ReplicaEvent::OriginRejected), 0);

        // `Join` leaves a bootstrapped replica with a log as it is.
        let one = one.reopen();
        let group = one.start(ReplicaStart::Join);
        connect([&one, &two]);
        write(&group, 9);
        assert_eq!(read(&group), [7, 8, 9]);
    }
}
