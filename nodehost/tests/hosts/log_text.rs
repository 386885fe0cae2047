//! Text from state machines reaches the log on one line, without control characters. Logging cannot stop a host.

use crate::tls::{LOG, UNLOGGABLE, unique_id};
use longboat::*;
use testkit::*;

const RAW: &str = "é\x1b[2J\r\nforged\u{9b}\u{202e}";
const ESCAPED: &str = r"é\u{1b}[2J\r\nforged\u{9b}\u{202e}";

#[test]
fn errors_and_panics_of_a_state_machine_are_escaped_in_the_log_and_not_in_results() {
    for panics in [false, true] {
        let (id, dir) = (unique_id(), temp_dir());
        let host = NodeHost::open(host_config(&dir, id.0)).unwrap();
        let probe = Probe::default();
        let group = start_alone(&host, 1, Sum::probed(&probe));
        put(&group, 0);
        for (call, name) in [(Call::Save, "save"), (Call::Apply, "apply")] {
            probe.on(call, move || {
                let text = format!("{name} of {id}: {RAW}");
                assert!(!panics, "{text}");
                Err(std::io::Error::other(text).into())
            });
        }
        let save = group.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap_err();
        let apply = group.propose(1, TIMEOUT).unwrap().wait().unwrap_err();
        for (call, error) in [("save", save), ("apply", apply)] {
            assert!(error.to_string().contains(RAW), "{error:?}");
            let mark = format!("{call} of {id}: ");
            let line = until("the log line", || LOG.lock().iter().find(|line| line.contains(&mark)).cloned());
            assert!(line.contains(ESCAPED) && !line.trim_end().contains(char::is_control), "{line:?}");
        }
    }
}

#[test]
fn a_subscriber_that_panics_stops_nothing() {
    let (id, dir, probe) = (unique_id(), temp_dir(), Probe::default());
    let host = NodeHost::open(host_config(&dir, id.0)).unwrap();
    let group = start_alone(&host, 1, Sum::probed(&probe));
    put(&group, 1);
    probe.on(Call::Save, || Err(MachineError::user(UNLOGGABLE)));
    let save = group.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap_err();
    assert_has(&save.to_string(), UNLOGGABLE);
    assert_eq!(put(&group, 1), 2);
    drop(group);
    host.close(TIMEOUT).unwrap();
}
