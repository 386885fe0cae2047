//! Shows the progress of a long command on stderr: as a bar on a terminal, and otherwise as an occasional line.

use crate::text::{note, printable};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::time::{Duration, Instant};

/// The shortest time between two lines.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// Clears its bar when dropped.
#[derive(Default)]
pub(crate) struct Progress {
    bar: Option<ProgressBar>,
    last_line: Option<(Instant, String)>,
}

impl Progress {
    pub(crate) fn show(&mut self, done: u64, total: u64, text: &str) {
        let bar = self.bar.get_or_insert_with(|| {
            let style = ProgressStyle::with_template("[{bar:30}] {wide_msg}").expect("the template is valid");
            ProgressBar::new(total).with_style(style.progress_chars("=> ")).with_finish(ProgressFinish::AndClear)
        });
        let is_due = self.last_line.as_ref().is_none_or(|(at, last)| at.elapsed() >= LINE_INTERVAL && last != text);
        if !bar.is_hidden() {
            bar.set_length(total);
            bar.set_position(done);
            bar.set_message(printable(text));
        } else if is_due && total > 0 {
            note(text);
            self.last_line = Some((Instant::now(), text.to_owned()));
        }
    }
}
