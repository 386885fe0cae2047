//! The rows of a span are read from a backup.

use crate::merge_recovery::back_up_available;
use crate::strict::founded;
use crate::support::*;
use longboat::*;
use longboat_ranges::{BackupRows, Error, ErrorKind, Kv, Row, Span};
use std::path::Path;
use std::time::Duration;
use testkit::*;

pub(crate) fn read(backup: impl AsRef<Path>, span: impl Into<Span>) -> Result<Vec<Row>, Error> {
    BackupRows::open(backup, "kv", span)?.collect()
}

/// Returns a cluster whose 300 rows are in three equal ranges, and those rows.
fn divided() -> (Hosts, Vec<Row>) {
    let (hosts, rows) = founded();
    // In this order, the groups' IDs are not in the order of their keys.
    [200, 100].into_iter().for_each(|number| kv(&hosts[1]).split_at(key(number)).wait().unwrap());
    (hosts, rows)
}

#[test]
fn deleted_rows_are_read_from_a_backup_and_written_back() {
    let ((hosts, rows), dir) = (divided(), temp_dir());
    let kv = kv(&hosts[2]);
    back_up_whole(&hosts, dir.path());
    for (from, to) in [(0, 300), (0, 100), (100, 200), (99, 201), (150, 151), (150, 150)] {
        assert_eq!(read(&dir, key(from)..key(to)).unwrap(), rows[from..to]);
    }
    assert_eq!(read(&dir, ..).unwrap(), rows);
    assert_eq!(read(&dir, key(300)..).unwrap(), []);
    assert_eq!(BackupRows::open(&dir, "k", ..).unwrap_err().kind, ErrorKind::UnknownKeySpace);
    assert_eq!(BackupRows::open_of::<Lists>(&dir, "kv", ..).unwrap_err().kind, ErrorKind::Invalid);

    let mut skipping = BackupRows::open_of::<Kv>(&dir, "kv", ..).unwrap();
    // Within an export, backwards, past an export, and past the end.
    for (to, next) in [(10, Some(10)), (50, Some(50)), (20, Some(51)), (250, Some(250)), (300, None)] {
        skipping.skip_to(key(to));
        assert_eq!(skipping.next().transpose().unwrap().as_ref(), next.map(|next| &rows[next]));
    }

    rows[95..105].iter().for_each(|(key, _)| assert!(kv.delete(key.clone()).wait().unwrap()));
    let lost = BackupRows::open(&dir, "kv", key(95)..key(105)).unwrap();
    assert!(!lost.is_stale());
    lost.map(Result::unwrap).for_each(|(key, value)| kv.put(key, value).wait().unwrap());
    assert_eq!(collect(kv.scan(..)), rows);
}

#[test]
fn a_missing_or_corrupt_export_fails_only_the_spans_that_need_it() {
    let ((hosts, rows), whole, partial) = (divided(), temp_dir(), temp_dir());
    let middle = range_of(&kv(&hosts[1]), &key(100)).group;
    back_up_whole(&hosts, whole.path());
    let export = inspect_backup(&whole).unwrap().groups.into_iter().find(|export| export.group == middle).unwrap();
    flip_a_bit(&export.export_dir(whole.path()).join("snapshot.bin"));
    hosts.iter().for_each(|host| drop(host.stop_replica(middle)));
    wait_for("a backup of the other ranges", || {
        back_up_available(&hosts, partial.path(), Duration::from_secs(1)).groups.len() == 2
    });

    for (dir, problem) in [(&whole, "corrupt"), (&partial, "lacks the range")] {
        assert_eq!(read(dir, ..key(100)).unwrap(), rows[..100]);
        assert_eq!(read(dir, key(200)..).unwrap(), rows[200..]);
        for span in [Span::ALL, Span::key(key(150)), Span::from(key(50)..key(150)), Span::from(key(150)..)] {
            assert_has(&read(dir, span).unwrap_err().detail, problem);
        }
    }
}
