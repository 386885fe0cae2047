//! A long lookup or consistency check frees its worker for other groups long before it is reported as stalled.

use crossbeam_channel::{Receiver, Sender, unbounded};
use longboat::{Concurrent, ConcurrentMachine, Index, MachineError, RequestError, StateMachine, Threads};
use std::io;
use std::time::Duration;
use testkit::{Hosts, List, TIMEOUT, put, start_alone, wait_for};

/// Reports each lookup and hash, and then waits for permission to return.
#[derive(Clone)]
struct Gated(Sender<()>, Receiver<()>);

impl Gated {
    fn pass(&self) {
        self.0.send(()).unwrap();
        self.1.recv().unwrap();
    }
}

impl StateMachine for Gated {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, _: u64) -> Result<(), MachineError> {
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        self.pass();
        Ok(())
    }

    fn save(&self, _: &mut dyn io::Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn io::Read) -> Result<(), MachineError> {
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        self.pass();
        Some(1)
    }
}

/// A `Gated` state machine with concurrent lookups. Each query says whether its lookup waits.
struct Shared(Gated);

impl ConcurrentMachine for Shared {
    type Command = u64;
    type Output = ();
    type Query = bool;
    type Answer = ();
    type View = Gated;

    fn apply(&mut self, _: Index, _: u64) -> Result<(), MachineError> {
        Ok(())
    }

    fn view(&self) -> Gated {
        self.0.clone()
    }

    fn lookup(view: &Gated, waits: bool) -> Result<(), MachineError> {
        if waits { view.lookup(()) } else { Ok(()) }
    }

    fn save(_: &Gated, _: &mut dyn io::Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn io::Read) -> Result<(), MachineError> {
        Ok(())
    }
}

fn start(threads: Threads, apply_stall_ms: u64) -> Hosts {
    Hosts::start(1, move |setup| {
        let config = &mut setup.config;
        (config.threads, config.apply_workers, config.apply_stall_ms) = (threads, 1, apply_stall_ms);
    })
}

#[test]
fn other_groups_continue_beside_lookups_and_checks_that_are_not_reported() {
    for threads in [Threads::Compact, Threads::Separate] {
        let (hosts, (entered, entries), (release, released)) = (start(threads, 600_000), unbounded(), unbounded());
        let gated: Vec<_> =
            (1..=6).map(|group| start_alone(&hosts[1], group, Gated(entered.clone(), released.clone()))).collect();
        let other = start_alone(&hosts[1], 7, List::default());
        let reads: Vec<_> = gated[1..].iter().map(|group| group.read((), TIMEOUT).unwrap()).collect();
        let check = gated[0].verify(TIMEOUT).unwrap();
        gated.iter().for_each(|_| entries.recv_timeout(TIMEOUT).unwrap());
        put(&other, 1);
        assert_eq!(hosts[1].info().stalled, []);
        gated.iter().for_each(|_| release.send(()).unwrap());
        reads.into_iter().for_each(|read| read.wait().unwrap());
        assert!(check.wait().unwrap().is_equal());
        gated.iter().for_each(|group| put(group, 1));
    }
}

#[test]
fn a_lookup_that_does_not_return_is_reported_as_stalled() {
    let (hosts, (entered, _entries), (release, released)) = (start(Threads::Compact, 100), unbounded(), unbounded());
    let read = start_alone(&hosts[1], 1, Gated(entered, released)).read((), TIMEOUT).unwrap();
    wait_for("the report", || hosts[1].info().stalled.len() == 1);
    release.send(()).unwrap();
    read.wait().unwrap();
    wait_for("the end of the stall", || hosts[1].info().stalled.is_empty());
}

#[test]
fn a_concurrent_lookup_that_is_overtaken_still_times_out_and_is_reported_in_the_end() {
    for threads in [Threads::Compact, Threads::Separate] {
        let (hosts, (entered, entries), (release, released)) = (start(threads, 20), unbounded(), unbounded());
        let group = start_alone(&hosts[1], 1, Concurrent(Shared(Gated(entered, released))));
        put(&group, 0);
        let read = group.read(true, Duration::from_secs(5)).unwrap();
        entries.recv_timeout(TIMEOUT).unwrap();
        for value in 1..100 {
            put(&group, value);
            group.read(false, TIMEOUT).unwrap().wait().unwrap();
        }
        assert!(matches!(read.wait(), Err(RequestError::Timeout { .. })));
        wait_for("the report", || hosts[1].info().stalled.len() == 1);
        release.send(()).unwrap();
        wait_for("the end of the stall", || hosts[1].info().stalled.is_empty());
    }
}

#[test]
fn a_long_lookup_beyond_the_limit_of_side_lookups_holds_only_its_own_group() {
    let (hosts, (entered, entries), (release, released)) = (start(Threads::Compact, 600_000), unbounded(), unbounded());
    let group = start_alone(&hosts[1], 1, Concurrent(Shared(Gated(entered, released))));
    let begin = |_| (group.read(true, TIMEOUT).unwrap(), entries.recv_timeout(TIMEOUT).unwrap()).0;
    let reads = Vec::from_iter((0..17).map(begin));
    let write = group.propose(1, TIMEOUT).unwrap();
    put(&start_alone(&hosts[1], 2, List::default()), 1);
    reads.iter().for_each(|_| release.send(()).unwrap());
    reads.into_iter().for_each(|read| read.wait().unwrap());
    write.wait().unwrap();
}
