//! Three hosts move from plaintext to mutual TLS while they replicate a counter.
//!
//! Create the certificates first: `longboat cert init --dir DIR --hosts 1,2,3`. Then run `tls DIR`.

#![forbid(unsafe_code)]

use longboat::{
    GroupConfig, GroupId, HostId, Index, MachineError, NodeHost, NodeHostConfig, ReplicaId, ReplicaStart,
    RetryingClient, StateMachine, TlsMode, TlsOptions,
};
use std::error::Error;
use std::io::{Read, Write};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);

struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _index: Index, add: u64) -> Result<u64, MachineError> {
        self.0 += add;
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

fn main() -> Result<(), Box<dyn Error>> {
    let certificates = std::env::args_os().nth(1).ok_or("usage: tls DIR, a directory from `longboat cert init`")?;
    let data = tempfile::tempdir()?;

    // A new cluster would add `.tls(TlsOptions::in_dir(&certificates, host_id))` here, and need no migration.
    let open = |id| {
        let (host_id, data_dir) = (HostId(id), data.path().join(format!("host-{id}")));
        NodeHost::builder(NodeHostConfig { data_dir, host_id, ..NodeHostConfig::default() }).open()
    };
    let hosts = [open(1)?, open(2)?, open(3)?];
    for host in &hosts {
        hosts.iter().for_each(|peer| host.set_peer_address(peer.info().host, peer.local_address()));
    }
    hosts[0].cluster().init(longboat::InitOptions::default().new_cluster()).wait()?;
    let mut groups = Vec::new();
    for (host, id) in hosts.iter().zip(1..) {
        let members = ReplicaStart::bootstrap([1, 2, 3].map(|id| (ReplicaId(id), HostId(id))));
        let config = GroupConfig { group: GroupId(1), replica: ReplicaId(id), ..GroupConfig::default() };
        groups.push(host.start_replica(members, config, || Counter(0))?);
    }
    let mut client = RetryingClient::<Counter>::without_session(hosts.clone(), GroupId(1));
    println!("without TLS: the counter is {}", client.execute(&1, TIMEOUT)?);

    // Every host takes a step before any host takes the next step.
    for mode in [TlsMode::Accept, TlsMode::Dial, TlsMode::Require] {
        for host in &hosts {
            host.set_tls(Some(TlsOptions::in_dir(&certificates, host.info().host).with_mode(mode)))?;
        }
        let statuses = || hosts.iter().filter_map(NodeHost::tls_status);
        while statuses().any(|status| status.reconnecting) {
            std::thread::sleep(Duration::from_millis(10));
        }
        let counter = client.execute(&1, TIMEOUT)?;
        let plaintext: usize = statuses().map(|status| status.plaintext_connections).sum();
        println!("{mode:?}: the counter is {counter}; connection ends in plaintext: {plaintext}");
    }

    // Settings that peers would refuse are not applied.
    let wrong = hosts[0].set_tls(Some(TlsOptions::in_dir(&certificates, HostId(2))));
    println!("host 1 with the files of host 2: {}", wrong.err().ok_or("they were accepted")?);
    println!("host 3 reads: the counter is {}", groups[2].read((), TIMEOUT)?.wait()?);
    Ok(())
}
