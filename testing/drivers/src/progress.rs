//! Progress output on standard error.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

/// A progress line. On a terminal the line is overwritten; otherwise a new line is printed every two seconds.
#[derive(Debug)]
pub struct Progress {
    terminal: bool,
    last: Option<Instant>,
}

impl Default for Progress {
    fn default() -> Self {
        Self { terminal: std::io::stderr().is_terminal(), last: None }
    }
}

impl Progress {
    /// Updates the progress line.
    pub fn show(&mut self, text: &str) {
        let mut out = std::io::stderr().lock();
        // A progress line that can't be written is no reason to stop.
        if self.terminal {
            let _ = write!(out, "\r\x1b[K{text}");
            let _ = out.flush();
        } else if self.last.is_none_or(|last| last.elapsed() >= Duration::from_secs(2)) {
            let _ = writeln!(out, "{text}");
            self.last = Some(Instant::now());
        }
    }

    /// Prints a permanent line.
    pub fn say(&mut self, text: &str) {
        let start = if self.terminal { "\r\x1b[K" } else { "" };
        let _ = writeln!(std::io::stderr(), "{start}{text}");
    }

    /// Clears the progress line.
    pub fn end(&mut self) {
        if self.terminal {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }
}
