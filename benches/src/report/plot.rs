//! Draws throughput and p99 side by side, as SVG.

use crate::BoxError;
use plotters::coord::Shift;
use plotters::prelude::*;
use std::ops::Range;

/// The runs of one load.
#[derive(Clone, Debug, PartialEq)]
pub struct Point {
    /// The name of its line in the legend.
    pub line: String,
    /// The value on the horizontal axis.
    pub x: f64,
    /// Completed requests per second.
    pub per_s: Spread,
    /// 99th percentile of latency, in milliseconds.
    pub p99_ms: Spread,
}

/// A figure of several runs. It is drawn as a mark, with a bar from the lowest run to the highest.
#[derive(Clone, Debug, PartialEq)]
pub struct Spread {
    /// The position of the mark.
    pub median: f64,
    /// The figure of each run, if known.
    pub runs: Vec<f64>,
}

/// How an axis spaces its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// Starts at zero.
    Linear,
    /// Covers whole powers of ten, and omits zeros.
    Log,
}

/// The size of the picture, in pixels.
const SIZE: (u32, u32) = (960, 400);
/// From the palette of Okabe and Ito, which readers with a color vision deficiency can tell apart.
const COLORS: [RGBColor; 4] =
    [RGBColor(0, 114, 178), RGBColor(213, 94, 0), RGBColor(0, 158, 115), RGBColor(90, 90, 90)];
const FONT: &str = "sans-serif";
/// More labels than this would overlap on a horizontal axis.
const LINEAR_TICKS_MAX: usize = 7;
/// How far the ends of a bar extend to each side.
const CAP_PIXELS: i32 = 5;

/// One half of the picture.
struct Panel {
    title: &'static str,
    scale: Scale,
    value: fn(&Point) -> &Spread,
    has_legend: bool,
}

/// The picture of `points`, with a horizontal axis of this label and scale. A run that completed nothing has a latency
/// of zero, which is not drawn.
///
/// # Errors
/// If there are no points.
pub fn throughput_and_p99(title: &str, x_axis: (&str, Scale), points: &[Point]) -> Result<String, BoxError> {
    let first = points.first().ok_or("no results to plot")?;
    let has_legend = points.iter().any(|point| point.line != first.line);
    let rate = Panel { title: "Requests per second", scale: Scale::Linear, value: |point| &point.per_s, has_legend };
    let latency =
        Panel { title: "p99 latency in ms", scale: Scale::Log, value: |point| &point.p99_ms, has_legend: false };
    let mut text = String::new();
    {
        let area = SVGBackend::with_string(&mut text, SIZE).into_drawing_area();
        area.fill(&WHITE)?;
        let mut body = area.margin(10, 0, 0, 0).titled(title, (FONT, 22))?;
        if let runs @ 2.. = first.per_s.runs.len() {
            body =
                body.titled(&format!("Medians of {runs} runs, with bars from the lowest to the highest"), (FONT, 15))?;
        }
        let (left, right) = body.split_horizontally(SIZE.0 / 2);
        rate.draw(&left, x_axis, points)?;
        latency.draw(&right, x_axis, points)?;
        area.present()?;
    }
    Ok(text)
}

impl Panel {
    fn draw(
        &self,
        area: &DrawingArea<SVGBackend<'_>, Shift>,
        (x_label, x_scale): (&str, Scale),
        points: &[Point],
    ) -> Result<(), BoxError> {
        let marks = |point: &Point| Some((x_scale.position(point.x)?, (self.value)(point).positions(self.scale)?));
        let (x_range, x_ticks) = x_scale.axis(points.iter().filter_map(|point| x_scale.position(point.x)));
        let (y_range, y_ticks) = self.scale.axis(points.iter().filter_map(marks).flat_map(|(_, ys)| ys));
        let mut chart = ChartBuilder::on(area)
            .caption(self.scale.title(self.title), (FONT, 18))
            .margin(14)
            .margin_right(32)
            .x_label_area_size(44)
            .y_label_area_size(72)
            .build_cartesian_2d(x_range, y_range)?;
        chart
            .configure_mesh()
            .max_light_lines(0)
            .x_labels(x_ticks)
            .y_labels(y_ticks)
            .x_label_formatter(&|at| x_scale.label(*at))
            .y_label_formatter(&|at| self.scale.label(*at))
            .x_desc(x_scale.title(x_label))
            .label_style((FONT, 15))
            .draw()?;
        let mut lines: Vec<&str> = Vec::new();
        for point in points {
            lines.extend((!lines.contains(&&*point.line)).then_some(&*point.line));
        }
        for (line, color) in lines.into_iter().zip(COLORS.into_iter().cycle()) {
            let mut marks: Vec<_> = points.iter().filter(|point| point.line == line).filter_map(marks).collect();
            marks.sort_by(|a, b| a.0.total_cmp(&b.0));
            let style = color.filled().stroke_width(2);
            chart
                .draw_series(
                    LineSeries::new(marks.iter().map(|&(x, [_, median, _])| (x, median)), style).point_size(3),
                )?
                .label(line)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], style));
            for &(x, [low, _, high]) in marks.iter().filter(|(_, [low, _, high])| low < high) {
                let cap = |y| EmptyElement::at((x, y)) + PathElement::new([(-CAP_PIXELS, 0), (CAP_PIXELS, 0)], color);
                chart.draw_series([PathElement::new([(x, low), (x, high)], color)])?;
                chart.draw_series([cap(low), cap(high)])?;
            }
        }
        if self.has_legend {
            let mut legend = chart.configure_series_labels();
            legend
                .position(SeriesLabelPosition::UpperLeft)
                .label_font((FONT, 15))
                .background_style(WHITE.mix(0.7))
                .draw()?;
        }
        Ok(())
    }
}

impl Spread {
    /// The positions of the lowest run, the median and the highest run.
    fn positions(&self, scale: Scale) -> Option<[f64; 3]> {
        let (median, runs) = (scale.position(self.median)?, self.runs.iter().filter_map(|run| scale.position(*run)));
        Some([runs.clone().fold(median, f64::min), median, runs.fold(median, f64::max)])
    }
}

impl Scale {
    fn position(self, value: f64) -> Option<f64> {
        match self {
            Self::Linear => Some(value),
            Self::Log => (value > 0.0).then(|| value.log10()),
        }
    }

    /// The range and the most ticks of an axis that has these positions.
    fn axis(self, positions: impl Iterator<Item = f64> + Clone) -> (Range<f64>, usize) {
        if self == Self::Linear {
            return (0.0..positions.fold(1.0, f64::max) * 1.1, LINEAR_TICKS_MAX);
        }
        let low = positions.clone().reduce(f64::min).unwrap_or(0.0).floor();
        let high = positions.fold(low + 1.0, f64::max).ceil();
        (low..high, (high - low) as usize + 1)
    }

    fn label(self, position: f64) -> String {
        match self {
            Self::Linear => with_commas(position as u64),
            Self::Log if position < 0.0 => format!("{:.*}", -position as usize, 10f64.powf(position)),
            Self::Log => with_commas(10f64.powf(position).round() as u64),
        }
    }

    fn title(self, name: &str) -> String {
        if self == Self::Log { format!("{name} (log scale)") } else { name.to_owned() }
    }
}

pub(super) fn with_commas(number: u64) -> String {
    if number < 1000 { number.to_string() } else { format!("{},{:03}", with_commas(number / 1000), number % 1000) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(&(line, x, per_s): &(&str, u32, f64)) -> Point {
        let [per_s, p99_ms] = [per_s, per_s.min(9.0)].map(|median| Spread { median, runs: Vec::new() });
        Point { line: line.to_owned(), x: x.into(), per_s, p99_ms }
    }

    fn draw(points: &[(&str, u32, f64)]) -> Result<String, BoxError> {
        throughput_and_p99("title", ("groups", Scale::Log), &points.iter().map(point).collect::<Vec<_>>())
    }

    #[test]
    fn marks_are_spaced_by_their_values() {
        for (scale, xs) in [(Scale::Linear, [100, 200, 500]), (Scale::Log, [1, 10, 10_000])] {
            let svg = throughput_and_p99("title", ("x", scale), &xs.map(|x| point(&("ours", x, 50.0)))).expect("drawn");
            let at: Vec<f64> = svg.split("cx=\"").filter_map(|rest| rest.split('"').next()?.parse().ok()).collect();
            assert!(((at[2] - at[1]) / (at[1] - at[0]) - 3.0).abs() < 0.1, "{scale:?}: {at:?}");
        }
    }

    #[test]
    fn a_bar_spans_the_runs_that_its_scale_can_show() {
        let spread = Spread { median: 10.0, runs: vec![100.0, 0.0, 10.0] };
        assert_eq!(spread.positions(Scale::Linear), Some([0.0, 10.0, 100.0]));
        assert_eq!(spread.positions(Scale::Log), Some([1.0, 1.0, 2.0]));
    }

    #[test]
    fn the_picture_names_its_axes_and_systems_and_has_a_mark_for_every_point() {
        let svg = draw(&[("ours", 48, 3e6), ("ours", 100_000, 7e5), ("theirs", 48, 1e6)]).expect("drawn");
        for text in ["p99 latency", "groups", "theirs", "100,000", "3,000,000"] {
            assert!(svg.contains(text), "{text}: {svg}");
        }
        assert_eq!(svg.matches("<circle").count(), 6, "three points in two panels: {svg}");
        assert!(draw(&[]).is_err());
    }

    #[test]
    fn a_run_that_completed_nothing_has_no_latency() {
        for points in [&[("ours", 1000, 5e4), ("ours", 100_000, 0.0)][..], &[("ours", 100_000, 0.0)]] {
            assert_eq!(draw(points).expect("drawn").matches("<circle").count(), 2 * points.len() - 1);
        }
    }
}
