//! Parking and waking a worker.

use crate::Case;
use crate::locks::{Condvar, Mutex};
use crate::notify::Notifier;
use crate::wake::Waker;
use bytes::Bytes;
use longboat_raft::HostId;
use longboat_transport::{FrameSink, Lane, Sent, Transport, TransportStats};
use shuttle::sync::atomic::{AtomicU32, Ordering};
use shuttle::thread;
use std::sync::Arc;
use std::time::Duration;

pub const CASES: &[Case] = &[
    (
        "parked_worker_is_woken_for_new_work",
        parked_worker_is_woken_for_new_work,
        &["looked-before-it-sleeps", "woken-before-it-is-left"],
    ),
    (
        "worker_waiting_on_sockets_is_woken",
        worker_waiting_on_sockets_is_woken,
        &["looked-before-it-sleeps", "woken-before-it-is-left"],
    ),
    (
        "spare_thread_is_woken_after_it_takes_over",
        spare_thread_is_woken_after_it_takes_over,
        &["looked-before-it-sleeps"],
    ),
];

/// Effectively infinite, so that only a wakeup ends a park.
pub const LONG: Duration = Duration::from_secs(3600);

/// Two threads queue two items each. The worker parks in between, and must receive all four.
fn takes_all(transport: Option<Arc<dyn Transport>>) {
    let (notifier, queued) = (Notifier::new(), Arc::new(AtomicU32::new(0)));
    let others: Vec<_> = (0..2)
        .map(|_| {
            let (notifier, queued) = (Arc::clone(&notifier), Arc::clone(&queued));
            thread::spawn(move || {
                for _ in 0..2 {
                    notifier.after(|| queued.fetch_add(1, Ordering::SeqCst));
                }
            })
        })
        .collect();
    notifier.attach(transport);
    let mut taken = 0;
    loop {
        notifier.take();
        taken += queued.swap(0, Ordering::SeqCst);
        if taken == 4 {
            break;
        }
        notifier.park(LONG);
    }
    others.into_iter().for_each(|other| other.join().unwrap());
}

fn parked_worker_is_woken_for_new_work() {
    takes_all(None);
}

fn worker_waiting_on_sockets_is_woken() {
    let bell = Bell::default();
    takes_all(Some(Arc::new(Sockets(Waker::new(bell.clone()), bell))));
}

/// A spare thread takes over from a stalled thread while another thread queues work.
fn spare_thread_is_woken_after_it_takes_over() {
    let (notifier, queued) = (Notifier::new(), Arc::new(AtomicU32::new(0)));
    let (own, counter) = (Arc::clone(&notifier), Arc::clone(&queued));
    let other = thread::spawn(move || {
        for _ in 0..2 {
            own.after(|| counter.fetch_add(1, Ordering::SeqCst));
        }
    });
    notifier.attach(None);
    notifier.take();
    let mut taken = queued.swap(0, Ordering::SeqCst);
    // The first thread stalls from here on.
    let spare = thread::spawn(move || {
        notifier.attach(None);
        loop {
            notifier.take();
            taken += queued.swap(0, Ordering::SeqCst);
            if taken == 2 {
                return;
            }
            notifier.park(LONG);
        }
    });
    spare.join().unwrap();
    other.join().unwrap();
}

/// An auto-reset event: ringing it ends one wait.
#[derive(Clone, Debug, Default)]
pub struct Bell {
    rung: Arc<Mutex<bool>>,
    condition: Arc<Condvar>,
}

impl Bell {
    pub fn ring(&self) {
        *self.rung.lock() = true;
        self.condition.notify_all();
    }

    fn wait(&self) {
        let mut rung = self.rung.lock();
        while !*rung {
            self.condition.wait(&mut rung);
        }
        *rung = false;
    }
}

/// A transport that never receives anything, so only its waker can end a wait.
struct Sockets(Waker, Bell);

impl Transport for Sockets {
    fn send(&self, _: HostId, _: Lane, _: &[Bytes]) -> Sent {
        Sent::Unreachable
    }

    fn poll(&self, _: &mut dyn FrameSink) -> usize {
        0
    }

    fn wait(&self, _: Duration) {
        if self.0.park() {
            self.1.wait();
        }
        self.0.unpark();
    }

    fn wake(&self) {
        self.0.wake();
    }

    fn stats(&self) -> TransportStats {
        TransportStats::default()
    }

    fn close(&self) {}
}
