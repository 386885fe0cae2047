//! Change streams on real hosts, for all three kinds of state machine.

mod generations;
mod machines;
mod splits;

use crate::cluster::{Cluster, PATIENCE, config, members, until};
use longboat::*;
use machines::{Kind, Plain, Shelved, Viewed};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tempfile::TempDir;

const GROUP: GroupId = GroupId(1);
/// The host, counted from 0, that never has a replica.
const OUTSIDE: usize = 3;

/// Three hosts with a group of kind `K`, and one without.
struct Fixture<K: Kind> {
    cluster: Cluster,
    disks: Vec<machines::Disk>,
    kind: std::marker::PhantomData<K>,
}

impl<K: Kind> Fixture<K> {
    fn start() -> Self {
        let mut cluster = Cluster::start(0, 0);
        cluster.add_host();
        let disks = (0..8).map(|_| Arc::new(Mutex::default())).collect();
        let fixture = Self { cluster, disks, kind: std::marker::PhantomData };
        (0..3).for_each(|i| fixture.start_replica(i, ReplicaStart::bootstrap(members())));
        fixture
    }

    fn start_replica(&self, i: usize, start: ReplicaStart) {
        let config = GroupConfig { entry_compression: Compression::Lz4, ..self.cluster.config(i, 1) };
        self.cluster.host(i).start_replica(start, config, || K::new(&self.disks[i])).unwrap();
    }

    fn group(&self, i: usize) -> Group<K::Machine> {
        self.cluster.host(i).group(GROUP).unwrap()
    }

    fn cursor(&self) -> Cursor {
        self.cluster.host(OUTSIDE).cursor(GROUP, "feed").unwrap()
    }

    fn create(&self) -> CursorInfo {
        self.cursor().create(CursorOptions::default(), PATIENCE).wait().unwrap()
    }

    fn put(&self, i: usize, values: std::ops::Range<u64>) {
        values.for_each(|value| put(&self.group(i), value));
    }

    /// Saves a snapshot of everything committed, and compacts the whole log.
    fn compact(&self, i: usize) {
        let index = until("a read index", || self.group(i).read_index(PATIENCE).unwrap().wait().ok());
        let options = SnapshotOptions::default().with_compaction_overhead(0);
        until("a snapshot", || self.group(i).request_snapshot(options.clone(), PATIENCE).ok()?.wait().ok());
        until("a compaction", || {
            let compacted = self.group(i).request_compaction(Some(index), PATIENCE).ok()?.wait().ok()?;
            (compacted.through >= index).then_some(())
        });
    }
}

/// Applies `value` exactly once. After an unknown outcome, the state shows whether it was applied.
fn put<S: Machine<Command = u64, Query = (), Answer = Vec<u64>>>(group: &Group<S>, value: u64) {
    until("a proposal", || match group.propose(value, PATIENCE).unwrap().wait() {
        Ok(_) => Some(()),
        Err(error) if !error.may_have_applied() => None,
        Err(_) => until("a read", || group.read((), PATIENCE).unwrap().wait().ok()).contains(&value).then_some(()),
    });
}

fn next(stream: &mut ChangeStream<u64>) -> Result<Change<u64>, StreamError> {
    stream.next_timeout(PATIENCE).expect("an item")
}

fn expect(stream: &mut ChangeStream<u64>, values: std::ops::Range<u64>) {
    values.for_each(|value| assert_eq!(next(stream).unwrap().kind, ChangeKind::Command(value)));
}

fn kinds(page: ChangePage<u64>) -> Vec<ChangeKind<u64>> {
    page.changes.into_iter().map(|change| change.kind).collect()
}

fn survives_leader_changes_compaction_and_restarts<K: Kind>() {
    let mut f = Fixture::<K>::start();
    f.put(0, 100..103);
    f.create();
    let mut stream = f.cursor().changes(PATIENCE);
    f.put(0, 0..5);
    expect(&mut stream, 0..5);
    stream.ack().wait().unwrap();

    // The stream's replica, or the leader, is lost with each of these.
    for i in 0..3 {
        f.cluster.abort(i);
        let values = 5 + i as u64..6 + i as u64;
        f.put((i + 1) % 3, values.clone());
        expect(&mut stream, values);
        f.cluster.open_empty(i);
        f.start_replica(i, ReplicaStart::Restart);
    }
    (0..3).for_each(|i| f.compact(i));
    f.put(1, 8..10);
    (0..4).for_each(|i| f.cluster.abort(i));
    assert_eq!(stream.find_map(Result::err), Some(StreamError::Closed));
    assert!(stream.next().is_none());
    (0..4).for_each(|i| f.cluster.open_empty(i));
    (0..3).for_each(|i| f.start_replica(i, ReplicaStart::Restart));

    assert_eq!(f.create().lag_changes, 5, "creating it again keeps its position");
    let mut stream = f.cursor().changes(PATIENCE);
    expect(&mut stream, 5..10);
    stream.ack().wait().unwrap();
    let page = f.cursor().read::<u64>(None, 10, PATIENCE).wait().unwrap();
    assert!(page.changes.is_empty() && page.at_end);
}

fn survives_the_replacement_of_every_replica<K: Kind>() {
    let mut f = Fixture::<K>::start();
    f.create();
    let (mut live, mut hosts) = (f.cursor().changes(PATIENCE), vec![0, 1, 2]);
    for step in 0..3 {
        let values = 4 * step..4 * step + 4;
        f.put(hosts[1], values.clone());
        hosts.iter().for_each(|&i| f.compact(i));
        let (old, new) = (hosts.remove(0), f.cluster.add_host());
        f.start_replica(new, ReplicaStart::Join);
        let (old_id, new_id) = (ReplicaId(old as u64 + 1), ReplicaId(new as u64 + 1));
        until("a replacement", || {
            f.group(hosts[0]).replace_replica(old_id, new_id, HostId(new_id.0), PATIENCE).unwrap().wait().ok()
        });
        f.cluster.close(old);
        hosts.push(new);
        expect(&mut live, values);
    }
    let first = f.group(hosts[2]).log_info(PATIENCE).unwrap().wait().unwrap().first;
    let mut resumed = f.cursor().changes(PATIENCE);
    assert!(next(&mut resumed).unwrap().position.index < first, "the new members never had this entry");
    expect(&mut resumed, 1..12);
}

fn reports_an_import_as_a_new_epoch<K: Kind>() {
    let mut f = Fixture::<K>::start();
    f.create();
    f.put(0, 0..2);
    let target = TempDir::new().unwrap();
    let exported = f.group(0).request_snapshot(SnapshotOptions::export_to(target.path()), PATIENCE).unwrap().wait();
    let Ok(SnapshotOutcome::Exported { index, dir }) = exported else { panic!("{exported:?}") };
    f.put(0, 2..6);
    let mut stream = f.cursor().changes(PATIENCE);
    expect(&mut stream, 0..6);

    (0..3).for_each(|i| f.cluster.close(i));
    let members = InitialMembers::voters([(ReplicaId(1), HostId(1))]);
    import_snapshots(&f.cluster.host_config(0), [Import::new(dir, ReplicaId(1), members)]).unwrap();
    f.cluster.open_empty(0);
    f.start_replica(0, ReplicaStart::Restart);
    f.put(0, 50..51);
    let change = next(&mut stream).unwrap();
    assert_eq!((change.kind, change.position), (ChangeKind::NewEpoch, StreamPosition::new(GroupEpoch(2), index)));
    expect(&mut stream, 50..51);
    let expected = [ChangeKind::Command(0), ChangeKind::Command(1), ChangeKind::NewEpoch, ChangeKind::Command(50)];
    assert_eq!(kinds(f.cursor().read(None, 10, PATIENCE).wait().unwrap()), expected);
}

fn a_new_group_starts_from_an_export_without_its_cursors<K: Kind>() {
    let (host, group, dir) = single::<K>();
    let cursor = created(&host, "feed", CursorOptions::default());
    put(&group, 1);
    let exported = group.request_snapshot(SnapshotOptions::export_to(dir.path()), PATIENCE).unwrap().wait();
    let Ok(SnapshotOutcome::Exported { dir, .. }) = exported else { panic!("{exported:?}") };
    let start = ReplicaStart::from_snapshot(dir, InitialMembers::voters([(ReplicaId(1), HostId(1))]));
    let config = GroupConfig { group: GroupId(2), replica: ReplicaId(1), ..GroupConfig::default() };
    let copy = host.start_replica(start, config, || K::new(&Arc::default())).unwrap();
    assert_eq!(host.cursors(GroupId(2), PATIENCE).wait(), Ok(Vec::new()));

    let own = host.cursor(GroupId(2), "feed").unwrap();
    own.create(CursorOptions::default(), PATIENCE).wait().unwrap();
    put(&copy, 2);
    assert_eq!(copy.read((), PATIENCE).unwrap().wait(), Ok(vec![1, 2]));
    expect(&mut own.changes(PATIENCE), 2..3);
    expect(&mut cursor.changes(PATIENCE), 1..2);
}

macro_rules! for_each_kind {
    ($($test:ident,)*) => {$(
        mod $test {
            #[test]
            fn exclusive() {
                super::$test::<super::Plain>();
            }

            #[test]
            fn concurrent() {
                super::$test::<super::Viewed>();
            }

            #[test]
            fn on_disk() {
                super::$test::<super::Shelved>();
            }
        }
    )*};
}

for_each_kind! {
    survives_leader_changes_compaction_and_restarts,
    survives_the_replacement_of_every_replica,
    reports_an_import_as_a_new_epoch,
    a_new_group_starts_from_an_export_without_its_cursors,
}

/// A new cluster of one host, with one group.
fn single<K: Kind>() -> (NodeHost, Group<K::Machine>, TempDir) {
    let dir = TempDir::new().unwrap();
    let host = NodeHost::open(config(&dir, 1)).unwrap();
    let config = GroupConfig { group: GROUP, replica: ReplicaId(1), ..GroupConfig::default() };
    let start = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
    let group = host.start_replica(start, config, || K::new(&Arc::default())).unwrap();
    (host, group, dir)
}

fn created(host: &NodeHost, name: &str, options: CursorOptions) -> Cursor {
    let cursor = host.cursor(GROUP, name).unwrap();
    cursor.create(options, PATIENCE).wait().unwrap();
    cursor
}

fn one_item_for_three_attempts<K: Kind>() {
    let (host, group, _dir) = single::<K>();
    let cursor = created(&host, "feed", CursorOptions::default());
    let mut session = group.register_session(PATIENCE).unwrap().wait().unwrap();
    let series = session.begin().unwrap();
    let attempt = || group.propose_in(&session, series, 7, PATIENCE).unwrap().wait().map(drop);
    assert_eq!((attempt(), attempt()), (Ok(()), Ok(())));
    assert!(group.close_session(session.id(), PATIENCE).unwrap().wait().unwrap());
    assert_eq!(attempt(), Err(RequestError::SessionExpired));
    assert_eq!(kinds(cursor.read(None, 10, PATIENCE).wait().unwrap()), [ChangeKind::Command(7)]);

    let log = group.query_entries(Index(1)..Index(u64::MAX), EntryLimits::default(), PATIENCE).unwrap().wait().unwrap();
    let count = |is: fn(&LogEntry) -> bool| log.clone().entries.into_iter().filter(is).count();
    assert_eq!((count(LogEntry::is_command), count(LogEntry::is_session)), (3, 2));
}

#[test]
fn a_command_its_retry_and_one_of_an_expired_session_are_one_item() {
    one_item_for_three_attempts::<Plain>();
    one_item_for_three_attempts::<Viewed>();
}

#[test]
fn a_cursor_past_its_bound_reports_a_gap_and_blocks_no_write() {
    let (host, group, _dir) = single::<Plain>();
    let short = created(&host, "short", CursorOptions::default().with_lag_bytes_max(500));
    let long = created(&host, "long", CursorOptions::default());
    let start = short.info(PATIENCE).wait().unwrap().position;
    (0..10).for_each(|value| put(&group, value));
    let mut stream = short.changes(PATIENCE);
    let error = next(&mut stream).unwrap_err();
    assert!(
        matches!(error, StreamError::Gap(Gap { group: GROUP, after, resume: None, .. }) if after == start),
        "{error}"
    );
    assert!(stream.next().is_none());
    let listed = host.cursors(GROUP, PATIENCE).wait().unwrap();
    let listed: Vec<_> = listed.iter().map(|c| (&*c.name, c.expired, c.lag_changes)).collect();
    assert_eq!(listed, [("long", false, 10), ("short", true, 0)]);
    expect(&mut long.changes(PATIENCE), 0..10);
}

#[test]
fn a_cursor_that_is_recreated_under_its_stream_reports_the_gap_and_continues() {
    let (host, group, _dir) = single::<Plain>();
    let cursor = created(&host, "feed", CursorOptions::default());
    let mut stream = cursor.changes(PATIENCE);
    put(&group, 0);
    expect(&mut stream, 0..1);
    cursor.delete(PATIENCE).wait().unwrap();
    put(&group, 1);
    let position = cursor.create(CursorOptions::default(), PATIENCE).wait().unwrap().position;
    put(&group, 2);
    assert!(matches!(next(&mut stream), Err(StreamError::Gap(gap)) if gap.resume == Some(position)));
    expect(&mut stream, 2..3);
}

#[test]
fn bad_input_gets_typed_errors_and_changes_nothing() {
    let (host, group, _dir) = single::<Plain>();
    for name in ["", "a b", "caf\u{e9}", "a\n", &"x".repeat(65)] {
        assert!(matches!(host.cursor(GROUP, name), Err(StreamError::InvalidName { .. })), "{name:?}");
    }
    let unknown = host.cursor(GROUP, "unknown").unwrap();
    let is_unknown = |error| matches!(error, Some(StreamError::UnknownCursor { group: GROUP, .. }));
    assert!(is_unknown(unknown.info(PATIENCE).wait().err()) && is_unknown(unknown.delete(PATIENCE).wait().err()));
    assert!(is_unknown(unknown.ack(StreamPosition::default(), PATIENCE).wait().err()));
    assert!(is_unknown(next(&mut unknown.changes(PATIENCE)).err()));
    for bound in [0, (128 << 20) + 1] {
        let options = CursorOptions::default().with_lag_bytes_max(bound);
        assert_eq!(unknown.create(options, PATIENCE).wait(), Err(StreamError::InvalidBound(bound)));
    }
    assert_eq!(host.cursors(GroupId(9), PATIENCE).wait(), Err(StreamError::UnknownGroup(GroupId(9))));
    assert_eq!(host.cursors(GROUP, PATIENCE).wait(), Ok(Vec::new()));

    let cursor = created(&host, &"x".repeat(64), CursorOptions::default());
    put(&group, u64::MAX);
    let ahead = StreamPosition::new(GroupEpoch(1), Index(1000));
    assert_eq!(cursor.ack(ahead, PATIENCE).wait(), Err(StreamError::PositionAhead(GROUP)));
    assert_eq!(cursor.read::<u64>(Some(ahead), 1, PATIENCE).wait(), Err(StreamError::PositionAhead(GROUP)));
    let Some(Err(StreamError::Decode { position, .. })) = cursor.changes::<String>(PATIENCE).next() else { panic!() };
    assert_eq!(cursor.info(PATIENCE).wait().unwrap().lag_changes, 1);
    assert_eq!(cursor.ack(position, PATIENCE).wait().unwrap().lag_changes, 0);

    (1..64).for_each(|n| drop(created(&host, &n.to_string(), CursorOptions::default())));
    assert_eq!(unknown.create(CursorOptions::default(), PATIENCE).wait(), Err(StreamError::TooManyCursors(GROUP)));
}

#[test]
fn a_stream_wakes_its_task_for_a_new_change() {
    struct Notify(mpsc::Sender<()>);
    impl Wake for Notify {
        fn wake(self: Arc<Self>) {
            let _ = self.0.send(());
        }
    }
    let (host, group, _dir) = single::<Plain>();
    let mut stream = created(&host, "feed", CursorOptions::default()).changes::<u64>(PATIENCE);
    let (sender, woken) = mpsc::channel();
    let waker = Waker::from(Arc::new(Notify(sender)));
    let mut poll = || futures_core::Stream::poll_next(Pin::new(&mut stream), &mut Context::from_waker(&waker));
    assert!(poll().is_pending());
    put(&group, 5);
    let change = loop {
        woken.recv_timeout(PATIENCE).unwrap();
        if let Poll::Ready(item) = poll() {
            break item.unwrap().unwrap();
        }
    };
    assert_eq!((change.group, change.kind), (GROUP, ChangeKind::Command(5)));
    assert!(stream.next_timeout(Duration::ZERO).is_none() && !stream.is_ended());
}

#[test]
fn a_snapshot_has_the_released_format_again_once_the_last_cursor_is_deleted() {
    let (host, group, dir) = single::<Shelved>();
    let state_bytes = || {
        let exported = group.request_snapshot(SnapshotOptions::export_to(dir.path()), PATIENCE).unwrap().wait();
        let Ok(SnapshotOutcome::Exported { dir, .. }) = exported else { panic!("{exported:?}") };
        inspect_snapshot(&dir).unwrap().state_bytes
    };
    put(&group, 1);
    let before = state_bytes();
    let cursor = created(&host, "feed", CursorOptions::default());
    assert!(state_bytes() > before);
    cursor.delete(PATIENCE).wait().unwrap();
    assert_eq!((before, state_bytes()), (16, 16), "only the state machine's own bytes");
}
