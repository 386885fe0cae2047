//! The cluster of a fixture, shared by the generator and the test. Committed fixtures depend on these values: add to
//! them, but do not change them.
//!
//! | path in `cluster/` | content |
//! | --- | --- |
//! | `host-1` to `host-3` | hosts that gossip, with a managed replica of each of [`RANGES`] |
//! | `host-4` | a host that was decommissioned and retired |
//! | `backup` | a backup of host 1, with every key at count 3 |
//!
//! Group 1 has split off group 2, which has split off group 3. The first split is in snapshots, the second in the log.
//! All three have the cursor [`CURSOR`], which has acknowledged the first increment of each key.

use crate::layout::{Result, TIMEOUT, host_config};
use longboat::{
    Factory, GroupConfig, GroupId, HostOptions, Index, MachineError, NodeHost, NodeHostConfig, Split, SplitRefusal,
    StateMachine,
};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::Path;

pub(crate) const FACTORY: &str = "counters";
pub(crate) const CURSOR: &str = "feed";
/// Each group, with the one key of [`KEYS`] that it owns in the end.
pub(crate) const RANGES: [(GroupId, u64); 3] = [(GroupId(1), KEYS[0]), (GroupId(2), KEYS[1]), (GroupId(3), KEYS[2])];
pub(crate) const KEYS: [u64; 3] = [10, 60, 90];
pub(crate) const DELETED: GroupId = GroupId(4);

pub(crate) fn config(root: &Path, host: u64) -> NodeHostConfig {
    NodeHostConfig { deployment_id: 34_011, ..host_config(&root.join("cluster"), host) }
}

/// Opens a host in a zone of its own, which resumes its replicas. It also adopts restored groups.
pub(crate) fn open(root: &Path, host: u64, seed: Option<&NodeHost>) -> Result<NodeHost> {
    let mut options = HostOptions::default();
    (options.discovery.gossip, options.discovery.insecure) = (true, true);
    options.discovery.gossip_interval_ms = 50;
    options.discovery.zone = Some(format!("zone-{host}"));
    options.discovery.seeds.extend(seed.map(|seed| seed.local_address().into()));
    let factory = Factory::new(FACTORY, |_, _| Ok(Counters::default()))
        .config(|_| GroupConfig { compaction_overhead: 0, ..Default::default() })
        .adopts(|_| true);
    Ok(NodeHost::builder(config(root, host)).options(options).factory(factory).open()?)
}

/// Increments a key, and returns its count.
pub(crate) fn increment(host: &NodeHost, group: GroupId, key: u64) -> Result<u64> {
    Ok(host.group::<Counters>(group)?.propose(key, TIMEOUT)?.wait()?)
}

/// Counters by key. A split moves the keys from its one-byte argument on.
#[derive(Default)]
pub(crate) struct Counters(BTreeMap<u64, u64>);

fn save(counts: &BTreeMap<u64, u64>, out: &mut dyn Write) -> std::result::Result<(), MachineError> {
    Ok(counts.iter().try_for_each(|(key, count)| writeln!(out, "{key} {count}"))?)
}

impl StateMachine for Counters {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = Vec<(u64, u64)>;

    fn apply(&mut self, _: Index, key: u64) -> std::result::Result<u64, MachineError> {
        Ok(*self.0.entry(key).and_modify(|count| *count += 1).or_insert(1))
    }
    fn lookup(&self, (): ()) -> std::result::Result<Self::Answer, MachineError> {
        Ok(self.0.clone().into_iter().collect())
    }
    fn save(&self, out: &mut dyn Write) -> std::result::Result<(), MachineError> {
        save(&self.0, out)
    }
    fn recover(&mut self, input: &mut dyn Read) -> std::result::Result<(), MachineError> {
        let text = io::read_to_string(input)?;
        let words: Vec<u64> = text.split_whitespace().map(|word| word.parse().expect("a number")).collect();
        self.0 = words.chunks(2).map(|pair| (pair[0], pair[1])).collect();
        Ok(())
    }
    fn check_split(&self, _: &Split) -> std::result::Result<(), SplitRefusal> {
        Ok(())
    }
    fn save_split(&self, split: &Split, out: &mut dyn Write) -> std::result::Result<(), MachineError> {
        save(&self.0.clone().split_off(&split.argument()[0].into()), out)
    }
    fn apply_split(&mut self, split: &Split) -> std::result::Result<(), MachineError> {
        self.0.split_off(&split.argument()[0].into());
        Ok(())
    }
}
