//! The HTML report: one file with charts, which needs nothing else.

use super::Outcome;
use super::nodes::History;
use super::timeline::Window;
use hdrhistogram::Histogram;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use std::error::Error;
use std::ops::Range;

/// The size of a chart in pixels.
const SIZE: (u32, u32) = (960, 260);

const BLUE: RGBColor = RGBColor(0x1f, 0x6f, 0xb4);
const ORANGE: RGBColor = RGBColor(0xd9, 0x6a, 0x1d);
const RED: RGBColor = RGBColor(0xc0, 0x2b, 0x2b);
const GREY: RGBColor = RGBColor(0x77, 0x77, 0x77);

/// A line of a chart: its name, its color and its points.
type Line<'a> = (&'a str, RGBColor, Vec<(f64, f64)>);

const STYLE: &str = "\
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60rem; margin: 2rem auto; padding: 0 1rem; color: #222; \
background: #fff } \
pre { background: #f4f4f4; padding: 1rem; white-space: pre-wrap } \
svg { max-width: 100%; height: auto } \
td, th { text-align: left; padding: 0 1.5rem 0 0 }";

/// Makes the page. `summary` is the report as text.
pub(crate) fn html(summary: &str, outcome: &Outcome, history: &History) -> Result<String, Box<dyn Error>> {
    let windows = outcome.tally.windows();
    let end = windows.last().map_or(1.0, |window| window.at);
    let line = |value: fn(&Window) -> f64| windows.iter().map(|window| (window.at, value(window))).collect();
    let rates =
        [("answered", BLUE, line(|window| window.rate)), ("failed", RED, line(|window| window.failures))];
    let latencies = [
        ("p99", ORANGE, line(|window| window.p99_us / 1000.0)),
        ("median", BLUE, line(|window| window.median_us / 1000.0)),
    ];
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\"><title>storebench</title><style>{STYLE}</style>\n\
         <h1>storebench</h1>\n<pre>{}</pre>\n",
        escaped(summary)
    );
    let mut section = |title: &str, content: String| {
        page.push_str(&format!("<h2>{title}</h2>\n{content}\n"));
    };
    section("Requests per second", over_time(&rates, end, &history.events)?);
    section("Latency over time, in milliseconds", over_time(&latencies, end, &history.events)?);
    section("Latency percentiles, in milliseconds", curve(&outcome.tally.all())?);
    // Nodes don't count scans.
    if history.requests.values().any(|requests| *requests > 0) {
        section("Requests by coordinating node", shares(history));
    }
    if !history.events.is_empty() {
        let events = history.events.iter().map(|(at, what)| format!("<li>{at:.1} s: {}</li>", escaped(what)));
        section("Node events", format!("<ol>{}</ol>", events.collect::<String>()));
    }
    Ok(page)
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Draws lines over time, and marks each event with its number in the list.
fn over_time(lines: &[Line<'_>], end: f64, events: &[(f64, String)]) -> Result<String, Box<dyn Error>> {
    let highest = lines.iter().flat_map(|(_, _, points)| points).map(|(_, value)| *value).fold(0.0, f64::max);
    let mut svg = String::new();
    {
        let root = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        let top = if highest > 0.0 { highest * 1.15 } else { 1.0 };
        let mut chart = ChartBuilder::on(&root)
            .margin(8)
            .x_label_area_size(28)
            .y_label_area_size(64)
            .build_cartesian_2d(0.0..end, 0.0..top)?;
        let digits = if top < 10.0 { 1 } else { 0 };
        let value = |value: &f64| format!("{value:.digits$}");
        let mut mesh = chart.configure_mesh();
        mesh.x_desc("seconds").x_label_formatter(&|at| format!("{at:.0}")).y_label_formatter(&value);
        mesh.disable_x_mesh().light_line_style(WHITE).draw()?;
        for (number, (at, _)) in (1..).zip(events) {
            let line = PathElement::new(vec![(*at, 0.0), (*at, top)], GREY.stroke_width(1));
            chart.draw_series(std::iter::once(line))?;
            let style = ("sans-serif", 12).into_font().color(&GREY).pos(Pos::new(HPos::Left, VPos::Top));
            chart.draw_series(std::iter::once(Text::new(format!(" {number}"), (*at, top), style)))?;
        }
        for (name, color, points) in lines {
            let color = *color;
            chart
                .draw_series(LineSeries::new(points.iter().copied(), color.stroke_width(2)))?
                .label(*name)
                .legend(move |(x, y)| PathElement::new(vec![(x, y), (x + 16, y)], color.stroke_width(2)));
        }
        let legend = SeriesLabelPosition::LowerRight;
        chart.configure_series_labels().position(legend).background_style(WHITE.mix(0.8)).draw()?;
        root.present()?;
    }
    Ok(svg)
}

/// Draws the latency percentiles. Both axes are logarithmic, so that the slowest requests are visible.
fn curve(latencies: &Histogram<u64>) -> Result<String, Box<dyn Error>> {
    let ms = |share: f64| latencies.value_at_quantile(share).max(1000) as f64 / 1e6;
    // One request in ten is slower at 1, one in a hundred at 2, and so on.
    let most = (latencies.len().max(10) as f64).log10();
    let points = (0..=100).map(|step| f64::from(step) / 100.0 * most);
    let points: Vec<(f64, f64)> = points.map(|nines| (nines, ms(1.0 - 10f64.powf(-nines)))).collect();
    let mut svg = String::new();
    {
        let root = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        let range = ms(0.0) * 0.8..ms(1.0) * 1.5;
        let marks = marks(&range);
        let mut chart = ChartBuilder::on(&root)
            .margin(8)
            .x_label_area_size(28)
            .y_label_area_size(64)
            .build_cartesian_2d(0.0..most, range.log_scale().with_key_points(marks))?;
        let share = |nines: &f64| match *nines as usize {
            0 => "0 %".to_owned(),
            1 => "90 %".to_owned(),
            2 => "99 %".to_owned(),
            more => format!("99.{} %", "9".repeat(more - 2)),
        };
        chart
            .configure_mesh()
            .x_labels(most as usize + 1)
            .y_label_formatter(&f64::to_string)
            .x_label_formatter(&share)
            .light_line_style(WHITE)
            .draw()?;
        chart.draw_series(LineSeries::new(points, BLUE.stroke_width(2)))?;
        root.present()?;
    }
    Ok(svg)
}

/// The marks of a logarithmic axis: 1, 2, 5, 10 and so on, or only powers of ten if there would be too many.
fn marks(range: &Range<f64>) -> Vec<f64> {
    let decades = (range.end / range.start).log10();
    let steps: &[f64] = if decades > 3.0 { &[1.0] } else { &[1.0, 2.0, 5.0] };
    // Parsed from text, because a product like 2 * 0.1 could be shown as 0.2000001.
    let all = (-3..6).flat_map(|power: i32| steps.iter().map(move |step| format!("{step}e{power}").parse()));
    all.flatten().filter(|mark| range.contains(mark)).collect()
}

/// A table of the nodes with their requests.
fn shares(history: &History) -> String {
    let all: u64 = history.requests.values().sum();
    let row = |(address, requests): (&String, &u64)| {
        let percent = *requests as f64 * 100.0 / all.max(1) as f64;
        let bar = format!("<meter max=\"100\" value=\"{percent:.1}\"></meter>");
        format!("<tr><td>{}</td><td>{requests}</td><td>{percent:.1} % {bar}</td></tr>", escaped(address))
    };
    let rows: String = history.requests.iter().map(row).collect();
    format!("<table><tr><th>node</th><th>requests</th><th>share</th></tr>{rows}</table>")
}

#[cfg(test)]
mod tests {
    use super::super::tally::{Ended, Tally};
    use super::*;
    use std::time::{Duration, Instant};

    #[test]
    fn the_page_has_all_charts_and_needs_nothing_else() {
        let mut tally = Tally::new(Some(Duration::from_secs(1)));
        let now = Instant::now();
        for ms in 0..1000 {
            let at = now + Duration::from_millis(ms);
            tally.ended(at, Duration::from_micros(100 + ms), Ended::Write(Ok(())));
        }
        let outcome = Outcome { tally, elapsed: Duration::from_secs(1), unsent: None };
        let mut history = History::default();
        history.events.push((0.5, "127.0.0.1:1 <joins>".into()));
        history.requests.insert("127.0.0.1:1".into(), 1000);
        let page = html("put at quorum & more", &outcome, &history).unwrap();
        assert_eq!(page.matches("<svg").count(), 3);
        assert!(page.contains("quorum &amp; more") && page.contains("127.0.0.1:1 &lt;joins&gt;"));
        assert!(!page.contains("<script") && !page.contains("href=") && !page.contains("src="));
        let empty = Outcome { tally: Tally::new(Some(Duration::from_secs(1))), ..outcome };
        html("nothing", &empty, &History::default()).unwrap();
    }
}
