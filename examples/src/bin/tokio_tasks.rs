//! Many tokio tasks share one group. Requests are futures, so they need no adapter and block no runtime thread.

#![forbid(unsafe_code)]

use longboat::{
    Group, GroupConfig, GroupId, HostId, Index, MachineError, NodeHost, NodeHostConfig, ReplicaId, ReplicaStart,
    RequestError, StateMachine,
};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::time::Duration;
use tokio::task::{JoinSet, spawn_blocking};

type Error = Box<dyn std::error::Error + Send + Sync>;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Hands out consecutive ticket numbers.
struct Tickets(u64);

impl StateMachine for Tickets {
    type Command = ();
    type Output = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _index: Index, _take: ()) -> Result<u64, MachineError> {
        self.0 += 1;
        Ok(self.0)
    }

    fn lookup(&self, _query: ()) -> Result<u64, MachineError> {
        Ok(self.0)
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(&self.0.to_le_bytes())?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}

fn start(data_dir: PathBuf) -> Result<(NodeHost, Group<Tickets>), Error> {
    let host = NodeHost::open(NodeHostConfig { data_dir, host_id: HostId(1), ..Default::default() })?;
    let members = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
    let config = GroupConfig { group: GroupId(1), replica: ReplicaId(1), ..Default::default() };
    let group = host.start_replica(members, config, || Tickets(0))?;
    Ok((host, group))
}

async fn take_ten(group: Group<Tickets>) -> Result<Vec<u64>, RequestError> {
    let mut tickets = Vec::new();
    for _ in 0..10 {
        // The first `?` means that the request was not accepted, the second that it did not succeed.
        tickets.push(group.propose((), TIMEOUT)?.await?);
    }
    Ok(tickets)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let dir = tempfile::tempdir()?;
    let data_dir = dir.path().join("host-1");
    // Opening a host, starting a replica and closing the host all block.
    let (host, group) = spawn_blocking(|| start(data_dir)).await??;

    // A `Group` is a cheap handle. Concurrent proposals share disk syncs.
    let tasks: JoinSet<_> = (0..100).map(|_| take_ten(group.clone())).collect();
    let mut tickets = BTreeSet::new();
    for taken in tasks.join_all().await {
        tickets.extend(taken?);
    }
    println!("100 tasks took {} different tickets", tickets.len());
    println!("the last ticket is {}", group.read((), TIMEOUT)?.await?);

    Ok(spawn_blocking(move || host.close(TIMEOUT)).await??)
}
