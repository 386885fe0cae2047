//! Writes a server process's log messages to standard error.
//!
//! Invariant: printing never fails or blocks for long, whether the stream is closed, on a full volume, or not read. A
//! thread writes the stream, and a caller waits for that thread only while the thread keeps up. Lines are lost
//! otherwise.

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

/// How long a caller waits for its line to be written. Less than an election timeout.
const WRITE_WAIT: Duration = Duration::from_millis(100);
/// How long a caller waits for a line that may be the program's last.
const LAST_WRITE_WAIT: Duration = Duration::from_secs(2);
/// The maximum size of the lines that are queued for output. Further lines are dropped.
const QUEUE_BYTES_MAX: usize = 1 << 20;

static STDERR: LazyLock<Arc<Stream>> = LazyLock::new(|| Stream::start(io::stderr()));

/// Writes the events of `tracing` and the messages of panics to standard error, unless the program has installed a
/// subscriber. [`serve`](crate::serve) calls this function.
///
/// The level is `info`, unless `RUST_LOG` has a list such as `warn,longboat_cluster=debug`. If standard error blocks,
/// lines wait in a queue of 1 MiB and are then dropped, so the log never stalls a host.
pub fn log_to_stderr() {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
    let filter = variable("RUST_LOG").and_then(|filter| filter.parse().ok());
    let filter = filter.unwrap_or_else(|| Targets::new().with_default(LevelFilter::INFO));
    let has_colour = io::stderr().is_terminal() && variable("NO_COLOR").is_none();
    // Start the output thread now, while the process can still create threads.
    let stream: &Stream = &STDERR;
    let format = tracing_subscriber::fmt::layer().with_ansi(has_colour).log_internal_errors(false);
    if tracing_subscriber::registry().with(filter).with(format.with_writer(move || stream)).try_init().is_err() {
        return;
    }
    std::panic::set_hook(Box::new(|panic| {
        let (thread, backtrace) = (std::thread::current(), std::backtrace::Backtrace::capture());
        let has_backtrace = backtrace.status() == std::backtrace::BacktraceStatus::Captured;
        let backtrace = if has_backtrace { format!("\n{backtrace}") } else { String::new() };
        STDERR.log(format!("thread '{}' {panic}{backtrace}\n", thread.name().unwrap_or("<unnamed>")).as_bytes());
    }));
}

/// Prints a line to standard error, after which the program may exit.
pub(super) fn print_last(line: impl Display) {
    STDERR.send(format!("{line}\n").as_bytes(), |_| LAST_WRITE_WAIT);
}

#[derive(Default)]
struct Stream {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    bytes: Vec<u8>,
    /// The number of lines that were queued, and the number that the output thread has finished.
    lines: u64,
    lines_done: u64,
    /// The lines dropped since the thread last took the queue.
    lines_lost: u64,
    /// Whether a caller has timed out waiting for its line, and the output thread has not emptied the queue since.
    is_behind: bool,
}

impl Stream {
    fn start(mut out: impl Write + Send + 'static) -> Arc<Self> {
        let stream = Arc::new(Self::default());
        let own = Arc::clone(&stream);
        let write = move || {
            let mut queue = own.queue.lock();
            loop {
                own.changed.wait_while(&mut queue, |queue| queue.lines_done == queue.lines);
                let (mut bytes, lines) = (std::mem::take(&mut queue.bytes), queue.lines);
                if queue.lines_lost > 0 {
                    bytes.extend(format!("{} lines were lost\n", std::mem::take(&mut queue.lines_lost)).bytes());
                }
                // Ignore a write error, because there is no other log to report it to.
                let _ = MutexGuard::unlocked(&mut queue, || out.write_all(&bytes).and_then(|()| out.flush()));
                queue.lines_done = lines;
                queue.is_behind &= queue.lines > lines;
                own.changed.notify_all();
            }
        };
        // If the thread cannot start, the stream behaves like a stream that nobody reads.
        drop(std::thread::Builder::new().name("output".into()).spawn(write));
        stream
    }

    fn log(&self, line: &[u8]) {
        self.send(line, |queue| if queue.is_behind { Duration::ZERO } else { WRITE_WAIT });
    }

    /// Queues a line, and waits until the line is written, for at most the time that `wait` returns.
    fn send(&self, line: &[u8], wait: impl FnOnce(&Queue) -> Duration) {
        let mut queue = self.queue.lock();
        if queue.bytes.len() >= QUEUE_BYTES_MAX {
            queue.lines_lost += 1;
            return;
        }
        queue.bytes.extend_from_slice(line);
        queue.lines += 1;
        self.changed.notify_all();
        let (number, wait) = (queue.lines, wait(&queue));
        self.changed.wait_while_for(&mut queue, |queue| queue.lines_done < number, wait);
        queue.is_behind |= queue.lines_done < number;
    }
}

impl Write for &Stream {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.log(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
