//! Lays out the screen of `longboat top`. Text from the host gets here only through the escaping of `text`.

use super::widgets::{Table, lines, panel, wrap};
use crate::report::{self, PEER_COLUMNS, TRANSFER_COLUMNS};
use crate::text::{cell, duration, items, number, printable, size};
use longboat::AdminError;
use ratatui::Frame;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{RenderDirection, Sparkline};
use serde_json::Value;
use std::collections::VecDeque;

/// Samples kept for the chart: one per column of a very wide terminal.
const HISTORY_MAX: usize = 512;
/// The most rows of peers and transfers, which leaves the rest of the screen to groups.
const PEER_ROWS_MAX: u16 = 8;

/// What is shown.
pub(super) struct Screen {
    sample: Value,
    /// Applied entries per second, newest first.
    history: VecDeque<u64>,
    /// Why `sample` is out of date.
    error: Option<String>,
    /// The last health of the cluster, or why there is none.
    health: Result<Value, String>,
    paused: bool,
}

impl Screen {
    pub(super) fn new(sample: Value) -> Self {
        let health = Err("asking the hosts".to_owned());
        let mut screen = Self { sample: Value::Null, history: VecDeque::new(), error: None, health, paused: false };
        screen.update(Ok(sample));
        screen
    }

    pub(super) fn update(&mut self, sample: Result<Value, AdminError>) {
        match sample {
            _ if self.paused => {}
            Ok(sample) => {
                self.history.push_front(number(&sample["per_s"]["applied_entries"]).round() as u64);
                self.history.truncate(HISTORY_MAX);
                (self.sample, self.error) = (sample, None);
            }
            Err(error) => self.error = Some(printable(&error.to_string())),
        }
    }

    pub(super) fn update_health(&mut self, health: Result<Value, AdminError>) {
        if !self.paused {
            self.health = health.map_err(|error| printable(&error.to_string()));
        }
    }

    pub(super) fn note_silence(&mut self) {
        if !self.paused {
            let text = "the host does not answer";
            (self.error, self.health) = (Some(text.to_owned()), Err(text.to_owned()));
        }
    }

    pub(super) fn draw_cluster(&self, frame: &mut Frame<'_>) {
        let [page, footer] = Layout::vertical([Fill(1), Length(1)]).areas(frame.area());
        super::cluster_page::draw(frame, page, self.health.as_ref().map_err(String::as_str));
        lines(frame, footer, vec![self.footer()]);
    }

    pub(super) fn toggle_pause(&mut self) {
        self.paused = !self.paused;
    }

    pub(super) fn draw(&self, frame: &mut Frame<'_>) {
        let (status, width) = (&self.sample["status"], frame.area().width);
        let (peers, transfers) = (items(&status["peers"]), items(&status["transfers"]));
        let is_alarming = |peer: &Value| peer["suspected"] == true || !peer["fault"].is_null();
        let mut rows: Vec<_> = peers.iter().map(|peer| (report::peer(peer), is_alarming(peer))).collect();
        rows.sort_by_key(|(_, is_alarming)| !is_alarming);
        let peers = Table::new(&format!("Peers ({})", peers.len()), PEER_COLUMNS, rows);
        let (title, has_transfers) = (format!("Snapshot transfers ({})", transfers.len()), !transfers.is_empty());
        let transfers =
            Table::new(&title, TRANSFER_COLUMNS, transfers.iter().map(|row| (report::transfer(row), false)));

        // The transfers go beside the peers if both fit, and otherwise below them while there are any.
        let is_wide = peers.width().saturating_add(transfers.width()) <= width;
        let heights = [peers.height(PEER_ROWS_MAX), transfers.height(PEER_ROWS_MAX)];
        let [upper, lower] = match (is_wide, has_transfers) {
            (true, _) => [heights[0].max(heights[1]), 0],
            (false, true) => [peers.height(PEER_ROWS_MAX / 2), transfers.height(2)],
            (false, false) => [heights[0], 0],
        };
        let header = self.header(width);
        let rows = [Length(header.len() as u16), Length(7), Fill(1), Length(upper), Length(lower), Length(1)];
        let [top, requests, groups, upper, lower, footer] = Layout::vertical(rows).areas(frame.area());
        let [left, right] = if is_wide { beside(upper, peers.width(), transfers.width()) } else { [upper, lower] };
        lines(frame, top, header);
        self.draw_requests(frame, requests);
        self.draw_groups(frame, groups);
        peers.draw(frame, left);
        transfers.draw(frame, right);
        lines(frame, footer, vec![self.footer()]);
    }

    fn draw_requests(&self, frame: &mut Frame<'_>, area: Rect) {
        let sample = &self.sample;
        let title = if sample["recording"] == false { "Requests (not recorded)" } else { "Requests" };
        let rows = ["proposals", "reads", "fsyncs", "applies"].map(|name| (timed(name, &sample[name]), false));
        let table = Table::new(title, ["", "PER S", "P50", "P99"], rows);
        let [latencies, chart] = beside(area, table.width(), 0);
        table.draw(frame, latencies);
        let peak = self.history.iter().take(chart.width.saturating_sub(2).into()).max().copied().unwrap_or(0);
        let now = count(&sample["per_s"]["applied_entries"]);
        let sparkline = Sparkline::default().data(&self.history).direction(RenderDirection::RightToLeft);
        let title = format!("Applied entries/s: {now}, peak {}", count(&peak.into()));
        frame.render_widget(sparkline.style(Color::Green).block(panel(&title, chart)), chart);
    }

    fn draw_groups(&self, frame: &mut Frame<'_>, area: Rect) {
        let hottest = items(&self.sample["hottest"]).iter().map(|row| {
            let [commits, reads] = ["commits_per_s", "reads_per_s"].map(|name| count(&row[name]));
            ([cell(&row["group"]), cell(&row["role"]), commits, reads], !row["problem"].is_null())
        });
        let hottest = Table::new("Hottest groups", ["GROUP", "ROLE", "COMMITS/S", "READS/S"], hottest);
        let lagging = items(&self.sample["lagging"]).iter().map(|row| {
            let [group, _, role, _, _, _, _, lag, problem] = report::group_row(row);
            let unapplied = (number(&row["commit"]) - number(&row["applied"])).max(0.0);
            ([group, role, lag, unapplied.to_string(), problem], !row["problem"].is_null())
        });
        let lagging =
            Table::new("Lagging and unhealthy groups", ["GROUP", "ROLE", "LAG", "TO APPLY", "PROBLEM"], lagging);
        let [left, right] = beside(area, hottest.width(), lagging.width());
        hottest.draw(frame, left);
        lagging.draw(frame, right);
    }

    fn header(&self, width: u16) -> Vec<Line<'_>> {
        let (status, per_s) = (&self.sample["status"], &self.sample["per_s"]);
        let state = if self.error.is_some() { "not answering".to_owned() } else { report::state(status) };
        let color = if state == report::SERVING { Color::Green } else { Color::Red };
        let host = format!("host {} at {}: ", cell(&status["host"]), cell(&status["address"]));
        let [written, sent, received] =
            ["bytes_written", "bytes_sent", "bytes_received"].map(|name| size(number(&per_s[name])));
        let [failed, elections] = ["failed_requests", "elections"].map(|name| count(&per_s[name]));
        let mut lines = match host.len() + state.len() <= width.into() {
            true => vec![Line::from(vec![host.bold(), state.fg(color).bold()])],
            false => [host.into()]
                .into_iter()
                .chain(wrap(&state, width))
                .map(|line: Line<'_>| line.fg(color).bold())
                .collect(),
        };
        lines.push(format!("groups: {}", report::groups(status)).into());
        lines.push(
            format!("per second: {written} to disk, {sent} out, {received} in, {failed} failed, {elections} elections")
                .into(),
        );
        lines
    }

    fn footer(&self) -> Line<'_> {
        match &self.error {
            _ if self.paused => "q quit  p resume  PAUSED".yellow().into(),
            Some(error) => format!("q quit  retrying: {error}").red().into(),
            None => "q quit  p pause  c host or cluster".into(),
        }
    }
}

/// Divides `area` between two panels that need these widths. The left panel gets two fifths if both then fit.
fn beside(area: Rect, left: u16, right: u16) -> [Rect; 2] {
    let left = (area.width / 5 * 2).min(area.width.saturating_sub(right)).max(left);
    Layout::horizontal([Length(left), Fill(1)]).areas(area)
}

fn timed(name: &str, timed: &Value) -> [String; 4] {
    let latency = |name: &str| timed[name].as_f64().map_or_else(|| "-".to_owned(), |micros| duration(micros / 1e6));
    [name.to_owned(), count(&timed["per_s"]), latency("p50_us"), latency("p99_us")]
}

/// A rate in at most six characters.
fn count(value: &Value) -> String {
    match number(value) {
        n @ 1e6.. => format!("{:.1}M", n / 1e6),
        n @ 1e4.. => format!("{:.1}k", n / 1e3),
        n @ 0.01..10.0 => format!("{n:.1}"),
        n => format!("{n:.0}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use serde_json::json;

    fn drawn(screen: &Screen, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("it is in memory");
        let frame = terminal.draw(|frame| screen.draw(frame)).expect("it is in memory");
        frame.buffer.content.iter().map(|cell| cell.symbol()).collect()
    }

    #[test]
    fn a_silent_host_is_not_shown_as_healthy() {
        let mut screen = Screen::new(json!({}));
        screen.update_health(Ok(json!({ "healthy": true })));
        screen.note_silence();
        assert!(screen.health.is_err() && drawn(&screen, 120, 24).contains("does not answer"));
        screen.update(Ok(json!({})));
        assert!(!drawn(&screen, 120, 24).contains("does not answer"));
    }

    #[test]
    fn transfers_are_shown_text_is_escaped_and_any_size_is_drawn() {
        let transfer = json!({ "group": 7, "direction": "sending", "host": 2, "bytes": 1024, "total_bytes": 4096 });
        let peer = json!({ "host": 2, "zone": "\u{1b}[H" });
        let screen =
            Screen::new(json!({ "status": { "failed": "\u{1b}[2J", "transfers": [transfer], "peers": [peer] } }));
        let text = drawn(&screen, 120, 24);
        for part in [r"failed: \u{1b}[2J", r"\u{1b}[H", "to host 2", "1.0 KiB of 4.0 KiB"] {
            assert!(text.contains(part), "no {part} in {text}");
        }
        for (width, height) in [(0, 0), (1, 1), (5, 40), (200, 3)] {
            assert!(!drawn(&screen, width, height).contains(char::is_control));
        }
    }
}
