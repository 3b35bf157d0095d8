//! `docs/reference/limits.md` states the values that the code has. Most constants are private, so
//! they are read from the source.

use std::{fs, path::Path};

#[test]
fn documented_limits_equal_their_constants() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference");
    let page = fs::read_to_string(docs.join("limits.md")).unwrap();
    let rows: Vec<_> = page.lines().filter(|line| line.contains("](../../crates/")).collect();
    assert!(rows.len() > 40, "the tables were not found");
    let mut wrong = Vec::new();
    for row in rows {
        // Cell 2 has the value, and cell 4 a link with the constant's name as its text and the
        // source file as its target.
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        let (name, path) = cells[4].trim_matches(['[', '`', ')']).split_once("`](").unwrap();
        let source = fs::read_to_string(docs.join(path)).unwrap_or_default();
        let value = constant(&source, name).or_else(|| field(&source, name));
        if value != Some(documented(cells[2])) {
            wrong.push(format!("{name} in {path} is {value:?}, not {}", cells[2]));
        }
    }
    assert!(wrong.is_empty(), "update docs/reference/limits.md: {wrong:#?}");
}

/// A value such as `4,160 KiB` or `5 min`, in bytes or seconds.
fn documented(text: &str) -> u64 {
    let (number, unit) = text.split_once(' ').unwrap_or((text, ""));
    let factor = match unit {
        "" | "bytes" | "s" => 1,
        "min" => 60,
        "h" => 3600,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        _ => panic!("unknown unit in {text:?}"),
    };
    number.replace(',', "").parse::<u64>().unwrap() * factor
}

fn constant(source: &str, name: &str) -> Option<u64> {
    let (_, definition) = source.split_once(&format!("const {name}:"))?;
    evaluate(definition.split(['=', ';']).nth(1)?)
}

/// The first number that a struct literal assigns to a field.
fn field(source: &str, name: &str) -> Option<u64> {
    source
        .split(&format!(" {name}:"))
        .skip(1)
        .find_map(|rest| evaluate(rest.split([',', '}']).next()?))
}

/// Evaluates the forms that limits are written in: `24 * 3600`, `(4 << 20) + (64 << 10)`,
/// `Duration::from_secs(30)`.
fn evaluate(expression: &str) -> Option<u64> {
    if let Some(minutes) = expression.trim().strip_prefix("Duration::from_mins") {
        return Some(60 * evaluate(minutes)?);
    }
    let text = expression.trim().trim_start_matches("Duration::from_secs").trim_matches(['(', ')']);
    let apply = |operator, operation: fn(u64, u64) -> u64| {
        let (left, right) = text.rsplit_once(operator)?;
        Some(operation(evaluate(left)?, evaluate(right)?))
    };
    apply("+", |a, b| a + b)
        .or_else(|| apply("-", |a, b| a - b))
        .or_else(|| apply("<<", |a, b| a << b))
        .or_else(|| apply("*", |a, b| a * b))
        .or_else(|| text.replace('_', "").parse().ok())
}
