//! Draws tables as etcd's tools do.

/// Draws a table with centred headings and right-aligned cells.
///
/// # Panics
///
/// If a row has fewer cells than there are headings.
pub fn table(headings: &[&str], rows: &[Vec<String>]) -> String {
    let widths: Vec<usize> = headings
        .iter()
        .enumerate()
        .map(|(column, heading)| {
            let cells = rows.iter().map(|row| row[column].chars().count());
            cells.chain([heading.chars().count()]).max().unwrap_or(0)
        })
        .collect();

    let mut text = border(&widths, "┌", "┬", "┐");
    text += &row(headings.iter().zip(&widths).map(|(heading, width)| format!("{heading:^width$}")));
    if !rows.is_empty() {
        text += &border(&widths, "├", "┼", "┤");
    }
    for cells in rows {
        text += &row(cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:>width$}")));
    }

    text + &border(&widths, "└", "┴", "┘")
}

fn border(widths: &[usize], left: &str, between: &str, right: &str) -> String {
    let lines: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
    format!("{left}{}{right}\n", lines.join(between))
}

fn row(cells: impl Iterator<Item = String>) -> String {
    let cells: Vec<String> = cells.collect();
    format!("│ {} │\n", cells.join(" │ "))
}
