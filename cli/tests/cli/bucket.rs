//! Cluster backups in a bucket of a real S3 server. The hosts and the commands share one environment.

use crate::cluster::{administered, json, on, refusal, text};
use crate::{expect, json_of, run, said};
use longboat::*;
use std::ops::ControlFlow;
use std::process::{Command, Output};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use testkit::s3::{CREDENTIAL_MARK, Fault, with_s3};
use testkit::*;

const GROUPS: u64 = 6;
const URL: &str = "s3://backups/daily/2027-01-04T10:00+01:00";
const PREFIX: &str = "daily/2027-01-04T10%3A00%2B01%3A00";
/// For the tests that name objects.
const BACKUP: &str = "cluster backup --to s3://backups/p";

fn empty_hosts() -> Hosts {
    Hosts::with_default_timing(3, |setup| {
        administered(setup);
        setup.options.cluster.strict = true;
        setup.factory::<Sum>("sum");
    })
}

/// Each group's sum is its ID. Host 1 has no replica of the groups with odd IDs.
fn cluster() -> Hosts {
    let hosts = empty_hosts();
    text(hosts.dir(1), "cluster init --new");
    text(hosts.dir(1), "cluster set --balance off --repair-after off");
    for group in 1..=GROUPS {
        hosts.create(GroupId(group), "sum", if group % 2 == 0 { &[1, 2, 3] } else { &[2] }).unwrap();
        hosts.put::<Sum>(2, GroupId(group), group);
    }
    hosts
}

fn verify(url: &str) -> Output {
    run(&["backup", "verify", url])
}

/// Starts a backup, which holds its lock and has exported nothing until the sender is dropped.
pub(crate) fn held_backup(host: &NodeHost, url: &str) -> (PendingBackup, mpsc::Sender<()>) {
    let ((reached, has_reached), (hold, held)) = (mpsc::channel(), mpsc::channel());
    let backup = host.cluster().backup(url, BackupOptions::default(), move |at| {
        if at.phase == BackupPhase::Export && reached.send(()).is_ok() {
            _ = held.recv();
        }
        ControlFlow::Continue(())
    });
    has_reached.recv().unwrap();
    (backup, hold)
}

#[test]
fn a_backup_is_taken_verified_and_restored() {
    with_s3(|s3| {
        let (hosts, requests) = (cluster(), Arc::new(Mutex::new(Vec::new())));
        let (dir, seen) = (hosts.dir(1), Arc::clone(&requests));
        s3.inject(move |request| {
            seen.lock().unwrap().push(request.to_owned());
            Fault::None
        });
        let report = json(dir, &format!("cluster backup --to {URL}/"));
        assert_eq!((&report["complete"], &report["groups"]), (&true.into(), &GROUPS.into()));
        let is_content = |request: &&String| request.starts_with("PUT") && !request.contains("/LOCK");
        assert_has(requests.lock().unwrap().iter().rfind(is_content).unwrap(), "/manifest ");
        assert_eq!(s3.keys(PREFIX).len() as u64, 3 + 2 * GROUPS, "{:?}", s3.keys(PREFIX));
        wait_for("empty spools", || (1..=3).all(|id| !has_files(&hosts.dir(id).join("exports"))));
        expect(&verify(URL), true, "6 intact, 0 corrupt");
        expect(&run(&["backup", "inspect", URL]), true, "group 6: index");
        assert_has(&refusal(hosts.dir(2), &format!("cluster backup --to {URL}")), "already holds a finished backup");

        text(dir, "cluster delete-group 2 --yes");
        assert_has(&text(hosts.dir(3), &format!("cluster restore --from {URL} --groups 2")), "1 restored");
        assert_eq!(hosts.read::<Sum>(2, GroupId(2)), 2);

        let new = empty_hosts();
        text(new.dir(1), &format!("cluster init --new --from {URL}"));
        for group in 1..=GROUPS {
            assert_eq!(new.read::<Sum>(new.holders(GroupId(group))[0], GroupId(group)), group);
        }
    });
}

#[test]
fn a_missing_denied_or_foreign_bucket_is_named_and_no_credential_is_shown() {
    with_s3(|s3| {
        let (hosts, new, out) = (cluster(), empty_hosts(), temp_dir());
        let dir = hosts.dir(1);
        let refuses_all = |url: &str, reason: &str| {
            for said in [
                refusal(dir, &format!("cluster backup --to {url}")),
                refusal(dir, &format!("cluster restore --from {url}")),
                refusal(new.dir(1), &format!("cluster init --new --from {url}")),
                said(&verify(url)),
            ] {
                assert!(said.contains(reason) && !said.contains(CREDENTIAL_MARK), "{said}");
            }
        };
        refuses_all("s3://mistyped/p", "the bucket does not exist");
        refuses_all("s3://mistyped/p", "s3://mistyped/p");
        refuses_all(&format!("s3://id:{CREDENTIAL_MARK}@backups/p"), "come from the environment");
        refuses_all(&format!("https://id:{CREDENTIAL_MARK}@backups/p"), "is a URL");
        expect(&verify("s3://backups/p"), false, "s3://backups/p/manifest: there is no such object");
        s3.put("other/file", b"kept");
        assert_has(&refusal(dir, "cluster backup --to s3://backups/other"), "is not empty");
        assert_eq!(s3.keys("other"), ["other/file"]);

        let verify_with = |name: &str| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_longboat"));
            said(&command.args(["backup", "verify", URL]).env(name, CREDENTIAL_MARK).output().unwrap())
        };
        assert_has(&verify_with("AWS_SECRET_ACCESS_KEY"), "(HTTP 403, SignatureDoesNotMatch)");
        s3.inject(|_| Fault::Refuse(403, "AccessDenied"));
        refuses_all(URL, "access is denied");
        let denied = verify_with("AWS_SESSION_TOKEN");
        assert!(denied.contains("access is denied") && !denied.contains(CREDENTIAL_MARK), "{denied}");
        assert!(new.iter().all(|host| host.cluster().record().is_none()));

        s3.inject(|_| Fault::Ignore("if-"));
        assert_has(&refusal(dir, BACKUP), "ignores conditional writes");

        let bundle = out.path().join("bundle.tar");
        text(dir, &format!("cluster debug-bundle --to {}", bundle.display()));
        assert!(!String::from_utf8_lossy(&std::fs::read(bundle).unwrap()).contains(CREDENTIAL_MARK));
    });
}

#[test]
fn brief_faults_are_ridden_out_and_lasting_throttling_is_reported() {
    with_s3(|s3| {
        let hosts = cluster();
        // Each kind of request meets each fault once. The repeat of a conditional write finds that it has succeeded.
        let mut counts = std::collections::BTreeMap::new();
        s3.inject(move |request| {
            let kind = request.replace(|c: char| c.is_ascii_digit(), "");
            match *counts.entry(kind).and_modify(|count| *count += 1).or_insert(0) {
                0 => Fault::LoseReply,
                1 => Fault::Refuse(503, "SlowDown"),
                _ => Fault::None,
            }
        });
        text(hosts.dir(1), BACKUP);
        expect(&verify("s3://backups/p"), true, "6 intact");

        s3.inject(|request| if request.contains("snapshot") { Fault::Refuse(503, "SlowDown") } else { Fault::None });
        let throttled = said(&verify("s3://backups/p"));
        assert!(throttled.contains("keeps throttling") && !throttled.contains("corrupt"), "{throttled}");
    });
}

#[test]
fn a_backup_that_is_cut_off_is_unfinished_and_another_host_resumes_it() {
    with_s3(|s3| {
        let (hosts, mut exports) = (cluster(), 0);
        // The third export keeps only its first file, and the lock is not released.
        s3.inject(move |request| {
            exports += usize::from(request.starts_with("PUT") && request.contains("snapshot.meta"));
            if exports < 3 { Fault::None } else { Fault::Cut }
        });
        assert_has(&refusal(hosts.dir(1), BACKUP), "the connection to the S3 server has failed");
        s3.inject(|_| Fault::None);
        expect(&verify("s3://backups/p"), false, "is unfinished");
        assert_has(&refusal(hosts.dir(2), "cluster restore --from s3://backups/p"), "is unfinished");
        assert!(!s3.get("p/LOCK").is_empty());

        assert_eq!(json(hosts.dir(2), BACKUP)["groups_reused"], 2);
        expect(&verify("s3://backups/p"), true, "6 intact");
        assert_eq!(s3.keys("p").len() as u64, 3 + 2 * GROUPS, "{:?}", s3.keys("p"));
    });
}

#[test]
fn a_second_backup_to_a_prefix_is_refused() {
    with_s3(|_| {
        let (hosts, other) = (cluster(), cluster());
        let (first, hold) = held_backup(&hosts[1], "s3://backups/p");
        for dir in [hosts.dir(2), other.dir(1)] {
            assert_eq!(json_of(&on(dir, &format!("{BACKUP} --json")))["error"]["kind"], "in_use");
        }
        drop(hold);
        assert!(first.wait().unwrap().manifest.is_complete());
        expect(&verify("s3://backups/p"), true, "6 intact");
    });
}

#[test]
fn a_backup_that_was_overtaken_writes_no_manifest_and_then_no_export() {
    with_s3(|s3| {
        let hosts = cluster();
        let (paused, hold) = held_backup(&hosts[1], "s3://backups/p");
        s3.put("p/manifest", b"of another backup");
        drop(hold);
        assert!(matches!(paused.wait(), Err(BackupError::InUse(_))));
        assert_eq!(s3.get("p/manifest"), b"of another backup");

        let (paused, hold) = held_backup(&hosts[1], "s3://backups/q");
        s3.put("q/LOCK", b"another backup");
        // A backup trusts its last renewal for this long.
        std::thread::sleep(Duration::from_secs(10));
        drop(hold);
        assert!(matches!(paused.wait(), Err(BackupError::InUse(_))));
        assert_eq!((s3.keys("q/groups"), s3.get("q/LOCK")), (Vec::new(), b"another backup".to_vec()));
    });
}

#[test]
fn verify_names_each_missing_empty_or_changed_object() {
    with_s3(|s3| {
        let hosts = cluster();
        text(hosts.dir(1), BACKUP);
        let files = Vec::from_iter(s3.keys("p").into_iter().filter(|key| key.ends_with("snapshot.bin")));
        let mut changed = s3.get(&files[2]);
        let middle = changed.len() / 2;
        changed[middle] ^= 1;
        s3.delete(&files[0]);
        s3.put(&files[1], b"");
        s3.put(&files[2], &changed);
        expect(&verify("s3://backups/p"), false, "3 intact, 3 corrupt");
    });
}

#[test]
fn a_restore_outlasts_its_timeout_while_it_reads_and_times_out_once_it_stalls() {
    with_s3(|s3| {
        let (hosts, new) = (cluster(), empty_hosts());
        text(hosts.dir(1), BACKUP);
        text(hosts.dir(1), "cluster delete-group 2 --yes");
        s3.inject(|request| if request.contains("snapshot") { Fault::Silent } else { Fault::None });
        let stalled = refusal(hosts.dir(1), "cluster restore --from s3://backups/p --groups 2 --timeout 1s");
        assert_has(&stalled, "no progress for 1s");

        // The relay passes one request at a time. The twelve requests of the verification alone outlast the timeout.
        let mut delayed = 0..2 * GROUPS;
        s3.inject(move |request| {
            if request.contains("snapshot") && delayed.next().is_some() {
                std::thread::sleep(Duration::from_secs(2));
            }
            Fault::None
        });
        text(new.dir(1), "cluster init --new --from s3://backups/p --timeout 20s");
    });
}
