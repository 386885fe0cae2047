//! Draws figures over time, one panel below another, as SVG.

use crate::BoxError;
use plotters::prelude::*;

const WIDTH: u32 = 960;
const PANEL_HEIGHT: u32 = 220;
const FONT: &str = "sans-serif";

/// A panel's title, and its points: the name of the line, the minute and the value. One line needs no name.
pub type Panel<'a> = (&'a str, Vec<(String, f64, f64)>);

/// The picture of `panels`, with a vertical line at each minute of `marks`.
///
/// # Errors
/// If it cannot be drawn.
pub fn draw(title: &str, panels: &[Panel<'_>], marks: &[f64]) -> Result<String, BoxError> {
    let minutes = panels.iter().flat_map(|(_, points)| points).map(|point| point.1).fold(0.1, f64::max);
    let mut text = String::new();
    {
        let size = (WIDTH, PANEL_HEIGHT * panels.len() as u32 + 40);
        let picture = SVGBackend::with_string(&mut text, size).into_drawing_area();
        picture.fill(&WHITE)?;
        let areas = picture.margin(10, 0, 0, 0).titled(title, (FONT, 19))?.split_evenly((panels.len(), 1));
        for (area, (name, points)) in areas.iter().zip(panels) {
            let top = points.iter().map(|point| point.2).fold(1.0, f64::max) * 1.1;
            let mut chart = ChartBuilder::on(area)
                .caption(name, (FONT, 17))
                .margin(8)
                .x_label_area_size(36)
                .y_label_area_size(64)
                .build_cartesian_2d(0.0..minutes * 1.12, 0.0..top)?;
            let whole = |value: &f64| format!("{value:.0}");
            let mut mesh = chart.configure_mesh();
            mesh.disable_mesh()
                .y_labels(5)
                .y_label_formatter(&whole)
                .x_desc("minutes")
                .label_style((FONT, 14))
                .draw()?;
            chart.draw_series(marks.iter().map(|at| PathElement::new([(*at, 0.0), (*at, top)], BLACK.mix(0.15))))?;
            let lines = std::collections::BTreeSet::from_iter(points.iter().map(|point| &point.0));
            for (number, line) in lines.iter().enumerate() {
                let style = Palette99::pick(number).stroke_width(2);
                let own = points.iter().filter(|point| point.0 == **line).map(|point| (point.1, point.2));
                let series = chart.draw_series(LineSeries::new(own, style))?;
                series.label(*line).legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], style));
            }
            if lines.len() > 1 {
                chart
                    .configure_series_labels()
                    .position(SeriesLabelPosition::UpperRight)
                    .label_font((FONT, 13))
                    .draw()?;
            }
        }
        picture.present()?;
    }
    Ok(text)
}
