//! Draws throughput and p99 side by side, as SVG.

use crate::BoxError;
use plotters::coord::Shift;
use plotters::prelude::*;
use std::ops::Range;

/// One run.
#[derive(Clone, Debug, PartialEq)]
pub struct Point {
    /// The system, which has a line of its own.
    pub system: String,
    /// The position on the horizontal axis. Positions are evenly spaced, whatever their values.
    pub x: u64,
    /// Completed writes per second.
    pub per_s: f64,
    /// 99th percentile of latency, in milliseconds.
    pub p99_ms: f64,
}

/// The size of the picture, in pixels.
const SIZE: (u32, u32) = (960, 400);
/// From the palette of Okabe and Ito, which readers with a color vision deficiency can tell apart.
const COLORS: [RGBColor; 4] =
    [RGBColor(0, 114, 178), RGBColor(213, 94, 0), RGBColor(0, 158, 115), RGBColor(90, 90, 90)];
const FONT: &str = "sans-serif";

/// One half of the picture.
struct Panel<'a> {
    title: &'a str,
    range: Range<f64>,
    ticks: usize,
    value: fn(&Point) -> f64,
    label: fn(f64) -> String,
    has_legend: bool,
}

/// The picture of `points`. A run that completed nothing has no latency.
///
/// # Errors
/// If there are no points.
pub fn throughput_and_p99(title: &str, x_label: &str, points: &[Point]) -> Result<String, BoxError> {
    let highest = points.iter().map(|point| point.per_s).reduce(f64::max).ok_or("no results to plot")?;
    let served: Vec<_> = points.iter().filter(|point| point.per_s > 0.0).cloned().collect();
    let log_p99: fn(&Point) -> f64 = |point| point.p99_ms.log10();
    let low = served.iter().map(log_p99).reduce(f64::min).unwrap_or(0.0).floor();
    let high = served.iter().map(log_p99).fold(low + 1.0, f64::max).ceil();
    let rate = Panel {
        title: "Writes per second",
        range: 0.0..highest.max(1.0) * 1.1,
        ticks: 7,
        value: |point| point.per_s,
        label: |value| with_commas(value as u64),
        has_legend: points.iter().any(|point| point.system != points[0].system),
    };
    let latency = Panel {
        title: "p99 latency in ms (log scale)",
        range: low..high,
        ticks: (high - low) as usize + 1,
        value: log_p99,
        label: |log| {
            if log < 0.0 {
                format!("{:.*}", -log as usize, 10f64.powf(log))
            } else {
                with_commas(10u64.pow(log as u32))
            }
        },
        has_legend: false,
    };
    let mut xs: Vec<_> = points.iter().map(|point| point.x).collect();
    xs.sort_unstable();
    xs.dedup();
    let mut text = String::new();
    {
        let area = SVGBackend::with_string(&mut text, SIZE).into_drawing_area();
        area.fill(&WHITE)?;
        let (left, right) = area.margin(10, 0, 0, 0).titled(title, (FONT, 22))?.split_horizontally(SIZE.0 / 2);
        rate.draw(&left, (x_label, &xs), points)?;
        latency.draw(&right, (x_label, &xs), &served)?;
        area.present()?;
    }
    Ok(text)
}

impl Panel<'_> {
    fn draw(
        &self,
        area: &DrawingArea<SVGBackend<'_>, Shift>,
        (x_label, xs): (&str, &[u64]),
        points: &[Point],
    ) -> Result<(), BoxError> {
        let mut chart = ChartBuilder::on(area)
            .caption(self.title, (FONT, 18))
            .margin(14)
            .x_label_area_size(44)
            .y_label_area_size(72)
            .build_cartesian_2d(-0.3..xs.len() as f64 - 0.7, self.range.clone())?;
        let x_name = |at: &f64| xs.get(*at as usize).filter(|_| at.fract() == 0.0).map(|x| with_commas(*x));
        chart
            .configure_mesh()
            .disable_x_mesh()
            .max_light_lines(0)
            .x_labels(xs.len())
            .y_labels(self.ticks)
            .x_label_formatter(&|at| x_name(at).unwrap_or_default())
            .y_label_formatter(&|value| (self.label)(*value))
            .x_desc(x_label)
            .label_style((FONT, 15))
            .draw()?;
        let mut systems: Vec<&str> = Vec::new();
        for point in points {
            systems.extend((!systems.contains(&&*point.system)).then_some(&*point.system));
        }
        for (system, color) in systems.into_iter().zip(COLORS.into_iter().cycle()) {
            let at = |(at, x): (usize, &u64)| {
                let point = points.iter().find(|point| point.system == system && point.x == *x)?;
                Some((at as f64, (self.value)(point)))
            };
            let style = color.filled().stroke_width(2);
            chart
                .draw_series(LineSeries::new(xs.iter().enumerate().filter_map(at), style).point_size(4))?
                .label(system)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], style));
        }
        if self.has_legend {
            let mut legend = chart.configure_series_labels();
            legend.position(SeriesLabelPosition::UpperLeft).label_font((FONT, 15)).background_style(WHITE).draw()?;
        }
        Ok(())
    }
}

fn with_commas(number: u64) -> String {
    if number < 1000 { number.to_string() } else { format!("{},{:03}", with_commas(number / 1000), number % 1000) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draw(points: &[(&str, u64, f64)]) -> Result<String, BoxError> {
        let point = |&(system, x, per_s): &(&str, u64, f64)| Point { system: system.to_owned(), x, per_s, p99_ms: 9.0 };
        throughput_and_p99("title", "groups", &points.iter().map(point).collect::<Vec<_>>())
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
