//! The tables and text of `longboat top`.
//!
//! Invariant: whatever does not fit is marked with an ellipsis, so that a part is never taken for the whole.

use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::{Color, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Paragraph};

const ELLIPSIS: &str = "…";
/// No column is cut to less than this.
const COLUMN_WIDTH_MIN: usize = 4;

/// A border with a title, for `area`.
pub(super) fn panel(title: &str, area: Rect) -> Block<'static> {
    let title = cut(title, area.width.saturating_sub(4).into());
    Block::bordered().border_style(Color::DarkGray).title(format!(" {title} ").cyan().bold())
}

/// Draws lines. The last line that fits says how many lines are left out.
pub(super) fn lines(frame: &mut Frame<'_>, area: Rect, mut lines: Vec<Line<'_>>) {
    let (width, height) = (usize::from(area.width), usize::from(area.height));
    if lines.len() > height {
        let shown = height.saturating_sub(1);
        let hidden = lines.split_off(shown).len();
        lines.push(format!("{ELLIPSIS} {hidden} more").into());
    }
    for line in lines.iter_mut().filter(|line| line.width() > width) {
        let mut left = width.saturating_sub(1);
        for span in &mut line.spans {
            let part = prefix(&span.content, left).to_owned();
            left = if part.len() < span.content.len() { 0 } else { left.saturating_sub(width_of(&part)) };
            span.content = part.into();
        }
        line.push_span(ELLIPSIS);
    }
    frame.render_widget(Paragraph::new(lines), area);
}

/// Breaks text into indented lines of at most `width` columns, at spaces where it can.
pub(super) fn wrap(mut text: &str, width: u16) -> Vec<Line<'static>> {
    let (width, mut lines) = (usize::from(width).saturating_sub(2).max(2), Vec::new());
    while !text.is_empty() {
        let part = prefix(text, width);
        let end = part.rfind(' ').filter(|at| *at > 0 && part.len() < text.len()).unwrap_or(part.len());
        let (line, rest) = text.split_at(if end == 0 { text.len() } else { end });
        lines.push(format!("  {line}").into());
        text = rest.trim_start();
    }
    lines
}

/// A titled table. Rows whose flag is set are red.
pub(super) struct Table<const N: usize> {
    title: String,
    header: [String; N],
    rows: Vec<([String; N], bool)>,
}

impl<const N: usize> Table<N> {
    pub(super) fn new(title: &str, header: [&str; N], rows: impl IntoIterator<Item = ([String; N], bool)>) -> Self {
        Self { title: title.to_owned(), header: header.map(str::to_owned), rows: rows.into_iter().collect() }
    }

    /// The width in which nothing is cut.
    pub(super) fn width(&self) -> u16 {
        let columns = self.columns().iter().sum::<usize>() + N - 1;
        u16::try_from(columns.max(width_of(&self.title) + 2) + 2).unwrap_or(u16::MAX)
    }

    /// The height for at most `rows_max` rows.
    pub(super) fn height(&self, rows_max: u16) -> u16 {
        self.rows.len().clamp(1, rows_max.into()) as u16 + 3
    }

    fn columns(&self) -> [usize; N] {
        let cells = || self.rows.iter().map(|(row, _)| row).chain([&self.header]);
        std::array::from_fn(|column| cells().map(|row| width_of(&row[column])).max().unwrap_or(0))
    }

    /// If the columns do not fit, the gaps shrink first, and then the widest column.
    pub(super) fn draw(&self, frame: &mut Frame<'_>, area: Rect) {
        let panel = panel(&self.title, area);
        let inner = panel.inner(area);
        let available = usize::from(inner.width);
        let mut columns = self.columns().map(|width| width.min(available));
        let total = |columns: &[usize; N], gap: usize| columns.iter().sum::<usize>() + gap * (N - 1);
        let gap = if total(&columns, 2) <= available { 2 } else { 1 };
        while total(&columns, gap) > available
            && let Some(widest) = columns.iter_mut().max().filter(|width| **width > COLUMN_WIDTH_MIN)
        {
            *widest -= 1;
        }
        let line = |row: &[String; N]| {
            let cell = |(text, width): (&String, usize)| {
                let text = cut(text, width);
                format!("{text}{}", " ".repeat(width.saturating_sub(width_of(&text)) + gap))
            };
            Line::from(row.iter().zip(columns).map(cell).collect::<String>().trim_end().to_owned())
        };
        let rows = self.rows.iter().map(|(row, alarm)| line(row).fg(if *alarm { Color::Red } else { Color::Reset }));
        frame.render_widget(panel, area);
        lines(frame, inner, [line(&self.header).bold()].into_iter().chain(rows).collect());
    }
}

fn width_of(text: &str) -> usize {
    Span::raw(text).width()
}

/// The longest start of `text` that fits `width` columns.
fn prefix(text: &str, width: usize) -> &str {
    let mut used = 0;
    let overflows = |(_, c): &(usize, char)| {
        used += width_of(c.encode_utf8(&mut [0; 4]));
        used > width
    };
    &text[..text.char_indices().find(overflows).map_or(text.len(), |(at, _)| at)]
}

fn cut(text: &str, width: usize) -> String {
    match width {
        _ if width_of(text) <= width => text.to_owned(),
        0 => String::new(),
        _ => format!("{}{ELLIPSIS}", prefix(text, width - 1)),
    }
}
