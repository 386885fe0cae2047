//! Follows a group's commands from a host that has no replica, and resumes at a named cursor after a restart.

#![forbid(unsafe_code)]

use longboat::{
    ChangeKind, ChangeStream, CursorOptions, GroupConfig, GroupId, HostId, Index, MachineError, NodeHost,
    NodeHostConfig, OutputCodec, ReplicaId, ReplicaStart, SnapshotOptions, StateMachine,
};
use std::error::Error;
use std::io::{Read, Write};
use std::time::Duration;

const GROUP: GroupId = GroupId(1);
const TIMEOUT: Duration = Duration::from_secs(30);

/// An account that commands deposit to.
#[derive(Default)]
struct Account(u64);

impl StateMachine for Account {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _index: Index, deposit: u64) -> Result<u64, MachineError> {
        self.0 += deposit;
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

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }
}

/// Prints the next `count` changes, and acknowledges them.
fn consume(mut changes: ChangeStream<u64>, count: usize) -> Result<(), Box<dyn Error>> {
    for change in changes.by_ref().take(count) {
        if let ChangeKind::Command(deposit) = change?.kind {
            println!("the consumer sees a deposit of {deposit}");
        }
    }
    Ok(changes.ack().wait()?)
}

fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let open = |id| {
        let data_dir = dir.path().join(format!("host-{id}"));
        NodeHost::open(NodeHostConfig { data_dir, host_id: HostId(id), ..Default::default() })
    };
    let connect = |a: &NodeHost, b: &NodeHost| {
        a.set_peer_address(b.info().host, b.local_address());
        b.set_peer_address(a.info().host, a.local_address());
    };
    let (server, consumer) = (open(1)?, open(2)?);
    connect(&server, &consumer);
    server.cluster().init(longboat::InitOptions::default().new_cluster()).wait()?;
    let config = GroupConfig { group: GROUP, replica: ReplicaId(1), ..Default::default() };
    let members = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
    let group = server.start_replica(members, config, Account::default)?;

    // From here on, the group retains every command until the cursor has acknowledged it.
    let cursor = consumer.cursor(GROUP, "audit")?;
    cursor.create(CursorOptions::default(), TIMEOUT).wait()?;

    // The retry is in the log, but is not applied, and so is not a change.
    let mut session = group.register_session(TIMEOUT)?.wait()?;
    let series = session.begin().ok_or("the session's window is full")?;
    for _attempt in 0..2 {
        group.propose_in(&session, series, 10, TIMEOUT)?.wait()?;
    }
    group.propose(20, TIMEOUT)?.wait()?;
    consume(cursor.changes(TIMEOUT), 2)?;

    // While the consumer is down, the group applies a command and compacts its whole log.
    consumer.close(TIMEOUT)?;
    group.propose(30, TIMEOUT)?.wait()?;
    group.request_snapshot(SnapshotOptions::default().with_compaction_overhead(0), TIMEOUT)?.wait()?;

    let consumer = open(2)?;
    connect(&server, &consumer);
    let cursor = consumer.cursor(GROUP, "audit")?;
    println!("after its restart, the consumer lags by {}", cursor.info(TIMEOUT).wait()?.lag_changes);
    consume(cursor.changes(TIMEOUT), 1)?;
    println!("the balance is {}", group.read((), TIMEOUT)?.wait()?);
    consumer.close(TIMEOUT)?;
    Ok(server.close(TIMEOUT)?)
}
