//! Borderless tables.

use comfy_table::{ColumnConstraint, Row, Table, Width, presets};

const COLUMN_GAP: u16 = 2;

/// Returns the aligned lines, without newlines. `widths_min` applies to the leading columns.
pub fn align(rows: impl IntoIterator<Item: Into<Row>>, widths_min: &[u16]) -> Vec<String> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).add_rows(rows);
    table.set_constraints(
        widths_min.iter().map(|width| ColumnConstraint::LowerBoundary(Width::Fixed(width + COLUMN_GAP))),
    );
    for column in table.column_iter_mut() {
        column.set_padding((0, COLUMN_GAP));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect()
}

/// Renders an indented table below a heading.
pub fn indented(rows: impl IntoIterator<Item: Into<Row>>) -> String {
    align(rows, &[]).iter().map(|line| format!("  {line}\n")).collect()
}
