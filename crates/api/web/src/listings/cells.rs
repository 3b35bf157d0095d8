//! Small links and texts for the table cells of all pages.

use bbb_html::{Url, format};
use bbb_rows::Timestamp;
use maud::{Html, html};

use crate::urls;

/// A number or a word as an inconspicuous link to its details. A dash or an empty text is no link.
pub(crate) fn quiet_link(url: &Url, text: impl AsRef<str>) -> Html {
    let text = text.as_ref();
    html! { @if text.is_empty() || text == format::NONE { (text) } @else { a.quiet href=(url) { (text) } } }
}

pub(crate) fn build_link(id: &str) -> Html {
    html! { @if !id.is_empty() { a.mono href=(urls::build(id)) { (format::short(id)) } } }
}

pub(crate) fn time_ago(time: Timestamp) -> Html {
    html! { span.muted { (format::ago(time.0 / 1000)) } }
}

/// The first text that is not empty.
pub(crate) fn first_non_empty<const N: usize>(texts: [&str; N]) -> &str {
    texts.into_iter().find(|text| !text.is_empty()).unwrap_or_default()
}

pub(crate) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}
