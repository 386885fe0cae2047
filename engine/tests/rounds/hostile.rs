//! A host among others that may say anything: driven by a fuzzer, and by the tests with what it kept.
//!
//! The others have proved who they are, and no more. A contradiction costs the replica that it is told; an assertion that fails is a
//! bug. So it is with two small files of the host's own, whose checksums are right whatever they say.

use crate::alone::{Alone, MILLI, voters};
use crate::anything::{Input, any_message};
use bytes::{Bytes, BytesMut};
use longboat_engine::{
    EngineConfig, GroupShared, HostEvent, Incarnations, PeerFile, PeerStores, ReplicaConfig, ReplicaEvent,
    SnapshotOptions, Start, StorePosition,
};
use longboat_io::Clock;
use longboat_io::sim::{SimDisk, SimDiskConfig};
use longboat_logdb::KeyValue;
use longboat_raft::{
    GroupEpoch, GroupId, History, HostId, ProposeOptions, ReplicaId, Run, SnapshotMeta, StoreId, Term, Time, crc,
};
use longboat_rsm::{MachineError, StateMachine};
use longboat_transport::Lane;
use longboat_transport::wire::{
    Chunk, ChunkOutcome, ChunkStatus, Digest, FrameBuilder, HostHeartbeat, HostMessage, QuiescedGroup, QuiescedSum,
    Side, Starts, StoppedReplica,
};
use std::io::{Read, Write};
use std::path::Path;
use std::sync::{Arc, OnceLock};

const DIR: &str = "/data";
/// The store of this host, for questions about it.
const STORE: StoreId = StoreId(3);
/// What a violation says. Whatever else quarantines a replica is an assertion that failed.
const CONTRADICTIONS: [&str; 7] = [
    "overwrites the committed entry",
    "overwrites entry",
    "commits through",
    "both lead in term",
    "can't be decoded",
    "contradicts the log",
    "a committed entry is corrupt",
];

/// A state machine that takes any command.
#[derive(Debug, Default)]
pub struct Sum(u64);

impl StateMachine for Sum {
    type Command = Vec<u8>;
    type Output = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: longboat_raft::Index, command: Vec<u8>) -> Result<u64, MachineError> {
        self.0 = command.iter().fold(self.0, |sum, byte| sum.wrapping_mul(31).wrapping_add(u64::from(*byte)));
        Ok(self.0)
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        Ok(self.0)
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(&self.0.to_le_bytes())?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut word = [0; 8];
        input.read_exact(&mut word)?;
        self.0 = u64::from_le_bytes(word);
        Ok(())
    }
}

/// With a store that has no groups yet.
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

/// Its segments are the smallest that there are: thousands of hosts are opened a minute.
fn open(disk: &SimDisk) -> Option<Alone> {
    let config = EngineConfig { payload_bytes_max: 8 << 10, ..Alone::engine() };
    Alone::open_with(disk.process(), Path::new(DIR), Some(disk.clone()), KeyValue::Memory, config)
}

fn start(alone: &Alone, group: u64, start: Start) -> Arc<GroupShared> {
    let config = ReplicaConfig {
        group: GroupId(group),
        snapshot_entries: 8,
        quiesce_after_nanos: 50 * MILLI,
        ..Alone::config(1)
    };
    alone.start_machine(config, start, Sum::default())
}

/// Its workers and jobs have gone, as when a host closes. Whatever it was told, nothing holds it then.
fn end(alone: Alone) {
    let shared = Arc::clone(&alone.host.shared);
    drop(alone);
    shared.release_replicas();
    shared.close_mailboxes();
    let host = Arc::downgrade(&shared);
    drop(shared);
    assert_eq!(host.strong_count(), 0, "something still holds it");
}

/// A snapshot as another host would send it, and what it stands for.
fn snapshot() -> &'static (SnapshotMeta, Bytes) {
    static SNAPSHOT: OnceLock<(SnapshotMeta, Bytes)> = OnceLock::new();
    SNAPSHOT.get_or_init(|| {
        let disk = disk();
        let mut alone = open(&disk).expect("an empty disk");
        let group = start(&alone, 3, voters(1));
        alone.pass(300);
        propose(&group, b"a command");
        alone.pass(5);
        let _saved = group.enqueue_snapshot(SnapshotOptions::default(), Time(u64::MAX)).expect("it is open");
        for _ in 0..5 {
            alone.pass(2);
            alone.run_jobs();
        }
        let is_it = |path: &std::path::PathBuf| path.ends_with("snapshot.bin");
        let path = disk.files().into_iter().find(is_it).expect("it is saved");
        let replica = alone.host.steps[0].replicas().next().expect("it runs");
        let meta = replica.snapshots().newest().expect("it is recorded").meta.clone();
        (meta, disk.contents(&path).expect("it was listed").into())
    })
}

fn propose(group: &GroupShared, command: &[u8]) {
    let commands = vec![command.to_vec()].into_iter();
    drop(group.enqueue::<Sum>(commands, ProposeOptions::default(), Time(u64::MAX)));
}

/// Makes what takes long and is the same for all.
pub fn prepare() {
    snapshot();
}

/// A host with one of three voters, a group of its own, and a replica that joins one that it knows nothing of. Hosts 2 and 3 speak to it.
pub fn host(data: &[u8]) {
    let disk = disk();
    let mut alone = open(&disk).expect("nobody changed it");
    alone.host.shared.events.listen();
    let groups = [(1, voters(3)), (2, voters(1)), (3, Start::Join)].map(|(group, how)| start(&alone, group, how));
    for from in [2, 3] {
        alone.connect(from, StoreId(from.into()));
    }
    // Long enough for whoever is alone to lead.
    alone.sleep(300);
    alone.listen(2);
    let mut b = Input(data);
    while !b.0.is_empty() {
        act(&mut alone, &groups, &mut b);
        alone.listen(1);
        alone.step_jobs();
    }
    alone.sleep(1_000);
    alone.listen(3);
    alone.host.shared.events.close();
    while let Some(event) = alone.host.shared.events.next() {
        if let HostEvent::Replica { what: ReplicaEvent::Quarantined { reason }, .. } = &event {
            assert!(CONTRADICTIONS.iter().any(|words| reason.contains(words)), "{event:?}");
        }
    }
    drop(groups);
    end(alone);
}

fn act(alone: &mut Alone, groups: &[Arc<GroupShared>; 3], b: &mut Input<'_>) {
    let from = 2 + b.roll(2);
    match b.roll(16) {
        0..7 => speak(alone, from, b),
        7 => {
            let lane = b.pick(&[Lane::Control, Lane::Bulk]);
            alone.arrive_on(from, lane, frame(b));
        }
        8 | 9 => alone.arrive(from, word_of_a_host(b).encode()),
        10 | 11 => alone.arrive_on(from, Lane::Snapshot, chunk(b)),
        12 => match b.byte() {
            0..64 => alone.disconnect(from),
            _ => alone.connect_as(from, StoreId(b.near(from).into()), b.near(1)),
        },
        13 => {
            let (group, deadline) = (&groups[b.roll(3) as usize], alone.clock.now().plus_nanos(100 * MILLI));
            match b.roll(4) {
                0 => drop(group.enqueue_read_index(deadline)),
                1 => drop(group.enqueue_snapshot(SnapshotOptions::default(), deadline)),
                _ => propose(group, &[b.byte()]),
            }
        }
        _ => alone.sleep(u64::from(b.byte())),
    }
}

/// A replica's message to one of the host's.
fn speak(alone: &Alone, from: u64, b: &mut Input<'_>) {
    let which = b.roll(3) as usize;
    let Some(replica) = alone.host.steps[0].replicas().nth(which) else { return };
    let message = any_message(b, &replica.core);
    let epoch = if b.byte() < 240 { replica.history } else { History(b.near(1)) };
    let mut builder = FrameBuilder::new();
    builder.push(replica.config.group, epoch, &message);
    // Members live on the hosts that have their numbers.
    let from = if matches!(message.from.0, 2 | 3) { message.from.0 } else { from };
    let lane = if b.flag() { Lane::Control } else { Lane::Bulk };
    alone.arrive_on(from, lane, builder.finish().concat().into());
}

/// Some bytes; the checksums are right of what looks like a run.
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

fn word_of_a_host(b: &mut Input<'_>) -> HostMessage {
    let sum = |b: &mut Input<'_>| QuiescedSum { count: b.near(1), sum: b.near(0) };
    match b.roll(8) {
        0 | 1 => HostMessage::Heartbeat(HostHeartbeat {
            incarnation: b.near(1),
            interval_nanos: b.near(25 * MILLI),
            writing_nanos: b.near(0),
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
            let silent = |b: &mut Input<'_>| QuiescedGroup {
                group: GroupId(b.roll(5)),
                epoch: GroupEpoch(b.near(1)),
                member: ReplicaId(b.roll(5)),
                term: Term(b.near(1)),
                leader: ReplicaId(b.roll(5)),
                lagging: b.flag(),
            };
            let side = b.pick(&[Side::Led, Side::Followed]);
            HostMessage::Quiesced(side, (0..b.roll(4)).map(|_| silent(b)).collect())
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

/// A piece of a snapshot, mostly of one that is good, or the answer to one.
fn chunk(b: &mut Input<'_>) -> Bytes {
    let (group, epoch) = (GroupId(if b.byte() < 230 { 3 } else { b.roll(4) }), GroupEpoch(1));
    let (from, to, term, stream_id) = (ReplicaId(b.roll(4)), ReplicaId(1), Term(b.near(1)), b.roll(3));
    if b.byte() < 40 {
        let outcomes = [ChunkOutcome::Accepted, ChunkOutcome::Refused, ChunkOutcome::Done, ChunkOutcome::Busy];
        let (offset, outcome) = (b.near(0), b.pick(&outcomes));
        return ChunkStatus {
            group,
            epoch,
            from,
            to,
            term,
            stream_id,
            offset,
            outcome,
            no_space: offset % 2 == 1,
            window: offset as u32,
        }
        .encode()
        .concat()
        .into();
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

/// A file of the host's directory with this magic: the first byte says whether its checksum is to be right.
fn with_file(name: &str, magic: &[u8; 8], data: &[u8]) -> SimDisk {
    let bytes = match data.split_first() {
        Some((mode, body)) if mode & 1 == 0 => [magic, &crc::crc32c(0, body).to_le_bytes()[..], body].concat(),
        _ => data.to_vec(),
    };
    let (disk, path) = (disk(), Path::new(DIR).join(name));
    let process = disk.process();
    if process.exists(&path).unwrap() {
        process.remove_file(&path).expect("it is there");
    }
    process.create(&path).and_then(|mut file| file.write_all_at(&bytes, 0)).expect("the simulated disk takes it");
    disk
}

/// The table of other hosts' stores is refused, or the host goes on with it, and can read what it makes of it.
pub fn peers(data: &[u8]) {
    let disk = with_file("peers", b"LBPEERS3", data);
    let read = || PeerStores::open(PeerFile::new(disk.process(), DIR));
    let Ok(stores) = read() else { return };
    let known = [2, 3].map(|host| stores.standing(HostId(host)));
    let mut alone = open(&disk).expect("the table is good");
    start(&alone, 1, voters(3));
    alone.pass(1);
    // One shows the store that it had, and the other one another.
    let before = known[0].map_or(STORE, |standing| standing.store);
    let incarnation = known[0].map_or(1, |standing| standing.incarnation);
    alone.connect_as(2, before, incarnation);
    alone.connect_as(3, StoreId(77), 1);
    alone.arrive(
        2,
        HostMessage::Heartbeat(HostHeartbeat { incarnation, place: 9, ..HostHeartbeat::default() }).encode(),
    );
    alone.listen(2);
    alone.run_jobs();
    disk.kill();
    end(alone);
    let kept = read().expect("a host can read what it wrote");
    assert_eq!(kept.standing(HostId(3)).map(|standing| standing.store), Some(StoreId(77)));
}

/// The catalog of managed replicas is refused as invalid, or read.
pub fn placement(data: &[u8]) {
    let disk = with_file("placement", b"LBPLACE1", data);
    if let Err(error) = longboat_engine::Catalog::open(PeerFile::new(disk.process(), DIR)) {
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
    }
}

/// The list of openings is refused, or goes on: numbers grow, and what was so far is known.
pub fn openings(data: &[u8]) {
    let disk = with_file("openings", b"LBOPENS1", data);
    let begin = |place| Incarnations::begin(PeerFile::new(disk.process(), DIR), STORE, 5, place);
    let Ok(first) = begin(100) else { return };
    let heard = StorePosition { store: STORE, incarnation: first.incarnation(), place: 100 };
    assert_eq!(first.follows(heard), Some(true));
    // There is none after the last number.
    if heard.incarnation == u64::MAX {
        return;
    }
    let next = begin(200).expect("a host can read what it wrote");
    assert!(next.incarnation() > heard.incarnation);
    assert_eq!(next.follows(heard), Some(true));
    assert_eq!(
        next.follows(StorePosition { place: 201, ..heard }),
        Some(false),
        "more than it ever had in that opening"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::Ordering;

    #[test]
    fn the_fuzz_corpus_and_random_bytes_cost_replicas_at_worst() {
        prepare();
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus");
        let mut state = 0x1234_5678_9abc_def1_u64;
        let mut random = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize
        };
        for (name, target) in
            [("host", host as fn(&[u8])), ("peers", peers), ("openings", openings), ("placement", placement)]
        {
            let kept = std::fs::read_dir(corpus.join(name)).expect("kept inputs");
            let mut files: Vec<_> = kept.map(|f| f.expect("one").path()).collect();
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

    /// Else nothing behind the first chunk would ever be looked at.
    #[test]
    fn a_snapshot_that_comes_as_chunks_do_here_is_installed() {
        let disk = disk();
        let mut alone = open(&disk).expect("an empty disk");
        let group = start(&alone, 3, Start::Join);
        alone.connect(2, StoreId(2));
        alone.listen(2);
        // Of replica 2, term 1, stream 0; whole, with all that belongs to it.
        let input = [0, 2, 165, 0, 255, 255, 0, 1, 1, 0, 0, 0];
        alone.arrive_on(2, Lane::Snapshot, chunk(&mut Input(&input)));
        for _ in 0..10 {
            alone.listen(2);
            alone.run_jobs();
        }
        assert_eq!(group.published.snapshot.load(Ordering::Relaxed), snapshot().0.pos.index.0);
    }
}
