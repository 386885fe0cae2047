//! Parses and validates configuration files, including mutated files. These tests are here because they need JSON.

use longboat::{Compression, GroupConfig, GroupId, HostId, NodeHostConfig, ReplicaId};
use std::path::Path;

/// Files that are changed at random and read.
const CHANGED: u64 = 20_000;
/// The bytes that replace a byte of the file. They produce different numbers, names and values.
const BYTES: &[u8] = b"0189-.e\"{}[],: nulltrufas\\\x00\xff";

/// Whether `bytes` is a configuration whose fields are all within their limits.
fn is_valid(bytes: &[u8]) -> bool {
    let host = serde_json::from_slice::<NodeHostConfig>(bytes).is_ok_and(|config| config.validate().is_ok());
    host || serde_json::from_slice::<GroupConfig>(bytes).is_ok_and(|config| config.validate().is_ok())
}

fn inputs() -> Vec<(String, Vec<u8>)> {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../testing/fuzz/corpus/config");
    let mut paths: Vec<_> = std::fs::read_dir(corpus).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths.iter().map(|path| (path.display().to_string(), std::fs::read(path).unwrap())).collect()
}

#[test]
fn configurations_are_written_and_read_back() {
    let host = NodeHostConfig {
        data_dir: "data".into(),
        host_id: HostId(7),
        peers: [(HostId(8), "10.0.0.8:7000".parse().unwrap())].into(),
        ..NodeHostConfig::default()
    };
    let group = GroupConfig {
        group: GroupId(1),
        replica: ReplicaId(2),
        preferred_leader: ReplicaId(3),
        snapshot_compression: Compression::Lz4,
        entry_compression: Compression::Zstd,
        ..GroupConfig::default()
    };
    assert_eq!(serde_json::from_slice::<NodeHostConfig>(&serde_json::to_vec(&host).unwrap()).unwrap(), host);
    assert_eq!(serde_json::from_slice::<GroupConfig>(&serde_json::to_vec(&group).unwrap()).unwrap(), group);
    let error = serde_json::from_str::<GroupConfig>(r#"{ "snapshot_entry": 5 }"#).unwrap_err().to_string();
    assert!(error.contains("snapshot_entry"), "a name that is none is refused: {error}");
}

#[test]
fn configurations_of_the_corpus_are_taken_or_refused() {
    for (path, bytes) in inputs() {
        assert_eq!(is_valid(&bytes), !path.ends_with("largest"), "{path}");
    }
}

#[test]
fn arbitrary_configuration_is_rejected_or_validated() {
    let seed = std::env::var("CONFIG_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or_else(std::process::id);
    println!("replay: CONFIG_SEED={seed} cargo test --release -p longboat-cli --test cli config");
    let mut rng = longboat::driven::Rng::new(seed.into());
    let mut below = |bound: usize| rng.below(bound as u64) as usize;
    let (inputs, mut valid) = (inputs(), 0);
    for _ in 0..CHANGED {
        let mut bytes = inputs[below(inputs.len())].1.clone();
        for _ in 0..=below(3) {
            let at = below(bytes.len());
            bytes[at] = BYTES[below(BYTES.len())];
        }
        valid += u64::from(is_valid(&bytes));
    }
    assert!((1..CHANGED).contains(&valid), "{valid} of {CHANGED} are valid, which tries little");
}
