//! The last step of the analytics handlers: sends a `bbb-trends` report and its [`Headline`]s as
//! JSON or as HTML.

use bbb_html::Page;
use maud::Html;
use serde::Serialize;

use super::cells::clipped;
use crate::headline::{self, Headline, Sentence};
use crate::request::{PageRequest, PageResult};

#[derive(Serialize)]
struct ReportView<'a, R> {
    #[serde(rename = "conclusions")]
    headlines: &'a [Headline],
    #[serde(flatten)]
    report: &'a R,
}

/// Sends `report` as JSON, or as `page` with the headlines above what `body` draws.
pub(super) fn send<R: Serialize>(
    request: &PageRequest,
    page: Page,
    headlines: &[Headline],
    report: &R,
    body: impl FnOnce() -> Html,
) -> PageResult {
    request.respond(&ReportView { headlines, report }, |_| {
        page.headlines(headline::draw(request, headlines)).body(body())
    })
}

/// Appends a name from a client, which may be long.
pub(super) fn with_name(sentence: Sentence, name: &str) -> Sentence {
    sentence.name(clipped(name))
}
