//! Entry compression: every replica decodes compressed commands, whatever its own setting.

use longboat::*;
use std::io::{Read, Write};
use testkit::*;

const GROUP: GroupId = GroupId(9);
/// The largest command that a host here takes.
const PAYLOAD_MAX: usize = 1 << 20;

/// Keeps every command.
#[derive(Debug, Default)]
struct Blobs(Vec<Vec<u8>>);

impl StateMachine for Blobs {
    type Command = Vec<u8>;
    type Output = u64;
    type Query = ();
    type Answer = Vec<Vec<u8>>;

    fn apply(&mut self, _: Index, blob: Vec<u8>) -> Result<u64, MachineError> {
        self.0.push(blob);
        Ok(self.0.len() as u64)
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn lookup(&self, (): ()) -> Result<Vec<Vec<u8>>, MachineError> {
        Ok(self.0.clone())
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Err(MachineError::user("nothing was saved"))
    }
}

/// Replica 1 compresses with LZ4, 2 with Zstandard, 3 not at all.
fn cluster() -> Groups<Blobs> {
    let cluster = Groups::new(Hosts::start(3, |_| {}), |_, _, _| Blobs::default());
    (1..=3)
        .for_each(|id| _ = cluster[id].start_replica(bootstrap(1..=3), config(&cluster, id), Blobs::default).unwrap());
    cluster
}

fn config(cluster: &Groups<Blobs>, i: u64) -> GroupConfig {
    let entry_compression = [Compression::Lz4, Compression::Zstd, Compression::None][i as usize - 1];
    GroupConfig { entry_compression, ..cluster.config(i, GROUP.0) }
}

fn group(cluster: &Groups<Blobs>, i: u64) -> Group<Blobs> {
    cluster.host(i).group(GROUP).unwrap()
}

/// Retries the proposal until it succeeds, so the command may be applied twice.
fn put(cluster: &Groups<Blobs>, i: u64, blob: &[u8]) {
    until("a write", || group(cluster, i).propose(blob.to_vec(), TIMEOUT).ok()?.wait().ok());
}

fn put_in_session(cluster: &Groups<Blobs>, i: u64, blob: &[u8]) {
    let mut session = until("a session", || group(cluster, i).register_session(TIMEOUT).ok()?.wait().ok());
    let series = session.begin().unwrap();
    let again = || group(cluster, i).propose_in(&session, series, blob.to_vec(), TIMEOUT).ok()?.wait().ok();
    until("a write", again);
}

/// Returns a distinct command of the given length.
fn blob(n: u8, bytes: usize) -> Vec<u8> {
    [&[n][..], &vec![b'a' + n % 20; bytes]].concat()
}

#[test]
fn commands_are_compressed_where_they_are_proposed_and_read_everywhere() {
    let mut cluster = cluster();
    let mut expected = Vec::new();
    for n in 0..30 {
        let (at, command) = (u64::from(n) % 3 + 1, blob(n, [0, 50, 500, 50_000][n as usize % 4]));
        if n % 5 == 4 {
            put_in_session(&cluster, at, &command);
        } else {
            put(&cluster, at, &command);
        }
        expected.push(command);
    }
    for i in 1..=3 {
        let mut all = read(&group(&cluster, i));
        all.dedup();
        assert_eq!(all, expected, "at host {i}");
    }
    // A log query returns the commands uncompressed, and its limit counts the uncompressed bytes.
    let applied = group(&cluster, 1).info().applied;
    let limits = EntryLimits { bytes: 60_000, ..EntryLimits::default() };
    for i in 1..=3 {
        let (mut from, mut found) = (Index(1), Vec::new());
        group(&cluster, i).wait_applied(applied, TIMEOUT).unwrap().wait().expect("applied");
        while from <= applied {
            let log = group(&cluster, i).query_entries(from..applied.next(), limits, TIMEOUT).unwrap().wait().unwrap();
            let bytes: usize = log.entries.iter().map(|e| e.payload.len()).sum();
            assert!(bytes <= 60_000 || log.entries.len() == 1, "{bytes} bytes in {} entries", log.entries.len());
            found.extend(log.entries.into_iter().filter(|e| e.kind == EntryKind::Command).map(|e| e.payload.to_vec()));
            from = log.next;
        }
        found.retain(|payload| !payload.is_empty());
        found.dedup();
        assert_eq!(found, expected, "the log at host {i}");
    }
    // A restarted replica decodes the entries in its log.
    cluster.close(3);
    cluster.hosts.open(3);
    cluster.host(3).start_replica(ReplicaStart::Restart, config(&cluster, 3), Blobs::default).unwrap();
    let mut all = read(&group(&cluster, 3));
    all.dedup();
    assert_eq!(all, expected);
}

#[test]
fn compression_shrinks_the_journal_and_the_limit_applies_before_it() {
    let cluster = cluster();
    put(&cluster, 1, &blob(1, 10));
    let before: Vec<u64> = (1..=3).map(|i| cluster.host(i).info().log.journal_bytes_written).collect();
    let commands: Vec<_> = (0..20).map(|n| blob(n, 200_000)).collect();
    for command in &commands {
        put(&cluster, 1, command);
    }
    let raw: u64 = commands.iter().map(|c| c.len() as u64).sum();
    for (i, before) in (1..).zip(before) {
        wait_for("all", || read(&group(&cluster, i)).last() == commands.last());
        let written = cluster.host(i).info().log.journal_bytes_written - before;
        assert!(written < raw / 2, "host {i} wrote {written} bytes for {raw}");
    }
    for i in 1..=3 {
        let error = group(&cluster, i).propose(vec![7; PAYLOAD_MAX + 1], TIMEOUT).map(drop).expect_err("too large");
        assert_eq!(error, RequestError::PayloadTooLarge { bytes: PAYLOAD_MAX + 1, limit: PAYLOAD_MAX });
    }
}

#[test]
fn a_witness_keeps_nothing_of_compressed_commands() {
    let cluster = Groups::new(Hosts::start(3, |_| {}), |_, _, _| Blobs::default());
    let start = || bootstrap(1..=2).and_witness(ReplicaId(3), HostId(3));
    for i in 1..=2 {
        cluster.host(i).start_replica(start(), config(&cluster, i), Blobs::default).unwrap();
    }
    let witness = cluster.host(3).start_witness(start(), config(&cluster, 3)).unwrap();
    for n in 0..10 {
        put(&cluster, u64::from(n) % 2 + 1, &blob(n, 1000));
    }
    let applied = group(&cluster, 1).info().applied;
    wait_for("the witness", || witness.info().commit >= applied);
    let log = witness.query_entries(Index(1)..applied.next(), EntryLimits::default(), TIMEOUT).unwrap().wait().unwrap();
    assert!(log.entries.iter().all(|e| e.payload.is_empty()), "{log:?}");
    assert!(log.entries.iter().any(|e| e.kind == EntryKind::Command));
}
