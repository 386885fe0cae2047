//! Backups of a range store in a bucket of a real S3 server.

use crate::backup_rows::read;
use crate::from_backup::restore;
use crate::strict::{founded, strict};
use crate::support::*;
use longboat::*;
use longboat_ranges::{BackupRows, Row, Span};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use testkit::s3::{Fault, with_s3};
use testkit::*;

const URL: &str = "s3://backups/p";

/// Returns a cluster with two ranges, of which the second takes three parts to upload, and its rows.
fn large() -> (Hosts, Vec<Row>) {
    let (hosts, mut rows) = founded();
    kv(&hosts[1]).split_at(key(300)).wait().unwrap();
    rows.extend(fill(&kv(&hosts[1]), 300..600, 60_000));
    (hosts, rows)
}

fn assert_restores(backup: &Path, rows: &[Row]) {
    assert!(verify_backup(backup, |_| ControlFlow::Continue(())).unwrap().corrupt.is_empty());
    let new = Hosts::start(1, strict);
    let _ = restore(&new[1], backup).unwrap();
    assert!(collect(kv(&new[1]).scan(..)) == rows);
}

#[test]
fn a_backup_restores_from_a_bucket_and_after_a_copy_in_either_direction() {
    with_s3(|s3| {
        let ((hosts, rows), copy, local) = (large(), temp_dir(), temp_dir());
        back_up_whole(&hosts, URL.as_ref());
        assert_restores(URL.as_ref(), &rows);
        s3.download("p", copy.path());
        assert_restores(copy.path(), &rows);
        back_up_whole(&hosts, local.path());
        s3.upload(local.path(), "copy");
        assert_restores("s3://backups/copy".as_ref(), &rows);

        // The client's own runtime also works inside the caller's runtime.
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        assert!(runtime.block_on(async { read(URL, key(290)..key(590)) }).unwrap() == rows[290..590]);
    });
}

#[test]
fn a_fault_within_an_export_fails_the_call_and_leaves_no_upload_behind() {
    with_s3(|s3| {
        let (hosts, rows) = large();
        let denied = Fault::Refuse(403, "AccessDenied");
        let is_later_part = |request: &str| request.contains("partNumber=") && !request.contains("partNumber=1");
        s3.inject(move |request| if is_later_part(request) { denied } else { Fault::None });
        let backup = hosts[1].cluster().backup(URL, BackupOptions::default(), |_| ControlFlow::Continue(()));
        assert_has(&backup.wait().unwrap_err().to_string(), "access is denied");
        assert_eq!(s3.open_uploads(), [""; 0]);
        assert_has(&read(URL, ..).unwrap_err().detail, "is unfinished");

        s3.inject(|_| Fault::None);
        back_up_whole(&hosts, URL.as_ref());
        let mut found = BackupRows::open(URL, "kv", Span::from(key(300)..)).unwrap();
        assert!(found.next().unwrap().unwrap() == rows[300]);
        s3.inject(move |_| denied);
        assert_has(&found.last().unwrap().unwrap_err().detail, "access is denied");
    });
}

#[test]
fn restores_from_a_silent_bucket_stall_neither_the_replicas_nor_the_closing_of_their_host() {
    with_s3(|s3| {
        let (mut hosts, _) = founded();
        let is_asked = Arc::new(AtomicBool::new(false));
        let asked = Arc::clone(&is_asked);
        s3.inject(move |_| {
            asked.store(true, Ordering::Relaxed);
            Fault::Silent
        });
        let restores = Vec::from_iter((0..8).map(|_| hosts[1].cluster().restore(URL, OnlineRestoreOptions::default())));
        wait_for("a request", || is_asked.load(Ordering::Relaxed));
        // The child needs its replica on host 1, which the snapshot pool starts.
        hosts.abort(3);
        kv(&hosts[1]).split_at(key(300)).wait().unwrap();
        kv(&hosts[1]).put(key(301), "1").wait().unwrap();
        hosts.close(1);
        let is_closed = |outcome: &Result<_, _>| matches!(outcome, Err(OnlineRestoreError::Closed));
        assert!(restores.into_iter().map(|restore| restore.wait()).filter(is_closed).count() >= 4);
    });
}
