//! The `--trace` timeline: simulator events and engine logs with simulated time and host, optionally for one group.

use longboat_raft::{GroupId, HostId, Time};
use std::fmt;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// The timestamp for log lines, since the start of the run. Only the timeline reads it.
static NANOS: AtomicU64 = AtomicU64::new(0);
/// The host whose code is running.
static HOST: AtomicU64 = AtomicU64::new(0);

struct SimulatedTime;

impl FormatTime for SimulatedTime {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        let (nanos, host) = (NANOS.load(Ordering::Relaxed), HOST.load(Ordering::Relaxed));
        write!(out, "{:>12.6} host {host}:", nanos as f64 / 1e9)
    }
}

/// Writes the engine's log lines to stdout, filtered by group. Each `write` call is one line.
struct Lines(Option<GroupId>);

impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if concerns(&String::from_utf8_lossy(line), self.0) {
            io::stdout().write_all(line)?;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}

/// Prints the engine's log for the rest of the process, optionally for one group only.
pub fn show_engine(group: Option<GroupId>) {
    let shown = tracing_subscriber::fmt()
        .with_timer(SimulatedTime)
        .with_max_level(tracing_subscriber::filter::LevelFilter::DEBUG)
        .with_ansi(false)
        .with_target(false)
        .with_writer(move || Lines(group))
        .try_init();
    // If a subscriber is already installed, keep it.
    drop(shown);
}

/// Sets the time since the start of the run and the host for subsequent engine log lines.
pub(crate) fn stamp(since_start: Time, host: HostId) {
    NANOS.store(since_start.0, Ordering::Relaxed);
    HOST.store(host.0, Ordering::Relaxed);
}

/// Whether a line belongs in the group's timeline: it names that group, or none.
pub(crate) fn concerns(line: &str, group: Option<GroupId>) -> bool {
    let Some(group) = group else { return true };
    let number = |after: &str| {
        let digits = after.find(|c: char| !c.is_ascii_digit()).unwrap_or(after.len());
        after[..digits].parse::<u64>().ok()
    };
    let named = ["group=", "group "].map(|mark| line.match_indices(mark).filter_map(|(at, _)| number(&line[at + 6..])));
    let mut named = named.into_iter().flatten().peekable();
    named.peek().is_none() || named.any(|named| named == group.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeline_of_a_group_has_its_lines_and_those_of_hosts() {
        let one = Some(GroupId(1));
        assert!(concerns("host 2: replica 3 of group 1 was told that it is gone", one));
        assert!(concerns("INFO elected group=1 replica=2 term=4", one));
        assert!(concerns("host 2: killed", one));
        assert!(!concerns("INFO elected group=11 replica=1 term=4", one));
        assert!(!concerns("group 2: 1 is to lead", one));
        assert!(concerns("group 2: 1 is to lead", None));
    }
}
