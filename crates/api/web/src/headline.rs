//! The one-sentence summaries at the top of most pages, such as "9 of 11 minutes went to linking",
//! and their HTML and JSON forms.

pub(crate) use bbb_html::Sentence;
use bbb_html::{Tone, Url, status_icon};
use maud::{Html, html};
use serde::Serialize;

use crate::request::PageRequest;
use crate::urls;

/// A one-sentence summary of a page's data. JSON lists these under `conclusions`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Headline {
    /// A stable name for programs.
    pub(crate) kind: &'static str,
    #[serde(skip)]
    pub(crate) tone: Tone,
    pub(crate) text: Sentence,
    /// The page with the evidence.
    pub(crate) url: Option<Url>,
}

impl Headline {
    pub(crate) fn new(kind: &'static str, tone: Tone, text: Sentence) -> Self {
        Self { kind, tone, text, url: None }
    }

    pub(crate) fn link(self, url: Url) -> Self {
        Self { url: Some(url), ..self }
    }
}

/// Give the result to `Page::headlines`, which puts it above the filters.
pub(crate) fn draw(request: &PageRequest, headlines: &[Headline]) -> Html {
    html! { @if !headlines.is_empty() { ul.conclusions aria-label="Findings" {
        @for headline in headlines { li {
            (status_icon(headline.tone, icon_label(headline.tone)))
            p {
                (headline.text)
                @if let Some(url) = headline.url.as_ref().filter(|url| is_openable_other_page(request, url)) {
                    " " a href=(url) aria-label={ "Details: " (headline.text.to_string()) } { "Details" }
                }
            }
        } }
    } } }
}

/// Whether `url` is another page, which the visitor may open.
fn is_openable_other_page(request: &PageRequest, url: &Url) -> bool {
    // A share link opens the pages below the build's address, except comparisons.
    let page = url.path().strip_prefix(urls::build(request.param("id")).path());
    let is_shared = page.is_some_and(|page| page.starts_with('/') && !page.starts_with("/vs"));
    *url != request.url && (is_shared || request.may_open(url))
}

fn icon_label(tone: Tone) -> &'static str {
    match tone {
        Tone::Good => "Good",
        Tone::Bad => "Problem",
        Tone::Warn => "Warning",
        Tone::Running | Tone::Waiting => "In progress",
        Tone::Neutral | Tone::Info => "Finding",
    }
}
