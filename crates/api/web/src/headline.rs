//! The one-sentence summaries at the top of most pages, such as "9 of 11 minutes went to linking",
//! and their HTML, Markdown and JSON forms.

use std::fmt::{self, Display};

use bbb_html::{Tone, Url, status_icon};
use maud::{Markup, Render, html};
use serde::{Serialize, Serializer};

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

/// Fixed wording and user-supplied names, kept apart so that each output format can quote the
/// names.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sentence(Vec<SentencePart>);

#[derive(Clone, Debug)]
enum SentencePart {
    Words(String),
    Name(String),
}

impl Sentence {
    pub(crate) fn new(words: impl Display) -> Self {
        Self::default().words(words)
    }

    /// Appends fixed wording, which must include its surrounding spaces.
    pub(crate) fn words(mut self, words: impl Display) -> Self {
        self.0.push(SentencePart::Words(words.to_string()));
        self
    }

    /// Appends a label, path, branch or other text that came from a user.
    pub(crate) fn name(mut self, name: impl Display) -> Self {
        self.0.push(SentencePart::Name(name.to_string()));
        self
    }

    pub(crate) fn markdown(&self) -> String {
        let part = |part: &SentencePart| match part {
            SentencePart::Words(words) => crate::markdown::words(words),
            SentencePart::Name(name) => crate::markdown::code(name),
        };
        self.0.iter().map(part).collect()
    }
}

impl Display for Sentence {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(SentencePart::Words(text) | SentencePart::Name(text))| {
            formatter.write_str(text)
        })
    }
}

impl Serialize for Sentence {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Render for Sentence {
    fn render(&self) -> Markup {
        html! { @for part in &self.0 { @match part {
            SentencePart::Words(words) => (words),
            SentencePart::Name(name) => code { (name) },
        } } }
    }
}

/// Give the result to `Page::headlines`, which puts it above the filters.
pub(crate) fn draw(request: &PageRequest, headlines: &[Headline]) -> Markup {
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
