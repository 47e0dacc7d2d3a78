//! Formats the results as Markdown tables for the manual. A result that misses its limit is bold.

use super::proxy::Contender;
use super::targets::{Row, Table};
use crate::measurement::Measurement;

/// Formats `table` with a column for each of `contenders` that has a result in it.
pub(super) fn comparison(table: &Table, contenders: &[Contender]) -> String {
    let cell = |row: &Row, contender: &Contender| {
        let (_, result) = row.cells.iter().find(|(owner, _)| owner == contender)?;
        Some(figure(result, row.decimals))
    };
    let mut columns = contenders.to_vec();
    columns.retain(|contender| table.rows.iter().any(|row| cell(row, contender).is_some()));
    let mut header = vec![format!("`{}`", table.title)];
    header.extend(columns.iter().map(ToString::to_string));
    let rows = table.rows.iter().map(|row| {
        let cells = columns
            .iter()
            .map(|column| cell(row, column).unwrap_or_default());
        [row.title.clone()].into_iter().chain(cells).collect()
    });
    format_table(&header, rows)
}

/// Formats `results` with their limits and notes.
pub(super) fn limits(results: &[Measurement]) -> String {
    let header = ["Measurement", "Result", "Limit", "Details"].map(str::to_owned);
    let rows = results.iter().map(|result| {
        let value = format!("{}{}", figure(result, 2), result.unit);
        let limit = result.must.clone().unwrap_or_default();
        vec![result.name.clone(), value, limit, result.note.clone()]
    });
    format_table(&header, rows)
}

fn figure(result: &Measurement, decimals: usize) -> String {
    let mut text = format!("{:.decimals$}", result.value);
    if result.value.is_nan() {
        "missing".clone_into(&mut text);
    } else if decimals == 0 && text.len() > 3 {
        text.insert(text.len() - 3, ',');
    }
    if result.ok {
        text
    } else {
        format!("**{text}**")
    }
}

fn format_table(header: &[String], rows: impl Iterator<Item = Vec<String>>) -> String {
    let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    let rows: String = rows.map(|row| line(&row)).collect();
    format!("{}{}|\n{rows}", line(header), "|---".repeat(header.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::proxy::Product;

    #[test]
    fn missed_limit_is_bold_and_empty_column_is_omitted() {
        let product = Product::Hafleet;
        let contenders = [false, true].map(|is_tuned| Contender { product, is_tuned });
        let row = Row {
            title: "Total".to_owned(),
            decimals: 0,
            cells: vec![(
                contenders[1],
                Measurement::must_be_below("", 1234.4, "", 80.0),
            )],
        };
        let table = Table {
            title: "totals",
            rows: vec![row],
        };
        let expected = "| `totals` | resilient |\n|---|---|\n| Total | **1,234** |\n";
        assert_eq!(comparison(&table, &contenders), expected);
    }
}
