//! A report with its answer on top, and the links from its numbers to what is behind them.

use bbb_html::{Page, Table, Tone, Url};
use bbb_trends::{Day, Period};
use maud::{Markup, Render, html};
use serde::Serialize;

use super::layout::clipped;
use crate::conclusion::{self, Conclusion, Sentence};
use crate::urls;
use crate::visit::{Answer, Visit};

#[derive(Serialize)]
struct Answered<'a, R> {
    conclusions: &'a [Conclusion],
    #[serde(flatten)]
    report: &'a R,
}

/// Sends `report` as JSON, or as `page` with the conclusions above what `body` draws.
pub(super) fn send<R: Serialize>(
    visit: &Visit,
    page: Page,
    conclusions: &[Conclusion],
    report: &R,
    body: impl FnOnce() -> Markup,
) -> Answer {
    visit.answer(&Answered { conclusions, report }, |_| {
        page.findings(conclusion::draw(visit, conclusions)).body(body())
    })
}

pub(super) fn conclude(
    kind: &'static str,
    tone: Tone,
    text: Sentence,
    url: Option<Url>,
) -> Conclusion {
    Conclusion { kind, tone, text, url }
}

/// Appends a name from a client, which may be long.
pub(super) fn with_name(sentence: Sentence, name: &str) -> Sentence {
    sentence.name(clipped(name))
}

/// The builds from one day to another.
pub(super) fn builds(from: Day, to: Day) -> Url {
    urls::history().with("from", from).with("to", to)
}

pub(super) fn builds_of(period: Period) -> Url {
    builds(period.from, period.to)
}

/// A number that opens what is behind it.
pub(super) fn opens(url: &Url, number: impl Render) -> Markup {
    html! { a.quiet href=(url) { (number) } }
}

/// Like [`opens`], for further numbers of a row that lead to the same page. The keyboard skips them.
pub(super) fn also_opens(url: &Url, number: impl Render) -> Markup {
    html! { a.quiet href=(url) tabindex="-1" { (number) } }
}

/// The numbers of a row that all open one page, if there is one.
pub(super) fn row_opening(
    url: Option<&Url>,
    numbers: impl IntoIterator<Item = String>,
) -> impl Iterator<Item = Markup> {
    numbers.into_iter().enumerate().map(move |(column, number)| match url {
        Some(url) if column == 0 => opens(url, number),
        Some(url) => also_opens(url, number),
        None => number.render(),
    })
}

/// Adds a row whose first cell is `name`.
pub(super) fn add_row(table: &mut Table, name: Markup, others: impl IntoIterator<Item = Markup>) {
    let cells: Vec<_> = std::iter::once(name).chain(others).collect();
    table.row(&cells.iter().map(|cell| cell as &dyn Render).collect::<Vec<_>>());
}

/// The runs of a test or the actions of a target up to the end of `day`.
pub(super) fn target_until(label: &str, day: Day) -> Url {
    urls::target(label).with("before", (day.0 + 1) * 86_400_000_000)
}

/// The query box with a statement.
pub(super) fn query(sql: &str) -> Url {
    Url::new("/data").with("q", sql)
}
