//! Admission control on a real host.

use crate::cluster::{PATIENCE, config, until};
use longboat::*;
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::time::Duration;
use tempfile::TempDir;

/// More than a host accepts regardless of its speed, and far fewer than a group's queue holds.
const IN_FLIGHT: usize = 2_000;

/// Counts commands, and needs at least a millisecond for each.
struct Slow(u64);

impl StateMachine for Slow {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: Index, _: u64) -> Result<u64, MachineError> {
        std::thread::sleep(Duration::from_millis(1));
        self.0 += 1;
        Ok(self.0)
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        Ok(self.0)
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }
}

#[test]
fn an_overloaded_replica_refuses_requests_and_finishes_those_it_accepted() {
    let (dir, mut options) = (TempDir::new().unwrap(), HostOptions::default());
    options.admission.backlog_ms_max = 50;
    let host = NodeHost::builder(config(&dir, 1)).options(options).open().unwrap();
    let config = GroupConfig { group: GroupId(1), replica: ReplicaId(1), ..GroupConfig::default() };
    let group = host.start_replica(ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]), config, || Slow(0)).unwrap();
    let (mut pending, mut accepted) = (VecDeque::new(), 0);
    let refusal = loop {
        assert!(accepted < 10 * IN_FLIGHT as u64, "nothing was refused");
        match group.propose(0, PATIENCE) {
            Ok(proposal) => pending.push_back(proposal),
            Err(error) => break error,
        }
        accepted += 1;
        if pending.len() == IN_FLIGHT {
            pending.pop_front().unwrap().wait().unwrap();
        }
    };
    assert_eq!(refusal, RequestError::Busy);
    assert_eq!(pending.into_iter().map(|proposal| proposal.wait().unwrap()).max(), Some(accepted));
    assert_eq!(until("a read", || group.read((), PATIENCE).ok()?.wait().ok()), accepted);
}
