//! Searching and paging for the lists on a build's pages. These lists are in memory, and the query
//! parameters `q`, `offset` and `limit` select a part.

use bbb_html::{Table, Url, format, paging, section_with};
use maud::{Html, html};
use regex::bytes::{Regex, RegexBuilder};
use serde::Serialize;

use crate::error::{Error, Result};
use crate::request::PageRequest;

/// The rows of a table on one page, unless `limit` says otherwise.
const PAGE_ROWS: usize = 50;
/// The largest `limit`.
const MAX_PAGE_ROWS: usize = 1000;
/// The longest search text.
const MAX_QUERY_BYTES: usize = 1000;

/// The part of a list that a request asks for.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct PageWindow {
    /// The query parameter that holds the offset.
    #[serde(skip)]
    parameter: &'static str,
    pub(super) offset: usize,
    pub(super) limit: usize,
}

impl PageWindow {
    /// The window of a page that has one list.
    pub(super) fn of(request: &PageRequest) -> Result<Self> {
        Self::named(request, "offset", PAGE_ROWS)
    }

    /// The window of one of several lists. `parameter` has its offset, and `rows` is its default
    /// length.
    pub(super) fn named(
        request: &PageRequest,
        parameter: &'static str,
        rows: usize,
    ) -> Result<Self> {
        let limit = request.parsed("limit")?.unwrap_or(rows);
        if !(1..=MAX_PAGE_ROWS).contains(&limit) {
            return Err(Error::bad_request(format!("limit must be from 1 to {MAX_PAGE_ROWS}.")));
        }
        Ok(Self { parameter, offset: request.parsed(parameter)?.unwrap_or(0), limit })
    }

    /// Counts all `items` and keeps those within the window.
    pub(super) fn paginate<T>(self, items: impl IntoIterator<Item = T>) -> Paged<T> {
        let mut page = Paged { window: self, total: 0, items: Vec::new() };
        for item in items {
            if page.total >= self.offset && page.items.len() < self.limit {
                page.items.push(item);
            }
            page.total += 1;
        }
        page
    }
}

/// One page of a list.
#[derive(Debug, Serialize)]
pub(super) struct Paged<T> {
    #[serde(flatten)]
    window: PageWindow,
    pub(super) total: usize,
    pub(super) items: Vec<T>,
}

impl<T> Paged<T> {
    pub(super) fn map<U>(self, convert: impl FnMut(T) -> U) -> Paged<U> {
        let items = self.items.into_iter().map(convert).collect();
        Paged { window: self.window, total: self.total, items }
    }

    /// A section with the table of this page and its links, unless the whole list is empty.
    pub(super) fn section(
        &self,
        url: &Url,
        title: &str,
        aside: &str,
        table: impl FnOnce(&[T]) -> Table,
    ) -> Html {
        html! { @if self.total > 0 {
            (section_with(title, aside, html! { (table(&self.items)) (self.links(url)) }))
        } }
    }

    /// The links to the previous and the next page, if there are any.
    pub(super) fn links(&self, url: &Url) -> Html {
        let PageWindow { parameter, offset, limit } = self.window;
        let start = offset.min(self.total);
        let end = start + self.items.len();
        let [first, last, total] = [start + 1, end, self.total].map(|n| format::count(n as u64));
        let shown = if start < end { format!("{first}–{last}") } else { "None".to_owned() };
        paging(
            &format!("{shown} of {total}"),
            (start > 0).then(|| url.with(parameter, start.saturating_sub(limit))),
            (end < self.total).then(|| url.with(parameter, end)),
        )
    }
}

/// The text of the parameter `q`, which matches anywhere and ignores the case of ASCII letters.
pub(super) struct TextFilter(Option<Regex>);

impl TextFilter {
    pub(super) fn of(request: &PageRequest) -> Result<Self> {
        let Some(text) = request.url.get("q") else { return Ok(Self(None)) };
        if text.len() > MAX_QUERY_BYTES {
            return Err(Error::bad_request(format!("Search for at most {MAX_QUERY_BYTES} bytes.")));
        }
        // Each byte is escaped, so that the text matches literally.
        let pattern: String = text.bytes().map(|byte| format!(r"\x{byte:02x}")).collect();
        let regex = RegexBuilder::new(&pattern).unicode(false).case_insensitive(true).build();
        Ok(Self(Some(regex.map_err(Error::unavailable)?)))
    }

    pub(super) fn is_active(&self) -> bool {
        self.0.is_some()
    }

    /// Whether one of `fields` matches. Without a search text everything does.
    pub(super) fn matches(&self, fields: &[&str]) -> bool {
        let Some(regex) = &self.0 else { return true };
        fields.iter().any(|field| regex.is_match(field.as_bytes()))
    }

    /// `text` with the matches highlighted.
    pub(super) fn highlight(&self, text: &str) -> Html {
        let mut end = 0;
        html! {
            @for found in self.0.iter().flat_map(|regex| regex.find_iter(text.as_bytes())) {
                (text[std::mem::replace(&mut end, found.end())..found.start()])
                mark { (text[found.range()]) }
            }
            (text[end..])
        }
    }
}

/// The value of a parameter that must be one of the `(value, label)` pairs. The first is the
/// default.
pub(super) fn choice(
    request: &PageRequest,
    name: &str,
    options: &[(&'static str, &str)],
) -> Result<&'static str> {
    let values = || options.iter().map(|&(value, _)| value);
    let requested = request.url.get(name);
    values()
        .find(|value| requested.is_none_or(|requested| value.eq_ignore_ascii_case(requested)))
        .ok_or_else(|| {
            let known: Vec<_> = values().filter(|value| !value.is_empty()).collect();
            Error::bad_request(format!("{name} must be one of: {}.", known.join(", ")))
        })
}
