//! The log of a server.
//!
//! Invariant: printing never fails or blocks for long, whether the stream is closed, on a full volume, or not read. A
//! thread writes the stream, and a caller waits for it only while it keeps up. Lines are lost otherwise.

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tracing_subscriber::EnvFilter;

/// How long a caller waits for its line to be written. Less than an election timeout.
const WRITE_WAIT: Duration = Duration::from_millis(100);
/// How long a caller waits for a line that may be the program's last.
const LAST_WRITE_WAIT: Duration = Duration::from_secs(2);
/// The most bytes that wait for a stream.
const QUEUE_BYTES_MAX: usize = 1 << 20;

static STDERR: LazyLock<Arc<Stream>> = LazyLock::new(|| Stream::start(io::stderr()));

/// Logs to standard error what `RUST_LOG` selects, or else `default`. Panics are reported there too.
pub fn init_logging(default: &str) {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
    let filter = variable("RUST_LOG").and_then(|filter| EnvFilter::try_new(filter).ok());
    let format = tracing_subscriber::fmt().with_env_filter(filter.unwrap_or_else(|| EnvFilter::new(default)));
    let has_colour = io::stderr().is_terminal() && variable("NO_COLOR").is_none();
    // Started now, while threads are available.
    let stream: &Stream = &STDERR;
    format.with_ansi(has_colour).log_internal_errors(false).with_writer(move || stream).init();
    std::panic::set_hook(Box::new(|panic| {
        let (thread, backtrace) = (std::thread::current(), std::backtrace::Backtrace::capture());
        let has_backtrace = backtrace.status() == std::backtrace::BacktraceStatus::Captured;
        let backtrace = if has_backtrace { format!("\n{backtrace}") } else { String::new() };
        STDERR.log(format!("thread '{}' {panic}{backtrace}\n", thread.name().unwrap_or("<unnamed>")).as_bytes());
    }));
}

/// Prints a line to standard error, after which the program may exit.
pub fn print_error(line: impl Display) {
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
    /// The lines that were queued, and those that the thread is done with.
    lines: u64,
    lines_done: u64,
    /// The lines dropped since the thread last took the queue.
    lines_lost: u64,
    /// A caller has given up waiting, and the thread has not caught up since.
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
                // A failure has nowhere to be reported.
                let _ = MutexGuard::unlocked(&mut queue, || out.write_all(&bytes).and_then(|()| out.flush()));
                queue.lines_done = lines;
                queue.is_behind &= queue.lines > lines;
                own.changed.notify_all();
            }
        };
        // Without the thread, the stream is one that is not read.
        drop(std::thread::Builder::new().name("output".into()).spawn(write));
        stream
    }

    fn log(&self, line: &[u8]) {
        self.send(line, |queue| if queue.is_behind { Duration::ZERO } else { WRITE_WAIT });
    }

    /// Queues a line, and waits for it for as long as `wait` says.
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
