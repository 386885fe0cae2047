//! Tests the `sync_pacing` setting, which lets the log writer pause between slow syncs.

use crate::list::List;
use crate::single_host::{MILLI, SingleHost, voters};
use longboat_engine::{EngineConfig, Worker};
use longboat_io::Clock;
use longboat_raft::Time;
use std::sync::atomic::Ordering;

/// Counts the pauses that the log writer asks for during eight small syncs for two groups. Each sync takes 18 ms.
fn pauses(sync_pacing: bool) -> usize {
    let mut single = SingleHost::temporary_with(EngineConfig { sync_pacing, ..SingleHost::engine() });
    let groups = [1, 2].map(|group| single.start_machine(SingleHost::config_of(group), voters(1), List::default()));
    single.pass(300);
    let is_paused = |value: &u64| {
        for group in &groups {
            group.enqueue::<List>([*value].into_iter(), Default::default(), Time(u64::MAX)).unwrap();
        }
        single.step();
        let began = single.clock.now();
        single.clock.0.fetch_add(18 * MILLI, Ordering::Relaxed);
        single.host.writer.run_round(began);
        single.write();
        single.host.writer.take_pause().is_some()
    };
    (0..8).filter(is_paused).count()
}

#[test]
fn stalled_syncs_are_spaced_out_unless_pacing_is_off() {
    assert!(pauses(true) > 0);
    assert_eq!(pauses(false), 0);
}
