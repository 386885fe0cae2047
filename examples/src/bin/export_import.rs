//! Backs up a group with an export, loses its only host, and restores the group in a new cluster.

#![forbid(unsafe_code)]

use longboat::{
    GroupConfig, GroupId, HostId, Index, MachineError, NodeHost, NodeHostConfig, ReplicaId, ReplicaStart,
    SnapshotOptions, SnapshotOutcome, StateMachine,
};
use std::error::Error;
use std::io::{Read, Write};
use std::time::Duration;

const GROUP: GroupId = GroupId(1);
const TIMEOUT: Duration = Duration::from_secs(30);

/// A text that commands append to.
#[derive(Default)]
struct Notes(String);

impl StateMachine for Notes {
    type Command = String;
    type Output = ();
    type Query = ();
    type Answer = String;

    fn apply(&mut self, _index: Index, note: String) -> Result<(), MachineError> {
        self.0.push_str(&note);
        Ok(())
    }

    fn lookup(&self, _query: ()) -> Result<String, MachineError> {
        Ok(self.0.clone())
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(self.0.as_bytes())?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.0 = std::io::read_to_string(input)?;
        Ok(())
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let host_config = |id| NodeHostConfig {
        data_dir: dir.path().join(format!("host-{id}")),
        host_id: HostId(id),
        ..Default::default()
    };
    let group_config = |id| GroupConfig { group: GROUP, replica: ReplicaId(id), ..Default::default() };

    let host = NodeHost::open(host_config(1))?;
    let members = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
    let group = host.start_replica(members, group_config(1), Notes::default)?;
    group.propose("before the export".to_owned(), TIMEOUT)?.wait()?;

    // An export holds every acknowledged write.
    let outcome = group.request_snapshot(SnapshotOptions::export_to(dir.path()), TIMEOUT)?.wait()?;
    let SnapshotOutcome::Exported { dir: export, .. } = outcome else {
        return Err(format!("nothing was exported: {outcome:?}").into());
    };
    println!("exported {} bytes of state", longboat::inspect_snapshot(&export)?.state_bytes);

    // This write is not in the export, so it is lost with the host.
    group.propose(", and after it".to_owned(), TIMEOUT)?.wait()?;
    println!("host 1 reads: {}", group.read((), TIMEOUT)?.wait()?);
    host.close(TIMEOUT)?;
    std::fs::remove_dir_all(host_config(1).data_dir)?;

    // With more hosts, open them all first. The call sends the export to each host that gets a replica.
    let host = NodeHost::open(host_config(2))?;
    let report = host.cluster().init_from_backup(export, TIMEOUT, |_| {}).wait()?;
    println!("restored in epoch {}", report.restore.groups[0].epoch);

    // No factory manages the group, so its replica is only stored. It has the ID of its host.
    let group = host.start_replica(ReplicaStart::Restart, group_config(2), Notes::default)?;
    group.propose(", and after the restore".to_owned(), TIMEOUT)?.wait()?;
    println!("host 2 reads: {}", group.read((), TIMEOUT)?.wait()?);
    Ok(host.close(TIMEOUT)?)
}
