//! Clients that make requests as `Group::propose` and `Group::read` do, and poll them when woken, as an executor does.

use crate::counter::{Command, Counter};
use longboat_engine::{GroupShared, Operation};
use longboat_raft::{ProposeOptions, Rng};
use longboat_rsm::Pending;
use std::iter::once;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Clients {
    leaders: Vec<Arc<GroupShared>>,
    operation: Operation,
    clients: Vec<Client>,
    count: usize,
    rng: Rng,
}

struct Client {
    request: Option<Pending<u64>>,
    woken: Arc<Woken>,
    waker: Waker,
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Clients {
    pub(crate) fn new(leaders: Vec<Arc<GroupShared>>, operation: Operation, count: usize) -> Self {
        Self { leaders, operation, clients: Vec::new(), count, rng: Rng::new(1) }
    }

    /// Follows each completed request with another, and returns how many completed.
    pub(crate) fn run_round(&mut self) -> u64 {
        // A request takes two rounds. Half of the clients start a round late, so that every round has new requests.
        let started = self.count.min(self.clients.len() + self.count / 2);
        self.clients.resize_with(started, Client::new);
        let mut completed = 0;
        for client in self.clients.iter_mut().filter(|client| client.woken.0.swap(false, Ordering::Relaxed)) {
            let mut context = Context::from_waker(&client.waker);
            loop {
                let request = client.request.get_or_insert_with(|| {
                    let group = self.rng.below(self.leaders.len() as u64) as usize;
                    submit(&self.leaders[group], self.operation)
                });
                let Poll::Ready(result) = Pin::new(request).poll(&mut context) else { break };
                result.expect("nothing fails in this cluster");
                client.request = None;
                completed += 1;
            }
        }
        completed
    }
}

impl Client {
    fn new() -> Self {
        let woken = Arc::new(Woken(AtomicBool::new(true)));
        Self { request: None, waker: Waker::from(Arc::clone(&woken)), woken }
    }
}

fn submit(group: &GroupShared, operation: Operation) -> Pending<u64> {
    let submitted = group.submit(operation, 1, TIMEOUT, |times| match operation {
        Operation::Proposal => {
            let mut parts = group.enqueue::<Counter>(once(Command), ProposeOptions::default(), times)?;
            Ok(parts.pop().expect("one command has one part"))
        }
        Operation::Read => group.enqueue_reads::<Counter>(once(()), times),
    });
    let (completion, slots) = submitted.expect("the load is below every limit");
    Pending::new(completion, slots.start)
}
