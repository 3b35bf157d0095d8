//! Formats durations, money and names for the tables and sentences of analytics pages.

use bbb_html::chart::Unit;
use bbb_html::{Table, Url, format};
use bbb_trends::Prices;
use bbb_trends::cost::Spending;
use maud::{Html, ToHtml, html};

use crate::urls;

/// The longest name that a table or a sentence shows.
const MAX_NAME_CHARS: usize = 200;

/// A duration, in hours from one hour on and in smaller units below that. 0 is a dash.
pub(super) fn hours(us: u64) -> String {
    if us == 0 { format::NONE.to_owned() } else { Unit::Hours.format(us as f64) }
}

/// The cost as money if prices are set. Otherwise the slot time, or the downloaded bytes if no slot
/// was used.
pub(super) fn amount(spending: &Spending, prices: Option<&Prices>) -> String {
    match spending.cost.zip(prices) {
        Some((cost, prices)) => Unit::Money(&prices.currency).format(cost),
        None if spending.used.slot_us == 0 && spending.used.downloaded_bytes > 0 => {
            format::bytes(spending.used.downloaded_bytes)
        }
        None => hours(spending.used.slot_us),
    }
}

pub(super) fn clipped(name: &str) -> String {
    format::clip(name, MAX_NAME_CHARS)
}

/// A name from a client, which may be empty, as a link if there is a `url`.
pub(super) fn named(name: &str, url: Option<Url>) -> Html {
    match url {
        _ if name.is_empty() => html! { span.muted { "Not reported" } },
        Some(url) => html! { a href=(url) { (clipped(name)) } },
        None => clipped(name).to_html(),
    }
}

/// A link to a target. An output path, which stands in for a missing label, has no page.
pub(super) fn target(label: &str) -> Html {
    named(label, label.contains(':').then(|| urls::target(label)))
}

pub(super) fn pool_name(pool: &str) -> &str {
    if pool.is_empty() { "default" } else { pool }
}

/// Adds a row whose first cell is `name`.
pub(super) fn add_row(table: &mut Table, name: Html, others: impl IntoIterator<Item = Html>) {
    let cells: Vec<_> = std::iter::once(name).chain(others).collect();
    table.row(&cells.iter().map(|cell| cell as &dyn ToHtml).collect::<Vec<_>>());
}
