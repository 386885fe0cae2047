//! A smaller run of `make demo-scale`, and its behaviour when it fails.

use longboat::{AdminClient, AdminError};
use longboat_examples::drivers::DEADLINE;
use std::path::Path;
use std::process::{Command, Output};

const DEMO: &str = env!("CARGO_BIN_EXE_demo_scale");

#[test]
fn a_cluster_grows_splits_and_shrinks_without_losing_data() {
    passes(&[]);
}

#[test]
fn an_on_disk_cluster_grows_splits_and_shrinks_without_losing_data() {
    passes(&["--on-disk"]);
}

#[test]
fn a_failed_run_keeps_its_logs_and_leaves_no_host_running() {
    // The demo runs the programs beside it. Here `longboat` is missing, so it fails with five hosts running.
    let programs = tempfile::tempdir_in(Path::new(DEMO).parent().unwrap()).unwrap();
    std::fs::hard_link(DEMO, programs.path().join("demo_scale")).unwrap();
    std::fs::hard_link(env!("CARGO_BIN_EXE_sharded_kv"), programs.path().join("sharded_kv")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let output = run(&programs.path().join("demo_scale"), dir.path(), &[]);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{errors}");
    assert!(errors.contains("FAILED") && errors.contains("longboat not found"), "{errors}");

    let kept = std::fs::read_dir(&dir).unwrap().next().unwrap().unwrap().path();
    assert!(errors.contains(kept.to_str().unwrap()), "{errors}");
    for host in 1..=5 {
        assert!(kept.join(format!("host-{host}.log")).exists());
        let admin = AdminClient::new(kept.join(format!("data-{host}")));
        let status = admin.request(&serde_json::json!({ "command": "status" }), DEADLINE, drop);
        assert!(matches!(status, Err(AdminError::NotListening { .. })), "host {host}: {status:?}");
    }
}

fn passes(flags: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let output = run(Path::new(DEMO), dir.path(), flags);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    for line in ["killed host 2", "8 groups split to 16", "replaced host 5", "longboat cluster recover", "PASSED"] {
        assert!(text.contains(line), "{text}");
    }
    let checks = text.matches("keys linearizable            96 of 96").count();
    assert_eq!(checks, 3, "before the restore, after it, and after the recovery: {text}");
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "a successful run deletes its directory");
}

fn run(demo: &Path, dir: &Path, flags: &[&str]) -> Output {
    Command::new(demo).args(["--groups", "4", "--clients", "4"]).args(flags).arg("--dir").arg(dir).output().unwrap()
}
