//! Draws the results as SVG bar charts.
//!
//! A chart is a grid with a row per load and a column per metric. Each cell has Balsa's bar above
//! etcd's. Bars start at zero and each pair has its own scale, because the loads differ by orders
//! of magnitude.
//!
//! The background is transparent, and every color is readable on both white and near-black. A
//! `prefers-color-scheme` query would not do: in some browsers it follows the operating system
//! instead of the theme of the page that embeds the image.

use super::loads::Group;
use super::results::{BALSA, Metric, Record, Row, figure};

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
/// The average width of a character, which determines the width of the column of names.
const CHARACTER_WIDTH: f64 = 7.2;
/// The space to the right of the longest bar, for its value and the ratio.
const VALUE_WIDTH: f64 = 106.0;

/// Draws the chart of a group from its records, unless they have nothing to draw. The legend and the
/// footer describe the first record.
pub(crate) fn draw(group: Group, records: &[&Record]) -> Option<String> {
    let metrics = group.chart_metrics();
    let all_rows = records.iter().flat_map(|record| record.published_rows());
    let rows: Vec<&Row> = all_rows.filter(|row| metrics.contains(&row.metric)).collect();
    if rows.is_empty() {
        return None;
    }
    let lines: Vec<&[&Row]> = rows.chunk_by(|a, b| a.name == b.name).collect();

    let line_top = |line: usize| HEADER_HEIGHT + line as f64 * ROW_HEIGHT;
    let bottom = line_top(lines.len());
    let height = bottom + FOOTER_HEIGHT;

    let name_parts = rows.iter().flat_map(|row| split_name(&row.name));
    let longest_name = name_parts.map(str::len).max().unwrap_or_default();
    let name_width = longest_name as f64 * CHARACTER_WIDTH + 2.0 * MARGIN;
    let column_width = (WIDTH - 2.0 * MARGIN - name_width) / metrics.len() as f64;

    let setup = &records[0].setup;
    let mut elements = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img" font-family="{FONTS}" font-size="12" fill="{TEXT_COLOR}">"#
        ),
        format!("<title>{}</title>", escape(group.title())),
        text(MARGIN, 22.0, r#"font-size="17" font-weight="600""#, group.title()),
    ];
    elements.extend(legend(match group {
        Group::Readers => group.sides(setup),
        _ => setup.servers.each_ref().map(String::as_str),
    }));

    for (line, cells) in lines.iter().enumerate() {
        elements.extend(row_heading(&cells[0].name, line_top(line)));
    }

    for (column, metric) in metrics.iter().enumerate() {
        let left = MARGIN + name_width + column as f64 * column_width;
        elements.extend(column_heading(*metric, left));
        for (line, cells) in lines.iter().enumerate() {
            if let Some(row) = cells.iter().find(|row| row.metric == *metric) {
                elements.extend(bars(row, left, line_top(line), column_width - VALUE_WIDTH));
            }
        }
    }

    let footer = format!("Medians; {}. Each pair of bars has its own scale.", setup.machine);
    elements.extend([rule(bottom), text(MARGIN, bottom + 20.0, r#"font-size="11""#, &footer)]);
    Some(elements.join("\n") + "\n</svg>\n")
}

fn legend(servers: [&str; 2]) -> Vec<String> {
    let entry = |(side, server): (usize, &str)| {
        let left = WIDTH - 220.0 + side as f64 * 115.0;
        [bar(left, 10.0, BAR_HEIGHT, side), text(left + 20.0, 21.5, r#"font-size="13""#, server)]
    };
    servers.into_iter().enumerate().flat_map(entry).collect()
}

/// The two lines of a row's name: what is sent, and how. The second may be empty.
fn split_name(name: &str) -> [&str; 2] {
    name.split_once(", ").map_or([name, ""], Into::into)
}

fn row_heading(name: &str, top: f64) -> [String; 3] {
    let [what, how] = split_name(name);
    [
        rule(top),
        text(MARGIN, top + 21.0, r#"font-size="13" font-weight="600""#, what),
        text(MARGIN, top + 37.0, "", how),
    ]
}

fn column_heading(metric: Metric, left: f64) -> [String; 2] {
    let hint = if metric.is_higher_better() { "higher is better" } else { "lower is better" };
    [
        text(left, HEADER_HEIGHT - 23.0, r#"font-size="13" font-weight="600""#, metric.name()),
        text(left, HEADER_HEIGHT - 8.0, r#"font-size="11""#, hint),
    ]
}

/// The two bars of one cell, with their labels. The larger value gets a bar of `max_width`.
fn bars(row: &Row, left: f64, top: f64, max_width: f64) -> Vec<String> {
    let values = row.values();
    let [balsa, etcd] = values;
    let ratio = row.ratio().map(|ratio| format!(" ({:.2}×)", ratio.median)).unwrap_or_default();

    let mut elements = Vec::new();
    for (side, value) in values.into_iter().enumerate() {
        let y = top + 10.0 + side as f64 * (BAR_HEIGHT + 2.0);
        // `max` also replaces the NaN that results if both values are 0.
        let width = (value / balsa.max(etcd) * max_width).max(1.0);
        let (style, label) = match side {
            BALSA => (
                format!(r#"fill="{}" font-weight="600""#, BAR_COLORS[BALSA]),
                figure(value) + &ratio,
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
    use crate::compare::loads::Load;

    #[test]
    fn bars_are_proportional_to_their_values() {
        let row = Row::example("put", Metric::Rate, &[[25.0, 100.0]]);
        let cell = bars(&row, 0.0, 0.0, 80.0);
        assert!(
            cell[0].contains(r#"width="20.0""#) && cell[2].contains(r#"width="80.0""#),
            "{cell:?}"
        );
        assert!(cell[1].contains(">25.0 (0.25×)<") && cell[3].contains(">100<"), "{cell:?}");
    }

    #[test]
    fn only_the_groups_metrics_are_drawn_and_text_is_escaped() {
        let rows = vec![
            Row::example("a<b, c&d", Metric::Time, &[[1.0, 2.0]]),
            Row::example("idle", Metric::IdleCpu, &[[1.0, 2.0]]),
        ];
        let svg =
            draw(Group::Everyday, &[&Record::example(Load::Gigabyte, rows)]).expect("draw chart");

        assert!(svg.contains(">a&lt;b<") && svg.contains(">c&amp;d<"), "{svg}");
        assert!(!svg.contains("idle"), "{svg}");
    }
}
