//! A smaller run of `make demo-scale`, and its behaviour when it fails.

use longboat::{AdminClient, AdminError};
use longboat_drivers::DEADLINE;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

const DEMO: &str = env!("CARGO_BIN_EXE_demo_scale");

#[test]
fn a_failed_run_keeps_its_logs_and_leaves_no_host_running() {
    // The demo runs the programs in its own directory. The substitute `longboat` there only makes certificates, so the
    // demo fails with three hosts running.
    let programs = tempfile::tempdir_in(Path::new(DEMO).parent().unwrap()).unwrap();
    std::fs::hard_link(DEMO, programs.path().join("demo_scale")).unwrap();
    std::fs::hard_link(Path::new(DEMO).with_file_name("range_redis"), programs.path().join("range_redis")).unwrap();
    let script = programs.path().join("longboat");
    std::fs::write(&script, "#!/bin/sh\n[ \"$1\" = cert ] && exec \"${0%/*}/../longboat\" \"$@\"\n").unwrap();
    std::fs::set_permissions(script, PermissionsExt::from_mode(0o700)).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let output = run(&programs.path().join("demo_scale"), dir.path());
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{errors}");
    assert!(errors.contains("FAILED") && errors.contains("`longboat cluster init"), "{errors}");

    let kept = std::fs::read_dir(&dir).unwrap().next().unwrap().unwrap().path();
    assert!(errors.contains(kept.to_str().unwrap()), "{errors}");
    for host in 1..=3 {
        assert!(kept.join(format!("host-{host}.log")).exists());
        let admin = AdminClient::new(kept.join(format!("data-{host}")));
        let status = admin.request(&serde_json::json!({ "command": "status" }), DEADLINE, drop);
        assert!(matches!(status, Err(AdminError::NotListening { .. })), "host {host}: {status:?}");
    }
}

#[test]
fn a_cluster_grows_splits_and_shrinks_without_losing_data() {
    let dir = tempfile::tempdir().unwrap();
    let output = run(Path::new(DEMO), dir.path());
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    for line in ["by itself", "replaced host 5", "their ranges merge", "longboat cluster recover", "PASSED"] {
        assert!(text.contains(line), "{text}");
    }
    let checks = text.matches("keys linearizable            96 of 96").count();
    assert_eq!(checks, 3, "before the restore, after it, and after the recovery: {text}");
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "a successful run deletes its directory");
}

fn run(demo: &Path, dir: &Path) -> Output {
    Command::new(demo).args(["--groups", "4", "--clients", "4"]).arg("--dir").arg(dir).output().unwrap()
}
