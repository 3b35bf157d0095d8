//! Links from the numbers on analytics pages to the builds, actions or rows that each number was
//! computed from.

use bbb_html::Url;
use bbb_trends::{Day, Period};
use maud::{Html, ToHtml, html};

use crate::urls;

/// The builds from one day to another.
pub(super) fn builds(from: Day, to: Day) -> Url {
    urls::build_list().with("from", from).with("to", to)
}

pub(super) fn builds_of(period: Period) -> Url {
    builds(period.from, period.to)
}

/// The builds that the trends count for these days: no calls, and none that was interrupted.
pub(super) fn counted_builds(from: Day, to: Day) -> Url {
    urls::build_list().with("kind", "build").with("finished_from", from).with("finished_to", to)
}

/// A number as a link to the data that it was computed from.
pub(super) fn number_link(url: &Url, number: impl ToHtml) -> Html {
    html! { a.quiet href=(url) { (number) } }
}

/// Like [`number_link`], for further numbers of a row that lead to the same page. The Tab key skips
/// them.
pub(super) fn secondary_number_link(url: &Url, number: impl ToHtml) -> Html {
    html! { a.quiet href=(url) tabindex="-1" { (number) } }
}

/// The numbers of a row that all open one page, if there is one.
pub(super) fn number_links(
    url: Option<&Url>,
    numbers: impl IntoIterator<Item = String>,
) -> impl Iterator<Item = Html> {
    numbers.into_iter().enumerate().map(move |(column, number)| match url {
        Some(url) if column == 0 => number_link(url, number),
        Some(url) => secondary_number_link(url, number),
        None => number.to_html(),
    })
}

/// The runs of a test or the actions of a target up to the end of `day`.
pub(super) fn target_until(label: &str, day: Day) -> Url {
    urls::target(label).with("before", (day.0 + 1) * 86_400_000_000)
}

/// The page `/data` with this SQL statement filled in.
pub(super) fn query(sql: &str) -> Url {
    Url::new("/data").with("q", sql)
}
