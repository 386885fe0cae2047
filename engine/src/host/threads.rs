//! Starts and joins a host's threads, which run worker rounds and park.
//!
//! Invariant: the threads have no logic of their own, so the simulator can do the same work on one thread.

use crate::apply::ApplyWorker;
use crate::config::EngineConfig;
use crate::error::CloseError;
use crate::host::worker_thread::{Watchdog, WorkerThread, round, spawn, until};
use crate::host::{Host, Notifiers};
use crate::log::writer::LogWriter;
use crate::state::HostShared;
use crate::util::{Notifier, Worker};
use longboat_logdb::{LogDb, LogError};
use longboat_transport::Transport;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Which thread runs which worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ThreadLayout {
    /// A thread for each worker and one for the sockets.
    Separate,
    /// One thread polls, steps and applies in turn. The log writer has its own thread. This layout suits few cores.
    Compact,
}

impl ThreadLayout {
    /// The notifiers that go with this layout.
    pub fn notifiers(self, config: &EngineConfig) -> Notifiers {
        match self {
            Self::Separate => Notifiers::separate(config),
            Self::Compact => Notifiers::compact(config),
        }
    }
}

/// How long a failed start waits for its threads to exit.
const UNDO: Duration = Duration::from_secs(1);

struct WriterThread {
    handle: JoinHandle<()>,
    notifier: Arc<Notifier>,
}

/// The running threads of a host.
pub struct Threads {
    shared: Arc<HostShared>,
    worker_threads: Vec<Arc<WorkerThread>>,
    watchdog: Option<Watchdog>,
    writer: Option<WriterThread>,
    stop: Arc<AtomicBool>,
    stop_writer: Arc<AtomicBool>,
    closed: Arc<Mutex<Option<Result<(), LogError>>>>,
    transport: Arc<dyn Transport>,
}

fn spawn_writer<L: LogDb>(
    name: String,
    shared: Arc<HostShared>,
    notifier: &Arc<Notifier>,
    stop: &Arc<AtomicBool>,
    mut writer: LogWriter<L>,
    closed: Arc<Mutex<Option<Result<(), LogError>>>>,
) -> std::io::Result<WriterThread> {
    let (own, stop) = (Arc::clone(notifier), Arc::clone(stop));
    let handle = spawn(name, &Arc::clone(&shared), move || {
        own.attach(None);
        let clock = Arc::clone(&shared.clock);
        loop {
            own.take();
            let stopping = stop.load(Ordering::SeqCst);
            let Some(work) = round(&shared, &mut writer) else { return };
            if stopping && !work.again {
                *closed.lock() = Some(writer.close(clock.now()));
                return;
            }
            let pause = writer.take_pause();
            if !work.again {
                if pause.is_some() {
                    std::thread::sleep(until(&*clock, pause));
                }
                own.park(until(&*clock, work.next));
            }
        }
    })?;
    Ok(WriterThread { handle, notifier: Arc::clone(notifier) })
}

impl Threads {
    /// Starts the threads of `host`, which must have been built with this layout's notifiers.
    ///
    /// # Errors
    /// If the operating system cannot start a thread.
    pub fn start<L: LogDb>(
        host: Host<L>,
        notifiers: &Notifiers,
        layout: ThreadLayout,
        transport: Arc<dyn Transport>,
    ) -> std::io::Result<Self> {
        let Host { shared, steps, applies, writer, poller, snapshots, .. } = host;
        let id = shared.config.host;
        let name = |role: &str| format!("lb{id}-{role}");
        let stop = Arc::new(AtomicBool::new(false));
        let stop_writer = Arc::new(AtomicBool::new(false));
        let closed = Arc::new(Mutex::new(None));
        let worker_thread = |role: &str, notifier: &Arc<Notifier>, polls: bool, workers, applies| {
            let transport = polls.then(|| Arc::clone(&transport));
            WorkerThread::new(name(role), &shared, notifier, transport, &stop, workers, applies)
        };
        let boxed = |step| vec![Box::new(step) as Box<dyn Worker>];
        let template = ApplyWorker::new(0, Arc::clone(&shared), Arc::clone(&snapshots));
        let mut worker_threads: Vec<(Arc<WorkerThread>, Vec<ApplyWorker>)> = Vec::new();
        match layout {
            ThreadLayout::Compact => {
                let mut workers: Vec<Box<dyn Worker>> = vec![Box::new(poller)];
                workers.extend(steps.into_iter().map(|w| Box::new(w) as Box<dyn Worker>));
                worker_threads
                    .push((worker_thread("core", &notifiers.step[0], true, workers, 0..applies.len()), applies));
            }
            ThreadLayout::Separate => {
                for (i, w) in steps.into_iter().enumerate() {
                    worker_threads.push((
                        worker_thread(&format!("step{i}"), &notifiers.step[i], false, boxed(w), 0..0),
                        Vec::new(),
                    ));
                }
                for (i, w) in applies.into_iter().enumerate() {
                    let one = i..i + 1;
                    worker_threads.push((
                        worker_thread(&format!("apply{i}"), &notifiers.apply[i], false, Vec::new(), one),
                        vec![w],
                    ));
                }
                worker_threads
                    .push((worker_thread("poll", &Notifier::new(), true, vec![Box::new(poller)], 0..0), Vec::new()));
            }
        }
        let (started, watchdog) = (Vec::with_capacity(worker_threads.len()), None);
        let mut threads =
            Self { shared, worker_threads: started, watchdog, writer: None, stop, stop_writer, closed, transport };
        let begun = worker_threads.into_iter().try_for_each(|(worker_thread, applies)| {
            worker_thread.start(applies)?;
            threads.worker_threads.push(worker_thread);
            Ok(())
        });
        let begun = begun.and_then(|()| {
            let (shared, worker_threads) = (&threads.shared, threads.worker_threads.clone());
            threads.watchdog = Some(Watchdog::start(name("watch"), shared, worker_threads, template, snapshots)?);
            let (shared, closed) = (Arc::clone(shared), Arc::clone(&threads.closed));
            let shell = spawn_writer(name("log"), shared, &notifiers.writer, &threads.stop_writer, writer, closed)?;
            threads.writer = Some(shell);
            Ok(())
        });
        if let Err(error) = begun {
            // The threads already started would keep the port and the store open.
            let _ = threads.close(Instant::now() + UNDO);
            return Err(error);
        }
        Ok(threads)
    }

    /// Stops and joins the worker threads, then the log writer, which seals the log.
    ///
    /// # Errors
    /// If the log cannot be sealed, or a thread (for example, in a state machine call) does not exit by `deadline`.
    pub fn close(mut self, deadline: Instant) -> Result<(), CloseError> {
        self.stop.store(true, Ordering::SeqCst);
        let mut hung = None;
        // The watchdog keeps replacing stalled threads meanwhile, so that the other groups can finish.
        while !self.worker_threads.iter().all(|worker_thread| worker_thread.has_ended()) {
            self.worker_threads.iter().for_each(|worker_thread| worker_thread.wake());
            if Instant::now() >= deadline {
                hung = self.hung();
                break;
            }
            std::thread::sleep(Duration::from_micros(200));
        }
        if let Some(watchdog) = self.watchdog.take() {
            watchdog.stop();
        }
        self.worker_threads
            .iter()
            .filter(|worker_thread| !worker_thread.has_ended())
            .for_each(|worker_thread| worker_thread.finish_workers());
        for worker_thread in self.worker_threads.drain(..).filter(|worker_thread| worker_thread.has_ended()) {
            if worker_thread.join() {
                tracing::error!(thread = worker_thread.name(), "thread panicked");
                hung = hung.or(Some(CloseError::Hung(worker_thread.name().to_owned())));
            }
        }
        self.stop_writer.store(true, Ordering::SeqCst);
        if let Some(writer) = self.writer.take() {
            let name = writer.handle.thread().name().unwrap_or("longboat").to_owned();
            // A log writer that has panicked has not sealed the log.
            let has_closed = join(writer, deadline) && self.closed.lock().is_some();
            hung = hung.or((!has_closed).then_some(CloseError::Hung(name)));
        }
        self.transport.close();
        if let Some(hung) = hung {
            return Err(hung);
        }
        let closed = self.closed.lock().take();
        closed.unwrap_or(Ok(())).map_err(CloseError::from)
    }

    /// The error for a state machine that blocks the close, if there is one.
    fn hung(&self) -> Option<CloseError> {
        let stalled = self.shared.stalls.list().into_iter().map(|s| (s.group, s.replica));
        let called = self.shared.mailboxes.all_apply().iter().filter_map(|inbox| Some(inbox.call()?.of()));
        if let Some((group, replica)) = stalled.chain(called).next() {
            return Some(CloseError::Machine { group, replica });
        }
        let worker_thread = self.worker_threads.iter().find(|worker_thread| !worker_thread.has_ended())?;
        Some(CloseError::Hung(worker_thread.name().to_owned()))
    }
}

/// Returns whether the thread has ended by `deadline`.
fn join(writer: WriterThread, deadline: Instant) -> bool {
    while !writer.handle.is_finished() {
        writer.notifier.notify();
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(Duration::from_micros(200));
    }
    writer.handle.join().is_ok()
}

impl std::fmt::Debug for Threads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Threads").field("posts", &self.worker_threads.len()).finish_non_exhaustive()
    }
}
