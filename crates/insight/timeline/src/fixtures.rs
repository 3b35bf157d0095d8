//! Constructs action rows and profile spans for the tests of this crate.

use bbb_build_events::Span;
use bbb_digest::{Digest, Function};
use bbb_rows::{ActionRow, Outcome, Timestamp};

use crate::{ActionConverter, ActionSet};

pub(crate) const SECOND: i64 = 1_000_000;

/// An execution for the target `//:NAME` between two times in microseconds.
pub(crate) fn ran(name: &str, start_us: i64, end_us: i64) -> ActionRow {
    let digest = Digest::of(Function::Sha256, format!("{name}{start_us}").as_bytes());
    ActionRow {
        ts: Timestamp(end_us),
        target: format!("//:{name}"),
        output: format!("out/{name}.pic.o"),
        digest_function: "sha256".into(),
        action: format!("{}/{}", digest.hex(), digest.size_bytes()),
        outcome: Outcome::Executed,
        exec_us: end_us.abs_diff(start_us),
        total_us: end_us.abs_diff(start_us),
        ..ActionRow::default()
    }
}

pub(crate) fn action_set(rows: impl IntoIterator<Item = ActionRow>) -> ActionSet {
    let mut converter = ActionConverter::new(u64::MAX);
    ActionSet::new(rows.into_iter().map(|row| converter.convert(row).unwrap()).collect())
}

pub(crate) fn span(category: &str, name: &str, start_us: i64, end_us: i64) -> Span {
    let duration_us = end_us.abs_diff(start_us);
    Span { category: category.into(), name: name.into(), start_us, duration_us, ..Span::default() }
}
