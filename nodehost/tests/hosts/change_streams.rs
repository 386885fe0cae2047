//! Change streams on real hosts, for all three kinds of state machine.

mod generations;
mod splits;

use longboat::*;
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tempfile::TempDir;
use testkit::*;

const GROUP: GroupId = GroupId(1);
/// The host that never has a replica.
const OUTSIDE: u64 = 4;

trait Kind: TestMachine<Query = (), Answer = Vec<u64>> {}

impl<K: TestMachine<Query = (), Answer = Vec<u64>>> Kind for K {}

/// Starts three hosts with a compressed group of kind `K`, and a fourth host without a replica. Also returns the fourth
/// host's handle to a cursor that does not exist yet.
fn start<K: Kind>() -> (Groups<K>, Cursor) {
    let mut cluster = Groups::of_kind(0, 0, |_| {});
    cluster.template.entry_compression = Compression::Lz4;
    cluster.add_host();
    let cursor = feed(&cluster);
    (cluster.with_groups(1), cursor)
}

fn feed(hosts: &Hosts) -> Cursor {
    hosts[OUTSIDE].cursor(GROUP, "feed").unwrap()
}

fn create(cursor: &Cursor) -> CursorInfo {
    cursor.create(CursorOptions::default(), TIMEOUT).wait().unwrap()
}

fn put_all<K: Kind>(cluster: &Groups<K>, id: u64, values: std::ops::Range<u64>) {
    values.for_each(|value| put(&cluster.group(id, 1), value));
}

/// Saves a snapshot of everything committed, and compacts the whole log.
fn compact<K: Kind>(group: &Group<K>) {
    let index = until("a read index", || group.read_index(TIMEOUT).unwrap().wait().ok());
    let options = SnapshotOptions::default().with_compaction_overhead(0);
    until("a snapshot", || group.request_snapshot(options.clone(), TIMEOUT).ok()?.wait().ok());
    let compact = || group.request_compaction(Some(index), TIMEOUT).ok()?.wait().ok();
    until("a compaction", || compact().filter(|compacted| compacted.through >= index));
}

/// A new cluster of one host, with one group.
fn single<K: Kind>() -> (NodeHost, Group<K>, TempDir) {
    let dir = temp_dir();
    let host = NodeHost::open(host_config(&dir, 1)).unwrap();
    let group = start_alone(&host, 1, K::probed(&Probe::default()));
    (host, group, dir)
}

/// Applies `value` exactly once. After an unknown outcome, the state shows whether it was applied.
fn put<S: Machine<Command = u64, Query = (), Answer = Vec<u64>>>(group: &Group<S>, value: u64) {
    until("a proposal", || match group.propose(value, TIMEOUT).unwrap().wait() {
        Ok(_) => Some(()),
        Err(error) if !error.may_have_applied() => None,
        Err(_) => read(group).contains(&value).then_some(()),
    });
}

fn next(stream: &mut ChangeStream<u64>) -> Result<Change<u64>, StreamError> {
    stream.next_timeout(TIMEOUT).expect("an item")
}

fn expect(stream: &mut ChangeStream<u64>, values: std::ops::Range<u64>) {
    values.for_each(|value| assert_eq!(next(stream).unwrap().kind, ChangeKind::Command(value)));
}

fn kinds(page: ChangePage<u64>) -> Vec<ChangeKind<u64>> {
    page.changes.into_iter().map(|change| change.kind).collect()
}

fn survives_leader_changes_compaction_and_restarts<K: Kind>() {
    let (mut cluster, cursor) = start::<K>();
    put_all(&cluster, 1, 100..103);
    create(&cursor);
    let mut stream = cursor.changes(TIMEOUT);
    put_all(&cluster, 1, 0..5);
    expect(&mut stream, 0..5);
    stream.ack().wait().unwrap();

    // Each host is aborted in turn, so the test loses the stream's replica and also the leader.
    for id in 1..=3 {
        cluster.abort(id);
        put_all(&cluster, nth_after(id, 1), 4 + id..5 + id);
        expect(&mut stream, 4 + id..5 + id);
        cluster.open(id);
    }
    (1..=3).for_each(|id| compact(&cluster.group(id, 1)));
    put_all(&cluster, 2, 8..10);
    (1..=4).for_each(|id| cluster.abort(id));
    assert_eq!(stream.find_map(Result::err), Some(StreamError::Closed));
    assert!(stream.next().is_none());
    cluster.hosts.open(OUTSIDE);
    (1..=3).for_each(|id| cluster.open(id));

    let cursor = feed(&cluster);
    assert_eq!(create(&cursor).lag_changes, 5, "creating it again keeps its position");
    let mut stream = cursor.changes(TIMEOUT);
    expect(&mut stream, 5..10);
    stream.ack().wait().unwrap();
    let page = feed(&cluster).read::<u64>(None, 10, TIMEOUT).wait().unwrap();
    assert!(page.changes.is_empty() && page.at_end);
}

fn survives_the_replacement_of_every_replica<K: Kind>() {
    let (mut cluster, cursor) = start::<K>();
    create(&cursor);
    let (mut live, mut hosts) = (cursor.changes(TIMEOUT), vec![1, 2, 3]);
    for values in [0..4, 4..8, 8..12] {
        put_all(&cluster, hosts[1], values.clone());
        hosts.iter().for_each(|&id| compact(&cluster.group(id, 1)));
        let (old, new) = (hosts.remove(0), cluster.add_host());
        cluster.join(new, 1, new).unwrap();
        let stays = cluster.group(hosts[0], 1);
        let replace = || stays.replace_replica(ReplicaId(old), ReplicaId(new), HostId(new), TIMEOUT);
        until("a replacement", || replace().unwrap().wait().ok());
        cluster.close(old);
        hosts.push(new);
        expect(&mut live, values);
    }
    let first = cluster.group(hosts[2], 1).log_info(TIMEOUT).unwrap().wait().unwrap().first;
    let mut resumed = feed(&cluster).changes(TIMEOUT);
    assert!(next(&mut resumed).unwrap().position.index < first, "the new members never had this entry");
    expect(&mut resumed, 1..12);
}

fn reports_a_rollback_as_a_new_epoch<K: Kind>() {
    let ((cluster, cursor), target) = (start::<K>(), temp_dir());
    create(&cursor);
    put_all(&cluster, 1, 0..2);
    let dir = export(&cluster.group(1, 1), &target);
    let index = inspect_snapshot(&dir).unwrap().meta.pos.index;
    put_all(&cluster, 1, 2..6);
    let mut stream = cursor.changes(TIMEOUT);
    expect(&mut stream, 0..6);

    cluster.roll_back(GROUP, dir, &[1]);
    cluster.start_replica(1, 1).unwrap();
    put_all(&cluster, 1, 50..51);
    let change = next(&mut stream).unwrap();
    assert_eq!((change.kind, change.position), (ChangeKind::NewEpoch, StreamPosition::new(GroupEpoch(2), index)));
    expect(&mut stream, 50..51);
    let expected = [ChangeKind::Command(0), ChangeKind::Command(1), ChangeKind::NewEpoch, ChangeKind::Command(50)];
    assert_eq!(kinds(feed(&cluster).read(None, 10, TIMEOUT).wait().unwrap()), expected);
}

fn a_new_group_starts_from_an_export_without_its_cursors<K: Kind>() {
    let (host, group, dir) = single::<K>();
    let cursor = created(&host, "feed", CursorOptions::default());
    put(&group, 1);
    let start = ReplicaStart::from_snapshot(export(&group, &dir), voters([1]));
    let copy = host.start_replica(start, group_config(2, 1), || K::probed(&Probe::default())).unwrap();
    assert_eq!(host.cursors(GroupId(2), TIMEOUT).wait(), Ok(Vec::new()));

    let own = host.cursor(GroupId(2), "feed").unwrap();
    own.create(CursorOptions::default(), TIMEOUT).wait().unwrap();
    put(&copy, 2);
    assert_eq!(copy.read((), TIMEOUT).unwrap().wait(), Ok(vec![1, 2]));
    expect(&mut own.changes(TIMEOUT), 2..3);
    expect(&mut cursor.changes(TIMEOUT), 1..2);
}

for_each_kind! {
    List:
    survives_leader_changes_compaction_and_restarts,
    survives_the_replacement_of_every_replica,
    reports_a_rollback_as_a_new_epoch,
    a_new_group_starts_from_an_export_without_its_cursors,
}

fn created(host: &NodeHost, name: &str, options: CursorOptions) -> Cursor {
    let cursor = host.cursor(GROUP, name).unwrap();
    cursor.create(options, TIMEOUT).wait().unwrap();
    cursor
}

fn one_item_for_three_attempts<K: Kind>() {
    let (host, group, _dir) = single::<K>();
    let cursor = created(&host, "feed", CursorOptions::default());
    let mut session = group.register_session(TIMEOUT).unwrap().wait().unwrap();
    let series = session.begin().unwrap();
    let attempt = || group.propose_in(&session, series, 7, TIMEOUT).unwrap().wait().map(drop);
    assert_eq!((attempt(), attempt()), (Ok(()), Ok(())));
    assert!(group.close_session(session.id(), TIMEOUT).unwrap().wait().unwrap());
    assert_eq!(attempt(), Err(RequestError::SessionExpired));
    assert_eq!(kinds(cursor.read(None, 10, TIMEOUT).wait().unwrap()), [ChangeKind::Command(7)]);

    let log = group.query_entries(Index(1)..Index(u64::MAX), EntryLimits::default(), TIMEOUT).unwrap().wait().unwrap();
    let count = |is: fn(&LogEntry) -> bool| log.clone().entries.into_iter().filter(is).count();
    assert_eq!((count(LogEntry::is_command), count(LogEntry::is_session)), (3, 2));
}

#[test]
fn a_command_its_retry_and_one_of_an_expired_session_are_one_item() {
    one_item_for_three_attempts::<List>();
    one_item_for_three_attempts::<Viewed<List>>();
}

#[test]
fn a_cursor_past_its_bound_reports_a_gap_and_blocks_no_write() {
    let (host, group, _dir) = single::<List>();
    let short = created(&host, "short", CursorOptions::default().with_lag_bytes_max(500));
    let long = created(&host, "long", CursorOptions::default());
    let start = short.info(TIMEOUT).wait().unwrap().position;
    (0..10).for_each(|value| put(&group, value));
    let mut stream = short.changes(TIMEOUT);
    let error = next(&mut stream).unwrap_err();
    assert!(
        matches!(error, StreamError::Gap(Gap { group: GROUP, after, resume: None, .. }) if after == start),
        "{error}"
    );
    assert!(stream.next().is_none());
    let listed = host.cursors(GROUP, TIMEOUT).wait().unwrap();
    let listed: Vec<_> = listed.iter().map(|c| (&*c.name, c.expired, c.lag_changes)).collect();
    assert_eq!(listed, [("long", false, 10), ("short", true, 0)]);
    expect(&mut long.changes(TIMEOUT), 0..10);
}

#[test]
fn a_cursor_that_is_recreated_under_its_stream_reports_the_gap_and_continues() {
    let (host, group, _dir) = single::<List>();
    let cursor = created(&host, "feed", CursorOptions::default());
    let mut stream = cursor.changes(TIMEOUT);
    put(&group, 0);
    expect(&mut stream, 0..1);
    cursor.delete(TIMEOUT).wait().unwrap();
    put(&group, 1);
    let position = cursor.create(CursorOptions::default(), TIMEOUT).wait().unwrap().position;
    put(&group, 2);
    assert!(matches!(next(&mut stream), Err(StreamError::Gap(gap)) if gap.resume == Some(position)));
    expect(&mut stream, 2..3);
}

#[test]
fn bad_input_gets_typed_errors_and_changes_nothing() {
    let (host, group, _dir) = single::<List>();
    for name in ["", "a b", "caf\u{e9}", "a\n", &"x".repeat(65)] {
        assert!(matches!(host.cursor(GROUP, name), Err(StreamError::InvalidName { .. })), "{name:?}");
    }
    let unknown = host.cursor(GROUP, "unknown").unwrap();
    let is_unknown = |error| matches!(error, Some(StreamError::UnknownCursor { group: GROUP, .. }));
    assert!(is_unknown(unknown.info(TIMEOUT).wait().err()) && is_unknown(unknown.delete(TIMEOUT).wait().err()));
    assert!(is_unknown(unknown.ack(StreamPosition::default(), TIMEOUT).wait().err()));
    assert!(is_unknown(next(&mut unknown.changes(TIMEOUT)).err()));
    for bound in [0, (128 << 20) + 1] {
        let options = CursorOptions::default().with_lag_bytes_max(bound);
        assert_eq!(unknown.create(options, TIMEOUT).wait(), Err(StreamError::InvalidBound(bound)));
    }
    assert_eq!(host.cursors(GroupId(9), TIMEOUT).wait(), Err(StreamError::UnknownGroup(GroupId(9))));
    assert_eq!(host.cursors(GROUP, TIMEOUT).wait(), Ok(Vec::new()));

    let cursor = created(&host, &"x".repeat(64), CursorOptions::default());
    put(&group, u64::MAX);
    let ahead = StreamPosition::new(GroupEpoch(1), Index(1000));
    assert_eq!(cursor.ack(ahead, TIMEOUT).wait(), Err(StreamError::PositionAhead(GROUP)));
    assert_eq!(cursor.read::<u64>(Some(ahead), 1, TIMEOUT).wait(), Err(StreamError::PositionAhead(GROUP)));
    let Some(Err(StreamError::Decode { position, .. })) = cursor.changes::<String>(TIMEOUT).next() else { panic!() };
    assert_eq!(cursor.info(TIMEOUT).wait().unwrap().lag_changes, 1);
    assert_eq!(cursor.ack(position, TIMEOUT).wait().unwrap().lag_changes, 0);

    (1..64).for_each(|n| drop(created(&host, &n.to_string(), CursorOptions::default())));
    assert_eq!(unknown.create(CursorOptions::default(), TIMEOUT).wait(), Err(StreamError::TooManyCursors(GROUP)));
}

#[test]
fn a_stream_wakes_its_task_for_a_new_change() {
    struct Notify(mpsc::Sender<()>);
    impl Wake for Notify {
        fn wake(self: Arc<Self>) {
            let _ = self.0.send(());
        }
    }
    let (host, group, _dir) = single::<List>();
    let mut stream = created(&host, "feed", CursorOptions::default()).changes::<u64>(TIMEOUT);
    let (sender, woken) = mpsc::channel();
    let waker = Waker::from(Arc::new(Notify(sender)));
    let mut poll = || futures_core::Stream::poll_next(Pin::new(&mut stream), &mut Context::from_waker(&waker));
    assert!(poll().is_pending());
    put(&group, 5);
    let change = loop {
        woken.recv_timeout(TIMEOUT).unwrap();
        if let Poll::Ready(item) = poll() {
            break item.unwrap().unwrap();
        }
    };
    assert_eq!((change.group, change.kind), (GROUP, ChangeKind::Command(5)));
    assert!(stream.next_timeout(Duration::ZERO).is_none() && !stream.is_ended());
}

#[test]
fn a_snapshot_has_the_released_format_again_once_the_last_cursor_is_deleted() {
    let (host, group, dir) = single::<Filed<List>>();
    let state_bytes = || inspect_snapshot(&export(&group, &dir)).unwrap().state_bytes;
    put(&group, 1);
    let before = state_bytes();
    let cursor = created(&host, "feed", CursorOptions::default());
    assert!(state_bytes() > before);
    cursor.delete(TIMEOUT).wait().unwrap();
    assert_eq!((before, state_bytes()), (16, 16), "only the state machine's own bytes");
}
