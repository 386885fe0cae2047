//! The `--trace` timeline: simulator events and engine logs with simulated time and host, optionally for one group.

use longboat_raft::{GroupId, HostId, Time};
use std::fmt;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// The moment that lines are stamped with, since the start of the simulation. Read by nothing but the timeline.
static NANOS: AtomicU64 = AtomicU64::new(0);
/// The host whose code runs.
static HOST: AtomicU64 = AtomicU64::new(0);

struct SimulatedTime;

impl FormatTime for SimulatedTime {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        let (nanos, host) = (NANOS.load(Ordering::Relaxed), HOST.load(Ordering::Relaxed));
        write!(out, "{:>12.6} host {host}:", nanos as f64 / 1e9)
    }
}

/// Where the engine's lines go: each of them is written at once.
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

/// Shows what the engine says, of this group or of all, for the rest of the process.
pub fn show_engine(group: Option<GroupId>) {
    let shown = tracing_subscriber::fmt()
        .with_timer(SimulatedTime)
        .with_max_level(tracing_subscriber::filter::LevelFilter::DEBUG)
        .with_ansi(false)
        .with_target(false)
        .with_writer(move || Lines(group))
        .try_init();
    // Another subscriber is as good.
    drop(shown);
}

/// The engine's lines are stamped with this moment from here on, the time since the start of the simulation, and this host.
pub(crate) fn stamp(since_start: Time, host: HostId) {
    NANOS.store(since_start.0, Ordering::Relaxed);
    HOST.store(host.0, Ordering::Relaxed);
}

/// Whether a line belongs to the timeline of this group: it names that one, or none.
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
