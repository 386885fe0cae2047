//! Text from state machines reaches the log on one line, without control characters.

use crate::cluster::{PATIENCE, config, until};
use crate::tls::{LOG, unique_id};
use longboat::*;
use std::io::{Read, Write};
use tempfile::TempDir;

const RAW: &str = "é\x1b[2J\r\nforged\u{9b}\u{202e}";
const ESCAPED: &str = r"é\u{1b}[2J\r\nforged\u{9b}\u{202e}";

/// Fails every save, and every command that is not zero.
struct Failing {
    host: HostId,
    panics: bool,
}

impl Failing {
    fn fail(&self, call: &str) -> Result<(), MachineError> {
        let text = format!("{call} of {}: {RAW}", self.host);
        assert!(!self.panics, "{text}");
        Err(std::io::Error::other(text).into())
    }
}

impl StateMachine for Failing {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, command: u64) -> Result<(), MachineError> {
        if command == 0 { Ok(()) } else { self.fail("apply") }
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        self.fail("save")
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }
}

#[test]
fn errors_and_panics_of_a_state_machine_are_escaped_in_the_log_and_not_in_results() {
    for panics in [false, true] {
        let (id, dir) = (unique_id(), TempDir::new().unwrap());
        let host = NodeHost::open(config(&dir, id.0)).unwrap();
        let config = GroupConfig { group: GroupId(1), replica: ReplicaId(1), ..Default::default() };
        let start = ReplicaStart::bootstrap([(ReplicaId(1), id)]);
        let group = host.start_replica(start, config, || Failing { host: id, panics }).unwrap();
        group.propose(0, PATIENCE).unwrap().wait().unwrap();
        let save = group.request_snapshot(SnapshotOptions::default(), PATIENCE).unwrap().wait().unwrap_err();
        let apply = group.propose(1, PATIENCE).unwrap().wait().unwrap_err();
        for (call, error) in [("save", save), ("apply", apply)] {
            assert!(error.to_string().contains(RAW), "{error:?}");
            let mark = format!("{call} of {id}: ");
            let line = until("the log line", || LOG.lock().iter().find(|line| line.contains(&mark)).cloned());
            assert!(line.contains(ESCAPED) && !line.trim_end().contains(char::is_control), "{line:?}");
        }
    }
}
