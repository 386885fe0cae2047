//! Large replies to a remote client, over a link that carries them more slowly than they are made.

use longboat::bytes::Bytes;
use longboat::*;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};
use testkit::*;

const REQUESTS: usize = 100;
const REPLY_BYTES: usize = 2 << 20;
/// The time that the link takes for a reply. All replies together take longer than a client's first attempt.
const REPLY_TIME: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Link {
    inboxes: Mutex<BTreeMap<u64, TransportInbox>>,
    busy_until: Mutex<Option<Instant>>,
    replies: AtomicUsize,
}

struct Port(u64, Arc<Link>);

impl CustomTransport for Port {
    fn start(&self, inbox: TransportInbox) -> std::io::Result<()> {
        self.1.inboxes.lock().insert(self.0, inbox);
        Ok(())
    }

    fn send(&self, to: HostId, _: TrafficClass, frame: Bytes) -> Result<(), SendError> {
        let (is_reply, mut busy_until) = (frame.len() >= REPLY_BYTES, self.1.busy_until.lock());
        if is_reply && busy_until.is_some_and(|until| Instant::now() < until) {
            return Err(SendError::Full);
        }
        let inbox = self.1.inboxes.lock().get(&to.0).cloned().ok_or(SendError::Unreachable)?;
        inbox.deliver(HostId(self.0), frame).map_err(|_| SendError::Full)?;
        if is_reply {
            *busy_until = Some(Instant::now() + REPLY_TIME);
            self.1.replies.fetch_add(1, SeqCst);
        }
        Ok(())
    }

    fn knows(&self, _: HostId) -> bool {
        true
    }

    fn close(&self) {}
}

/// Answers with as many bytes as it is asked for, and counts its answers.
struct Bulky(Arc<AtomicUsize>);

impl StateMachine for Bulky {
    type Command = u64;
    type Output = Bytes;
    type Query = u64;
    type Answer = Bytes;

    fn apply(&mut self, _: Index, bytes: u64) -> Result<Bytes, MachineError> {
        self.lookup(bytes)
    }

    fn lookup(&self, bytes: u64) -> Result<Bytes, MachineError> {
        self.0.fetch_add(usize::from(bytes > 0), SeqCst);
        Ok(vec![7; bytes as usize].into())
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }
}

/// Sends all small requests at once and then all large requests at once, from a host without replicas. Returns how many
/// large answers were produced, and how many were sent. The link accepts the first large answer after `delay`.
fn answers(
    [small, large]: [usize; 2],
    delay: Duration,
    request: fn(&Client<Bulky>, u64) -> PendingRequest<Bytes>,
) -> [usize; 2] {
    let (link, answers) = (Arc::new(Link::default()), Arc::new(AtomicUsize::new(0)));
    let shared = Arc::clone(&link);
    let hosts = Hosts::start(2, move |setup| {
        let port = Arc::new(Port(setup.id, Arc::clone(&shared)));
        setup.builder(|builder| builder.transport(port));
    });
    start_alone(hosts.host(1), 1, Bulky(Arc::clone(&answers)));
    hosts.host(1).serve_clients::<Bulky>("bulky").unwrap();
    let client = hosts.host(2).client::<Bulky>("bulky").unwrap();
    until("a small reply", || request(&client, 0).wait().ok());
    let earlier: Vec<_> = (0..small).map(|_| request(&client, 0)).collect();
    earlier.into_iter().for_each(|reply| drop(reply.wait().unwrap()));
    *link.busy_until.lock() = Some(Instant::now() + delay);
    let pending: Vec<_> = (0..large).map(|_| request(&client, REPLY_BYTES as u64)).collect();
    pending.into_iter().for_each(|reply| assert_eq!(reply.wait().map(|bytes| bytes.len()), Ok(REPLY_BYTES)));
    // The sender counts the last reply after delivering it, under this lock.
    let _sent = link.busy_until.lock();
    [answers.load(SeqCst), link.replies.load(SeqCst)]
}

#[test]
fn reads_wait_for_the_link_instead_of_being_repeated() {
    let counts = || answers([0, REQUESTS], Duration::ZERO, |client, bytes| client.read(GroupId(1), &bytes, TIMEOUT));
    // Whenever a host is paused for a second, the reads that it has begun are repeated.
    wait_for("a run with few repeats", || counts().iter().all(|count| *count < REQUESTS * 3 / 2));
}

#[test]
fn the_output_of_each_command_is_sent_once() {
    let counts = answers([0, REQUESTS], Duration::ZERO, |client, bytes| {
        client.without_sessions().propose(GroupId(1), &bytes, TIMEOUT)
    });
    assert_eq!(counts, [REQUESTS; 2]);
}

#[test]
fn large_outputs_arrive_after_many_small_ones() {
    let counts = answers([3000, 300], Duration::ZERO, |client, bytes| {
        client.without_sessions().propose(GroupId(1), &bytes, TIMEOUT)
    });
    assert_eq!(counts, [300; 2]);
}

#[test]
fn a_read_waits_for_a_reply_that_takes_longer_than_its_attempt() {
    let counts = || answers([0, 4], Duration::from_secs(3), |client, bytes| client.read(GroupId(1), &bytes, TIMEOUT));
    // A host that is paused for a second before its lookups runs each lookup twice, so retry until a run has no such
    // pause.
    wait_for("a run without repeats", || counts() == [4; 2]);
}

#[test]
fn a_read_is_repeated_if_its_announced_reply_is_lost() {
    let hosts = Hosts::in_memory(2, |_| {});
    start_alone(hosts.host(1), 1, Bulky(Arc::default()));
    hosts[1].serve_clients::<Bulky>("bulky").unwrap();
    let client = hosts[2].client::<Bulky>("bulky").unwrap();
    until("a small reply", || client.read(GroupId(1), &0, TIMEOUT).wait().ok());
    let lost = AtomicUsize::new(0);
    hosts.network().intercept(move |_, _, frame| frame.len() >= REPLY_BYTES && lost.fetch_add(1, SeqCst) == 0);
    let reply = client.read(GroupId(1), &(REPLY_BYTES as u64), Duration::from_secs(30)).wait();
    assert_eq!(reply.map(|bytes| bytes.len()), Ok(REPLY_BYTES));
}
