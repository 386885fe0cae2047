//! Commands that are in flight while a managed group splits and loses a host.

use longboat::*;
use testkit::*;

const PARENT: GroupId = GroupId(1);
const CHILD: GroupId = GroupId(2);
/// The output for a value that the group does not own.
const MOVED: u64 = 0;

type Parity = InMemory<Counts>;

/// Counts even and odd values. A split gives the odd ones to the child.
#[derive(Clone, Default)]
struct Counts(Shard);

impl State for Counts {
    type Query = u64;
    type Answer = u64;

    fn apply(&mut self, value: u64) -> u64 {
        self.0.apply(value % 2)
    }

    fn lookup(&self, value: u64) -> Result<u64, MachineError> {
        Ok(self.0.counts.get(&(value % 2)).copied().unwrap_or(MOVED))
    }

    fn to_words(&self) -> Vec<u64> {
        self.0.to_words()
    }

    fn from_words(words: &[u64]) -> Self {
        Self(Shard::from_words(words))
    }

    fn split(&mut self, _: &[u8]) -> Result<Self, SplitRefusal> {
        self.0.split(&[1]).map(Self)
    }
}

#[test]
fn commands_are_applied_once_across_a_split_and_a_crash_and_a_deleted_group_is_unknown() {
    let mut cluster = Hosts::start(0, |_| {});
    let open = |cluster: &mut Hosts, id| {
        cluster.open_with(id, |host| host.factories.push(Factory::new("parity", |_, _| Ok(Parity::default()))));
        cluster[id].serve_clients::<Parity>("parity").unwrap();
    };
    (1..=3).for_each(|id| open(&mut cluster, id));
    cluster.open(4);
    let host = cluster[4].clone();
    let client = host.client::<Parity>("parity").unwrap();
    let create = || host.cluster().create_group(NewGroup::new(PARENT, "parity", (1..=3).map(HostId)), TIMEOUT).wait();
    let leader = until("the group", || create().ok());
    let leader = leader.membership.host_of(leader.leader).unwrap().0;
    until("finalization", || cluster.host(leader).finalize_upgrade().ok());
    assert_eq!(client.propose(PARENT, &1, TIMEOUT).wait(), Ok(1));

    // Proposes until the leader has applied the split, then crashes it with commands in flight.
    let (parent, mut pending) = (cluster.host(leader).group::<Parity>(PARENT).unwrap(), Vec::new());
    let mut split = parent.split(CHILD, "parity", &[], TIMEOUT);
    until("the split", || {
        pending.extend((0..5).map(|_| client.propose(PARENT, &1, TIMEOUT)));
        split = match std::mem::replace(&mut split, Err(RequestError::Busy)).map(|s| s.wait_timeout(Default::default()))
        {
            Ok(Ok(Ok(_))) => return Some(()),
            Ok(Err(running)) => Ok(running),
            _ if parent.stale_read(1) == Ok(MOVED) => return Some(()),
            _ => parent.split(CHILD, "parity", &[], TIMEOUT),
        };
        None
    });
    pending.push(client.propose(PARENT, &1, TIMEOUT));
    cluster.abort(leader);
    let total = pending.len() as u64 + 1;
    let outputs: Vec<_> = pending.into_iter().map(|pending| pending.wait().unwrap()).collect();
    let (moved, mut counts): (Vec<_>, Vec<_>) = outputs.into_iter().partition(|output| *output == MOVED);
    assert!(!moved.is_empty());
    let resent: Vec<_> = moved.iter().map(|_| client.propose(CHILD, &1, TIMEOUT)).collect();
    counts.extend(resent.into_iter().map(|pending| pending.wait().unwrap()));
    counts.sort_unstable();
    assert_eq!(counts, (2..=total).collect::<Vec<_>>());
    assert_eq!(client.read(CHILD, &1, TIMEOUT).wait(), Ok(total));

    open(&mut cluster, leader);
    until("the deletion", || host.cluster().delete_group(CHILD, TIMEOUT).wait().ok());
    assert_eq!(client.propose(CHILD, &1, TIMEOUT).wait().unwrap_err().kind, ClientErrorKind::UnknownGroup);
}
