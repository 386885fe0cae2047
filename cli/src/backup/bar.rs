//! The progress bar of backup, verification and restore. It is drawn on stderr, and only if that is a terminal. A
//! stall is reported in any case.

use crate::text::note;
use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use longboat::{BackupPhase, BackupProgress};
use std::ops::ControlFlow;

const TEMPLATE: &str = "{prefix:>9} [{wide_bar}] {pos}/{len} groups{msg}, {eta} left";

/// Shows one phase at a time, and clears itself when dropped.
#[derive(Default)]
pub(super) struct Bar {
    shown: Option<(BackupPhase, ProgressBar)>,
    is_stalled: bool,
}

impl Bar {
    /// Returns a progress callback that owns a bar.
    pub(super) fn callback() -> impl FnMut(BackupProgress) -> ControlFlow<()> {
        let mut bar = Self::default();
        move |progress| {
            bar.show(progress);
            ControlFlow::Continue(())
        }
    }

    pub(super) fn show(&mut self, progress: BackupProgress) {
        self.shown.take_if(|(phase, _)| *phase != progress.phase);
        let (_, bar) = self.shown.get_or_insert_with(|| (progress.phase, new_bar(progress)));
        match (std::mem::replace(&mut self.is_stalled, progress.stalled_ms > 0), self.is_stalled) {
            (false, true) => bar.suspend(|| note("the backup is stalled: its directory does not respond")),
            (true, false) => bar.suspend(|| note("the backup directory responds again")),
            _ => {}
        }
        bar.set_length(progress.groups_total as u64);
        bar.set_position(progress.groups_done as u64);
        bar.set_message(match progress.bytes_done {
            0 => String::new(),
            bytes => format!(", {}", HumanBytes(bytes)),
        });
    }
}

fn new_bar(progress: BackupProgress) -> ProgressBar {
    let label = match progress.phase {
        BackupPhase::Verify => "verifying",
        BackupPhase::Barrier => "barrier",
        BackupPhase::Export => "exporting",
        BackupPhase::Import => "importing",
        _ => "working",
    };
    let style = ProgressStyle::with_template(TEMPLATE).expect("the template is valid").progress_chars("=> ");
    let bar = ProgressBar::new(progress.groups_total as u64);
    bar.with_style(style).with_prefix(label).with_finish(ProgressFinish::AndClear)
}
