//! Panics outside any group's panic boundary, on a thread that runs all workers, and panics in user code other than
//! `apply`.

use crate::fixtures::{NEVER, request_change, submit};
use crate::single_host::{Jobs, MILLI, SingleHost, TestClock, outcome, parts, voters};
use crate::three_hosts::member;
use crate::wire::Wire;
use bytes::{BufMut, BytesMut};
use longboat_engine::host::threads::{ThreadLayout, Threads};
use longboat_engine::{Host, StartSpec};
use longboat_io::{Clock, RealDisk};
use longboat_logdb::KeyValue;
use longboat_raft::{ConfigChange, Index, ReplicaId};
use longboat_rsm::machine::WitnessMachine;
use longboat_rsm::{Codec, CodecError, MachineError, Payload, StateMachine};
use std::any::TypeId;
use std::io::{Read, Write};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A command whose encoding panics if it is 13.
struct Word(u64);

impl Codec for Word {
    fn encode(&self, out: &mut BytesMut) {
        assert_ne!(self.0, 13, "planned");
        out.put_u64_le(self.0);
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        Ok(Self(u64::from_le_bytes(payload[..8].try_into().expect("a word"))))
    }
}

/// Counts commands. Panics when it is hashed or dropped.
#[derive(Default)]
struct Brittle(u64);

impl Drop for Brittle {
    fn drop(&mut self) {
        panic!("planned");
    }
}

impl StateMachine for Brittle {
    type Command = Word;
    type Output = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: Index, _: Word) -> Result<u64, MachineError> {
        self.0 += 1;
        Ok(self.0)
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        Ok(self.0)
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        panic!("planned")
    }
}

/// No command of the batch may be queued, because the client sees the panic and may retry the whole batch.
#[test]
fn batch_with_a_command_that_panics_in_encode_queues_nothing() {
    let mut single = SingleHost::temporary();
    let shared = single.lead(SingleHost::config(1), Brittle::default());
    let deadline = single.clock.now().plus_nanos(60_000 * MILLI);
    let propose = |words: Vec<Word>| submit::<Brittle>(&shared, words, deadline);
    let batch = AssertUnwindSafe(|| propose(vec![Word(1), Word(13)]));
    assert!(std::panic::catch_unwind(batch).is_err());
    assert!(!shared.has_queued(), "the failed batch left commands in the inbox");
    let next = propose(vec![Word(2)]);
    single.pass(5);
    assert_eq!(outcome(next), Ok(1), "half of the batch was applied");
    // A consistency check only reads, so its panic must not stop the replica. Otherwise every replica would stop again
    // at each restart.
    let report = shared.enqueue_check(deadline).unwrap();
    single.pass(50);
    assert_eq!((outcome(report).unwrap().hashes.len(), shared.refusal()), (0, None));
    // The state machine's panic on drop must not reach whoever drops the last handle.
    drop((single, shared));
}

#[test]
fn a_poller_that_keeps_panicking_fails_the_host_and_its_pending_requests() {
    for layout in [ThreadLayout::Compact, ThreadLayout::Separate] {
        host_fails(layout, |wire| &wire.poll_panics);
    }
}

#[test]
fn a_panic_between_rounds_fails_the_host_and_its_pending_requests() {
    for layout in [ThreadLayout::Compact, ThreadLayout::Separate] {
        host_fails(layout, |wire| &wire.wait_panics);
    }
}

fn host_fails(layout: ThreadLayout, switch: fn(&Wire) -> &AtomicBool) {
    let dir = TempDir::new().unwrap();
    let (clock, jobs) = (Arc::new(TestClock(AtomicU64::new(1000 * MILLI))), Arc::new(Jobs::default()));
    let (wire, config) = (Arc::new(Wire::default()), SingleHost::engine());
    let notifiers = layout.notifiers(&config);
    let parts = parts(Arc::new(RealDisk), dir.path(), KeyValue::Memory, config, (&clock, &jobs, &wire));
    let host = Host::new(parts.expect("opens"), &notifiers);
    let (starter, shared) = (Arc::clone(&host.starter), Arc::clone(&host.shared));
    let threads = Threads::start(host, &notifiers, layout, Arc::clone(&wire) as Arc<_>).unwrap();
    // The group never elects a leader, so the request stays pending.
    let (machine, machine_type) = (Box::new(WitnessMachine), TypeId::of::<WitnessMachine>());
    let spec = StartSpec { start: voters(3), config: SingleHost::config(1), machine, machine_type };
    let group = starter.start(vec![spec]).unwrap().remove(0);
    let waits = request_change(&group, ConfigChange::add_learner(ReplicaId(4), member(4)), NEVER);
    let timer = shared.calls.sleep(Duration::MAX);
    switch(&wire).store(true, Ordering::Relaxed);
    notifiers.step[0].notify();
    let result = waits.wait_timeout(Duration::from_secs(30)).map_err(drop).expect("the request completes");
    assert!(result.is_err(), "{result:?}");
    if wire.poll_panics.load(Ordering::Relaxed) {
        assert!(timer.wait_timeout(Duration::from_secs(30)).is_ok_and(|result| result.is_err()), "the timer fails");
    }
    assert!(shared.lifecycle.failure().is_some_and(|reason| reason.contains("told to panic")));
    threads.close(Instant::now() + Duration::from_secs(30)).expect("all threads end");
    jobs.clear();
    shared.release_replicas();
}
