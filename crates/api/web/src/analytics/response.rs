//! Sends a report of `bbb-trends` together with its conclusions, as JSON or as a page.
//!
//! A *conclusion* is a one-sentence finding at the top of a page.

use bbb_html::{Page, Tone, Url};
use maud::Markup;
use serde::Serialize;

use super::cells::clipped;
use crate::conclusion::{self, Conclusion, Sentence};
use crate::visit::{Answer, Visit};

#[derive(Serialize)]
struct ReportView<'a, R> {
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
    visit.answer(&ReportView { conclusions, report }, |_| {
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
