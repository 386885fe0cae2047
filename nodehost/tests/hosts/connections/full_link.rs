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
/// The time that the link takes for a reply. All of them take longer than a client's first attempt.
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

/// Makes all requests at once from a host without replicas. Returns how many answers were made, and how many sent.
fn answers(request: fn(&Client<Bulky>, u64) -> PendingRequest<Bytes>) -> [usize; 2] {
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
    let pending: Vec<_> = (0..REQUESTS).map(|_| request(&client, REPLY_BYTES as u64)).collect();
    pending.into_iter().for_each(|reply| assert_eq!(reply.wait().map(|bytes| bytes.len()), Ok(REPLY_BYTES)));
    // The sender counts the last reply after delivering it, under this lock.
    let _sent = link.busy_until.lock();
    [answers.load(SeqCst), link.replies.load(SeqCst)]
}

#[test]
fn reads_wait_for_the_link_instead_of_being_repeated() {
    let counts = answers(|client, bytes| client.read(GroupId(1), &bytes, TIMEOUT));
    // If a host is paused for a second, the few reads that it has begun are repeated.
    assert!(counts.iter().all(|count| *count < REQUESTS * 3 / 2), "{counts:?}");
}

#[test]
fn the_output_of_each_command_is_sent_once() {
    let counts = answers(|client, bytes| client.without_sessions().propose(GroupId(1), &bytes, TIMEOUT));
    assert_eq!(counts, [REQUESTS; 2]);
}
