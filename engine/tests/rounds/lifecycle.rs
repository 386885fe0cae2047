//! Each transition of a snapshot's lifecycle emits a tracing event with the group, replica and index.

use longboat_engine::SnapshotOptions;
use longboat_raft::Time;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use tracing::field::{Field, Visit};
use tracing::span;

/// The message of each transition's event.
const TRANSITIONS: &[&str] = &[
    "snapshot requested",
    "snapshot request ignored",
    "snapshot request refused",
    "snapshot save queued",
    "snapshot save started",
    "snapshot save failed",
    "snapshot save aborted",
    "snapshot exported",
    "snapshot record submitted",
    "snapshot saved",
    "log compacted",
    "snapshot removed",
    "snapshot transfer started",
    "snapshot transfer resumed",
    "snapshot transfer failed",
    "snapshot transfer done",
    "receiving snapshot",
    "snapshot received",
    "snapshot installed",
    "recovery started",
    "state machine recovered",
];

/// The field names of each event, by message.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<BTreeMap<String, BTreeSet<String>>>>);

#[derive(Default)]
struct Fields {
    message: String,
    names: BTreeSet<String>,
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
        } else {
            self.names.insert(field.name().to_owned());
        }
    }
}

impl tracing::Subscriber for Recorder {
    fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
        true
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}

    fn event(&self, event: &tracing::Event<'_>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        self.0.lock().insert(fields.message, fields.names);
    }
}

fn run_lifecycle() {
    let options = SnapshotOptions::default;
    let (mut three, index) = crate::transfers::led(1);
    let shared = Arc::clone(&three.one(1).shared);
    let ask = |options: SnapshotOptions| shared.enqueue_snapshot(options, Time(u64::MAX)).unwrap();
    let ignored = ask(options());
    three.pass(5);
    three.put(300..301);
    let mut beyond = options();
    beyond.compaction_index = Some(longboat_raft::Index(index.0 + 100));
    let refused = ask(beyond);
    three.pass(5);
    three.put(301..310);
    three.save(1).expect("saved");
    three.pass(20);
    let dir = tempfile::TempDir::new().unwrap();
    let export = || SnapshotOptions::export_to(dir.path());
    three.one(1).storage.lock().fails = 1;
    let failed = ask(export());
    three.pass(20);
    three.one(1).pool_paused = true;
    let aborted = ask(export());
    three.pass(5);
    assert!(shared.abort_snapshots());
    three.one(1).pool_paused = false;
    three.pass(20);
    let exported = ask(export());
    three.pass(50);
    // The first transfer fails because the state machine is not ready, and the second loses its chunks for a while.
    three.one(1).storage.lock().fails = 1;
    let held = crate::transfers::hold_chunks(&three, 1);
    three.join(2);
    three.until("chunks", |_| !held.lock().is_empty());
    three.pass(1500);
    three.wires.open();
    three.until_values(2, 0..310);
    drop((ignored, refused, failed, aborted, exported));
}

#[test]
fn every_transition_is_an_event_with_group_replica_and_index() {
    let recorded = Recorder::default();
    tracing::subscriber::with_default(recorded.clone(), || {
        // A callsite first hit by another test's thread is cached as disabled. Run once to register every callsite,
        // then rebuild the cache and run again.
        run_lifecycle();
        tracing::callsite::rebuild_interest_cache();
        run_lifecycle();
    });
    let recorded = recorded.0.lock();
    let missing: Vec<_> = TRANSITIONS.iter().filter(|what| !recorded.contains_key(**what)).collect();
    assert!(missing.is_empty(), "missing events: {missing:?}; emitted: {:?}", recorded.keys().collect::<Vec<_>>());
    for what in TRANSITIONS {
        let has = |name: &str| recorded[*what].contains(name);
        assert!(has("group") && has("replica") && has("index"), "{what}: {:?}", recorded[*what]);
    }
}
