//! A host under arbitrary input from its peers. The fuzz targets use this, and the tests replay their corpus.
//!
//! Peers are authenticated but otherwise untrusted. An invariant violation may stop the addressed replica, but a failed
//! assertion is a bug. The same holds for the host's metadata files, given arbitrary contents with valid checksums.

use crate::anything::{Input, any_message};
use crate::count::Count;
use crate::single_host::{MILLI, SingleHost, replica_events, voters};
use bytes::{Bytes, BytesMut};
use longboat_engine::{
    EngineConfig, GroupShared, Incarnations, PeerFile, PeerStores, ReplicaConfig, ReplicaEvent, SnapshotOptions, Start,
    StorePosition,
};
use longboat_io::Clock;
use longboat_io::sim::{SimDisk, SimDiskConfig};
use longboat_logdb::KeyValue;
use longboat_raft::{
    GroupEpoch, GroupId, History, HostId, ProposeOptions, ReplicaId, Run, SnapshotMeta, StoreId, Term, Time, crc,
};
use longboat_transport::Lane;
use longboat_transport::wire::{
    Chunk, ChunkOutcome, ChunkStatus, Digest, FrameBuilder, HostHeartbeat, HostMessage, QuiescedGroup, QuiescedSum,
    Side, Starts, StoppedReplica,
};
use std::path::Path;
use std::sync::{Arc, OnceLock};

const DIR: &str = "/data";
/// This host's store id.
const STORE: StoreId = StoreId(3);
/// The messages of invariant violations. Any other quarantine reason is a failed assertion.
const VIOLATIONS: [&str; 8] = [
    "overwrites the committed entry",
    "lacks the committed entry",
    "overwrites entry",
    "commits through",
    "both lead in term",
    "can't be decoded",
    "contradicts the log",
    "a committed entry is corrupt",
];

/// A disk with an empty store.
fn disk() -> SimDisk {
    static DISK: OnceLock<SimDisk> = OnceLock::new();
    let made = DISK.get_or_init(|| {
        let disk = SimDisk::new(1, SimDiskConfig::default());
        drop(open(&disk).expect("an empty disk"));
        disk.kill();
        disk
    });
    made.fork()
}

/// Opens a host with minimal segments, because the fuzzer opens thousands a minute.
fn open(disk: &SimDisk) -> Option<SingleHost> {
    let config = EngineConfig { payload_bytes_max: 8 << 10, ..SingleHost::engine() };
    SingleHost::open_with(disk.process(), Path::new(DIR), Some(disk.clone()), KeyValue::Memory, config)
}

fn start(single: &SingleHost, group: u64, start: Start) -> Arc<GroupShared> {
    let config = ReplicaConfig {
        group: GroupId(group),
        snapshot_entries: 8,
        quiesce_after_nanos: 50 * MILLI,
        ..SingleHost::config(1)
    };
    single.start_machine(config, start, Count::<Vec<u8>>::new(drop))
}

/// The metadata and bytes of a valid snapshot, as a peer would send it.
fn snapshot() -> &'static (SnapshotMeta, Bytes) {
    static SNAPSHOT: OnceLock<(SnapshotMeta, Bytes)> = OnceLock::new();
    SNAPSHOT.get_or_init(|| {
        let disk = disk();
        let mut single = open(&disk).expect("an empty disk");
        let group = start(&single, 3, voters(1));
        single.pass(300);
        propose(&group, b"a command");
        single.pass(5);
        let _saved =
            group.enqueue_snapshot(SnapshotOptions::default(), Time(u64::MAX)).expect("the replica is running");
        single.pass_with_jobs(5, 2);
        let is_snapshot = |path: &std::path::PathBuf| path.ends_with("snapshot.bin");
        let path = disk.files().into_iter().find(is_snapshot).expect("the snapshot is saved");
        let replica = single.host.steps[0].replicas().next().expect("the replica is running");
        let meta = replica.snapshots().newest().expect("the snapshot is recorded").meta.clone();
        (meta, disk.contents(&path).expect("the file exists").into())
    })
}

fn propose(group: &GroupShared, command: &[u8]) {
    let commands = vec![command.to_vec()].into_iter();
    drop(group.enqueue::<Count<Vec<u8>>>(commands, ProposeOptions::default(), Time(u64::MAX)));
}

/// Builds the slow fixtures that all inputs share.
pub fn prepare() {
    snapshot();
}

/// Runs a host with three replicas: one of three voters, a single voter, and one that is joining. The input determines
/// what hosts 2 and 3 send.
pub fn host(data: &[u8]) {
    let disk = disk();
    let mut single = open(&disk).expect("an empty disk");
    single.host.shared.events.listen();
    let groups = [(1, voters(3)), (2, voters(1)), (3, Start::Join)].map(|(group, how)| start(&single, group, how));
    for from in [2, 3] {
        single.connect(from, StoreId(from.into()));
    }
    // Long enough for the single voter to elect itself.
    single.sleep(300);
    single.listen(2);
    let mut b = Input(data);
    while !b.0.is_empty() {
        act(&mut single, &groups, &mut b);
        single.listen(1);
        single.step_jobs();
    }
    single.sleep(1_000);
    single.listen(3);
    for (group, event) in replica_events(&single.host.shared) {
        if let ReplicaEvent::Quarantined { reason } = event {
            assert!(VIOLATIONS.iter().any(|words| reason.contains(words)), "group {group}: {reason}");
        }
    }
    drop(groups);
    single.close();
}

fn act(single: &mut SingleHost, groups: &[Arc<GroupShared>; 3], b: &mut Input<'_>) {
    let from = 2 + b.roll(2);
    match b.roll(16) {
        0..7 => send_raft_message(single, from, b),
        7 => {
            let lane = b.pick(&[Lane::Control, Lane::Bulk]);
            single.arrive_on(from, lane, frame(b));
        }
        8 | 9 => single.arrive(from, host_message(b).encode()),
        10 | 11 => single.arrive_on(from, Lane::Snapshot, chunk(b)),
        12 => match b.byte() {
            0..64 => single.disconnect(from),
            _ => single.connect_as(from, StoreId(b.near(from).into()), b.near(1)),
        },
        13 => {
            let (group, deadline) = (&groups[b.roll(3) as usize], single.clock.now().plus_nanos(100 * MILLI));
            match b.roll(4) {
                0 => drop(group.enqueue_read_index(deadline)),
                1 => drop(group.enqueue_snapshot(SnapshotOptions::default(), deadline)),
                _ => propose(group, &[b.byte()]),
            }
        }
        _ => single.sleep(u64::from(b.byte())),
    }
}

/// Delivers an arbitrary Raft message to one of the host's replicas.
fn send_raft_message(single: &SingleHost, from: u64, b: &mut Input<'_>) {
    let which = b.roll(3) as usize;
    let Some(replica) = single.host.steps[0].replicas().nth(which) else { return };
    let message = any_message(b, &replica.core);
    let epoch = if b.byte() < 240 { replica.history } else { History(b.near(1)) };
    let mut builder = FrameBuilder::new();
    builder.push(replica.config.group, epoch, &message);
    // Replica n runs on host n.
    let from = if matches!(message.from.0, 2 | 3) { message.from.0 } else { from };
    let lane = if b.flag() { Lane::Control } else { Lane::Bulk };
    single.arrive_on(from, lane, builder.finish().concat().into());
}

/// Arbitrary bytes, with valid checksums on anything that looks like a run.
fn frame(b: &mut Input<'_>) -> Bytes {
    let length = usize::from(b.byte()).min(b.0.len());
    let (bytes, rest) = b.0.split_at(length);
    b.0 = rest;
    let (mut bytes, mut at) = (bytes.to_vec(), 0);
    while at < bytes.len() {
        at += Run::make_sums(&mut bytes[at..]).unwrap_or(1);
    }
    bytes.into()
}

fn host_message(b: &mut Input<'_>) -> HostMessage {
    let sum = |b: &mut Input<'_>| QuiescedSum { count: b.near(1), sum: b.near(0) };
    match b.roll(8) {
        0 | 1 => HostMessage::Heartbeat(HostHeartbeat {
            incarnation: b.near(1),
            interval_nanos: b.near(25 * MILLI),
            writing_nanos: b.near(0),
            sync_nanos: 0,
            suspects_receiver: false,
            starts: b.near(1),
            place: b.near(1),
            led: sum(b),
            followed: sum(b),
        }),
        2 => {
            let (led, followed) = (b.near(0), b.near(0));
            HostMessage::Digest(Box::new(Digest {
                led: std::array::from_fn(|n| led.rotate_left(n as u32)),
                followed: std::array::from_fn(|n| followed.rotate_left(n as u32)),
            }))
        }
        3 => {
            let quiesced = |b: &mut Input<'_>| QuiescedGroup {
                group: GroupId(b.roll(5)),
                epoch: GroupEpoch(b.near(1)),
                member: ReplicaId(b.roll(5)),
                term: Term(b.near(1)),
                leader: ReplicaId(b.roll(5)),
                lagging: b.flag(),
            };
            let side = b.pick(&[Side::Led, Side::Followed]);
            HostMessage::Quiesced(side, (0..b.roll(4)).map(|_| quiesced(b)).collect())
        }
        4 => HostMessage::Differing((0..b.roll(4)).map(|_| GroupId(b.roll(5))).collect()),
        5 => {
            let gone = |b: &mut Input<'_>| StoppedReplica {
                group: GroupId(b.roll(5)),
                epoch: GroupEpoch(b.near(1)),
                replica: ReplicaId(b.roll(5)),
                as_of: Starts { incarnation: b.near(1), count: b.near(1) },
            };
            HostMessage::Gone((0..b.roll(4)).map(|_| gone(b)).collect())
        }
        6 => HostMessage::RollbackCheck { store: StoreId(b.near(3).into()), incarnation: b.near(1), place: b.near(1) },
        _ => {
            HostMessage::RollbackReply { asked: b.near(1), place: b.near(1), incarnation: b.near(1), follows: b.flag() }
        }
    }
}

/// A snapshot chunk, usually of a valid snapshot, or a chunk response.
fn chunk(b: &mut Input<'_>) -> Bytes {
    let (group, epoch) = (GroupId(if b.byte() < 230 { 3 } else { b.roll(4) }), GroupEpoch(1));
    let (from, to, term, stream_id) = (ReplicaId(b.roll(4)), ReplicaId(1), Term(b.near(1)), b.roll(3));
    if b.byte() < 40 {
        let outcomes = [ChunkOutcome::Accepted, ChunkOutcome::Refused, ChunkOutcome::Done, ChunkOutcome::Busy];
        let (offset, outcome) = (b.near(0), b.pick(&outcomes));
        let (no_space, window) = (offset % 2 == 1, offset as u32);
        let status = ChunkStatus { group, epoch, from, to, term, stream_id, offset, outcome, no_space, window };
        return status.encode().concat().into();
    }
    let (meta, whole) = snapshot();
    let (mut data, cut) = (BytesMut::from(&whole[..]), usize::from(b.byte()) * whole.len() / 255);
    if b.byte() >= 200 {
        data[cut % whole.len()] ^= b.byte();
    }
    let (first, last) = (b.flag(), b.flag());
    let range = if first { 0..if last { whole.len() } else { cut } } else { cut..whole.len() };
    let offset = if b.byte() < 230 { range.start as u64 } else { b.near(0) };
    let chunk = Chunk {
        group,
        history: epoch.into(),
        from,
        to,
        term,
        meta: (first != (b.byte() >= 240)).then(|| Box::new(meta.clone())),
        stream_id,
        offset,
        total: if b.byte() < 200 { whole.len() as u64 } else { b.near(0) },
        last: range.end == whole.len(),
        data: data.freeze().slice(range),
    };
    chunk.encode().concat().into()
}

/// A disk with this metadata file. The first byte of `data` selects whether it gets a valid magic and checksum.
fn with_file(name: &str, magic: &[u8; 8], data: &[u8]) -> SimDisk {
    let bytes = match data.split_first() {
        Some((mode, body)) if mode & 1 == 0 => [magic, &crc::crc32c(0, body).to_le_bytes()[..], body].concat(),
        _ => data.to_vec(),
    };
    let (disk, path) = (disk(), Path::new(DIR).join(name));
    let process = disk.process();
    if process.exists(&path).unwrap() {
        process.remove_file(&path).expect("the file exists");
    }
    process.create(&path).and_then(|mut file| file.write_all_at(&bytes, 0)).expect("the write succeeds");
    disk
}

/// The `peers` file is either rejected, or the host runs with it and can read back its own updates.
pub fn peers(data: &[u8]) {
    let disk = with_file("peers", b"LBPEERS3", data);
    let read = || PeerStores::open(PeerFile::new(disk.process(), DIR));
    let Ok(stores) = read() else { return };
    let known = [2, 3].map(|host| stores.standing(HostId(host)));
    let mut single = open(&disk).expect("the peers file is valid");
    start(&single, 1, voters(3));
    single.pass(1);
    // Host 2 connects with its known store, and host 3 with a different one.
    let before = known[0].map_or(STORE, |standing| standing.store);
    let incarnation = known[0].map_or(1, |standing| standing.incarnation);
    single.connect_as(2, before, incarnation);
    single.connect_as(3, StoreId(77), 1);
    single.arrive(
        2,
        HostMessage::Heartbeat(HostHeartbeat { incarnation, place: 9, ..HostHeartbeat::default() }).encode(),
    );
    single.listen(2);
    single.run_jobs();
    disk.kill();
    single.close();
    let kept = read().expect("a host can read what it wrote");
    assert_eq!(kept.standing(HostId(3)).map(|standing| standing.store), Some(StoreId(77)));
}

/// The catalog of managed replicas is refused as invalid, or read. Bit 1 of the first byte selects version 2.
pub fn placement(data: &[u8]) {
    let magic = if data.first().is_some_and(|mode| mode & 2 != 0) { b"LBPLACE2" } else { b"LBPLACE1" };
    let disk = with_file("placement", magic, data);
    if let Err(error) = longboat_engine::PlacementFile::open(PeerFile::new(disk.process(), DIR)) {
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
    }
}

/// The `openings` file is either rejected or extended: incarnations increase, and earlier incarnations are remembered.
pub fn openings(data: &[u8]) {
    let disk = with_file("openings", b"LBOPENS1", data);
    let begin = |place| Incarnations::begin(PeerFile::new(disk.process(), DIR), STORE, 5, place);
    let Ok(first) = begin(100) else { return };
    let heard = StorePosition { store: STORE, incarnation: first.incarnation(), place: 100 };
    assert_eq!(first.follows(heard), Some(true));
    // The maximum incarnation has no successor.
    if heard.incarnation == u64::MAX {
        return;
    }
    let next = begin(200).expect("a host can read what it wrote");
    assert!(next.incarnation() > heard.incarnation);
    assert_eq!(next.follows(heard), Some(true));
    assert_eq!(
        next.follows(StorePosition { place: 201, ..heard }),
        Some(false),
        "accepted a position beyond the end of that incarnation"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_corpus_and_random_inputs_at_worst_quarantine_replicas() {
        prepare();
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../testing/fuzz/corpus");
        let mut state = 0x1234_5678_9abc_def1_u64;
        let mut random = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize
        };
        for (name, target) in
            [("host", host as fn(&[u8])), ("peers", peers), ("openings", openings), ("placement", placement)]
        {
            let kept = std::fs::read_dir(corpus.join(name)).expect("the corpus exists");
            let mut files: Vec<_> = kept.map(|f| f.expect("a directory entry").path()).collect();
            files.sort();
            for file in files {
                eprintln!("{}", file.display());
                target(&std::fs::read(file).expect("readable"));
            }
            for round in 0..50 {
                eprintln!("{name}, random input {round}");
                let bytes: Vec<u8> = (0..50 + random() % 400).map(|_| random() as u8).collect();
                target(&bytes);
            }
        }
    }

    /// Checks that `chunk` can produce a valid transfer. Otherwise the fuzzer would never get past the first chunk.
    #[test]
    fn generated_snapshot_chunk_is_installed() {
        let disk = disk();
        let mut single = open(&disk).expect("an empty disk");
        let group = start(&single, 3, Start::Join);
        single.connect(2, StoreId(2));
        single.listen(2);
        // A complete snapshot in one chunk, from replica 2 in term 1, on stream 0.
        let input = [0, 2, 165, 0, 255, 255, 0, 1, 1, 0, 0, 0];
        single.arrive_on(2, Lane::Snapshot, chunk(&mut Input(&input)));
        for _ in 0..10 {
            single.listen(2);
            single.run_jobs();
        }
        assert_eq!(group.published.snapshot().0, snapshot().0.pos.index.0);
    }
}
