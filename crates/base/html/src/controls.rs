//! The web UI's tabs, filter forms and paging links. Their state is in the URL, so they work
//! without JavaScript.

use maud::{Html, Output, ToHtml, html};

use crate::format;
use crate::url::Url;

/// A button that copies `text`, or the element before the button if `text` is empty.
pub fn copy_button(label: &str, text: &str) -> Html {
    html! { button.needs-script type="button" data-copy=(text) aria-live="polite" { (label) } }
}

/// Links to the neighbouring pages of a list, beside a summary such as `1–200 of 950`.
pub fn paging(summary: &str, previous: Option<Url>, next: Option<Url>) -> Html {
    html! {
        @if previous.is_some() || next.is_some() {
            div.paging {
                span.muted { (summary) }
                @if let Some(url) = previous { a.button rel="prev" href=(url) { "Previous" } }
                @if let Some(url) = next { a.button rel="next" href=(url) { "Next" } }
            }
        }
    }
}

/// Links to the views of one subject, one of which is current.
#[derive(Debug, Default)]
pub struct Tabs(Vec<Html>);

impl Tabs {
    /// No tabs yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a tab.
    pub fn tab(self, label: &str, url: &Url, current: bool) -> Self {
        self.counted(label, 0, url, current)
    }

    /// Adds a tab that shows `count` unless it is zero.
    pub fn counted(mut self, label: &str, count: u64, url: &Url, current: bool) -> Self {
        self.0.push(html! {
            a href=(url) aria-current=[current.then_some("page")] {
                (label) @if count > 0 { " " small { (format::count(count)) } }
            }
        });
        self
    }

    /// The compact form, for a choice within a page such as a time range.
    pub fn segmented(&self, label: &str) -> Html {
        html! { div.segmented role="group" aria-label=(label) { @for tab in &self.0 { (tab) } } }
    }
}

impl ToHtml for Tabs {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! { nav.tabs aria-label="Views" { @for tab in &self.0 { (tab) } } });
    }
}

/// A form that sets query parameters of the current page and drops the others, such as a cursor.
#[derive(Debug)]
pub struct Filters<'a> {
    url: &'a Url,
    /// Where the link "Clear" leads: the page with only the parameters given to `keep`.
    cleared: Url,
    /// Whether any field has a value.
    active: bool,
    fields: Vec<Html>,
}

impl<'a> Filters<'a> {
    /// A form whose fields start with the values in `url`.
    pub fn new(url: &'a Url) -> Self {
        Self { url, cleared: Url::new(url.path()), active: false, fields: Vec::new() }
    }

    /// Adds a text field.
    pub fn text(self, name: &str, label: &str) -> Self {
        let input = html! { input name=(name) value=[self.url.get(name)] spellcheck="false"; };
        self.field(name, label, &input)
    }

    /// Adds a text field that offers `values` while the reader types, and takes any other text too.
    pub fn suggest(
        self,
        name: &str,
        label: &str,
        values: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Self {
        let list = format!("{name}-values");
        let input = html! {
            input name=(name) value=[self.url.get(name)] list=(list) autocomplete="off" spellcheck="false";
            datalist id=(list) { @for value in values { option value=(value.as_ref()) {} } }
        };
        self.field(name, label, &input)
    }

    /// Adds a choice among `(value, label)` pairs. The first is the default.
    pub fn select(self, name: &str, label: &str, options: &[(&str, &str)]) -> Self {
        let chosen = self.url.get(name).unwrap_or_default();
        let input = html! {
            select name=(name) {
                @for (value, text) in options {
                    option value=(value) selected[value.eq_ignore_ascii_case(chosen)] { (text) }
                }
            }
        };
        self.field(name, label, &input)
    }

    /// Preserves a parameter that has no field.
    pub fn keep(mut self, name: &str) -> Self {
        if let Some(value) = self.url.get(name) {
            self.cleared = self.cleared.with(name, value);
            self.fields.push(html! { input type="hidden" name=(name) value=(value); });
        }
        self
    }

    fn field(mut self, name: &str, label: &str, input: &Html) -> Self {
        self.active |= self.url.get(name).is_some();
        self.fields.push(html! { label { span { (label) } (input) } });
        self
    }
}

impl ToHtml for Filters<'_> {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! {
            form.filters action=(self.url.path()) {
                @for field in &self.fields { (field) }
                button { "Apply" }
                @if self.active { a.button.plain href=(self.cleared) { "Clear" } }
            }
        });
    }
}
