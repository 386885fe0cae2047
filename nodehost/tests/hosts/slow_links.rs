//! A slow link delays requests and replies, but nothing crosses it twice.

use longboat::*;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use testkit::*;

const COMMAND_BYTES: usize = 256 << 10;

/// Limits each connection from one host to another to `bytes_per_second`. Returns the count of their bytes.
fn throttle(from: &NodeHost, to: &NodeHost, bytes_per_second: u32) -> Arc<AtomicUsize> {
    let crossed = Arc::<AtomicUsize>::default();
    let counter = Arc::clone(&crossed);
    let address = relay(to.local_address(), move |mut source, mut destination| {
        let mut buffer = vec![0; 256 << 10];
        while let Ok(bytes @ 1..) = source.read(&mut buffer) {
            counter.fetch_add(bytes, SeqCst);
            if destination.write_all(&buffer[..bytes]).is_err() {
                break;
            }
            std::thread::sleep(Duration::from_secs(bytes as u64) / bytes_per_second);
        }
    });
    from.set_peer_address(to.info().host, address);
    to.set_peer_address(from.info().host, from.local_address());
    crossed
}

#[track_caller]
fn assert_crossed_once(crossed: &AtomicUsize, commands: usize) {
    let (crossed, payload) = (crossed.load(SeqCst), commands * COMMAND_BYTES);
    assert!((payload..payload + payload / 20).contains(&crossed), "{crossed} bytes crossed for {payload}");
}

#[test]
fn a_returning_consumer_gets_each_page_once() {
    const GROUPS: u64 = 80;
    const COMMANDS: usize = 4;
    let hosts = Hosts::start(2, |setup| setup.is_introduced = false);
    let crossed = throttle(&hosts[1], &hosts[2], 8 << 20);
    hosts.finalized();
    let fill = |id| {
        let group = start_alone(&hosts[1], id, Sink);
        let cursor = hosts[2].cursor(GroupId(id), "feed").unwrap();
        cursor.create(CursorOptions::default(), TIMEOUT).wait().unwrap();
        for _ in 0..COMMANDS {
            until("a proposal", || group.propose(vec![7; COMMAND_BYTES], TIMEOUT).ok()).wait().unwrap();
        }
        // The backlog takes several times as long to cross the link.
        cursor.changes::<Vec<u8>>(Duration::from_secs(2))
    };
    let mut streams = Vec::from_iter((1..=GROUPS).map(fill));

    let mut received = 0;
    wait_for("all changes", || {
        received += streams.iter_mut().filter_map(|stream| stream.next_timeout(Duration::ZERO)?.ok()).count();
        received == GROUPS as usize * COMMANDS
    });
    assert_crossed_once(&crossed, received);
}

/// Like [`Sink`], with sessions, so that a client may repeat its commands.
struct SessionSink;

impl StateMachine for SessionSink {
    type Command = Vec<u8>;
    type Output = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, _: Vec<u8>) -> Result<(), MachineError> {
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }

    fn session_results() -> Option<OutputCodec<()>> {
        Some(OutputCodec::new())
    }
}

/// Writes at host 1 to a group on `members`, led by the first member. The writes need four seconds to cross the link to
/// host 2.
fn write_burst(members: &[u64]) {
    const COMMANDS: usize = 32;
    let hosts = Hosts::start(2, |setup| setup.is_introduced = false);
    let crossed = throttle(&hosts[1], &hosts[2], 2 << 20);
    let clients = [1, 2].map(|id| hosts[id].client::<SessionSink>("sink").unwrap());
    let start = |id: &u64| {
        let config = GroupConfig { group: GroupId(1), replica: ReplicaId(*id), ..GroupConfig::default() };
        hosts[*id].start_replica(bootstrap(members.iter().copied()), config, || SessionSink).unwrap()
    };
    let groups = Vec::from_iter(members.iter().map(start));
    until("the leader", || groups[0].transfer_leader(ReplicaId(members[0]), TIMEOUT).ok()?.wait().ok());

    let calls = [(); COMMANDS].map(|()| clients[0].propose(GroupId(1), &vec![7; COMMAND_BYTES], TIMEOUT));
    calls.into_iter().for_each(|call| call.wait().unwrap());
    assert_crossed_once(&crossed, COMMANDS);
}

#[test]
fn commands_that_are_slow_to_reach_their_host_are_sent_once() {
    write_burst(&[2]);
}

#[test]
fn commands_that_are_slow_to_replicate_are_proposed_once() {
    write_burst(&[1, 2]);
}
