//! The progress bar of a verification. It is drawn on stderr, and only if that is a terminal.

use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use longboat::BackupProgress;
use std::ops::ControlFlow;

const TEMPLATE: &str = "verifying [{wide_bar}] {pos}/{len} groups, {msg}, {eta} left";

/// Returns a progress callback that owns a bar, and clears it when dropped.
pub(super) fn callback() -> impl FnMut(BackupProgress) -> ControlFlow<()> {
    let style = ProgressStyle::with_template(TEMPLATE).expect("the template is valid").progress_chars("=> ");
    let bar = ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear);
    move |progress| {
        bar.set_length(progress.groups_total as u64);
        bar.set_position(progress.groups_done as u64);
        bar.set_message(HumanBytes(progress.bytes_done).to_string());
        ControlFlow::Continue(())
    }
}
