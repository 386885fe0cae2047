//! Lays out the cluster page of `longboat top`. It fits 80 columns.

use super::widgets::{self, Table, panel, wrap};
use crate::cluster::{health, hosts};
use crate::text::{cell, items};
use ratatui::Frame;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Stylize};
use ratatui::text::Line;
use serde_json::Value;

/// Draws the result of a `health` request, or its error.
pub(super) fn draw(frame: &mut Frame<'_>, area: Rect, health: Result<&Value, &str>) {
    let health = match health {
        Ok(health) => health,
        Err(text) => return widgets::lines(frame, area, wrap(&format!("cluster: {text}"), area.width)),
    };
    let color = if health["healthy"] == true { Color::Green } else { Color::Red };
    let mut lines = vec![Line::from(health::headline(health).fg(color).bold())];
    lines.extend(health::summary(health).into_iter().map(|(name, value)| format!("{name}: {value}").into()));
    let (hosts, findings) = (items(&health["hosts"]), items(&health["findings"]));
    let host_rows = (hosts.len() + 3).min(usize::from(area.height / 2)) as u16;
    let [header, upper, lower] = Layout::vertical([Length(lines.len() as u16), Length(host_rows), Fill(1)]).areas(area);
    widgets::lines(frame, header, lines);

    let with_alarm = |row: [String; 8]| {
        let is_alarming = !matches!(row[1].as_str(), "up" | "retired");
        (row, is_alarming)
    };
    let mut rows: Vec<_> = hosts.iter().map(hosts::row).map(with_alarm).collect();
    rows.sort_by_key(|(row, is_alarming)| (!is_alarming, row[1] == "retired"));
    let columns = ["HOST", "STATE", "MEMBERS", "RUNNING", "LEADERS", "FREE", "VERSION", "ZONE"];
    Table::new(&format!("Hosts ({})", hosts.len()), columns, rows).draw(frame, upper);

    let findings_panel = panel(&format!("Findings ({})", findings.len()), lower);
    let inner = findings_panel.inner(lower);
    let lines = findings.iter().flat_map(|finding| {
        let color = if finding["severity"] == "error" { Color::Red } else { Color::Yellow };
        let groups =
            if finding["group_count"] == 0 { String::new() } else { format!(" groups: {}", health::groups(finding)) };
        let title = Line::from(vec![cell(&finding["kind"]).fg(color).bold(), groups.into()]);
        [title].into_iter().chain(wrap(&cell(&finding["cause"]), inner.width))
    });
    frame.render_widget(findings_panel, lower);
    widgets::lines(frame, inner, lines.collect());
}
