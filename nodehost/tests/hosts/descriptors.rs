//! Hosts that are short of file descriptors. Each test runs in a child process with a lowered limit.

use longboat::*;
use std::fs::File;
use std::process::Command;
use tempfile::TempDir;
use testkit::*;

const LIMIT: u64 = 160;

fn with_few_descriptors(test: fn(&TempDir)) {
    with_descriptors(LIMIT, test);
}

/// Runs the current test again in a child process with `limit` descriptors, which calls `test`.
pub(crate) fn with_descriptors(limit: u64, test: fn(&TempDir)) {
    const CHILD: &str = "LONGBOAT_TEST_FEW_DESCRIPTORS";
    if std::env::var_os(CHILD).is_some() {
        return test(&temp_dir());
    }
    let output = Command::new("sh")
        .args(["-c", &format!("ulimit -n {limit} && exec \"$@\""), "sh"])
        .arg(std::env::current_exe().unwrap())
        .args(["--include-ignored", "--show-output", "--exact", std::thread::current().name().unwrap()])
        .env(CHILD, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
    print!("{text}");
}

fn start(host: &NodeHost, groups: u64) -> Vec<Group<List>> {
    let config = |group| GroupConfig { group: GroupId(group), replica: ReplicaId(1), ..GroupConfig::default() };
    let spec = |group| (bootstrap([1]), config(group), List::default());
    host.start_replicas((1..=groups).map(spec)).unwrap()
}

/// Submits a request to every group, then waits for all of them.
fn on_all<T: Send + 'static>(
    groups: &[Group<List>],
    request: impl Fn(&Group<List>) -> Result<Pending<T>, RequestError>,
) -> Vec<T> {
    let pending: Vec<_> = groups.iter().map(|group| request(group).unwrap()).collect();
    pending.into_iter().map(|pending| pending.wait().unwrap()).collect()
}

#[test]
fn more_groups_than_descriptors_save_export_and_recover_at_once() {
    with_few_descriptors(|dir| {
        let (host, exports) = (NodeHost::open(host_config(dir, 1)).unwrap(), temp_dir());
        let groups = start(&host, 2 * LIMIT);
        on_all(&groups, |group| group.propose(7, TIMEOUT));
        for options in [SnapshotOptions::default(), SnapshotOptions::export_to(exports.path())] {
            let outcomes = on_all(&groups, |group| group.request_snapshot(options.clone(), TIMEOUT));
            assert!(!outcomes.contains(&SnapshotOutcome::Ignored));
        }
        host.close(TIMEOUT).unwrap();
        let host = NodeHost::open(host_config(dir, 1)).unwrap();
        let states = on_all(&start(&host, 2 * LIMIT), |group| group.read((), TIMEOUT));
        assert!(states.iter().all(|state| state == &[7]));
    });
}

#[test]
fn the_journal_grows_while_the_application_holds_every_descriptor() {
    with_few_descriptors(|dir| {
        let (journal_segment_bytes, journal_bytes_max, payload_bytes_max) = (1 << 20, 12 << 20, 1 << 10);
        let config =
            NodeHostConfig { journal_segment_bytes, journal_bytes_max, payload_bytes_max, ..host_config(dir, 1) };
        let host = NodeHost::open(config).unwrap();
        let group = start(&host, 1).remove(0);
        let write = || assert_eq!(group.propose_batch([7; 2000], TIMEOUT).unwrap().wait().remove(1999).err(), None);
        let mut held = Vec::new();
        // Past half of the journal's limit, where a checkpoint is due.
        while host.info().log.live_bytes < 8 << 20 {
            held.extend(std::iter::from_fn(|| File::open("/dev/null").ok()));
            write();
        }
        drop(held);
        wait_for("a checkpoint", || {
            group.propose(7, TIMEOUT).unwrap().wait().unwrap();
            host.info().log.live_bytes < 8 << 20
        });
        host.close(TIMEOUT).unwrap();
    });
}
