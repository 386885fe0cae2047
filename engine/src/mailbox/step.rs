//! A step worker's mailbox.
//!
//! Invariants:
//! - Each item is taken exactly once, in order per producer and queue.
//! - A sleeping worker is woken after the push. For frames, the poller wakes it once per poll.
//! - Queued frames are bounded in bytes. Checking before adding is safe because only one thread polls.
//! - If an item is queued while the worker exits, either the producer or the worker drops it, whichever acts last.
//!   Dropping the item fails its request.

use crate::config::INBOX_BYTES_MAX;
use crate::mailbox::{Command, InFrame};
use crate::util::notify::Notifier;
use crate::util::ready::SlotRef;
use crate::util::sync::{AtomicBool, AtomicU64, Mutex, Ordering};
use longboat_raft::plant;
use longboat_transport::Lane;
use std::sync::Arc;

/// The inbox of one step worker.
pub struct WorkerInbox {
    ready: Mutex<Vec<SlotRef>>,
    frames: Mutex<Vec<InFrame>>,
    frame_bytes: AtomicU64,
    frame_bytes_max: AtomicU64,
    commands: Mutex<Vec<Command>>,
    has_commands: AtomicBool,
    gone: AtomicBool,
    /// Twice the rounds that the worker has finished, plus one during a round.
    rounds: AtomicU64,
    /// Tracks which of the worker's batches are durable.
    pub durable: DurableMark,
    /// Wakes the worker.
    pub notifier: Arc<Notifier>,
}

impl WorkerInbox {
    /// An empty inbox.
    pub fn new(notifier: Arc<Notifier>) -> Self {
        Self {
            ready: Mutex::new(Vec::new()),
            frames: Mutex::new(Vec::new()),
            frame_bytes: AtomicU64::new(0),
            frame_bytes_max: AtomicU64::new(INBOX_BYTES_MAX as u64),
            commands: Mutex::new(Vec::new()),
            has_commands: AtomicBool::new(false),
            gone: AtomicBool::new(false),
            rounds: AtomicU64::new(0),
            durable: DurableMark::default(),
            notifier,
        }
    }

    /// Adds a replica to the ready list. Only the first replica on the list wakes the worker, which may postpone
    /// handling the list to a later round.
    pub fn ready(&self, at: SlotRef) {
        if plant::is("woken-before-it-is-left") {
            return self.notifier.after(|| self.ready.lock().push(at));
        }
        let mut ready = self.ready.lock();
        ready.push(at);
        if ready.len() == 1 {
            drop(ready);
            self.notifier.notify();
        }
    }

    /// Moves the ready list to the end of `out`.
    pub fn take_ready(&self, out: &mut impl Extend<SlotRef>) {
        out.extend(self.ready.lock().drain(..));
    }

    /// Queues a command and wakes the worker. If the worker has exited, the command is dropped, which fails its
    /// request.
    pub fn command(&self, command: Command) {
        let gone = plant::is("gone-asked-before-leaving").then(|| self.gone.load(Ordering::SeqCst));
        self.notifier.after(|| {
            self.commands.lock().push(command);
            self.has_commands.store(true, Ordering::SeqCst);
        });
        if gone.unwrap_or_else(|| self.gone.load(Ordering::SeqCst)) {
            drop(self.take_commands());
        }
    }

    /// Takes the commands.
    pub fn take_commands(&self) -> Vec<Command> {
        if plant::is("command-flag-cleared-late") && self.has_commands.load(Ordering::SeqCst) {
            let commands = std::mem::take(&mut *self.commands.lock());
            self.has_commands.store(false, Ordering::SeqCst);
            return commands;
        }
        // Clear the flag before draining, so that a command that is queued after the drain leaves the flag set.
        if !self.has_commands.swap(false, Ordering::SeqCst) {
            return Vec::new();
        }
        std::mem::take(&mut *self.commands.lock())
    }

    /// Closes the mailbox after the worker's last round.
    pub fn close(&self) {
        self.gone.store(true, Ordering::SeqCst);
        drop(self.take_commands());
    }

    /// Sets the bytes of bulk frames that may wait. An empty mailbox accepts any frame.
    pub fn limit_frames(&self, bytes_max: usize) {
        self.frame_bytes_max.store(bytes_max as u64, Ordering::Relaxed);
    }

    /// Queues a frame without waking the worker. Returns false if the mailbox is full and the frame was dropped.
    pub fn frame(&self, frame: InFrame) -> bool {
        let bytes = frame.frame.len() as u64;
        // Control frames have extra capacity that bulk frames cannot use.
        let room = self.frame_bytes_max.load(Ordering::Relaxed) * if frame.lane == Lane::Bulk { 1 } else { 2 };
        let queued = self.frame_bytes.load(Ordering::Relaxed);
        if queued > 0 && queued + bytes > room && !plant::is("frames-unbounded") {
            return false;
        }
        self.frame_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.frames.lock().push(frame);
        true
    }

    /// Swaps the queued frames into `out`, which must be empty. Their bytes count against the inbox's limit until
    /// [`WorkerInbox::frame_done`].
    pub fn take_frames(&self, out: &mut Vec<InFrame>) {
        std::mem::swap(&mut *self.frames.lock(), out);
    }

    /// Releases the bytes of a frame that is about to be stepped.
    pub fn frame_done(&self, frame: &InFrame) {
        self.frame_bytes.fetch_sub(frame.frame.len() as u64, Ordering::Relaxed);
    }

    /// The bytes of the frames that wait.
    pub fn frame_bytes(&self) -> u64 {
        self.frame_bytes.load(Ordering::Relaxed)
    }

    /// Records that the worker begins a round, or has ended it. Only the worker calls this.
    pub(crate) fn set_in_round(&self, in_round: bool) {
        self.rounds.store((self.rounds.load(Ordering::Relaxed) | 1) + u64::from(!in_round), Ordering::Relaxed);
    }

    /// Returns a number that changes with each of the worker's rounds, or `None` if the worker has no work. `has_calls`
    /// says whether the worker's executor has queued jobs.
    pub(crate) fn progress(&self, has_calls: bool) -> Option<u64> {
        let rounds = self.rounds.load(Ordering::Relaxed);
        let has_input = has_calls || self.frame_bytes() > 0 || self.has_commands.load(Ordering::Relaxed);
        (rounds % 2 == 1 || has_input || !self.ready.lock().is_empty()).then_some(rounds)
    }

    /// Frees unused capacity.
    pub fn shrink(&self) {
        self.ready.lock().shrink_to_fit();
        self.frames.lock().shrink_to_fit();
    }
}

/// A worker's newest durable batch, and the batch that it wants to be woken for.
///
/// Invariant: either the worker sees that its batch is durable, or the log writer sees the wake request, because each
/// writes its own number before it reads the other's.
#[derive(Debug, Default)]
pub struct DurableMark {
    /// The worker's newest durable batch. All earlier batches are durable too.
    durable: AtomicU64,
    /// The worker is woken for each batch up to this sequence number.
    wanted: AtomicU64,
}

impl DurableMark {
    /// Called by the log writer when batches through `seq` are durable. Returns whether to wake the worker.
    #[must_use]
    pub fn reached(&self, seq: u64) -> bool {
        let early = plant::is("wish-looked-for-too-early").then(|| self.wanted.load(Ordering::SeqCst));
        self.durable.store(seq, Ordering::SeqCst);
        seq <= early.unwrap_or_else(|| self.wanted.load(Ordering::SeqCst))
    }

    /// The newest batch that is durable.
    pub fn through(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Whether the worker is to be woken for this batch.
    pub fn is_wanted(&self, seq: u64) -> bool {
        seq <= self.wanted.load(Ordering::Relaxed)
    }

    /// Requests a wakeup for each batch through `seq`.
    pub fn want(&self, seq: u64) {
        self.wanted.store(seq, Ordering::SeqCst);
    }

    /// The newest wanted batch that is already durable. The worker checks this before it sleeps.
    pub fn wanted_and_reached(&self) -> u64 {
        self.durable.load(Ordering::SeqCst).min(self.wanted.load(Ordering::Relaxed))
    }
}
