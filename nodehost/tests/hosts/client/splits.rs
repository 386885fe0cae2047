//! Commands that are in flight while a managed group splits and loses a host.

use crate::cluster::{Cluster, PATIENCE, until};
use longboat::*;
use std::io::{Read, Write};

const PARENT: GroupId = GroupId(1);
const CHILD: GroupId = GroupId(2);
/// The output for a value that the group does not own.
const MOVED: u64 = 0;

/// Counts even and odd values. A split gives the odd ones to the child.
struct Parity([Option<u64>; 2]);

impl Parity {
    fn write(counts: [Option<u64>; 2], out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(counts.iter().try_for_each(|count| out.write_all(&count.unwrap_or(u64::MAX).to_le_bytes()))?)
    }
}

impl StateMachine for Parity {
    type Command = u64;
    type Output = u64;
    type Query = u64;
    type Answer = u64;

    fn apply(&mut self, _: Index, value: u64) -> Result<u64, MachineError> {
        let count = &mut self.0[value as usize % 2];
        *count = count.map(|count| count + 1);
        self.lookup(value)
    }

    fn lookup(&self, value: u64) -> Result<u64, MachineError> {
        Ok(self.0[value as usize % 2].unwrap_or(MOVED))
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Self::write(self.0, out)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        for count in &mut self.0 {
            let mut bytes = [0; 8];
            input.read_exact(&mut bytes)?;
            *count = Some(u64::from_le_bytes(bytes)).filter(|count| *count != u64::MAX);
        }
        Ok(())
    }

    fn check_split(&self, _: &Split) -> Result<(), SplitRefusal> {
        Ok(())
    }

    fn save_split(&self, _: &Split, out: &mut dyn Write) -> Result<(), MachineError> {
        Self::write([None, self.0[1]], out)
    }

    fn apply_split(&mut self, _: &Split) -> Result<(), MachineError> {
        self.0[1] = None;
        Ok(())
    }
}

#[test]
fn commands_are_applied_once_across_a_split_and_a_crash_and_a_deleted_group_is_unknown() {
    let mut cluster = Cluster::start(0, 0);
    let outside = cluster.add_host();
    let open = |cluster: &mut Cluster, i: usize| {
        let factory = Factory::new("parity", |_, _| Ok(Parity([Some(0); 2])));
        let host = NodeHost::builder(cluster.host_config(i)).factory(factory).open().unwrap();
        host.serve_clients::<Parity>("parity").unwrap();
        cluster.hosts[i] = Some(host);
        cluster.introduce();
    };
    for i in 0..3 {
        cluster.close(i);
        open(&mut cluster, i);
    }
    let host = cluster.host(outside).clone();
    let client = host.client::<Parity>("parity").unwrap();
    let create = || host.create_group(NewGroup::new(PARENT, "parity", (1..=3).map(HostId)), PATIENCE).wait();
    let leader = until("the group", || create().ok());
    let leader = leader.membership.host_of(leader.leader).unwrap().0 as usize - 1;
    until("finalization", || cluster.host(leader).finalize_upgrade().ok());
    assert_eq!(client.propose(PARENT, &1, PATIENCE).wait(), Ok(1));

    // Proposes until the leader has applied the split, then crashes it with commands in flight.
    let (parent, mut pending) = (cluster.host(leader).group::<Parity>(PARENT).unwrap(), Vec::new());
    let mut split = parent.split(CHILD, "parity", &[], PATIENCE);
    until("the split", || {
        pending.extend((0..5).map(|_| client.propose(PARENT, &1, PATIENCE)));
        split = match std::mem::replace(&mut split, Err(RequestError::Busy)).map(|s| s.wait_timeout(Default::default()))
        {
            Ok(Ok(Ok(_))) => return Some(()),
            Ok(Err(running)) => Ok(running),
            _ if parent.stale_read(1) == Ok(MOVED) => return Some(()),
            _ => parent.split(CHILD, "parity", &[], PATIENCE),
        };
        None
    });
    pending.push(client.propose(PARENT, &1, PATIENCE));
    cluster.abort(leader);
    let total = pending.len() as u64 + 1;
    let outputs: Vec<_> = pending.into_iter().map(|pending| pending.wait().unwrap()).collect();
    let (moved, mut counts): (Vec<_>, Vec<_>) = outputs.into_iter().partition(|output| *output == MOVED);
    assert!(!moved.is_empty());
    let resent: Vec<_> = moved.iter().map(|_| client.propose(CHILD, &1, PATIENCE)).collect();
    counts.extend(resent.into_iter().map(|pending| pending.wait().unwrap()));
    counts.sort_unstable();
    assert_eq!(counts, (2..=total).collect::<Vec<_>>());
    assert_eq!(client.read(CHILD, &1, PATIENCE).wait(), Ok(total));

    open(&mut cluster, leader);
    until("the deletion", || host.delete_group(CHILD, PATIENCE).wait().ok());
    assert_eq!(client.propose(CHILD, &1, PATIENCE).wait().unwrap_err().kind, ClientErrorKind::UnknownGroup);
}
