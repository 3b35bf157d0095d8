//! Formats the result of a visitor's SQL query on `/data`, as a table and as CSV.
//!
//! SQLite returns times and durations as plain numbers, so a column's name and values decide how it
//! is shown.

use std::ops::Range;

use bbb_html::format::{self, NONE};
use bbb_html::{Column, Table};
use bbb_row_index::SqlResult;
use bbb_trends::Day;
use chrono::{DateTime, SecondsFormat};
use maud::{Html, ToHtml, html};
use serde_json::Value;

use super::csv::{self, CsvField};
use crate::urls;

/// Microseconds from 2020 to 2049. No count, size or duration is this large.
const PLAUSIBLE_TIMESTAMPS_US: Range<i64> = 1_577_836_800_000_000..2_524_608_000_000_000;
const DAY_US: i64 = 86_400_000_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum ColumnMeaning {
    Time,
    Day,
    Duration,
    Build,
    Target,
    Other,
}

pub(super) fn table(result: &SqlResult) -> Table {
    let meanings = meanings(result);
    let column = |(index, name): (usize, &String)| {
        if result.rows.iter().any(|row| row[index].is_number()) {
            Column::number(name)
        } else {
            Column::text(name)
        }
    };
    let mut table =
        Table::new("Result", result.columns.iter().enumerate().map(column).collect::<Vec<_>>());
    for row in &result.rows {
        let cells: Vec<_> =
            row.iter().zip(&meanings).map(|(value, meaning)| cell(value, *meaning)).collect();
        table.row(&cells.iter().map(|cell| cell as &dyn ToHtml).collect::<Vec<_>>());
    }
    table
}

/// Times are in UTC, in the form of ISO 8601. Durations stay numbers, so that they can be added up.
pub(super) fn csv(result: &SqlResult) -> String {
    let meanings = meanings(result);
    let mut text = String::new();
    csv::write_record(&mut text, result.columns.iter().cloned().map(CsvField::Text));
    for row in &result.rows {
        csv::write_record(
            &mut text,
            row.iter().zip(&meanings).map(|(value, meaning)| field(value, *meaning)),
        );
    }
    text
}

fn meanings(result: &SqlResult) -> Vec<ColumnMeaning> {
    let of_column =
        |(index, name): (usize, &String)| meaning(name, result.rows.iter().map(|row| &row[index]));
    result.columns.iter().enumerate().map(of_column).collect()
}

fn meaning<'a>(name: &str, values: impl Iterator<Item = &'a Value> + Clone) -> ColumnMeaning {
    let name = name.to_ascii_lowercase();
    // `max(exec_us)` has the unit of `exec_us`; `count(exec_us)` and `exec_us / 1e6` do not.
    let keeps_unit = |function| name.strip_prefix(function)?.strip_suffix(')');
    let name = ["min(", "max(", "sum(", "avg("].into_iter().find_map(keeps_unit).unwrap_or(&name);
    let is_identifier = name.chars().all(|c| c.is_alphanumeric() || matches!(c, '_' | '.'));
    // Whether all values other than null and 0 are times, if one unit is `factor` microseconds.
    let are_times = |factor: i64| {
        let mut known = values.clone().filter(|value| !value.is_null() && **value != 0).peekable();
        known.peek().is_some()
            && known.all(|it| {
                it.as_i64()
                    .is_some_and(|it| PLAUSIBLE_TIMESTAMPS_US.contains(&it.saturating_mul(factor)))
            })
    };
    match name {
        "invocation" => ColumnMeaning::Build,
        "target" => ColumnMeaning::Target,
        "day" if are_times(DAY_US) => ColumnMeaning::Day,
        // Hashes, such as the column `shape`, can fall into the range of times by chance.
        _ if name.contains("hash") || name.contains("shape") => ColumnMeaning::Other,
        _ if are_times(1) => ColumnMeaning::Time,
        _ if is_identifier && name.ends_with("_us") => ColumnMeaning::Duration,
        _ => ColumnMeaning::Other,
    }
}

fn cell(value: &Value, meaning: ColumnMeaning) -> Html {
    let shown = match (value, meaning, value.as_f64()) {
        (Value::Null, ..) => return NONE.to_html(),
        (Value::String(id), ColumnMeaning::Build, _) if !id.is_empty() => {
            return html! { a href=(urls::build(id)) { (id) } };
        }
        (Value::String(label), ColumnMeaning::Target, _) if !label.is_empty() => {
            return html! { a href=(urls::target(label)) title=(label) { (label) } };
        }
        (Value::String(text), ..) => return html! { span title=(text) { (text) } },
        (_, ColumnMeaning::Time, Some(us)) => return format::time(us as i64 / 1000),
        (_, ColumnMeaning::Day, Some(day)) => Day(day as i64).to_string(),
        (_, ColumnMeaning::Duration, Some(us)) if us >= 0.0 => format::micros(us as u64),
        _ => return value.to_string().to_html(),
    };
    html! { span title=(value.to_string()) { (shown) } }
}

fn field(value: &Value, meaning: ColumnMeaning) -> CsvField {
    match (value, meaning, value.as_i64()) {
        (Value::Null, ..) | (_, ColumnMeaning::Time, Some(0)) => CsvField::Empty,
        (Value::String(text), ..) => CsvField::Text(text.clone()),
        (_, ColumnMeaning::Time, Some(us)) => {
            let time = DateTime::from_timestamp_micros(us).unwrap_or_default();
            CsvField::Text(time.to_rfc3339_opts(SecondsFormat::Micros, true))
        }
        (_, ColumnMeaning::Day, Some(day)) => CsvField::Text(Day(day).to_string()),
        _ => CsvField::Number(value.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// 2024-10-09 12:00 UTC, on day 20,005 since 1970.
    const NOON: i64 = 1_728_475_200_000_000;

    #[test]
    fn names_and_values_decide_what_a_column_means() {
        for (name, value, expected) in [
            ("began", NOON, ColumnMeaning::Time),
            ("max(ts)", NOON, ColumnMeaning::Time),
            ("ts", 5, ColumnMeaning::Other),
            ("outputs_hash", NOON, ColumnMeaning::Other),
            ("day", 20_005, ColumnMeaning::Day),
            ("SUM(a.exec_us)", 5, ColumnMeaning::Duration),
            ("count(exec_us)", 5, ColumnMeaning::Other),
            ("cpu_us / exec_us", 5, ColumnMeaning::Other),
            ("sum(cpu_us) / sum(exec_us)", 5, ColumnMeaning::Other),
        ] {
            assert_eq!(meaning(name, [json!(value), Value::Null].iter()), expected, "{name}");
        }
    }

    #[test]
    fn csv_has_times_in_utc_and_durations_as_numbers() {
        let columns = ["ts", "wall_us", "=x"].map(String::from).into();
        let rows = vec![vec![json!(NOON), json!(1500), json!("-a")]];
        let result = SqlResult { columns, rows, ..SqlResult::default() };
        assert_eq!(
            csv(&result),
            "\"ts\",\"wall_us\",\"'=x\"\r\n\"2024-10-09T12:00:00.000000Z\",1500,\"'-a\"\r\n"
        );
        let html = table(&result).to_html().into_string();
        assert!(html.contains("2024-10-09 12:00 UTC") && html.contains(">1 ms<"), "{html}");
    }
}
