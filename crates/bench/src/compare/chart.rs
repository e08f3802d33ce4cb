//! Draws the results as SVG bar charts.
//!
//! A chart is a grid with a row per load and a column per metric. Each cell has Balsa's bar above
//! etcd's. Bars start at zero and each pair has its own scale, because the loads differ by orders
//! of magnitude.
//!
//! The background is transparent, and every color is readable on both white and near-black. A
//! `prefers-color-scheme` query would not do: in some browsers it follows the operating system
//! instead of the theme of the page that embeds the image.

use super::loads::Load;
use super::results::{BALSA, Metric, Results, Section, figure};

/// The colors of Balsa's and etcd's bars.
const BAR_COLORS: [&str; 2] = ["#d9730d", "#8c96a3"];
const TEXT_COLOR: &str = "#737d89";
const FONTS: &str = "-apple-system, 'Segoe UI', Helvetica, Arial, sans-serif";

// The layout, in pixels.
const WIDTH: f64 = 900.0;
const MARGIN: f64 = 8.0;
const HEADER_HEIGHT: f64 = 78.0;
const FOOTER_HEIGHT: f64 = 30.0;
const ROW_HEIGHT: f64 = 50.0;
const BAR_HEIGHT: f64 = 14.0;
/// The width of the column with the loads' names.
const NAME_WIDTH: f64 = 122.0;
/// The space to the right of the longest bar, for its value and the ratio.
const VALUE_WIDTH: f64 = 94.0;

/// An SVG image.
#[derive(Debug)]
pub struct Chart {
    /// The file name, such as `kubernetes.svg`.
    pub file: &'static str,
    /// The file's contents.
    pub svg: String,
}

/// Draws one chart for the Kubernetes loads and one for the small requests, if they ran.
pub fn charts(results: &Results) -> Vec<Chart> {
    let chart = |section: &Section| Chart { file: section.chart_file, svg: draw(results, section) };
    results.sections().iter().map(chart).collect()
}

fn draw(results: &Results, section: &Section) -> String {
    let row_top = |row: usize| HEADER_HEIGHT + row as f64 * ROW_HEIGHT;
    let bottom = row_top(section.loads.len());
    let height = bottom + FOOTER_HEIGHT;
    let column_width = (WIDTH - 2.0 * MARGIN - NAME_WIDTH) / section.metrics.len() as f64;

    let mut elements = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img" font-family="{FONTS}" font-size="12" fill="{TEXT_COLOR}">"#
        ),
        format!("<title>{}</title>", escape(section.title)),
        text(MARGIN, 22.0, r#"font-size="17" font-weight="600""#, section.title),
    ];
    elements.extend(legend(&results.servers));

    for (row, load) in section.loads.iter().enumerate() {
        elements.extend(row_heading(*load, row_top(row)));
    }

    for (column, metric) in section.metrics.iter().enumerate() {
        let left = MARGIN + NAME_WIDTH + column as f64 * column_width;
        elements.extend(column_heading(*metric, left));
        for (row, load) in section.loads.iter().enumerate() {
            let values = results.medians(*load, *metric);
            elements.extend(bars(values, left, row_top(row), column_width - VALUE_WIDTH));
        }
    }

    let footer = format!("{}. Each pair of bars has its own scale.", results.setup);
    elements.extend([rule(bottom), text(MARGIN, bottom + 20.0, r#"font-size="11""#, &footer)]);
    elements.join("\n") + "\n</svg>\n"
}

fn legend(servers: &[String; 2]) -> Vec<String> {
    let entry = |(side, server): (usize, &String)| {
        let left = WIDTH - 220.0 + side as f64 * 115.0;
        [bar(left, 10.0, BAR_HEIGHT, side), text(left + 20.0, 21.5, r#"font-size="13""#, server)]
    };
    servers.iter().enumerate().flat_map(entry).collect()
}

fn row_heading(load: Load, top: f64) -> [String; 3] {
    let [what, how] = load.name();
    [
        rule(top),
        text(MARGIN, top + 21.0, r#"font-size="13" font-weight="600""#, &what),
        text(MARGIN, top + 37.0, "", &how),
    ]
}

fn column_heading(metric: Metric, left: f64) -> [String; 2] {
    let hint = if metric == Metric::Rate { "higher is better" } else { "lower is better" };
    [
        text(left, HEADER_HEIGHT - 23.0, r#"font-size="13" font-weight="600""#, metric.name()),
        text(left, HEADER_HEIGHT - 8.0, r#"font-size="11""#, hint),
    ]
}

/// The two bars of one cell, with their labels. The larger value gets a bar of `max_width`.
fn bars(values: [f64; 2], left: f64, top: f64, max_width: f64) -> Vec<String> {
    let [balsa, etcd] = values;
    let mut elements = Vec::new();
    for (side, value) in values.into_iter().enumerate() {
        let y = top + 10.0 + side as f64 * (BAR_HEIGHT + 2.0);
        // `max` also replaces the NaN that results if both values are 0.
        let width = (value / balsa.max(etcd) * max_width).max(1.0);
        let (style, label) = match side {
            BALSA => (
                format!(r#"fill="{}" font-weight="600""#, BAR_COLORS[BALSA]),
                format!("{} ({:.2}×)", figure(value), balsa / etcd),
            ),
            _ => (String::new(), figure(value)),
        };

        elements.extend([
            bar(left, y, width, side),
            text(left + width + 4.0, y + 11.0, &style, &label),
        ]);
    }
    elements
}

fn bar(x: f64, y: f64, width: f64, side: usize) -> String {
    let color = BAR_COLORS[side];
    format!(
        r#"<rect x="{x:.1}" y="{y}" width="{width:.1}" height="{BAR_HEIGHT}" rx="2" fill="{color}"/>"#
    )
}

fn rule(y: f64) -> String {
    let right = WIDTH - MARGIN;
    format!(r#"<path d="M{MARGIN} {y}H{right}" stroke="{TEXT_COLOR}" stroke-opacity="0.3"/>"#)
}

fn text(x: f64, y: f64, attributes: &str, content: &str) -> String {
    format!(r#"<text x="{x:.1}" y="{y}" {attributes}>{}</text>"#, escape(content))
}

fn escape(content: &str) -> String {
    content.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::results::{ETCD, Sample};

    #[test]
    fn bars_are_proportional_to_their_values() {
        let cell = bars([25.0, 100.0], 0.0, 0.0, 80.0);
        assert!(
            cell[0].contains(r#"width="20.0""#) && cell[2].contains(r#"width="80.0""#),
            "{cell:?}"
        );
        assert!(cell[1].contains(">25.0 (0.25×)<") && cell[3].contains(">100<"), "{cell:?}");
    }

    #[test]
    fn only_loads_that_ran_are_drawn_and_text_is_escaped() {
        let mut results = Results::new(["a<b".into(), "c&d".into()], String::new());
        results.add(Load::TYPICAL, BALSA, Sample::example(2.0, 1.0));
        results.add(Load::TYPICAL, ETCD, Sample::example(1.0, 2.0));
        let [Chart { file, svg }] = &charts(&results)[..] else { panic!("expected one chart") };
        assert_eq!(*file, "kubernetes.svg");
        assert!(svg.contains(">a&lt;b<") && svg.contains(">c&amp;d<"), "{svg}");
    }
}
