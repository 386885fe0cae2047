//! Throughput and p99 against the number of groups or the offered load, as SVG.

use crate::BoxError;
use plotters::prelude::*;
use std::ops::Range;

/// One run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Point {
    /// The position on the horizontal axis; positive.
    pub x: f64,
    /// Completed proposals per second.
    pub per_s: f64,
    /// 99th percentile of latency, in milliseconds.
    pub p99_ms: f64,
}

/// The size of the picture, in pixels.
const SIZE: (u32, u32) = (720, 420);

/// The picture of `points`, which are in ascending order, as SVG text. All axes are logarithmic, so a run that
/// completed nothing is marked by a cross at the bottom.
///
/// # Errors
/// When it can't be drawn, as with no points at all.
pub fn throughput_and_p99(title: &str, x_label: &str, points: &[Point]) -> Result<String, BoxError> {
    let (Some(first), Some(last)) = (points.first(), points.last()) else {
        return Err("no proposal results to plot".into());
    };
    let (served, failed): (Vec<Point>, Vec<Point>) = points.iter().partition(|point| point.per_s > 0.0);
    let (xs, rates) = (first.x * 0.8..last.x * 1.25, decades(served.iter().map(|p| p.per_s)));
    let number = |value: &f64| if *value >= 1e3 { format!("{}k", value / 1e3) } else { format!("{value}") };
    let mut text = String::new();
    {
        let area = SVGBackend::with_string(&mut text, SIZE).into_drawing_area();
        area.fill(&WHITE)?;
        let mut chart = ChartBuilder::on(&area)
            .caption(title, ("sans-serif", 18))
            .margin(12)
            .x_label_area_size(40)
            .y_label_area_size(70)
            .right_y_label_area_size(60)
            .build_cartesian_2d(xs.clone().log_scale(), rates.clone().log_scale())?
            .set_secondary_coord(xs.log_scale(), decades(served.iter().map(|p| p.p99_ms)).log_scale());
        let mut mesh = chart.configure_mesh();
        mesh.x_label_formatter(&number)
            .y_label_formatter(&number)
            .x_desc(x_label)
            .y_desc("proposals per second")
            .draw()?;
        chart.configure_secondary_axes().y_desc("p99, ms").draw()?;
        chart
            .draw_series(LineSeries::new(served.iter().map(|p| (p.x, p.per_s)), &BLUE).point_size(4))?
            .label("proposals per second")
            .legend(|(x, y)| PathElement::new([(x, y), (x + 18, y)], BLUE));
        chart
            .draw_secondary_series(LineSeries::new(served.iter().map(|p| (p.x, p.p99_ms)), &RED).point_size(4))?
            .label("p99")
            .legend(|(x, y)| PathElement::new([(x, y), (x + 18, y)], RED));
        if !failed.is_empty() {
            chart
                .draw_series(failed.iter().map(|p| Cross::new((p.x, rates.start), 6, BLACK)))?
                .label("nothing completed")
                .legend(|(x, y)| Cross::new((x + 9, y), 4, BLACK));
        }
        let mut legend = chart.configure_series_labels();
        legend.position(SeriesLabelPosition::UpperLeft).background_style(WHITE.mix(0.8)).border_style(BLACK).draw()?;
        area.present()?;
    }
    Ok(text)
}

/// Whole powers of ten around the values, with room for the legend above them.
fn decades(values: impl Iterator<Item = f64> + Clone) -> Range<f64> {
    let (low, high) = (values.clone().reduce(f64::min).unwrap_or(1.0), values.reduce(f64::max).unwrap_or(1.0));
    10f64.powf(low.log10().floor())..10f64.powf((high * 2.0).log10().ceil())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draw(points: &[(f64, f64)]) -> Result<String, BoxError> {
        let points: Vec<_> = points.iter().map(|&(x, per_s)| Point { x, per_s, p99_ms: 9.0 }).collect();
        throughput_and_p99("title", "groups", &points)
    }

    #[test]
    fn the_picture_names_both_axes_and_has_a_mark_for_every_point() {
        let svg = draw(&[(48.0, 3e6), (1000.0, 7e5)]).expect("drawn");
        assert!(svg.starts_with("<svg") && svg.contains("p99, ms") && svg.contains("groups"), "{svg}");
        assert_eq!(svg.matches("<circle").count(), 4, "two points in two lines: {svg}");
        assert!(!svg.contains("nothing completed"), "{svg}");
        assert!(draw(&[]).is_err());
    }

    #[test]
    fn a_run_that_completed_nothing_is_marked() {
        for points in [&[(1e3, 5e4), (1e5, 0.0)][..], &[(1e5, 0.0)]] {
            let svg = draw(points).expect("drawn");
            assert!(svg.contains("nothing completed"), "{svg}");
            assert_eq!(svg.matches("<circle").count(), 2 * (points.len() - 1), "{svg}");
        }
    }
}
