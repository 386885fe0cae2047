//! Lays out the screen of `longboat top`. Text from the host gets here only through the escaping of `text`.

use crate::report::{self, PEER_COLUMNS, TRANSFER_COLUMNS};
use crate::text::{cell, duration, items, number, printable, size};
use longboat::AdminError;
use ratatui::Frame;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Block, Paragraph, RenderDirection, Row, Sparkline, Table};
use serde_json::Value;
use std::collections::VecDeque;

/// Samples kept for the chart: one per column of a very wide terminal.
const HISTORY_MAX: usize = 512;
/// The most rows of peers and transfers, which leaves the rest of the screen to groups.
const PEER_ROWS_MAX: usize = 8;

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

    pub(super) fn draw_cluster(&self, frame: &mut Frame<'_>) {
        let [page, footer] = Layout::vertical([Fill(1), Length(1)]).areas(frame.area());
        super::cluster_page::draw(frame, page, self.health.as_ref().map_err(String::as_str));
        frame.render_widget(self.footer(), footer);
    }

    pub(super) fn toggle_pause(&mut self) {
        self.paused = !self.paused;
    }

    pub(super) fn draw(&self, frame: &mut Frame<'_>) {
        let (sample, status) = (&self.sample, &self.sample["status"]);
        let (peers, transfers) = (items(&status["peers"]), items(&status["transfers"]));
        let peer_rows = peers.len().max(transfers.len()).clamp(1, PEER_ROWS_MAX) as u16;
        let rows = [Length(3), Length(7), Fill(1), Length(peer_rows + 3), Length(1)];
        let [header, requests, groups, hosts, footer] = Layout::vertical(rows).areas(frame.area());
        let halves = |area, left, right| Layout::horizontal([left, right]).areas::<2>(area);
        frame.render_widget(self.header(), header);

        let [latencies, chart] = halves(requests, Fill(2), Fill(3));
        let title = if sample["recording"] == false { "Requests (not recorded)" } else { "Requests" };
        let rows = ["proposals", "reads", "fsyncs", "applies"].map(|name| (timed(name, &sample[name]), false));
        table(frame, latencies, title, ["", "PER S", "P50", "P99"], rows);
        let peak = self.history.iter().take(chart.width.saturating_sub(2).into()).max().copied().unwrap_or(0);
        let now = count(&sample["per_s"]["applied_entries"]);
        let sparkline = Sparkline::default().data(&self.history).direction(RenderDirection::RightToLeft);
        let title = format!("Applied entries per second: {now}, peak {}", count(&peak.into()));
        frame.render_widget(sparkline.style(Color::Green).block(panel(&title)), chart);

        let [left, right] = halves(groups, Fill(2), Fill(3));
        let hottest = items(&sample["hottest"]).iter().map(|row| {
            ([cell(&row["group"]), cell(&row["role"]), count(&row["commits_per_s"])], !row["problem"].is_null())
        });
        table(frame, left, "Hottest groups", ["GROUP", "ROLE", "COMMITS/S"], hottest);
        let lagging = items(&sample["lagging"]).iter().map(|row| {
            let [group, _, role, _, _, _, _, lag, problem] = report::group_row(row);
            let unapplied = (number(&row["commit"]) - number(&row["applied"])).max(0.0);
            ([group, role, lag, unapplied.to_string(), problem], !row["problem"].is_null())
        });
        table(frame, right, "Lagging and unhealthy groups", ["GROUP", "ROLE", "LAG", "TO APPLY", "PROBLEM"], lagging);

        let [left, right] = halves(hosts, Fill(1), Fill(1));
        let mut rows: Vec<_> = peers.iter().map(|peer| (report::peer(peer), peer["suspected"] == true)).collect();
        rows.sort_by_key(|(_, suspected)| !suspected);
        table(frame, left, &format!("Peers ({})", peers.len()), PEER_COLUMNS, rows);
        let rows = transfers.iter().map(|transfer| (report::transfer(transfer), false));
        table(frame, right, &format!("Snapshot transfers ({})", transfers.len()), TRANSFER_COLUMNS, rows);
        frame.render_widget(self.footer(), footer);
    }

    fn header(&self) -> Paragraph<'_> {
        let (status, per_s) = (&self.sample["status"], &self.sample["per_s"]);
        let state = if self.error.is_some() { "not answering".to_owned() } else { report::state(status) };
        let color = if state == report::SERVING { Color::Green } else { Color::Red };
        let host = format!("host {} at {}: ", cell(&status["host"]), cell(&status["address"]));
        let [written, sent, received] =
            ["bytes_written", "bytes_sent", "bytes_received"].map(|name| size(number(&per_s[name])));
        let [failed, elections] = ["failed_requests", "elections"].map(|name| count(&per_s[name]));
        Paragraph::new(vec![
            Line::from(vec![host.bold(), state.fg(color).bold()]),
            format!("groups: {}", report::groups(status)).into(),
            format!("per second: {written} to disk, {sent} out, {received} in, {failed} failed, {elections} elections")
                .into(),
        ])
    }

    fn footer(&self) -> Line<'_> {
        match &self.error {
            _ if self.paused => "q quit  p resume  PAUSED".yellow().into(),
            Some(error) => format!("q quit  retrying: {error}").red().into(),
            None => "q quit  p pause  c host or cluster".into(),
        }
    }
}

pub(super) fn panel(title: &str) -> Block<'static> {
    Block::bordered().border_style(Color::DarkGray).title(format!(" {title} ").cyan().bold())
}

/// Draws rows, in red if their flag is set. Each column gets the width of its contents; the last one is cut first.
pub(super) fn table<const N: usize>(
    frame: &mut Frame<'_>,
    area: Rect,
    title: &str,
    header: [&str; N],
    rows: impl IntoIterator<Item = ([String; N], bool)>,
) {
    let rows: Vec<_> = rows.into_iter().take(area.height.saturating_sub(3).into()).collect();
    let width = |column: usize| {
        let widest = rows.iter().map(|(row, _)| row[column].chars().count()).fold(header[column].len(), usize::max);
        if column + 1 == N { Fill(1) } else { Length(widest.min(64) as u16) }
    };
    let widths: [_; N] = std::array::from_fn(width);
    let rows = rows.into_iter().map(|(row, alarm)| Row::new(row).style(if alarm { Color::Red } else { Color::Reset }));
    let table = Table::new(rows, widths).header(Row::new(header).style(Style::new().bold()));
    frame.render_widget(table.column_spacing(if area.width < 40 { 1 } else { 2 }).block(panel(title)), area);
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
