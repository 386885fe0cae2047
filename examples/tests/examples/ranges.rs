//! Groups that share one RocksDB: splits in place, overlapping snapshots, SST files, sessions and change streams.

use longboat::testing::CommandBatch;
use longboat::{
    ChangeKind, Client, ClientSession, CursorOptions, DiskMachine, Factory, GroupConfig, GroupId, HostId, Index,
    MachineError, MachineKind, NewGroup, OnDisk, PlacementError, Postcard, ReplicaId, ReplicaKind, RequestError,
    SavePart, SnapshotOptions, SnapshotOutcome, Split, SplitMethod, StopSignal, StoreReader,
};
use longboat_examples::range::{Command, END, Query, RangeKv, Reply, Store};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use testkit::{Hosts, TIMEOUT, assert_has, count_files, group_config, snapshot, temp_dir, until, wait_for};

type Kv = OnDisk<RangeKv>;

const PARENT: GroupId = GroupId(1);
const CHILD: GroupId = GroupId(2);

fn put_command(key: &str, value: &str) -> Postcard<Command> {
    Postcard(Command::Put(key.to_owned(), value.to_owned()))
}

fn new_group(end: &str) -> NewGroup {
    let own = Postcard(Command::Own(String::new()..end.to_owned()));
    NewGroup::new(PARENT, "range", [1, 2, 3].map(HostId)).first_command::<Kv>(&own)
}

/// Hosts with a store each. A factory fails while `fails` returns true for its replica.
fn open(count: u64, fails: impl Fn(ReplicaId) -> bool + Clone + Send + Sync + 'static) -> Hosts {
    let hosts = Hosts::in_memory(count, move |setup| {
        let store = until("the store's lock", || Store::open(&setup.storage).ok());
        let to_delete = Arc::clone(&store);
        let fails = fails.clone();
        let build = move |group, replica| match fails(replica) {
            true => Err(MachineError::user("the factory fails")),
            false => Ok(OnDisk(RangeKv::new(&store, group))),
        };
        let factory = Factory::new("range", build).config(|group| GroupConfig {
            snapshot_entries: 1_000,
            compaction_overhead: 0,
            ..group_config(group.0, 0)
        });
        setup.factories.push(factory.on_delete(move |group, _| to_delete.delete(group)));
    });
    hosts.finalized();
    hosts
}

/// Hosts of which the first three have the parent, with the keys "a" and "z".
fn start(count: u64) -> Hosts {
    let hosts = open(count, |_| false);
    hosts[1].cluster().create_group(new_group(END), TIMEOUT).wait().unwrap();
    ["a", "z"].into_iter().for_each(|key| assert_eq!(put(&hosts, PARENT, key, "old"), Reply::Done));
    hosts
}

fn client(hosts: &Hosts) -> Client<Kv> {
    hosts.iter().map(|host| host.client("range").unwrap()).collect::<Vec<_>>().swap_remove(0)
}

fn put(hosts: &Hosts, group: GroupId, key: &str, value: &str) -> Reply {
    client(hosts).propose(group, &put_command(key, value), TIMEOUT).wait().unwrap().0
}

/// Reads through one host's own replica.
fn get(hosts: &Hosts, id: u64, group: GroupId, key: &str) -> Reply {
    until("a read", || {
        hosts.group::<Kv>(id, group).read(Postcard(Query::Get(key.to_owned())), TIMEOUT).ok()?.wait().ok()
    })
    .0
}

fn value(text: &str) -> Reply {
    Reply::Value(Some(text.to_owned()))
}

fn split(hosts: &Hosts) {
    split_at(hosts, CHILD, b"m");
}

fn split_at(hosts: &Hosts, child: GroupId, key: &[u8]) {
    until("the split", || match hosts[1].cluster().split_group(PARENT, child, "range", key, TIMEOUT).wait() {
        Err(RequestError::SplitRefused(why)) if why.is_transient() => None,
        done => Some(done.unwrap()),
    });
}

#[test]
fn a_split_in_place_survives_a_restart_and_its_child_moves_as_files() {
    let mut hosts = start(4);
    // More than a snapshot's block.
    let large = "v".repeat(600_000);
    put(&hosts, PARENT, "y", &large);
    split(&hosts);
    for id in 1..=3 {
        assert_eq!(get(&hosts, id, CHILD, "z"), value("old"));

        hosts.restart(id);
        assert_eq!(get(&hosts, id, PARENT, "z"), Reply::Moved(Some(("m".to_owned(), CHILD))));
    }
    hosts[1].cluster().move_replica(CHILD, ReplicaId(3), HostId(4), None, TIMEOUT).wait().unwrap();
    assert_eq!(get(&hosts, 4, CHILD, "y"), value(&large));
    assert_eq!(get(&hosts, 3, PARENT, "a"), value("old"));
    let verify = || hosts[4].replica(CHILD).unwrap().verify(TIMEOUT).ok()?.wait().ok();
    assert!(until("a comparison of the replicas", verify).is_equal());
    wait_for("the sender's files to be deleted", || {
        (1..=4).all(|id| count_files(hosts.storage(id).join("scratch")) == 0)
    });
}

#[test]
fn a_child_refers_to_the_range_that_follows_it() {
    let hosts = start(3);
    split(&hosts);
    split_at(&hosts, GroupId(3), b"f");
    assert_eq!(get(&hosts, 1, GroupId(3), "z"), Reply::Moved(Some(("m".to_owned(), CHILD))));
}

#[test]
fn a_host_that_misses_the_split_gets_both_halves_from_snapshots() {
    let mut hosts = start(3);
    get(&hosts, 3, PARENT, "z");
    hosts.abort(3);
    split(&hosts);
    put(&hosts, CHILD, "z", "new");
    for id in [1, 2] {
        assert_eq!(get(&hosts, id, PARENT, "a"), value("old"));
        snapshot(&hosts[id].replica(PARENT).unwrap());
    }
    hosts.open(3);
    assert_eq!([get(&hosts, 3, CHILD, "z"), get(&hosts, 3, PARENT, "a")], [value("new"), value("old")]);
}

#[test]
fn a_child_waits_for_a_stopped_parent_and_counts_towards_its_quorum_meanwhile() {
    let mut hosts = start(3);
    get(&hosts, 3, PARENT, "z");
    hosts[3].stop_replica(PARENT).unwrap();
    split(&hosts);
    wait_for("the child's snapshot", || hosts[3].replica(CHILD).is_ok_and(|child| !child.info().commit.is_zero()));
    hosts.abort(2);
    assert_eq!(put(&hosts, CHILD, "z", "new"), Reply::Done);
    assert_eq!(hosts[3].replica(CHILD).unwrap().info().applied, Index::ZERO);
    assert!(hosts[3].resume_managed().is_empty());
    assert_eq!([get(&hosts, 3, CHILD, "z"), get(&hosts, 3, PARENT, "a")], [value("new"), value("old")]);
}

#[test]
fn a_parent_comes_to_a_host_that_has_its_child_and_leaves_again() {
    let hosts = start(4);
    split(&hosts);
    hosts[1].cluster().add_replica(CHILD, HostId(4), ReplicaKind::NonVoting, None, TIMEOUT).wait().unwrap();
    hosts[1].cluster().move_replica(PARENT, ReplicaId(3), HostId(4), None, TIMEOUT).wait().unwrap();
    assert_eq!(get(&hosts, 4, PARENT, "a"), value("old"));
    assert_eq!([3, 4].map(|id| get(&hosts, id, CHILD, "z")), [value("old"), value("old")]);
}

#[test]
fn a_snapshot_from_before_a_split_is_obsolete_beside_the_child() {
    let dir = temp_dir();
    let store = Store::open(dir.path()).unwrap();
    let mut parent = RangeKv::new(&store, PARENT);
    let own = Postcard(Command::Own(String::new()..END.to_owned()));
    parent.open(&StopSignal::default()).unwrap();
    parent.apply_batch(&mut CommandBatch::starting_at(Index(1), [own]).unwrap().commands(), &mut Vec::new()).unwrap();
    let mut before = Vec::new();
    assert_eq!(RangeKv::save_part(&mut parent.prepare().unwrap(), &mut before).unwrap(), SavePart::Done);
    assert_eq!(parent.split_in_place(&Split::new(Index(2), CHILD, "m")).unwrap(), SplitMethod::InPlace);
    assert!(matches!(parent.recover(&mut &before[..]), Err(MachineError::StateObsolete(_))));
    assert_eq!(RangeKv::new(&store, CHILD).open(&StopSignal::default()).unwrap(), Index(2));
}

#[test]
fn a_creation_is_repeatable_only_with_the_same_first_command() {
    let hosts = start(3);
    hosts[2].cluster().create_group(new_group(END), TIMEOUT).wait().unwrap();
    assert!(matches!(
        hosts[2].cluster().create_group(new_group("q"), TIMEOUT).wait(),
        Err(PlacementError::GroupExists { .. })
    ));
    let too_large = hosts[2].cluster().create_group(new_group(&"q".repeat(64 << 10)), TIMEOUT).wait();
    assert!(matches!(too_large, Err(PlacementError::Invalid(_))));
    assert_eq!(get(&hosts, 3, PARENT, "z"), value("old"));
}

#[test]
fn a_creation_that_started_one_member_completes_with_its_first_command() {
    let failed = Arc::new([AtomicBool::new(true), AtomicBool::new(false), AtomicBool::new(false)]);
    let hosts = open(3, move |replica| !failed[replica.0 as usize - 1].swap(true, Ordering::SeqCst));
    assert!(matches!(
        hosts[1].cluster().create_group(new_group(END), TIMEOUT).wait(),
        Err(PlacementError::Failed { .. })
    ));
    assert_eq!(put(&hosts, PARENT, "a", "new"), Reply::Done);
    assert_eq!([1, 2, 3].map(|id| get(&hosts, id, PARENT, "a")), [value("new"), value("new"), value("new")]);
}

#[test]
fn a_retry_after_a_restart_is_not_applied_again() {
    let mut hosts = start(3);
    let group = hosts.group::<Kv>(1, PARENT);
    let mut session: ClientSession = until("a session", || group.register_session(TIMEOUT).ok()?.wait().ok());
    let series = session.begin().unwrap();
    let attempt = |hosts: &Hosts| {
        let group = hosts.group::<Kv>(1, PARENT);
        until("an answer", || {
            match group.propose_in(&session, series, put_command("a", "first"), TIMEOUT).ok()?.wait() {
                Err(RequestError::OutputUnavailable) => Some(None),
                outcome => outcome.ok().map(|reply| Some(reply.0)),
            }
        })
    };
    assert_eq!(attempt(&hosts), Some(Reply::Done));
    put(&hosts, PARENT, "a", "second");
    assert_eq!(attempt(&hosts), Some(Reply::Done));
    hosts.restart(1);
    assert_eq!(attempt(&hosts), None);
    // The snapshot records that the output is missing.
    snapshot(&hosts[1].replica(PARENT).unwrap());
    hosts.restart(1);
    assert_eq!(attempt(&hosts), None);
    assert_eq!(get(&hosts, 1, PARENT, "a"), value("second"));
}

#[test]
fn a_refused_command_stays_out_of_change_streams_after_restarts() {
    let mut hosts = start(3);
    split(&hosts);
    hosts[1].cursor(PARENT, "feed").unwrap().create(CursorOptions::default(), TIMEOUT).wait().unwrap();
    assert_eq!(["b", "y", "c"].map(|key| put(&hosts, PARENT, key, "v") == Reply::Done), [true, false, true]);
    for _ in 0..2 {
        let mut stream = hosts[1].cursor(PARENT, "feed").unwrap().changes::<Postcard<Command>>(TIMEOUT);
        let keys = [(); 2].map(|()| match stream.next_timeout(TIMEOUT).unwrap().unwrap().kind {
            ChangeKind::Command(Postcard(Command::Put(key, _))) => key,
            other => panic!("{other:?}"),
        });
        assert_eq!(keys, ["b", "c"]);
        (1..=3).for_each(|id| hosts.restart(id));
    }
}

#[test]
fn a_data_directory_tells_what_it_needs_of_the_store() {
    let mut hosts = start(3);
    get(&hosts, 1, PARENT, "z");
    let replica = hosts[1].replica(PARENT).unwrap();
    snapshot(&replica);
    let saved = replica.info().applied;
    put(&hosts, PARENT, "a", "new");
    assert_eq!(get(&hosts, 1, PARENT, "a"), value("new"));
    let exports = temp_dir();
    let exported = replica.request_snapshot(SnapshotOptions::export_to(exports.path()), TIMEOUT).unwrap().wait();
    let Ok(SnapshotOutcome::Exported { index, dir }) = exported else { panic!("{exported:?}") };
    hosts.close(1);

    let reader = StoreReader::open(hosts.dir(1), None).unwrap();
    assert_eq!(reader.snapshot_kind(PARENT), Some(MachineKind::OnDisk));
    assert!(reader.needs_own_storage(PARENT) && !reader.needs_own_storage(CHILD));
    let bounds = reader.storage_bounds(PARENT).unwrap();
    assert!(!bounds.contains(&Index::ZERO) && bounds.contains(&saved) && bounds.contains(&index), "{bounds:?}");

    // A restore replaces the storage.
    let id = hosts.add_closed();
    hosts.found_from(&[id], dir);
    hosts.close(id);
    let reader = StoreReader::open(hosts.dir(id), None).unwrap();
    assert!(!reader.needs_own_storage(PARENT));
    assert_eq!(reader.storage_bounds(PARENT), None);
}

#[test]
fn forgetting_refusals_leaves_no_range_deletions() {
    let dir = temp_dir();
    let mut range = RangeKv::new(&Store::open(dir.path()).unwrap(), PARENT);
    // A range without keys refuses them all.
    let puts = CommandBatch::starting_at(Index(1), (0..400).map(|_| put_command("a", "v"))).unwrap();
    range.apply_batch(&mut puts.commands(), &mut Vec::new()).unwrap();
    for through in (0..300).chain([7]) {
        range.forget_refusals(Index(through)).unwrap();
    }
    assert!((1..=400).all(|index| range.was_refused(Index(index)).unwrap() == (index >= 300)));
    drop(range);
    let db = rocksdb::DB::open_cf(&Default::default(), dir.path().join("db"), ["meta", "refused"]).unwrap();
    let tables = db.property_value_cf(db.cf_handle("refused").unwrap(), "rocksdb.aggregated-table-properties");
    assert_has(&tables.unwrap().unwrap(), "# range deletions=0;");
}

#[test]
fn nested_deletions_of_ranges_do_not_pile_up_in_memory() {
    let dir = temp_dir();
    let store = Store::open(dir.path()).unwrap();
    for end in 1_000..1_250 {
        let own = CommandBatch::starting_at(Index(1), [Postcard(Command::Own(String::new()..end.to_string()))]);
        RangeKv::new(&store, PARENT).apply_batch(&mut own.unwrap().commands(), &mut Vec::new()).unwrap();
        store.delete(PARENT).unwrap();
    }
    let is_table = |file: std::fs::DirEntry| file.path().extension().is_some_and(|extension| extension == "sst");
    assert!(std::fs::read_dir(dir.path().join("db")).unwrap().flatten().any(is_table), "nothing was flushed");
}
