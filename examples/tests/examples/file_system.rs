//! The example of a file system's metadata, under races and faults on real hosts.

#[path = "../../src/bin/file_system.rs"]
#[expect(dead_code, reason = "the program's own tour runs in `small.rs`")]
mod example;

use example::{Cache, FileSystem, Inode, ROOT, prefix};
use longboat::testing::Random;
use longboat::{Connection, HostId};
use longboat_ranges::RangeStore;
use longboat_txn::{Db, Span, Transactional};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use testkit::{Hosts, SetOnDrop, TIMEOUT, complete_backup, until, wait_for};
use tokio::runtime::Runtime;

const SPACE: &str = "files";
/// Each directory begins with one file.
const DIRECTORIES: usize = 6;
const CLIENTS: u64 = 3;
/// The renames between two faults.
const RENAMES: u64 = 6;

/// Every inode, by its path.
type Tree = BTreeMap<String, Inode>;

/// Reads all entries at one instant, and checks that each is reached from the root, once. So no loop has formed.
fn tree(db: &Db) -> Option<Tree> {
    let entries = db.transact(async |tx| tx.scan(Span::prefix("entries/"), usize::MAX).await).wait().ok()?;
    let mut tree = Tree::new();
    let mut directories = vec![(String::new(), ROOT)];
    while let Some((path, id)) = directories.pop() {
        for entry in &entries {
            let Some(name) = entry.key.strip_prefix(prefix(id).as_bytes()) else { continue };
            let path = format!("{path}/{}", name.escape_ascii());
            let inode: Inode = serde_json::from_slice(&entry.value).unwrap();
            assert!(tree.values().all(|other| other.id != inode.id), "{path} has two names: {tree:#?}");
            directories.push((path.clone(), inode.id));
            tree.insert(path, inode);
        }
    }
    assert_eq!(tree.len(), entries.len(), "some entries are in a loop: {tree:#?}");
    assert_eq!(tree.len(), 2 * DIRECTORIES, "some entries are missing: {tree:#?}");
    Some(tree)
}

fn ids(tree: &Tree) -> BTreeSet<u128> {
    tree.values().map(|inode| inode.id).collect()
}

/// Moves two directories into each other at the same time, or else an entry into any directory. Returns the number of
/// renames that have succeeded.
async fn rename_some(files: &FileSystem, tree: &Tree, random: &mut Random) -> u64 {
    let directories = Vec::from_iter(tree.iter().filter(|(_, inode)| inode.is_directory).map(|(path, _)| &path[..]));
    let rename = async |from: &str, into: &str| {
        let (_, name) = from.rsplit_once('/').unwrap();
        u64::from(files.rename(from, &format!("{into}/{name}")).await.is_ok())
    };
    let one = *random.pick(&directories);
    let other = *random.pick(&directories);
    let entry = *random.pick(&Vec::from_iter(tree.keys()));
    match random.below(3) {
        0 => {
            let (first, second) = tokio::join!(rename(one, other), rename(other, one));
            first + second
        }
        1 => rename(entry, one).await,
        _ => rename(entry, "").await,
    }
}

#[test]
fn racing_renames_form_no_loop_and_lose_no_file_under_faults_and_in_a_backup() {
    let mut hosts = Hosts::start(3, |setup| {
        let store = RangeStore::new().transactional(SPACE).cache_bytes(1 << 20).merge_bytes(0);
        let store = store.group_config(|config| (config.election_timeout_ms, config.heartbeat_interval_ms) = (500, 40));
        setup.endpoint();
        setup.builder(|builder| builder.extension(store));
    });
    hosts.connected();
    hosts.found();
    let runtime = Runtime::new().unwrap();
    // Host 1 is never killed.
    let db = Db::new(&hosts[1], SPACE).unwrap().with_timeout(TIMEOUT);
    db.create([1, 2, 3].map(HostId)).wait().unwrap();
    let files = FileSystem(db.clone());
    for number in 0..DIRECTORIES {
        runtime.block_on(files.create(&format!("/d{number}"), true)).unwrap();
        runtime.block_on(files.create(&format!("/d{number}/f{number}"), false)).unwrap();
    }
    let first = tree(&db).unwrap();
    let boundaries = Vec::from_iter(first.values().filter(|inode| inode.is_directory).map(|inode| prefix(inode.id)));
    let cache = runtime.block_on(Cache::start(&db)).unwrap();

    let options = hosts.connect_options(1);
    let connect = || Connection::open(options.clone()).unwrap();
    let connections = Vec::from_iter((0..CLIENTS).map(|_| parking_lot::Mutex::new(connect())));
    let renames = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let backup = std::thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        let clients = Vec::from_iter(connections.iter().zip(1..).map(|(connection, seed)| {
            let (runtime, renames, stop) = (&runtime, &renames, &stop);
            scope.spawn(move || {
                let mut random = Random::new(seed);
                while !stop.load(Ordering::Relaxed) {
                    let Ok(db) = Db::connect(&connection.lock(), SPACE) else { continue };
                    let Some(tree) = tree(&db) else { continue };
                    let count = runtime.block_on(rename_some(&FileSystem(db), &tree, &mut random));
                    renames.fetch_add(count, Ordering::Relaxed);
                }
            })
        }));
        let await_renames = || {
            let goal = renames.load(Ordering::Relaxed) + RENAMES;
            wait_for("renames", || {
                assert!(!clients.iter().any(|client| client.is_finished()), "a client has failed");
                // The paths change, but the cache must not keep what it reads now.
                first.keys().for_each(|path| drop(runtime.block_on(cache.list(path))));
                renames.load(Ordering::Relaxed) >= goal
            });
        };
        for (round, keys) in boundaries.chunks(2).enumerate() {
            for key in keys {
                until("a split", || db.split_at(&key[..]).wait().ok());
            }
            await_renames();
            // A connection that closes at once leaves the locks of its transactions behind, as a killed client does.
            let fresh = connect();
            std::mem::replace(&mut *connections[round].lock(), fresh).close(Duration::ZERO);
            let victim = 2 + round as u64 % 2;
            hosts.abort(victim);
            await_renames();
            hosts.open(victim);
            until("a release", || db.release_boundary(&keys[0][..]).wait().ok());
            until("a merge", || db.merge_at(&keys[0][..]).wait().ok());
        }
        await_renames();
        complete_backup(&hosts[1])
    });

    let last = until("the tree", || tree(&db));
    assert_eq!(ids(&last), ids(&first));
    let directories = last.iter().filter(|(_, inode)| inode.is_directory).map(|(path, _)| &path[..]);
    for path in directories.chain([""]) {
        let listing = runtime.block_on(files.list(path)).unwrap();
        wait_for("the cache", || runtime.block_on(cache.list(path)).is_ok_and(|cached| *cached == listing));
    }

    hosts.found_from(&[1, 2, 3], &backup);
    let restored = Db::new(&hosts[1], SPACE).unwrap().with_timeout(TIMEOUT);
    assert_eq!(ids(&until("the restored tree", || tree(&restored))), ids(&first));
}
